"""Tests how a node serves clients: which gateway it advises and what it refuses.

A named attempt never begins if its client is no longer there to receive the id.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from nodes.gateway.attempts import HOME
from nodes.runtime.clients import Clients
from nodes.runtime.load import Load
from nodes.runtime.messages import answers
from tests.support.samples import nested
from txstore.errors import ErrorInfo, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.credentials import CLIENT, OPERATOR
from txstore.protocol.messages import AskStatus, Call, Done, Failed, Named, Within
from txstore.protocol.requests import MAX_DEPTH, Reply, Request, Statement

SECRETS = {CLIENT: b"the secret of clients", OPERATOR: b"the secret of operators"}
REPLY = Reply("t1", "committed", 7, 1, ["s1"], [])


class Line:
    """A client's connection."""

    def __init__(self, is_open: bool, role: str = CLIENT) -> None:
        self.is_open, self.role = is_open, role
        self.sent: list[bytes] = []

    def send(self, payload: bytes) -> None:
        self.sent.append(payload)


class NamingGateway:
    """Names an attempt at once, and records whether it then began."""

    def __init__(self) -> None:
        self.begun: list[str] = []

    def submit(
        self,
        request: Request,
        user: int,
        named: bool,
        age: bytes,
        on_named: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> None:
        on_named("t1")
        self.begun.append("t1")


def call_over(line: Line) -> NamingGateway:
    gateway: Any = NamingGateway()
    survey: Any = None
    clients = Clients(lambda: SECRETS, lambda: gateway, survey, Load())
    clients.receive(line, Call(7, Request([Statement("UPDATE")], 1_000), True, ""))  # type: ignore[arg-type]
    found: NamingGateway = gateway
    return found


def test_an_attempt_is_named_before_it_begins() -> None:
    line = Line(is_open=True)
    assert call_over(line).begun == ["t1"]
    assert line.sent == [answers.encode(Named(7, "t1"))]


def test_no_attempt_begins_after_its_client_has_disconnected() -> None:
    line = Line(is_open=False)
    with pytest.raises(Unavailable, match="nothing was begun"):
        call_over(line)
    assert line.sent == []


class AnsweringGateway:
    """A gateway on n1 that commits at once. It believes that `leader` leads the home group."""

    def __init__(self, leader: int) -> None:
        self.surroundings = SimpleNamespace(node=1, leader_of={HOME: leader}.get)

    def submit(self, *args: Any) -> None:
        args[-1](REPLY)


@pytest.mark.parametrize(
    ("leader", "is_busy", "advised"),
    [(1, False, 1), (1, True, 0), (2, False, 2), (2, True, 2), (0, False, 0)],
)
def test_a_node_advises_the_leader_of_the_home_unless_it_is_that_leader_and_busy(
    leader: int, is_busy: bool, advised: int
) -> None:
    line, gateway, survey, load = Line(is_open=True), AnsweringGateway(leader), None, Load()
    load.is_high = lambda: is_busy  # type: ignore[method-assign]
    clients = Clients(lambda: SECRETS, lambda: gateway, survey, load)  # type: ignore[arg-type, return-value]
    clients.receive(line, Call(7, Request([Statement("UPDATE")], 1_000)))  # type: ignore[arg-type]
    assert line.sent == [answers.encode(Done(7, REPLY, advised))]


def failure(line: Line) -> ErrorInfo:
    """Returns the error, which must be the only message that the client got."""
    (told,) = map(answers.decode, line.sent)
    assert isinstance(told, Failed)
    assert told.number == 7
    return told.error


@pytest.mark.parametrize("params", [[1, nested(MAX_DEPTH)], [{1: 1}], {"a": [{"b": msgspec.msgpack.Ext(1, b"")}]}])
def test_a_parameter_that_is_no_value_is_refused_before_it_is_encoded(params: Any) -> None:
    statements = [Statement("SELECT 1"), Statement("SELECT $1", params)]
    for message in (Call(7, Request(statements, key="a key")), Within(7, "t1", 0, statements=statements)):
        line, gateway, survey = Line(is_open=True), SimpleNamespace(), None
        clients = Clients(lambda: SECRETS, lambda: gateway, survey, Load())  # type: ignore[arg-type, return-value]  # noqa: B023
        clients.receive(line, message)  # type: ignore[arg-type]
        error = failure(line)
        assert (error.code, error.sqlstate, error.statement) == ("bad_request", "22P02", 1)


def test_an_exception_in_a_status_request_is_reported_to_the_client() -> None:
    def status(wide: bool, then: Any) -> None:
        raise KeyError("n4")

    line, survey = Line(is_open=True), SimpleNamespace(status=status)
    clients = Clients(lambda: SECRETS, lambda: None, survey, Load())  # type: ignore[arg-type]
    clients.receive(line, AskStatus(7))  # type: ignore[arg-type]
    assert failure(line).code == "internal"


def test_an_exception_in_an_attempt_is_not_swallowed() -> None:
    """The attempt may have begun, so the node must exit rather than continue with it half done."""

    def submit(*args: Any) -> None:
        raise AssertionError("an attempt begins once")

    gateway = SimpleNamespace(submit=submit)
    clients = Clients(lambda: SECRETS, lambda: gateway, None, Load())  # type: ignore[arg-type, return-value]
    with pytest.raises(AssertionError):
        clients.receive(Line(is_open=True), Call(7, Request([])))  # type: ignore[arg-type]


def test_a_user_number_that_does_not_fit_into_an_id_is_refused() -> None:
    line = Line(is_open=True)
    clients = Clients(lambda: SECRETS, lambda: None, None, Load())  # type: ignore[arg-type]
    clients.receive(line, Call(7, Request([]), user=ids.MAX_USER + 1))  # type: ignore[arg-type]
    assert failure(line).message == "a user is a number from 0 to 16777215, not 16777216; nothing happened"
