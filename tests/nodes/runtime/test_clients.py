"""Tests how a node serves clients: which gateway it advises and what it refuses.

A single attempt never begins if its client is no longer there to receive the id.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from nodes.constants import ORACLE_GROUP
from nodes.messages import response_codec
from nodes.resources import LoopLoad
from nodes.runtime.clients import ClientHandler
from tests.support.samples import nested
from txstore.errors import ErrorInfo, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.messages import AttemptStarted, ErrorResponse, ExecuteRequest, NodeList, StatusRequest, TxnRequest
from txstore.protocol.requests import MAX_DEPTH, Reply, Request, Statement

SECRET = b"the secret of priorities"
REPLY = Reply("t1", "committed", 7, 1, ["s1"], [])


class FakeConnection:
    """A client's connection."""

    origin = None

    def __init__(self, is_open: bool, role: str = CredentialRole.CLIENT) -> None:
        self.is_open = is_open
        self.role = role
        self.sent: list[bytes] = []

    def send(self, payload: bytes) -> None:
        self.sent.append(payload)


class StartingGateway:
    """Names an attempt at once, and records whether it then began."""

    def __init__(self) -> None:
        self.begun: list[str] = []

    def submit(
        self,
        request: Request,
        user: int,
        single_attempt: bool,
        priority: bytes,
        on_started: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> None:
        on_started("t1")
        self.begun.append("t1")


def execute_on(conn: FakeConnection) -> StartingGateway:
    gateway: Any = StartingGateway()
    fan_out: Any = None
    clients = ClientHandler(lambda: SECRET, lambda: gateway, fan_out, LoopLoad())
    clients.receive(conn, ExecuteRequest(7, Request([Statement("UPDATE")], 1_000), True, ""))  # type: ignore[arg-type]
    found: StartingGateway = gateway
    return found


def test_an_attempt_is_named_before_it_begins() -> None:
    conn = FakeConnection(is_open=True)
    assert execute_on(conn).begun == ["t1"]
    assert conn.sent == [response_codec.encode(AttemptStarted(7, "t1"))]


def test_no_attempt_begins_after_its_client_has_disconnected() -> None:
    conn = FakeConnection(is_open=False)
    with pytest.raises(Unavailable, match="nothing was begun"):
        execute_on(conn)
    assert conn.sent == []


class AnsweringGateway:
    """A gateway on n1 that commits at once. It believes that `leader` leads the commit group."""

    def __init__(self, leader: int) -> None:
        self.host = SimpleNamespace(node=1, leader_of={ORACLE_GROUP: leader}.get)

    def submit(self, *args: Any) -> None:
        args[-1](REPLY)


def node_list(slot: int, count: int) -> NodeList:
    return NodeList(slot, {node: ("db", 7100 + node) for node in range(1, count + 1)})


def answer(clients: ClientHandler, conn: Any) -> Any:
    clients.receive(conn, ExecuteRequest(7, Request([Statement("UPDATE")], 1_000)))
    return response_codec.decode(conn.sent.pop())


@pytest.mark.parametrize(
    ("nodes", "leader", "is_busy", "hint"),
    [(3, 1, False, 1), (3, 1, True, 0), (3, 2, False, 2), (3, 2, True, 2), (3, 0, False, 0), (4, 2, False, 0)],
)
def test_a_node_of_a_small_cluster_advises_the_leader_of_the_oracle_unless_it_is_that_leader_and_busy(
    nodes: int, leader: int, is_busy: bool, hint: int
) -> None:
    gateway = AnsweringGateway(leader)
    load = LoopLoad()
    load.is_high = lambda: is_busy  # type: ignore[method-assign]
    clients = ClientHandler(lambda: SECRET, lambda: gateway, None, load, lambda: node_list(0, nodes))  # type: ignore[arg-type, return-value]
    assert answer(clients, FakeConnection(is_open=True)).gateway == hint


def test_each_connection_gets_each_list_of_nodes_once() -> None:
    gateway = AnsweringGateway(1)
    lists = [node_list(0, 3)]
    clients = ClientHandler(lambda: SECRET, lambda: gateway, None, nodes=lambda: lists[-1])  # type: ignore[arg-type, return-value]
    first = FakeConnection(is_open=True)
    second = FakeConnection(is_open=True)
    assert [answer(clients, conn).nodes for conn in (first, first, second)] == [lists[0], None, lists[0]]
    lists.append(node_list(9, 4))
    assert [answer(clients, first).nodes for _ in range(2)] == [lists[1], None]


def failure(conn: FakeConnection) -> ErrorInfo:
    """Returns the error, which must be the only message that the client got."""
    (response,) = map(response_codec.decode, conn.sent)
    assert isinstance(response, ErrorResponse)
    assert response.request_id == 7
    return response.error


@pytest.mark.parametrize("params", [[1, nested(MAX_DEPTH)], [{1: 1}], {"a": [{"b": msgspec.msgpack.Ext(1, b"")}]}])
def test_a_parameter_that_is_no_value_is_refused_before_it_is_encoded(params: Any) -> None:
    statements = [Statement("SELECT 1"), Statement("SELECT $1", params)]
    for message in (
        ExecuteRequest(7, Request(statements, key="a key")),
        ExecuteRequest(7, Request(statements[:1], conditions=statements[1:])),
        TxnRequest(7, "t1", 0, statements=statements),
    ):
        conn = FakeConnection(is_open=True)
        gateway = SimpleNamespace()
        fan_out = None
        clients = ClientHandler(lambda: SECRET, lambda: gateway, fan_out, LoopLoad())  # noqa: B023
        clients.receive(conn, message)  # type: ignore[arg-type]
        error = failure(conn)
        assert (error.code, error.sqlstate, error.statement) == ("bad_request", "22P02", 1)


def test_an_exception_in_a_status_request_is_reported_to_the_client() -> None:
    def status(wide: bool, callback: Any) -> None:
        raise KeyError("n4")

    conn = FakeConnection(is_open=True)
    fan_out = SimpleNamespace(status=status)
    clients = ClientHandler(lambda: SECRET, lambda: None, fan_out, LoopLoad())  # type: ignore[arg-type]
    clients.receive(conn, StatusRequest(7))  # type: ignore[arg-type]
    assert failure(conn).code == "internal"


def test_an_exception_in_an_attempt_is_not_swallowed() -> None:
    """The attempt may have begun, so the node must exit rather than continue with it half done."""

    def submit(*args: Any) -> None:
        raise AssertionError("an attempt begins once")

    gateway = SimpleNamespace(submit=submit)
    clients = ClientHandler(lambda: SECRET, lambda: gateway, None, LoopLoad())  # type: ignore[arg-type, return-value]
    with pytest.raises(AssertionError):
        clients.receive(FakeConnection(is_open=True), ExecuteRequest(7, Request([])))  # type: ignore[arg-type]


def test_a_user_number_that_does_not_fit_into_an_id_is_refused() -> None:
    conn = FakeConnection(is_open=True)
    clients = ClientHandler(lambda: SECRET, lambda: None, None, LoopLoad())  # type: ignore[arg-type]
    clients.receive(conn, ExecuteRequest(7, Request([]), user=ids.MAX_USER + 1))  # type: ignore[arg-type]
    assert failure(conn).message == "a user is a number from 0 to 16777215, not 16777216; nothing happened"
