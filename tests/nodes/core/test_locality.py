"""Tests on which nodes the groups of a new cluster begin."""

from __future__ import annotations

from itertools import product

import pytest

from nodes.core.bootstrap import ClusterIdentity, initial_configurations
from nodes.core.locality import Locality, initial_placement

SIZES = [(n, s, r) for n, s, r in product(range(1, 8), (1, 3, 6), (1, 3, 5)) if r <= n]


def test_three_nodes_and_three_shards_share_the_preferred_leaders() -> None:
    assert initial_placement(3, 3, 3) == {
        "c1": (1, 2, 3),
        "c2": (2, 3, 1),
        "c3": (3, 1, 2),
        "s0": (1, 2, 3),
        "s1": (2, 3, 1),
        "s2": (3, 1, 2),
        "s3": (1, 2, 3),
    }


def test_coordinator_groups_share_no_node_of_nine_and_stay_where_they_were_on_five() -> None:
    def coordinators(nodes: int) -> list[tuple[int, ...]]:
        return [initial_placement(nodes, 1, 3)[group] for group in ("c1", "c2", "c3")]

    assert coordinators(9) == [(1, 2, 3), (4, 5, 6), (7, 8, 9)]
    assert coordinators(5) == [(1, 2, 3), (2, 3, 4), (3, 4, 5)]


def test_one_node_has_one_coordinator_group() -> None:
    assert initial_placement(1, 2, 1) == {"c1": (1,), "s0": (1,), "s1": (1,), "s2": (1,)}


@pytest.mark.parametrize(("nodes", "shards", "replicas"), SIZES)
def test_the_replicas_of_a_group_are_on_distinct_nodes(nodes: int, shards: int, replicas: int) -> None:
    groups = initial_placement(nodes, shards, replicas)
    assert set(groups) == {f"s{i}" for i in range(shards + 1)} | {f"c{i + 1}" for i in range(min(3, nodes))}
    for group, members in groups.items():
        assert len(members) == (min(nodes, 5) if group == "s0" else replicas)
        assert len(set(members)) == len(members)
        assert set(members) <= set(range(1, nodes + 1))


@pytest.mark.parametrize(("nodes", "shards", "replicas"), SIZES)
def test_preferred_leaders_are_spread_evenly(nodes: int, shards: int, replicas: int) -> None:
    groups = initial_placement(nodes, shards, replicas)
    leaders = [groups[f"s{i}"][0] for i in range(1, shards + 1)]
    counts = [leaders.count(node) for node in range(1, nodes + 1)]
    assert max(counts) - min(counts) <= 1


@pytest.mark.parametrize("hosts", ["aabbcc", "aaaabc", "abcabcabc", "aabbccdd", "aabcdefg"])
def test_a_new_cluster_keeps_replicas_on_distinct_hosts_and_in_all_zones(hosts: str) -> None:
    localities = {node: Locality(host, "xy"[host == hosts[-1]]) for node, host in enumerate(hosts, 1)}
    groups = initial_placement(len(hosts), len(hosts), 3, localities)
    for name, voters in groups.items():
        assert len({hosts[node - 1] for node in voters}) == len(voters)
        assert len(voters) == (min(5, len(set(hosts))) if name == "s0" else 3)
        assert {localities[node].zone for node in voters} == {"x", "y"}
    assert {voters[0] for voters in groups.values()} == set(localities)


def test_on_one_machine_each_node_counts_as_a_host() -> None:
    assert initial_placement(5, 6, 3, dict.fromkeys(range(1, 6), Locality("a"))) == initial_placement(5, 6, 3)


def initial_voters(identity: ClusterIdentity) -> dict[str, tuple[int, ...]]:
    return {name: each.members.voters for name, each in initial_configurations(identity).items()}


def test_the_recorded_voters_hold_whatever_the_rules_say_now() -> None:
    voters: dict[str, tuple[int, ...]] = {"c1": (2,), "s0": (2,), "s1": (1,)}
    assert initial_voters(ClusterIdentity(b"", {1: b"", 2: b""}, 1, 1, voters=voters)) == voters


@pytest.mark.parametrize(("nodes", "replicas"), list(product(range(1, 6), repeat=2)))
def test_a_cluster_without_recorded_voters_has_those_of_release_0_3(nodes: int, replicas: int) -> None:
    places = list(range(1, max(nodes, replicas) + 1))
    starts = {f"c{place}": place - 1 for place in places[:3]} | {f"s{shard}": shard for shard in range(1, 7)}
    expected = {
        name: tuple(node for node in (places * 7)[start : start + replicas] if node <= nodes)
        for name, start in starts.items()
    }
    identity = ClusterIdentity(b"", dict.fromkeys(places[:nodes], b""), 6, replicas)
    assert initial_voters(identity) == expected | {"s0": tuple(places[:nodes])}
