"""Tests a node's counts per second and its list of changes, and how those of several nodes are merged."""

from __future__ import annotations

from nodes.recorders.activity import (
    EVENTS_KEPT,
    SECONDS_KEPT,
    EventKind,
    EventLog,
    RequestCounters,
    Tally,
    merged_events,
    merged_series,
)


def test_a_second_is_reported_once_it_is_complete() -> None:
    counts = RequestCounters()
    counts.roll(10_000)
    for kind in (Tally.COMMITTED, Tally.COMMITTED, Tally.READ, Tally.ABORTED):
        counts.add(kind)
    counts.roll(10_950)
    assert counts.series(0) == []
    counts.roll(11_000)
    counts.add(Tally.COMMITTED)
    counts.roll(12_020)
    assert counts.series(0) == [[10, 2, 1, 1], [11, 1, 0, 0]]
    assert counts.totals == [3, 1, 1]


def test_an_abort_is_counted_by_its_cause_too() -> None:
    counts = RequestCounters()
    counts.roll(10_000)
    for cause in ("wounded", "constraint", "wounded"):
        counts.abort(cause)
    counts.roll(11_000)
    assert (counts.series(0), counts.causes) == ([[10, 0, 3, 0]], {"wounded": 2, "constraint": 1})


def test_the_seconds_are_bounded() -> None:
    counts = RequestCounters()
    for second in range(1, 3 * SECONDS_KEPT):
        counts.roll(second * 1_000)
    assert len(counts.series(0)) == SECONDS_KEPT


def test_seconds_of_several_nodes_are_added_up_to_the_last_that_all_completed() -> None:
    one = [[10, 1, 0, 0], [11, 2, 0, 1], [12, 9, 9, 9]]
    two = [[11, 5, 1, 0]]
    assert merged_series([one, two]) == [[10, 1, 0, 0], [11, 7, 1, 1]]


def test_a_node_without_counts_does_not_delay_the_merged_series() -> None:
    assert merged_series([[[10, 1, 0, 0]], []]) == [[10, 1, 0, 0]]
    assert merged_series([[], []]) == []
    assert merged_series([]) == []


def test_changes_are_kept_with_their_time_and_bounded() -> None:
    clock = iter(range(1_000_000))
    changes = EventLog(2, 7, lambda: next(clock))
    assert changes.report(0) == [{"at_ms": 0, "kind": EventKind.STARTED, "node": 2, "group": "", "words": "boot 7"}]
    for number in range(1, EVENTS_KEPT + 5):
        changes.record(EventKind.BECAME_LEADER, 1, f"s{number}")
    listed = changes.report(0)
    assert len(listed) == EVENTS_KEPT
    assert listed[0] == {"at_ms": 5, "kind": EventKind.BECAME_LEADER, "node": 1, "group": "s5", "words": ""}


def test_times_are_converted_with_the_current_wall_clock() -> None:
    counts = RequestCounters()
    changes = EventLog(2, 7, lambda: 9_500)
    for monotonic_ms in (10_000, 11_000, 12_000):
        counts.roll(monotonic_ms)
    assert counts.series(3_600_200) == [[3_610, 0, 0, 0], [3_611, 0, 0, 0]]
    assert [change["at_ms"] for change in changes.report(-3_600_000)] == [-3_590_500]


def change(at_ms: int, kind: str, node: int, group: str = "") -> dict[str, object]:
    return {"at_ms": at_ms, "kind": kind, "node": node, "group": group, "words": ""}


def test_a_change_that_several_nodes_saw_together_is_reported_once() -> None:
    seen = {
        1: [change(100, EventKind.PEER_LOST, 2)],
        3: [change(90, EventKind.PEER_LOST, 2), change(300, EventKind.BECAME_LEADER, 3, "s1")],
    }
    events = merged_events(seen)  # type: ignore[arg-type]
    assert [(one["at_ms"], one["kind"], one["seen_by"]) for one in events] == [
        (300, EventKind.BECAME_LEADER, [3]),
        (90, EventKind.PEER_LOST, [3, 1]),
    ]


def test_a_change_seen_later_or_twice_by_one_node_is_reported_again() -> None:
    twice = {
        1: [change(100, EventKind.PEER_LOST, 2), change(200, EventKind.PEER_LOST, 2)],
        3: [change(60_000, EventKind.PEER_LOST, 2)],
    }
    events = merged_events(twice)  # type: ignore[arg-type]
    assert [one["at_ms"] for one in events] == [60_000, 200, 100]
