"""Any node can refuse another user's transaction, key or priority on its own, from the id, the key or the signature."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from nodes.constants import Constants
from nodes.core.oracle import at_ms
from nodes.gateway.authorization.ownership import ANY_USER, SYSTEM_USER, key_of, ownership_error
from nodes.gateway.dispatch.idempotency import idempotency_key_of
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.interactive import InteractiveTxns
from nodes.messages import response_codec
from nodes.runtime.clients import ClientHandler
from nodes.runtime.priority import PrioritySigner
from txstore.errors import Conflict, Forbidden
from txstore.protocol import ids
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.messages import BeginRequest, ErrorResponse, ExecuteRequest, TxnOp, TxnRequest
from txstore.protocol.requests import OpenTxnInfo, Request, Statement

ALICE = 7
MALLORY = 8
CLUSTER = b"cluster 1"
SECRET = b"the secret of this test"
NOW = at_ms(100_000_000)
TXN = ids.new_txn_id(NOW, 2, 1, 1, "c1", CLUSTER, ALICE)


class RemoteHost:
    """A node that does not hold the transaction. Any attempt to contact another node fails the test."""

    node = 1
    boot = 1
    now = 0
    cluster_id = CLUSTER

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"{name} was asked for")


def test_only_its_user_and_an_operator_may_use_a_transaction() -> None:
    assert ownership_error(TXN, ALICE) is None
    assert ownership_error(TXN, ANY_USER) is None
    for user in (MALLORY, SYSTEM_USER):
        refusal = ownership_error(TXN, user)
        assert refusal is not None
        assert (refusal.info.code, refusal.info.outcome, refusal.info.transaction) == (
            "forbidden", "did_not_happen", ids.to_text(TXN),
        )  # fmt: skip


@pytest.mark.parametrize("op", [TxnOp.RUN, TxnOp.COMMIT, TxnOp.ROLLBACK, TxnOp.SAVEPOINT, TxnOp.ROLLBACK_TO])
def test_any_node_refuses_requests_in_the_transaction_of_another_user(op: int) -> None:
    gateway: Any = SimpleNamespace(host=RemoteHost(), attempts=None, rpc=None)
    responses: list[Any] = []
    InteractiveTxns(gateway).handle(TxnRequest(1, ids.to_text(TXN), op, user=MALLORY), responses.append)
    assert isinstance(responses[0], Forbidden)


def test_a_fence_by_another_user_is_refused_locally() -> None:
    host: Any = RemoteHost()
    responses: list[Any] = []
    RpcClient(host, None, lambda: 1, None).txn_status(ids.to_text(TXN), True, 1_000, responses.append, user=MALLORY)
    assert isinstance(responses[0], Forbidden)


def test_keys_are_separate_for_each_user_and_keep_their_text() -> None:
    text = str(uuid4())
    keys = {key_of(text, user) for user in (SYSTEM_USER, ALICE, MALLORY)}
    assert {len(key) for key in keys} == {16}
    assert len(keys) == 3
    of_alice = idempotency_key_of(text.upper(), [Statement("DELETE")], None, ALICE)
    assert (of_alice.key, of_alice.text) == (key_of(text, ALICE), text)


# -- priorities


class FakeNode:
    """A client's connection to a node that fails every request with an error that carries its priority."""

    is_open = True
    origin = None
    role = CredentialRole.CLIENT

    def __init__(self) -> None:
        self.priorities: list[bytes] = []
        self.responses: list[Any] = []
        self._error = Conflict("lost", detail={"age": ids.priority_of(TXN).hex()})
        constants = Constants()
        interactive = SimpleNamespace(begin=self.begin)
        host = SimpleNamespace(constants=constants, leader_of=lambda group: 0)
        gateway: Any = SimpleNamespace(
            attempts=SimpleNamespace(newest_ts=NOW), host=host, interactive=interactive, submit=self.submit
        )
        self.clients = ClientHandler(lambda: SECRET, lambda: gateway, None)

    def send(self, payload: bytes) -> None:
        self.responses.append(response_codec.decode(payload))

    def begin(self, user: int, priority: bytes, callback: Any) -> None:
        self.priorities.append(priority)
        callback(OpenTxnInfo(ids.to_text(TXN), 1, 1))

    def submit(
        self, request: Request, user: int, single_attempt: bool, priority: bytes, on_started: Any, callback: Any
    ) -> None:
        self.priorities.append(priority)
        callback(self._error)

    def call(self, message: Any) -> Any:
        self.clients.receive(self, message)  # type: ignore[arg-type]
        return self.responses[-1]


def test_the_priority_from_an_error_is_accepted_from_the_same_user() -> None:
    node = FakeNode()
    failed = node.call(ExecuteRequest(1, Request([Statement("DELETE")]), user=ALICE))
    priority = failed.error.detail["age"]
    assert priority == PrioritySigner(SECRET).to_text(ids.priority_of(TXN))
    node.call(BeginRequest(2, priority, user=ALICE))
    node.call(BeginRequest(3, priority))
    node.call(ExecuteRequest(4, Request([Statement("DELETE")]), priority=priority, user=ALICE))
    assert node.priorities == [b"", *[ids.priority_of(TXN)] * 3]


def priority_at(time: int, secret: bytes = SECRET) -> str:
    return PrioritySigner(secret).to_text(ids.priority_of(ids.new_txn_id(time, 2, 1, 1, "c1", CLUSTER, ALICE)))


@pytest.mark.parametrize(
    ("priority", "user", "reason"),
    [
        ("00" * 32, ALICE, "did not come from an error"),
        ("00" * 20, ALICE, "did not come from an error"),
        ("no age", ALICE, "did not come from an error"),
        ("é" * 64, ALICE, "did not come from an error"),
        (ids.priority_of(TXN).hex(), ALICE, "did not come from an error"),
        (priority_at(NOW, b"the secret of another cluster"), ALICE, "did not come from an error"),
        ("ff" + priority_at(NOW)[2:], ALICE, "did not come from an error"),
        (priority_at(NOW), MALLORY, "age belongs to another user"),
        (priority_at(NOW - at_ms(Constants().txn_timeout_ms) - 1), ALICE, "older than a transaction may become"),
    ],
)
def test_a_forged_foreign_or_expired_priority_is_refused_with_a_reason(priority: str, user: int, reason: str) -> None:
    node = FakeNode()
    failed = node.call(BeginRequest(1, priority, user=user))
    assert isinstance(failed, ErrorResponse)
    assert (failed.error.code, failed.error.sqlstate, node.priorities) == ("bad_request", "22023", [])
    assert reason in failed.error.message
    assert failed.error.message.endswith("nothing happened")


def test_the_priority_in_a_stored_error_is_not_signed_twice() -> None:
    """An interactive transaction returns the same error object to every later request."""
    node = FakeNode()
    failures = [node.call(ExecuteRequest(number, Request([Statement("DELETE")]), user=ALICE)) for number in (1, 2)]
    assert [failed.error.detail["age"] for failed in failures] == [priority_at(NOW)] * 2
