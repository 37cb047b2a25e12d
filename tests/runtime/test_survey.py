"""A survey asks all other nodes, waits a limited time for the connected ones, and names those that were silent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from nodes.core.membership import Members
from nodes.reports.survey import PROBE, REMARKABLE_TICKS, WAIT_S, Survey
from nodes.reports.trace import Record
from nodes.runtime.messages import (
    AskNodeStatus,
    AskNodeTrace,
    AskNodeTransactions,
    NodeStatusIs,
    NodeTraceIs,
    NodeTransactionsAre,
)
from tests.support.samples import transaction
from txstore.errors import BadRequest, NotFound, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import Fate, Step, Trace, Transactions

TXN = transaction(1)


def own_status(node: int) -> dict[str, Any]:
    nothing = {"live": 0, "committed": node, "aborted": 0, "read": 0}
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
        "requests": nothing,
        "per_second": [],
        "changes": [],
    }


class Around:
    """Node 1 of three; a peer answers when the test says so."""

    def __init__(self) -> None:
        self.number = 1
        self.addresses = {node: ("127.0.0.1", 7100 + node) for node in (1, 2, 3)}
        self.connected = {1, 2, 3}
        self.older: set[int] = set()
        self.now_ms = 50_000
        self.clock_set_ms = 0
        self.told: list[tuple[int, Any]] = []
        self.probed: list[int] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.founded = True
        self.remarkable: list[Any] = []
        self.survey = Survey(self, self.driver, lambda: self.now_ms / 1_000)  # type: ignore[arg-type]

    def driver(self) -> _Driver | None:
        return _Driver(self) if self.founded else None

    def members(self) -> dict[str, Members]:
        return {"s1": Members((1, 2, 3))}

    def tell(self, peer: int, message: Any) -> None:
        if message == AskNodeStatus(PROBE):
            self.probed.append(peer)
        elif peer in self.connected:
            self.told.append((peer, message))

    def is_connected(self, peer: int) -> bool:
        return peer in self.connected

    def can_answer(self, peer: int, question: Any) -> bool:
        return peer not in self.older

    def later(self, seconds: float, then: Callable[[], None]) -> None:
        self.timers.append((seconds, then))

    def clock_ms(self) -> int:
        return self.now_ms + self.clock_set_ms

    def own_status(self, wide: bool) -> dict[str, Any]:
        return own_status(1)

    def time_is_up(self) -> None:
        assert [seconds for seconds, _ in self.timers] == [WAIT_S] * len(self.timers)
        for _, then in self.timers:
            then()

    def answer_status(self, peer: int) -> None:
        (number,) = [question.number for to, question in self.told if to == peer]
        assert self.survey.receive(peer, NodeStatusIs(number, own_status(peer)))


class _Driver:
    """A fake driver for the survey."""

    def __init__(self, around: Around) -> None:
        self.trace = self.gateway = self.inquiries = self
        self.groups: dict[int, Any] = {}
        self.since_us = 11
        self.remarkable = around.remarkable

    def take_remarkable(self) -> Any:
        return self.remarkable.pop(0) if self.remarkable else None

    def transactions(self, which: str, most: int, after: Any, matches: None) -> list[Any]:
        return [TXN]

    def find(self, txn: bytes) -> tuple[Any, list[Any]]:
        return TXN, []

    def ask_fate(self, text: str, fence: bool, timeout_ms: int, then: Callable[[Fate | StoreError], None]) -> None:
        if text != TXN.id:
            then(NotFound("no such transaction"))
        else:
            then(Fate(text, "committed", "happened", 9))


@pytest.fixture
def around() -> Around:
    return Around()


def up(status: dict[str, Any]) -> list[int]:
    return [node["node"] for node in status["nodes"] if node["up"]]


def test_one_lost_answer_does_not_drop_a_node_from_the_next_status(around: Around) -> None:
    told: list[Any] = []
    around.survey.status(True, told.append)
    around.time_is_up()
    for peer in around.probed:
        around.survey.receive(peer, NodeStatusIs(PROBE, own_status(peer)))
    around.told.clear()
    around.survey.status(True, told.append)
    around.answer_status(2)
    around.answer_status(3)
    assert [up(status) for status in told] == [[1], [1, 2, 3]]


def test_a_narrow_status_asks_nobody(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(False, told.append)
    assert told == [own_status(1)]
    assert around.told == []


def test_a_wide_status_completes_when_the_last_connected_node_answers(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    assert [(peer, type(question)) for peer, question in around.told] == [(2, AskNodeStatus), (3, AskNodeStatus)]
    around.answer_status(3)
    assert told == []
    around.answer_status(2)
    (status,) = told
    assert (up(status), status["requests"]["committed"]) == ([1, 2, 3], 6)
    around.time_is_up()
    assert len(told) == 1


def test_a_disconnected_node_is_reported_at_once_with_its_last_contact(
    around: Around,
) -> None:
    around.now_ms = 60_000
    around.survey.on_heard(3)
    around.now_ms = 75_000  # its machine was cut off, and the connection broke only now
    around.connected.discard(3)
    around.survey.on_peer_lost(3)
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.answer_status(2)
    (status,) = told
    assert up(status) == [1, 2]
    assert [node["since_ms"] for node in status["nodes"]] == [50_000, 50_000, 60_000]


def test_a_silent_node_is_reported_with_its_last_contact_after_the_wait(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.answer_status(2)
    around.answer_status(3)
    around.told.clear()
    around.now_ms = 61_000
    around.survey.on_heard(3)  # any message counts as contact
    around.now_ms = 70_000
    around.survey.status(True, told.append)
    around.answer_status(2)
    assert len(told) == 1
    around.time_is_up()
    assert up(told[1]) == [1, 2]
    assert told[1]["nodes"][2]["since_ms"] == 61_000


@pytest.mark.parametrize("hours", [-1, 1])
def test_a_clock_jump_changes_no_age(around: Around, hours: int) -> None:
    around.survey.on_heard(3)
    around.connected.discard(3)
    around.now_ms, around.clock_set_ms = 64_000, hours * 3_600_000
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.answer_status(2)
    assert [around.clock_ms() - node["since_ms"] for node in told[0]["nodes"]] == [14_000, 14_000, 14_000]


def test_a_node_that_missed_an_answer_is_not_awaited_until_it_is_heard_again(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.answer_status(2)
    around.time_is_up()
    around.told.clear()
    around.survey.status(True, told.append)
    around.answer_status(2)
    assert [up(each) for each in told] == [[1, 2], [1, 2]], "the survey should not wait for n3"
    around.answer_status(3)  # late
    around.told.clear()
    around.survey.status(True, told.append)
    around.answer_status(2)
    assert len(told) == 2, "the survey should wait for n3 again"
    around.answer_status(3)
    assert up(told[2]) == [1, 2, 3]


def test_a_reconnected_node_is_awaited_again(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.answer_status(2)
    around.time_is_up()
    around.survey.on_peer_up(3)
    around.told.clear()
    around.survey.status(True, told.append)
    around.answer_status(2)
    assert len(told) == 1


def test_clocks_are_compared_at_the_midpoint_of_the_round_trip(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.now_ms += 100
    around.answer_status(2)
    around.answer_status(3)
    assert [node["clock_ahead_ms"] for node in told[0]["nodes"]] == [0, -50, -50]
    assert [(node["boot"], node["free_bytes"]) for node in told[0]["nodes"]] == [(1, 9)] * 3


def test_an_answer_that_comes_too_late_changes_nothing(around: Around) -> None:
    told: list[dict[str, Any]] = []
    around.survey.status(True, told.append)
    around.time_is_up()
    around.answer_status(2)
    assert len(told) == 1


def test_transactions_are_gathered_from_all_nodes(around: Around) -> None:
    told: list[Transactions | StoreError] = []
    around.survey.transactions("newest", 10, "", told.append)
    for peer, question in list(around.told):
        assert isinstance(question, AskNodeTransactions)
        around.survey.receive(peer, NodeTransactionsAre(question.number, [transaction(peer, node=peer)], 22))
    (page,) = told
    assert isinstance(page, Transactions)
    assert len(page.transactions) == 3
    assert page.since_us == {1: 11, 2: 22, 3: 22}


def test_a_trace_is_gathered_from_all_nodes_with_its_fate(around: Around) -> None:
    told: list[Trace | StoreError] = []
    around.survey.trace(TXN.id, told.append)
    for peer, question in list(around.told):
        assert isinstance(question, AskNodeTrace)
        around.survey.receive(peer, NodeTraceIs(question.number, None, [], 22))
    (trace,) = told
    assert isinstance(trace, Trace)
    assert trace.fate is not None
    assert (trace.fate.state, trace.transaction) == ("committed", TXN)


def test_once_a_second_the_steps_of_a_remarkable_attempt_are_fetched_and_kept_with_it(around: Around) -> None:
    txn = ids.from_text(TXN.id)
    records = [Record(txn, 1, ["s1"], 5), Record(txn, 1, ["s1"], 6)]
    around.remarkable += records
    for _ in range(REMARKABLE_TICKS):
        around.survey.tick()
    asked = list(around.told)
    assert [(peer, type(question), question.txn) for peer, question in asked] == [
        (2, AskNodeTrace, txn),
        (3, AskNodeTrace, txn),
    ]
    here, elsewhere = Step(9, 1, "", "begun"), Step(7, 3, "s1", "arrived")
    around.survey.receive(2, NodeTraceIs(asked[0][1].number, TXN, [here], 22))
    around.survey.receive(3, NodeTraceIs(asked[1][1].number, None, [elsewhere], 22))
    assert (records[0].elsewhere, records[1].elsewhere) == ([elsewhere], [])
    assert around.remarkable == records[1:]


def test_a_key_has_a_fate_and_no_trace(around: Around, monkeypatch: pytest.MonkeyPatch) -> None:
    def committed(_: Any, text: str, fence: bool, timeout_ms: int, then: Callable[[Fate], None]) -> None:
        then(Fate(text, "committed", "happened", 9, "", TXN.id))

    monkeypatch.setattr(_Driver, "ask_fate", committed)
    told: list[Any] = []
    around.survey.trace("0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1", told.append)
    assert [type(error) for error in told] == [NotFound]


def test_a_foreign_id_a_wrong_filter_and_an_unfounded_cluster_are_refused_at_once(around: Around) -> None:
    told: list[Any] = []
    around.survey.trace("t1", told.append)
    around.survey.transactions("fastest", 10, "", told.append)
    around.founded = False
    around.survey.trace(TXN.id, told.append)
    around.survey.transactions("newest", 10, "", told.append)
    assert [type(error) for error in told] == [NotFound, BadRequest, Unavailable, Unavailable]
    assert around.told == []


def test_a_node_answers_the_survey_of_another(around: Around) -> None:
    for question in (
        AskNodeStatus(5),
        AskNodeTransactions(5, "newest", 10, ""),
        AskNodeTrace(5, b"x"),
    ):
        assert around.survey.receive(2, question)
    kinds = [(peer, type(message), message.number) for peer, message in around.told]
    assert kinds == [(2, NodeStatusIs, 5), (2, NodeTransactionsAre, 5), (2, NodeTraceIs, 5)]


def test_the_survey_does_not_consume_other_messages(around: Around) -> None:
    assert not around.survey.receive(2, "a message of the founding")


def test_a_node_that_does_not_know_a_question_is_neither_asked_nor_waited_for() -> None:
    around, answers = Around(), list[Any]()
    around.older = {2, 3}
    around.survey.status(True, answers.append)
    around.time_is_up()
    assert (around.told, len(answers)) == ([], 1)
    around.older = set()
    around.survey.status(True, answers.append)
    assert len(answers) == 1, "the next question waits for them, because they did not miss an answer"
