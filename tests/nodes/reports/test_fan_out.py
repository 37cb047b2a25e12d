"""A fan-out asks all other nodes, waits a limited time for the connected ones, and names those that were silent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from nodes.core.membership import Members
from nodes.messages import (
    NodeStatusRequest,
    NodeStatusResponse,
    NodeTraceRequest,
    NodeTraceResponse,
    NodeTransactionsRequest,
    NodeTransactionsResponse,
)
from nodes.recorders.trace import AttemptRecord
from nodes.reports.fan_out import NOTABLE_TICKS, PROBE, WAIT_S, FanOut
from tests.support.samples import transaction
from txstore.errors import BadRequest, NotFound, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import Trace, TraceStep, TxnStatus, TxnSummaryPage

TXN = transaction(1)


def local_status(node: int) -> dict[str, Any]:
    counts = {"live": 0, "committed": node, "aborted": 0, "read": 0}
    doubt = {"count": 0, "oldest_ms": 0}
    return {
        "node": node,
        "version": "0.3.0",
        "boot": 1,
        "ready": True,
        "waiting": [],
        "leaving": [],
        "gone": [],
        "clock_ms": 50_000,
        "journal": {"free_bytes": 9},
        "groups": [],
        "in_doubt": doubt,
        "requests": counts,
        "per_second": [],
        "changes": [],
    }


class FakeHost:
    """Node 1 of three; a peer answers when the test says so."""

    def __init__(self) -> None:
        self.node_id = 1
        self.addresses = {node: ("127.0.0.1", 7100 + node) for node in (1, 2, 3)}
        self.connected = {1, 2, 3}
        self.groups: dict[str, Members] = {}
        self.now_ms = 50_000
        self.clock_set_ms = 0
        self.sent: list[tuple[int, Any]] = []
        self.probed: list[int] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.is_bootstrapped = True
        self.notable: list[Any] = []
        self.fan_out = FanOut(self, self.driver, lambda: self.now_ms / 1_000)  # type: ignore[arg-type]

    def driver(self) -> _Driver | None:
        return _Driver(self) if self.is_bootstrapped else None

    def members(self) -> dict[str, Members]:
        return self.groups

    def send_to_node(self, peer: int, message: Any) -> None:
        if message == NodeStatusRequest(PROBE):
            self.probed.append(peer)
        elif peer in self.connected:
            self.sent.append((peer, message))

    def is_connected(self, peer: int) -> bool:
        return peer in self.connected

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self.timers.append((seconds, callback))

    def clock_ms(self) -> int:
        return self.now_ms + self.clock_set_ms

    def local_status(self, wide: bool) -> dict[str, Any]:
        return local_status(1)

    def fire_timers(self) -> None:
        assert [seconds for seconds, _ in self.timers] == [WAIT_S] * len(self.timers)
        for _, callback in self.timers:
            callback()

    def answer_status(self, peer: int) -> None:
        (number,) = [request.request_id for to, request in self.sent if to == peer]
        assert self.fan_out.receive(peer, NodeStatusResponse(number, local_status(peer)))


class _Driver:
    """A fake driver for the fan-out."""

    def __init__(self, host: FakeHost) -> None:
        self.trace = self.gateway = self.rpc = self
        self.groups: dict[int, Any] = {}
        self.since_us = 11
        self.notable = host.notable

    def take_notable(self) -> Any:
        return self.notable.pop(0) if self.notable else None

    def transactions(self, which: str, limit: int, after: Any, matches: None, visibility: Any) -> list[Any]:
        return [TXN]

    def find(self, txn: bytes) -> tuple[Any, list[Any]]:
        return TXN, []

    def txn_status(
        self, text: str, fence: bool, timeout_ms: int, callback: Callable[[TxnStatus | StoreError], None]
    ) -> None:
        if text != TXN.id:
            callback(NotFound("no such transaction"))
        else:
            callback(TxnStatus(text, "committed", "happened", 9))


@pytest.fixture
def host() -> FakeHost:
    return FakeHost()


def up(status: dict[str, Any]) -> list[int]:
    return [node["node"] for node in status["nodes"] if node["up"]]


@pytest.mark.parametrize(("ending", "groups"), [("deleted", 0), ("late", 1), ("node lost", 1)])
def test_a_status_waits_a_moment_for_a_group_in_transition(host: FakeHost, ending: str, groups: int) -> None:
    sent: list[Any] = []
    host.groups = {"s1": Members((1, 2))}
    host.connected = {1, 2}
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert sent == []
    host.sent.clear()
    if ending == "deleted":
        host.groups = {}
    elif ending == "late":
        host.now_ms += 1_000
    else:
        host.connected = {1}
    host.timers[-1][1]()
    if host.sent:
        host.answer_status(2)
    assert [len(status["groups"]) for status in sent] == [groups]


def test_one_lost_answer_does_not_drop_a_node_from_the_next_status(host: FakeHost) -> None:
    sent: list[Any] = []
    host.fan_out.status(True, sent.append)
    host.fire_timers()
    for peer in host.probed:
        host.fan_out.receive(peer, NodeStatusResponse(PROBE, local_status(peer)))
    host.sent.clear()
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    host.answer_status(3)
    assert [up(status) for status in sent] == [[1], [1, 2, 3]]


def test_a_narrow_status_asks_nobody(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(False, sent.append)
    assert sent == [local_status(1)]
    assert host.sent == []


def test_a_wide_status_completes_when_the_last_connected_node_answers(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    assert [(peer, type(request)) for peer, request in host.sent] == [
        (2, NodeStatusRequest),
        (3, NodeStatusRequest),
    ]
    host.answer_status(3)
    assert sent == []
    host.answer_status(2)
    (status,) = sent
    assert (up(status), status["requests"]["committed"]) == ([1, 2, 3], 6)
    host.fire_timers()
    assert len(sent) == 1


def test_a_disconnected_node_is_reported_at_once_with_its_last_contact(
    host: FakeHost,
) -> None:
    host.now_ms = 60_000
    host.fan_out.record_contact(3)
    host.now_ms = 75_000  # its machine was cut off, and the connection broke only now
    host.connected.discard(3)
    host.fan_out.on_peer_lost(3)
    host.fan_out.record_contact(3)  # it can still send, but cannot be dialled
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    (status,) = sent
    assert up(status) == [1, 2]
    assert [node["since_ms"] for node in status["nodes"]] == [50_000, 50_000, 60_000]


def test_a_silent_node_is_reported_with_its_last_contact_after_the_wait(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    host.answer_status(3)
    host.sent.clear()
    host.now_ms = 61_000
    host.fan_out.record_contact(3)  # any message counts as contact
    host.now_ms = 70_000
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert len(sent) == 1
    host.fire_timers()
    assert up(sent[1]) == [1, 2]
    assert sent[1]["nodes"][2]["since_ms"] == 61_000


@pytest.mark.parametrize("hours", [-1, 1])
def test_a_clock_jump_changes_no_age(host: FakeHost, hours: int) -> None:
    host.fan_out.record_contact(3)
    host.connected.discard(3)
    host.now_ms = 64_000
    host.clock_set_ms = hours * 3_600_000
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert [host.clock_ms() - node["since_ms"] for node in sent[0]["nodes"]] == [14_000, 14_000, 14_000]


def test_a_node_that_missed_an_answer_is_not_awaited_until_it_is_heard_again(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    host.fire_timers()
    host.sent.clear()
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert [up(each) for each in sent] == [[1, 2], [1, 2]], "the fan-out should not wait for n3"
    host.answer_status(3)  # late
    host.sent.clear()
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert len(sent) == 2, "the fan-out should wait for n3 again"
    host.answer_status(3)
    assert up(sent[2]) == [1, 2, 3]


def test_a_reconnected_node_is_awaited_again(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    host.fire_timers()
    host.fan_out.on_peer_up(3)
    host.sent.clear()
    host.fan_out.status(True, sent.append)
    host.answer_status(2)
    assert len(sent) == 1


def test_clocks_are_compared_at_the_midpoint_of_the_round_trip(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.now_ms += 100
    host.answer_status(2)
    host.answer_status(3)
    assert [node["clock_ahead_ms"] for node in sent[0]["nodes"]] == [0, -50, -50]
    assert [(node["boot"], node["free_bytes"]) for node in sent[0]["nodes"]] == [(1, 9)] * 3


def test_an_answer_that_comes_too_late_changes_nothing(host: FakeHost) -> None:
    sent: list[dict[str, Any]] = []
    host.fan_out.status(True, sent.append)
    host.fire_timers()
    host.answer_status(2)
    assert len(sent) == 1


def test_transactions_are_gathered_from_all_nodes(host: FakeHost) -> None:
    sent: list[TxnSummaryPage | StoreError] = []
    host.fan_out.transactions("newest", 10, "", sent.append)
    for peer, request in list(host.sent):
        assert isinstance(request, NodeTransactionsRequest)
        host.fan_out.receive(peer, NodeTransactionsResponse(request.request_id, [transaction(peer, node=peer)], 22))
    (page,) = sent
    assert isinstance(page, TxnSummaryPage)
    assert len(page.transactions) == 3
    assert page.since_us == {1: 11, 2: 22, 3: 22}


def test_a_trace_is_gathered_from_all_nodes_with_its_status(host: FakeHost) -> None:
    sent: list[Trace | StoreError] = []
    host.fan_out.trace(TXN.id, sent.append)
    for peer, request in list(host.sent):
        assert isinstance(request, NodeTraceRequest)
        host.fan_out.receive(peer, NodeTraceResponse(request.request_id, None, [], 22))
    (trace,) = sent
    assert isinstance(trace, Trace)
    assert trace.status is not None
    assert (trace.status.state, trace.transaction) == ("committed", TXN)


def test_the_steps_of_a_notable_attempt_are_fetched_and_kept_with_it(host: FakeHost) -> None:
    txn = ids.from_text(TXN.id)
    records = [AttemptRecord(txn, 1, ["s1"], 5, str), AttemptRecord(txn, 1, ["s1"], 6, str)]
    host.notable += records
    for _ in range(NOTABLE_TICKS):
        host.fan_out.tick()
    requests = list(host.sent)
    assert [(peer, type(request), request.txn) for peer, request in requests] == [
        (2, NodeTraceRequest, txn),
        (3, NodeTraceRequest, txn),
    ]
    local = TraceStep(9, 1, "", "begun")
    remote = TraceStep(7, 3, "s1", "arrived")
    host.fan_out.receive(2, NodeTraceResponse(requests[0][1].request_id, TXN, [local], 22))
    host.fan_out.receive(3, NodeTraceResponse(requests[1][1].request_id, None, [remote], 22))
    assert (records[0].remote_steps, records[1].remote_steps) == ([remote], [])
    assert host.notable == records[1:]


@pytest.mark.parametrize("nodes", [3, 30])
def test_a_larger_cluster_fetches_no_more_traces(host: FakeHost, nodes: int) -> None:
    host.addresses = dict.fromkeys(range(1, nodes + 1), ("", 0))
    host.notable += [AttemptRecord(ids.from_text(TXN.id), 1, ["s1"], 5, str)] * 100
    for _ in range(60 * NOTABLE_TICKS):
        host.fan_out.tick()
    assert nodes * (100 - len(host.notable)) == 60


def test_a_key_has_a_status_and_no_trace(host: FakeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    def committed(_: Any, text: str, fence: bool, timeout_ms: int, callback: Callable[[TxnStatus], None]) -> None:
        callback(TxnStatus(text, "committed", "happened", 9, "", TXN.id))

    monkeypatch.setattr(_Driver, "txn_status", committed)
    sent: list[Any] = []
    host.fan_out.trace("0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1", sent.append)
    assert [type(error) for error in sent] == [NotFound]


def test_a_foreign_id_a_wrong_filter_and_an_unbootstrapped_cluster_are_refused_at_once(host: FakeHost) -> None:
    sent: list[Any] = []
    host.fan_out.trace("t1", sent.append)
    host.fan_out.transactions("fastest", 10, "", sent.append)
    host.is_bootstrapped = False
    host.fan_out.trace(TXN.id, sent.append)
    host.fan_out.transactions("newest", 10, "", sent.append)
    assert [type(error) for error in sent] == [NotFound, BadRequest, Unavailable, Unavailable]
    assert host.sent == []


def test_a_node_answers_the_fan_out_of_another(host: FakeHost) -> None:
    for request in (
        NodeStatusRequest(5),
        NodeTransactionsRequest(5, "newest", 10, ""),
        NodeTraceRequest(5, b"x"),
    ):
        assert host.fan_out.receive(2, request)
    kinds = [(peer, type(message), message.request_id) for peer, message in host.sent]
    assert kinds == [(2, NodeStatusResponse, 5), (2, NodeTransactionsResponse, 5), (2, NodeTraceResponse, 5)]


def test_the_fan_out_does_not_consume_other_messages(host: FakeHost) -> None:
    assert not host.fan_out.receive(2, "a message of the bootstrap")
