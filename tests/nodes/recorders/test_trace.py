"""A node's records of transactions are bounded, hold no parameter values, and can all be reported."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from nodes.core import trace_events
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import RefusalCause
from nodes.recorders import trace as traces
from nodes.recorders.trace import AttemptRecord, TraceRecorder
from nodes.reports.transactions import FIRST_PAGE, rank
from txstore.protocol import ids
from txstore.protocol.requests import Statement, TimingKind, TraceStep, TxnFilter, TxnState, TxnSummary

NODE = 2
SECRET = "Grace Hopper"
STATEMENTS = [Statement("UPDATE people SET name = $1 WHERE id = $2", [SECRET, 7])]


class Clock:
    """A fake clock in microseconds."""

    def __init__(self) -> None:
        self.now = 1_000_000

    def __call__(self) -> int:
        self.now += 1
        return self.now


def txn_of(counter: int, commit_group: str = "c1") -> bytes:
    return ids.new_txn_id(5 << 16, NODE, 1, counter, commit_group, b"abc")


class Node:
    def __init__(self) -> None:
        self.clock = Clock()
        self.trace = TraceRecorder(NODE, self.clock, str)

    def listed(self, which: str, limit: int = 10_000) -> list[TxnSummary]:
        return self.trace.transactions(which, limit, FIRST_PAGE)

    def attempt(
        self, counter: int, took_us: int = 0, state: str = TxnState.COMMITTED, statements: Any = STATEMENTS
    ) -> AttemptRecord:
        record = self.trace.begin(txn_of(counter), 1, ["s1", "s2"], statements, None)
        self.clock.now += took_us
        if state != TxnState.ACTIVE:
            self.trace.end(record, state)
        return record


@pytest.fixture
def node() -> Node:
    return Node()


def counters(found: list[Any]) -> list[int]:
    return sorted(int.from_bytes(ids.from_text(one.id)[12:17], "big") for one in found)


def test_an_attempt_is_reported_with_its_statements_but_not_their_values(node: Node) -> None:
    node.attempt(1)
    (reported,) = node.listed(TxnFilter.NEWEST)
    assert (reported.id, reported.gateway, reported.state, reported.shards) == (
        ids.to_text(txn_of(1)),
        NODE,
        TxnState.COMMITTED,
        ["s1", "s2"],
    )
    assert [(one.sql, one.params) for one in reported.statements] == [(STATEMENTS[0].sql, ["text", "integer"])]
    assert SECRET.encode() not in msgspec.msgpack.encode(reported)


def test_named_parameters_and_every_type_of_value_have_a_type(node: Node) -> None:
    values = {"a": 1, "b": "x", "c": True, "d": None, "e": 1.5, "f": b"x", "g": [1], "h": {}}
    node.attempt(1, statements=[Statement("SELECT :a", values)])
    (reported,) = node.listed(TxnFilter.NEWEST)
    assert reported.statements[0].params == ["integer", "text", "boolean", "null", "number", "bytes", "list", "object"]


def test_a_large_request_keeps_its_first_statements_and_counts_the_rest(node: Node) -> None:
    node.attempt(1, statements=[Statement("x" * 100_000, list(range(500)))] * 1_000)
    (reported,) = node.listed(TxnFilter.NEWEST)
    assert (len(reported.statements), reported.omitted) == (traces.STATEMENTS_KEPT, 1_000 - traces.STATEMENTS_KEPT)
    assert len(reported.statements[0].sql) == traces.STATEMENT_CHARACTERS
    assert len(reported.statements[0].params) == traces.PARAMS_KEPT


def test_an_attempt_that_still_runs_keeps_its_waits_when_newer_ones_displace_it() -> None:
    recorder = traces.TraceRecorder(NODE, lambda: 1, str)
    recorder.begin(txn_of(0), 1, [], [], None).waterfall.begin(TimingKind.STATEMENT, "UPDATE", 1)
    for number in range(traces.NEWEST_KEPT):
        recorder.begin(txn_of(1 + number), 1, [], [], None)
    recorder.add_lock_wait(txn_of(0), 5)
    summary, _ = recorder.find(txn_of(0))
    assert summary is not None
    assert [timing.lock_us for timing in summary.timings] == [5_000]


def test_statements_that_come_one_by_one_are_added(node: Node) -> None:
    record = node.attempt(1, state=TxnState.ACTIVE)
    record.add_statements([Statement("COMMIT AND CHAIN")])
    (reported,) = node.listed(TxnFilter.NEWEST)
    assert [one.sql for one in reported.statements] == [STATEMENTS[0].sql, "COMMIT AND CHAIN"]
    assert (reported.state, reported.ended_us, reported.duration_us) == (TxnState.ACTIVE, 0, 0)


def test_the_newest_are_bounded_and_an_evicted_attempt_can_still_end(node: Node) -> None:
    active = node.attempt(1, state=TxnState.ACTIVE)
    for counter in range(2, traces.NEWEST_KEPT + 2):
        node.attempt(counter)
    assert counters(node.listed(TxnFilter.NEWEST)) == list(range(2, traces.NEWEST_KEPT + 2))
    node.trace.record_gateway_event(TraceEvent.VOTED, active.txn, "s1")
    node.clock.now += 10**6
    node.trace.end(active, TxnState.COMMITTED)
    assert 1 in counters(node.listed(TxnFilter.SLOW))


def test_the_slowest_are_kept_when_many_fast_ones_follow(node: Node) -> None:
    for counter in range(1, traces.SLOW_KEPT + 1):
        node.attempt(counter, took_us=50_000 + counter)
    for counter in range(10_000, 10_000 + 2 * traces.NEWEST_KEPT):
        node.attempt(counter, took_us=10)
    assert counters(node.listed(TxnFilter.SLOW)) == list(range(1, traces.SLOW_KEPT + 1))
    slow, found = node.trace.find(txn_of(7))
    assert slow is not None
    assert slow.duration_us > 50_000
    assert [step.step for step in found] == [TraceEvent.BEGUN, TraceEvent.ANSWERED]


def test_old_slow_attempts_make_room_for_recent_ones(node: Node) -> None:
    node.attempt(1, took_us=50_000)
    for counter in (2, 3):
        node.clock.now += traces.SLOW_KEPT_US
        node.attempt(counter, took_us=10)
    assert counters(node.listed(TxnFilter.SLOW)) == [2, 3]


def test_the_aborted_are_kept_with_their_cause_and_bounded(node: Node) -> None:
    for counter in range(traces.ABORTED_KEPT + 5):
        record = node.trace.begin(txn_of(counter), 2, ["s1"], STATEMENTS, None)
        node.trace.end(record, TxnState.ABORTED, code="conflict", cause="was wounded")
    found = node.listed(TxnFilter.ABORTED)
    assert counters(found) == list(range(5, traces.ABORTED_KEPT + 5))
    assert {(one.state, one.code, one.cause, one.attempt) for one in found} == {
        (TxnState.ABORTED, "conflict", "was wounded", 2)
    }


@pytest.mark.parametrize("which", [TxnFilter.NEWEST, TxnFilter.SLOW, TxnFilter.ABORTED])
def test_a_page_starts_after_the_cursor(node: Node, which: str) -> None:
    for counter, took_us in enumerate((500, 100, 900, 300, 700)):
        node.attempt(counter, took_us, TxnState.ABORTED)
    every = node.listed(which)
    assert [rank(one, which) for one in every] == sorted((rank(one, which) for one in every), reverse=True)
    assert node.listed(which, 2) == every[:2]
    assert node.trace.transactions(which, 2, rank(every[1], which)) == every[2:4]


def test_an_attempt_links_to_its_retry(node: Node) -> None:
    first = node.attempt(1, state=TxnState.ABORTED)
    node.trace.begin(txn_of(2), 2, ["s1"], STATEMENTS, first)
    reported = {one.id: one.retried_as for one in node.listed(TxnFilter.NEWEST)}
    assert reported == {ids.to_text(txn_of(1)): ids.to_text(txn_of(2)), ids.to_text(txn_of(2)): ""}


def test_an_unknown_outcome_is_reported_as_undecided(node: Node) -> None:
    node.trace.end(node.attempt(1, state=TxnState.ACTIVE), TxnState.UNDECIDED, code="outcome_unknown")
    (reported,) = node.listed(TxnFilter.NEWEST)
    assert (reported.state, reported.code) == (TxnState.UNDECIDED, "outcome_unknown")


# -- steps


def test_steps_of_the_gateway_and_of_this_nodes_groups_are_found_by_id(node: Node) -> None:
    txn = txn_of(1)
    other = txn_of(2)
    node.attempt(1, state=TxnState.ACTIVE)
    node.trace.record_gateway_event(TraceEvent.SENT, txn, "s1", 3)
    node.trace.add_event(TraceEvent.ARRIVED, other, "s1", 1)
    node.trace.add_event(TraceEvent.LOCK_WAIT, txn, "s1", other)
    node.trace.add_event(TraceEvent.PREPARED, txn, "s1", (4, 99))
    node.trace.add_event(TraceEvent.DECISION, txn, "c1", (3 << 8 | 2, 12, True, 77, ""))
    _, found = node.trace.find(txn)
    assert [(step.group, step.step, step.detail) for step in found] == [
        ("", TraceEvent.BEGUN, {"attempt": 1, "home": "c1"}),
        ("", TraceEvent.SENT, {"to_node": 3, "group": "s1"}),
        ("s1", TraceEvent.LOCK_WAIT, {"behind": ids.to_text(other)}),
        ("s1", TraceEvent.PREPARED, {"term": 4, "slot": 99}),
        ("c1", TraceEvent.DECISION, {"ballot": "3.n2", "slot": 12, "commit": True, "commit_ts": 77, "reason": ""}),
    ]
    assert {step.node for step in found} == {NODE}


def test_a_cause_is_reported_as_text_and_its_winner_as_an_id(node: Node) -> None:
    node.trace.add_event(TraceEvent.REJECTED, txn_of(1), "s1", (RefusalCause.WOUNDED, txn_of(2)))
    _, (step,) = node.trace.find(txn_of(1))
    assert step.detail == {"cause": traces.CAUSES[RefusalCause.WOUNDED], "winner": ids.to_text(txn_of(2))}


@pytest.mark.parametrize("step", trace_events.DETAILS)
def test_every_step_can_be_reported(node: Node, step: str) -> None:
    values = tuple(7 if name != "winner" else b"" for name in trace_events.DETAILS[step])
    node.trace.add_event(step, txn_of(1), "c1", values)
    _, (reported,) = node.trace.find(txn_of(1))
    assert reported.step == step
    assert len(reported.detail) == len(values)


def test_an_unknown_id_has_no_steps(node: Node) -> None:
    assert node.trace.find(txn_of(9)) == (None, [])


def test_the_ring_is_bounded_and_says_how_far_back_it_reaches(node: Node) -> None:
    started = node.trace.since_us
    assert started <= node.clock.now
    for number in range(traces.RING_EVENTS + 10):
        node.trace.add_event(TraceEvent.ARRIVED, txn_of(number), "s1", 1)
    assert node.trace.find(txn_of(9)) == (None, [])
    _, (oldest,) = node.trace.find(txn_of(10))
    assert node.trace.since_us == oldest.at_us > started


def test_annotations_of_programs_are_bounded_and_evict_no_events_of_the_node(node: Node) -> None:
    node.trace.add_event(TraceEvent.ARRIVED, txn_of(1), "s1", 1)
    since_us = node.trace.since_us
    for number in range(traces.RING_ANNOTATIONS + 1):
        node.trace.annotate([(txn_of(number), TraceStep(5, 0, "billing", "prepared"))])
    assert node.trace.find(txn_of(0)) == (None, [])
    assert [step.group for step in node.trace.find(txn_of(1))[1]] == ["s1", "billing"]
    assert node.trace.since_us == since_us


def test_aborted_and_slow_attempts_become_notable_a_second_after_their_end(node: Node) -> None:
    aborted = node.attempt(1, state=TxnState.ABORTED)
    assert node.trace.take_notable() is None
    node.clock.now += traces.NOTABLE_AFTER_US
    assert node.trace.take_notable() is aborted
    assert node.trace.take_notable() is None
    for counter in range(2, 2 + traces.SLOW_KEPT):
        node.attempt(counter, took_us=500)
    node.clock.now += traces.NOTABLE_AFTER_US
    while node.trace.take_notable() is not None:
        pass
    node.attempt(5_000, took_us=10)
    slow = node.attempt(5_001, took_us=900)
    node.clock.now += traces.NOTABLE_AFTER_US
    assert node.trace.take_notable() is slow
    assert node.trace.take_notable() is None


def test_fetched_steps_outlast_the_ring_buffers(node: Node) -> None:
    record = node.attempt(1, state=TxnState.ABORTED)
    record.remote_steps = [TraceStep(1_000_005, 3, "s1", TraceEvent.PREPARED, {"term": 1, "slot": 9})]
    for number in range(traces.RING_EVENTS):
        node.trace.add_event(TraceEvent.ARRIVED, txn_of(number + 100), "s1", 1)
    _, found = node.trace.find(txn_of(1))
    assert [step.step for step in found] == [TraceEvent.BEGUN, TraceEvent.ANSWERED, TraceEvent.PREPARED]


def test_the_steps_of_one_attempt_are_bounded(node: Node) -> None:
    node.attempt(1, state=TxnState.ACTIVE)
    for _ in range(3 * traces.STEPS_KEPT):
        node.trace.record_gateway_event(TraceEvent.SENT, txn_of(1), "s1", 3)
    assert len(node.trace.find(txn_of(1))[1]) == traces.STEPS_KEPT


def test_a_rare_statement_outlasts_any_number_of_common_ones_but_rare_ones_are_bounded() -> None:
    trace = Node().trace

    def commit(number: int, sql: str) -> None:
        trace.end(trace.begin(txn_of(number), 1, ["s1"], [Statement(sql)], None), TxnState.COMMITTED, commit_ts=number)

    for number in range(1, 5_000):
        commit(number, "by hand" if number == 500 else "common")
    assert trace.find(txn_of(500))[0].statements[0].sql == "by hand"
    assert trace.find(txn_of(501))[0] is None
    for number in range(5_000, 5_000 + traces.NEWEST_KEPT + traces.DISTINCT_KEPT):
        commit(number, f"rare {number}")
    assert trace.find(txn_of(500))[0] is None
