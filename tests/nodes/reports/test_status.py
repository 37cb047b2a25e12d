"""Tests how a wide status is merged from the nodes that answered."""

from __future__ import annotations

import pytest

from nodes.core.membership import NodeDescriptor
from nodes.reports import status

JOINING_NODE = NodeDescriptor(4, b"\x05" * 16, "::1", 7104)
ADDRESSES = {1: ("127.0.0.1", 7101), 2: ("127.0.0.1", 7102)}


def report(**descriptor: object) -> status.Status:
    defaults = {"boot": 3, "ready": True, "journal": {"free_bytes": 7}, "waiting": [], "leaving": [], "gone": []}
    return status.before_bootstrap() | defaults | {"version": "0.3.0"} | descriptor


@pytest.mark.parametrize(
    ("sent_ms", "theirs_ms", "received_ms", "ahead_ms"),
    [(1_000, 1_000, 1_000, 0), (1_000, 1_010, 1_020, 0), (1_000, 1_510, 1_020, 500), (1_000, 10, 1_020, -1_000)],
)
def test_a_clock_is_compared_with_the_midpoint_of_the_round_trip(sent_ms, theirs_ms, received_ms, ahead_ms):
    assert status.clock_ahead_ms(sent_ms, theirs_ms, received_ms) == ahead_ms


def test_the_details_of_a_silent_node_are_null():
    first, second = status.merged({1: report()}, ADDRESSES, {1: 5, 2: 6}, {})["nodes"]
    assert (first["up"], first["boot"], first["free_bytes"], first["clock_ahead_ms"]) == (True, 3, 7, 0)
    assert (second["up"], second["boot"], second["free_bytes"], second["clock_ahead_ms"]) == (False, None, None, None)


def test_each_node_has_the_time_since_which_it_is_up_or_silent():
    nodes = status.merged({1: report()}, ADDRESSES, {1: 5, 2: 6}, {})["nodes"]
    assert [(node["up"], node["since_ms"]) for node in nodes] == [(True, 5), (False, 6)]


def test_the_clock_offset_of_a_peer_is_reported_as_measured():
    merged = status.merged({1: report(), 2: report(clock_ahead_ms=-40)}, ADDRESSES, {1: 5, 2: 6}, {})
    assert [node["clock_ahead_ms"] for node in merged["nodes"]] == [0, -40]


def test_times_are_converted_to_the_clock_of_the_node_that_was_asked():
    def event(at_ms: int, kind: str) -> dict[str, object]:
        return {"at_ms": at_ms, "kind": kind, "node": 2, "group": "", "words": ""}

    local = report(per_second=[[60, 1, 0, 0], [61, 2, 0, 0]], changes=[event(n, f"change {n}") for n in range(100)])
    other = report(clock_ahead_ms=-7_199_990, per_second=[[-7140, 3, 0, 0]], changes=[event(-7_199_000, "clock set")])
    merged = status.merged({1: local, 2: other}, ADDRESSES, {1: 5, 2: 6}, {})
    assert merged["per_second"] == [[60, 4, 0, 0]]
    assert (merged["changes"][0]["kind"], merged["changes"][0]["at_ms"]) == ("clock set", 990)


def test_aborts_are_added_up_by_cause():
    first = report(aborts={"wounded": 2, "busy": 1})
    second = report(aborts={"wounded": 3})
    assert status.merged({1: first, 2: second}, ADDRESSES, {1: 5, 2: 6}, {})["aborts"] == {"busy": 1, "wounded": 5}


def system(leader: int | None) -> dict[str, object]:
    replica = {"node": leader or 2, "chosen_slot": 3, "applied_slot": 3}
    return {"group": "s0", "leader": leader, "epoch": 1, "replicas": [replica]}


def test_waiting_leaving_and_removed_nodes_are_merged_from_all_answers():
    first = report(waiting=[[4, "n4:7104", "aa"], [5, "n5:7105", "bb"], [6, "n6:7106", "cc"]], leaving=[[2, 0], [3, 0]])
    second = report(waiting=[[4, "n4:7104", "aa"]], leaving=[[2, 5]], gone=[3, 6], groups=[system(2)])
    merged = status.merged({1: second, 2: first}, ADDRESSES | {5: ("n5", 7105)}, {1: 5, 2: 6, 5: 7}, {})
    assert merged["waiting"] == [[4, "n4:7104", "aa"]]  # n5 was added and n6 removed
    assert merged["leaving"] == [[2, 5]]  # the leader of s0 knows the successor
    assert merged["gone"] == [3, 6]


def test_a_joining_node_is_found_whichever_node_it_contacted():
    descriptor = status.joining_node([report(), report(waiting=[list(status.waiting_entry(JOINING_NODE))])], 4)
    assert descriptor == JOINING_NODE
    assert status.joining_node([report()], 4) is None
