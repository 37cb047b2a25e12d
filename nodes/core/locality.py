"""Says where a node runs, so that the replicas of a group can be kept from failing together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from txstore.protocol.ids import node_name


class Locality(msgspec.Struct, array_like=True, frozen=True):
    """Says where a node runs. Nodes with the same `host` share a machine. `zone` is a rack or a data centre, or "" if
    the node names none.
    """

    host: str
    zone: str = ""


def count_neighbors(
    hosts: Mapping[int, str], zones: Mapping[int, str], others: Sequence[int], node: int
) -> tuple[int, int]:
    """Counts how many of the `others` share a host with `node`, and how many share a zone.

    A node that is missing from `hosts` or `zones` shares none.
    """
    other_hosts = [hosts.get(other) for other in others]
    other_zones = [zones.get(other) for other in others]
    return other_hosts.count(hosts.get(node, "")), other_zones.count(zones.get(node, ""))


def initial_placement(
    nodes: int, shards: int, replicas: int, localities: Mapping[int, Locality] | None = None
) -> dict[str, tuple[int, ...]]:
    """Maps each group to its initial voters, with the preferred leader first. The arguments `nodes`, `shards` and
    `replicas` are counts.

    There are three coordinator groups, or fewer if both counts of nodes and replicas are below three. These groups and
    the shards are placed round-robin, but avoid a node on whose host or in whose zone they already have a voter. `s0`
    gets one voter for each host up to five, and at least `replicas`. With fewer nodes than replicas, each group has a
    voter on every node, and gets the missing ones when nodes join.

    With five nodes, two shards and three replicas, the voters are:

        c1: 1 2 3    c2: 2 3 4    c3: 3 4 5    s0: 1 2 3 4 5    s1: 2 3 4    s2: 3 4 5

    A cluster of 0.3.0 has not recorded the result, and computes it again at each start. So the result must not change
    for up to five nodes without localities.
    """
    planned = max(nodes, replicas)
    locality_of = {node: (localities or {}).get(node, Locality(node_name(node))) for node in range(1, planned + 1)}
    hosts = {node: locality.host for node, locality in locality_of.items()}
    zones = {node: locality.zone for node, locality in locality_of.items() if locality.zone}
    crowding = partial(count_neighbors, hosts, zones)
    # The first node of every host comes first, then the second of every host, and so on. Zones break ties likewise.
    order = sorted(locality_of, key=lambda node: crowding(range(1, node), node))

    def ring(start: int, count: int) -> tuple[int, ...]:
        """Picks `count` voters from `order`, beginning at the index `start`, each time the least crowded node."""
        places = [order[(start + i) % planned] for i in range(planned)]
        voters: list[int] = []
        for _ in range(min(count, nodes)):
            free = [node for node in places if node <= nodes and node not in voters]
            voters.append(min(free, key=partial(crowding, voters)))
        return tuple(voters)

    stride = max(1, nodes // 3)  # keeps the coordinator groups apart
    groups = {f"c{i + 1}": ring(i * stride, replicas) for i in range(min(3, planned))}
    host_count = len(set(hosts.values()))  # on one machine, each node counts as a host
    groups["s0"] = ring(0, max(replicas, min(5, host_count if host_count > 1 else nodes)))
    groups.update({f"s{i}": ring(i, replicas) for i in range(1, shards + 1)})
    return groups
