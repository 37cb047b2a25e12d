"""Keeps the list of hosts, and the settings that they share, in the store (docs/architecture/cluster.md#hosts).

A *host* is a machine with one data directory and one or more nodes, whose numbers are consecutive. `status` is always
the cluster's status (nodes/reports/status.py).

*Invariant*: a node number is given only once. `admit` inserts a row for each number, rows are never deleted, and a new
number exceeds all rows and all nodes in the status. The row of a host's first node has the host's description, as long
as one of its nodes is a member.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from txstore.client import Cluster, Transaction
from txstore.config.data_dir import DataDirError, Host
from txstore.protocol.ids import MAX_NODE

TIMEOUT_S = 20.0
_SCHEMA = (
    "CREATE TABLE IF NOT EXISTS txstore_system_hosts (node BIGINT PRIMARY KEY, description TEXT)",
    "CREATE TABLE IF NOT EXISTS txstore_system_host_settings (id BIGINT PRIMARY KEY, variables TEXT NOT NULL)",
)
_HOSTS = "SELECT node, description FROM txstore_system_hosts"
_SETTINGS = "SELECT variables FROM txstore_system_host_settings WHERE id = 1"
_REGISTER = "INSERT INTO txstore_system_hosts VALUES ($1, $2) ON CONFLICT (node) DO UPDATE SET description = $2"
_SEED = "INSERT INTO txstore_system_host_settings VALUES (1, $1) ON CONFLICT DO NOTHING"


def register(cluster: Cluster, host: Host, variables: Mapping[str, str]) -> None:
    """Adds a host whose nodes have become members to the list. The `variables` of the cluster's first host become the
    shared settings, and those of later hosts are ignored.
    """
    for sql in _SCHEMA:
        cluster.execute(sql, timeout=TIMEOUT_S)
    steps: list[tuple[str, list[int | str]]] = [
        (_REGISTER, [host.node, host.as_json()]),
        (_SEED, [json.dumps(variables)]),
    ]
    cluster.execute_many(steps, timeout=TIMEOUT_S)


def read(cluster: Cluster) -> tuple[list[Host], dict[str, str]]:
    """Returns the registered hosts in the order of their numbers, and the shared settings."""
    hosts, settings = cluster.execute_many([(_HOSTS, []), (_SETTINGS, [])]).results
    return [Host(**json.loads(text)) for _, text in sorted(hosts.rows) if text], json.loads(settings.rows[0][0])


def unregister(cluster: Cluster, node: int) -> None:
    """Removes the description of the host whose first node this is. The row stays, so that the number is not given
    again.
    """
    cluster.execute("UPDATE txstore_system_hosts SET description = NULL WHERE node = $1", [node])


def configure(cluster: Cluster, changes: Mapping[str, str]) -> None:
    """Changes shared settings. An empty value removes one."""

    def change(txn: Transaction) -> None:
        variables = {**json.loads(txn.query(_SETTINGS)[0][0]), **changes}
        text = json.dumps({name: value for name, value in variables.items() if value})
        txn.execute("UPDATE txstore_system_host_settings SET variables = $1 WHERE id = 1", [text])

    cluster.run(change, timeout=TIMEOUT_S)


def admit(cluster: Cluster, host: Host) -> Host:
    """Reserves node numbers for a joining host. Raises DataDirError if it cannot join.

    Returns the host with `node` set to its first number, and with `replaces` set to a node that it replaces, or to 0.
    """
    status = cluster.status()
    replaces = _replaced_node(status, host)
    # These are the numbers of removed nodes, of members, and of nodes that ask to join.
    used = [
        *status["gone"],
        *(member["node"] for member in status["nodes"]),
        *(waiting[0] for waiting in status["waiting"]),
    ]

    def reserve(txn: Transaction) -> int:
        node: int = max(used + [row[0] for row in txn.query(_HOSTS)]) + 1
        if node + host.nodes - 1 > MAX_NODE:
            raise DataDirError(f"The cluster has used all {MAX_NODE} node numbers: restore a backup into a new one.")
        for number in range(node, node + host.nodes):
            txn.execute("INSERT INTO txstore_system_hosts VALUES ($1, NULL)", [number])
        return node

    return replace(host, node=cluster.run(reserve, timeout=TIMEOUT_S), replaces=replaces)


def predecessors(status: dict[str, Any], host: Host, hosts: Sequence[Host] = ()) -> list[int]:
    """Returns the members that this host must still replace, in the order of their numbers. Those that are leaving or
    gone are left out.

    One is the node `host.replaces`, together with all other nodes of its host if that is among the `hosts`. The others
    are the older members that are down and have one of this host's addresses. Failed joins may leave several of those.
    """
    earlier = [member for member in status["nodes"] if member["node"] < host.node]
    replaced = {
        member["node"] for member in earlier if member["address"] in host.node_addresses.values() and not member["up"]
    }
    replaced.update(node for old_host in hosts if host.replaces in old_host.node_ports for node in old_host.node_ports)
    # `host.replaces` is 0 if the host replaces no node.
    return sorted({*replaced, host.replaces} - {0, *status["gone"], *dict(status["leaving"])})


def _replaced_node(status: dict[str, Any], host: Host) -> int:
    """Returns the member that a joining host replaces, or 0.

    That is `host.replaces` if it is set, and otherwise the member whose address the host has, which has evidently lost
    its data. Raises DataDirError if `host.replaces` is no member. It also does if the host has a member's address while
    that member or `host.replaces` is up.
    """
    members = {member["node"]: member for member in status["nodes"]}
    if host.replaces and host.replaces not in members:
        names = ", ".join(member["name"] for member in members.values())
        raise DataDirError(f"n{host.replaces} cannot be replaced, because the members are {names}.")
    for node, member in sorted(members.items(), reverse=True):
        if member["address"] in host.node_addresses.values():
            if member["up"] or (host.replaces and members[host.replaces]["up"]):
                raise DataDirError(f"n{node} has the address {member['address']}: name another one with --address.")
            return host.replaces or node
    return host.replaces
