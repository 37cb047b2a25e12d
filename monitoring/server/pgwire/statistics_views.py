"""Collects the rows of pg_stat_activity, pg_locks and pg_blocking_pids from the whole cluster.

The sources are those of the admin: the connections of each SQL server, and the locks that the nodes report.

*Invariant*: the rows have only what the asking role may see, so nothing else reaches its node or its statement.
See docs/architecture/sql.md#statistics-views.
"""

import asyncio
import ipaddress
import re
import zlib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime

import msgspec

from monitoring.server.pgwire import activity, admin_client
from monitoring.server.pgwire.admin_client import ACTIVE, TIMEOUT_S, AdminCommand, Connection
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.shared_collection import SharedCollection
from txstore.errors import StoreError, TooLarge
from txstore.protocol import ids
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.relay import AdvisoryLock, ReadClusterRows
from txstore.protocol.statistics_views import HIDDEN_QUERY, ClusterRows, RowSet
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import TableLock, TxnLocks

Row = dict[str, object]

NO_SESSION = 0  # the pid of a blocker without an SQL session, as of a prepared transaction in PostgreSQL
QUERY_BYTES = MAX_MESSAGE_BYTES // 4  # all sessions share this much for their texts

# These are the closest of PostgreSQL's modes to those of nodes/core/locks.py. None of ours blocks a snapshot's reader.
_MODES = {
    "IS": "RowShareLock",
    "IX": "RowExclusiveLock",
    "S": "ShareLock",
    "SIX": "ShareRowExclusiveLock",
    "X": "ExclusiveLock",
}
_ADVISORY_KEY = re.compile(r"-?[0-9]+(,-?[0-9]+)?")
# A server that hangs occupies one thread, and must not delay the signals of admin_client.py.
_THREADS = ThreadPoolExecutor(16, "lists of connections")


@dataclass
class ClusterActivity:
    """All that the servers and nodes have reported, whoever may see it.

    `databases` maps each namespace to the name of its database. `gaps` is as in `ClusterRows`.
    """

    connections: list[Connection] = field(default_factory=list)
    locks: list[TxnLocks] = field(default_factory=list)
    databases: dict[str, str] = field(default_factory=dict)
    gaps: list[str] = field(default_factory=list)


class StatisticsViews:
    """Answers the sessions of this SQL server that need rows for a statistics view."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._activity = SharedCollection(self._collect)

    async def answer(self, question: ReadClusterRows) -> ClusterRows:
        """Returns the wanted set, and those that must fit it. Raises TooLarge."""
        return rows_of(await self._activity.result(), question.wanted, question.visible_roles, question.visibility)

    async def _collect(self) -> ClusterActivity:
        cluster = ClusterActivity()
        await asyncio.gather(self._add_connections(cluster), self._add_locks(cluster))
        return cluster

    async def _add_connections(self, cluster: ClusterActivity) -> None:
        servers = admin_client.sql_servers()
        if not servers:
            cluster.gaps.append("TXSTORE_SERVERS names no SQL server, so the sessions of other servers are missing")
        # This server cannot tell which URL is its own, and may have none. So it may list its connections twice.
        own = activity.describe(self._links.relays(), self._links)
        listings = await asyncio.gather(own, *[_connections_of(server, cluster.gaps) for server in servers])
        cluster.connections = list({listed.id: listed for listing in listings for listed in listing}.values())
        if silent := {listed.node for listed in cluster.connections if listed.state == activity.UNKNOWN.state}:
            cluster.gaps.append(f"the states of sessions in {ids.node_names(sorted(silent))} are missing")

    async def _add_locks(self, cluster: ClusterActivity) -> None:
        client = self._links.client
        try:
            workload = await client.running(TIMEOUT_S, table_locks=True)
            cluster.locks = workload.locks
            cluster.databases = {info.namespace: info.name for info in await client.databases(timeout=TIMEOUT_S)}
        except StoreError as error:
            cluster.gaps.append(f"locks and waits may be missing: {error}")
            return
        if workload.unreachable:
            nodes = ids.node_names(workload.unreachable)
            cluster.gaps.append(f"no answer came from {nodes}, so the locks and waits there are missing")
        if workload.omitted_locks:
            cluster.gaps.append("too many transactions have locks on one shard, so some locks and waits are missing")


async def _connections_of(server: str, gaps: list[str]) -> list[Connection]:
    try:
        return await asyncio.get_running_loop().run_in_executor(_THREADS, admin_client.send, server, AdminCommand.LIST)
    except StoreError:
        gaps.append(f"the SQL server {server} does not answer, so its sessions are missing")
        return []


def rows_of(
    cluster: ClusterActivity, wanted: RowSet, visible_roles: list[int] | None, visibility: Visibility
) -> ClusterRows:
    """Returns the sets for a role that may see the details of the `visible_roles`, or of all if that is None.

    It sees queries only in the databases that `visibility` shows.
    """
    pids = {connection.transaction: connection.pid for connection in cluster.connections if connection.transaction}
    locks = [*_transaction_locks(cluster, pids), *_advisory_locks(cluster.connections)]
    awaited = {lock["pid"]: lock["locktype"] for lock in locks if not lock["granted"]}
    query_bytes = QUERY_BYTES // max(1, len(cluster.connections))
    sessions = []
    for connection in cluster.connections:
        row = _public_columns(connection)
        if visible_roles is None or connection.role_id in visible_roles:
            row |= _private_columns(connection, awaited.get(connection.pid), query_bytes)
        if not visibility.shows(connection.database):
            row["query"] = HIDDEN_QUERY
        sessions.append(row)
    blockers = [{"pid": pid, "blocker": blocker} for pid, blocker in dict.fromkeys(_waits(cluster, pids))]
    sets = {RowSet.ACTIVITY: sessions, RowSet.LOCKS: locks, RowSet.BLOCKERS: blockers}
    encoded = {name.value: msgspec.json.encode(rows) for name, rows in sets.items()}
    if sum(map(len, encoded.values())) > MAX_MESSAGE_BYTES:
        encoded = {wanted.value: encoded[wanted]}  # a flood of locks must not hide the sessions
    if len(encoded[wanted]) > MAX_MESSAGE_BYTES:
        raise TooLarge("the cluster has too many sessions and locks to list them in SQL: use the admin")
    return ClusterRows({name: rows.decode() for name, rows in encoded.items()}, cluster.gaps)


def _public_columns(connection: Connection) -> Row:
    """Returns what PostgreSQL shows everybody of a session."""
    return {
        "datname": connection.database,
        "pid": connection.pid,
        "usesysid": connection.role_id,
        "application_name": connection.application.replace("\0", ""),  # jsonb would refuse the whole set
        "query": HIDDEN_QUERY,
    }


def _private_columns(connection: Connection, awaited_lock: object, query_bytes: int) -> Row:
    """Returns the other columns of a session. `awaited_lock` is the `locktype` for which it waits, or None."""
    row: Row = {
        "backend_type": "client backend",
        "backend_start": _time(connection.connected_ms),
        "client_addr": _ip_address(connection.address),
        "client_port": connection.port or None,
        "ssl": connection.is_encrypted,
        "gss_auth": False,
        "gss_enc": False,
        "gss_delegation": False,
        "query": None,
    }
    if connection.state == activity.UNKNOWN.state:
        return row
    query = connection.statement or connection.last_statement
    row |= {
        "state": connection.state,
        "query": query.encode()[:query_bytes].decode(errors="ignore"),
        "xact_start": _time(connection.transaction_start_ms),
        "query_start": _time(connection.statement_start_ms),
        "state_change": _time(connection.state_change_ms),
    }
    if connection.state != ACTIVE:
        row |= {"wait_event_type": "Client", "wait_event": "ClientRead"}
    elif awaited_lock is not None:
        row |= {"wait_event_type": "Lock", "wait_event": awaited_lock}
    return row


def _transaction_locks(cluster: ClusterActivity, pids: dict[str, int]) -> list[Row]:
    """Returns the locks of transactions. A lock that one has on several shards is a single row.

    As in PostgreSQL, locked rows are not listed. Each transaction holds a lock on its own id, and whoever waits for one
    of its rows is shown as waiting for that.
    """
    rows: dict[object, Row] = {}
    for locks in cluster.locks:
        owner: Row = {"pid": pids.get(locks.id), "virtualtransaction": locks.id, "fastpath": False}
        held = owner | {"granted": True}
        rows[locks.id] = held | _id_lock(locks.id, "ExclusiveLock")
        for table in locks.tables:
            rows[locks.id, table] = held | _table_lock(table, cluster.databases)
        if locks.blocker:
            wanted = locks.wanted_table
            target = _table_lock(wanted, cluster.databases) if wanted else _id_lock(locks.blocker, "ShareLock")
            waiting: Row = {"granted": False, "waitstart": _time(locks.wait_start_ms)}
            rows[locks.id, "awaits", wanted or locks.blocker] = owner | target | waiting
    return list(rows.values())


def _id_lock(txn: str, mode: str) -> Row:
    # Our ids do not fit the type xid. A checksum still lets a query join the waiter with the holder.
    return {"locktype": "transactionid", "transactionid": zlib.crc32(txn.encode()), "mode": mode}


def _table_lock(table: TableLock, databases: dict[str, str]) -> Row:
    database = databases.get(table.namespace)
    return {"locktype": "relation", "datname": database, "relation": table.oid, "mode": _MODES[table.mode]}


def _advisory_locks(connections: list[Connection]) -> Iterator[Row]:
    for connection in connections:
        for lock in connection.advisory_locks:
            if not _ADVISORY_KEY.fullmatch(lock.key):  # a user's code has forged it, and must not break the view
                continue
            numbers = [int(number) for number in lock.key.split(",")]
            high, low = numbers if len(numbers) == 2 else divmod(numbers[0], 2**32)
            yield {
                "locktype": "advisory",
                "datname": connection.database,
                "classid": high % 2**32,
                "objid": low % 2**32,
                "objsubid": len(numbers),
                "pid": connection.pid,
                "virtualtransaction": connection.transaction or None,
                "mode": "ShareLock" if lock.is_shared else "ExclusiveLock",
                "granted": lock.is_granted,
                "fastpath": False,
            }


def _waits(cluster: ClusterActivity, pids: dict[str, int]) -> Iterator[tuple[int, int]]:
    """Yields the pid of each waiting session with that of each of its blockers."""
    for locks in cluster.locks:
        for blocker in locks.blockers if locks.id in pids else ():
            yield pids[locks.id], pids.get(blocker, NO_SESSION)
    claims = defaultdict[tuple[str, str], list[tuple[int, AdvisoryLock]]](list)
    for connection in cluster.connections:
        for lock in connection.advisory_locks:
            claims[connection.database, lock.key].append((connection.pid, lock))
    for rivals in claims.values():
        holders = [(pid, lock) for pid, lock in rivals if lock.is_granted]
        waiters = [(pid, lock) for pid, lock in rivals if not lock.is_granted]
        for pid, wanted in waiters:
            blocking = [holder for holder, held in holders if not (held.is_shared and wanted.is_shared)]
            # A waiter that could share the lock with its holders stands behind one that cannot.
            if not blocking and wanted.is_shared:
                blocking = [waiter for waiter, lock in waiters if not lock.is_shared]
            yield from [(pid, other) for other in blocking]


def _time(epoch_ms: int) -> datetime | None:
    return datetime.fromtimestamp(epoch_ms / 1000, UTC) if epoch_ms else None


def _ip_address(address: str) -> str | None:
    try:
        return str(ipaddress.ip_address(address.partition("%")[0]))  # the type inet has no scope
    except ValueError:
        return None
