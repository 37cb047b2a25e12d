"""Any node can refuse another user's transaction, key or age on its own, from the id, the key or the seal."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from nodes.constants import Constants
from nodes.core.oracle import at_ms
from nodes.gateway.inquiries import Inquiries
from nodes.gateway.keyed import keyed
from nodes.gateway.ownership import EVERYBODY, PROGRAM, foreign, key_of
from nodes.gateway.sessions import Sessions
from nodes.runtime.clients import Clients
from nodes.runtime.messages import answers
from txstore.errors import Conflict, Forbidden, StoreError
from txstore.protocol import ids
from txstore.protocol.credentials import CLIENT, OPERATOR
from txstore.protocol.messages import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE, Begin, Call, Failed, Within
from txstore.protocol.priority import Ages
from txstore.protocol.requests import Begun, Request, Statement

ALICE, MALLORY = 7, 8
CLUSTER, SECRET = b"cluster 1", b"the secret of this test"
NOW = at_ms(10_000_000)
TXN = ids.mint(NOW, 2, 1, 1, "c1", CLUSTER, ALICE)


class Elsewhere:
    """A node that does not hold the transaction. Any attempt to contact another node fails the test."""

    node, boot, now, cluster_id = 1, 1, 0, CLUSTER

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"{name} was asked for")


def test_only_its_user_and_an_operator_may_use_a_transaction() -> None:
    assert foreign(TXN, ALICE) is None
    assert foreign(TXN, EVERYBODY) is None
    for user in (MALLORY, PROGRAM):
        refusal = foreign(TXN, user)
        assert refusal is not None
        assert (refusal.info.code, refusal.info.outcome, refusal.info.transaction) == (
            "forbidden", "did_not_happen", ids.to_text(TXN),
        )  # fmt: skip


@pytest.mark.parametrize("verb", [RUN, COMMIT, ROLLBACK, SAVE, BACK_TO])
def test_any_node_refuses_requests_in_the_transaction_of_another_user(verb: int) -> None:
    gateway: Any = SimpleNamespace(surroundings=Elsewhere(), attempts=None, inquiries=None)
    told: list[Any] = []
    Sessions(gateway).within(Within(1, ids.to_text(TXN), verb, user=MALLORY), told.append)
    assert isinstance(told[0], Forbidden)


def test_a_fence_by_another_user_is_refused_locally() -> None:
    around: Any = Elsewhere()
    told: list[Any] = []
    Inquiries(around, None, lambda: 1).ask_fate(ids.to_text(TXN), True, 1_000, told.append, user=MALLORY)  # type: ignore[arg-type]
    assert isinstance(told[0], Forbidden)


def test_keys_are_separate_for_each_user_and_keep_their_text() -> None:
    text = str(uuid4())
    keys = {key_of(text, user) for user in (PROGRAM, ALICE, MALLORY)}
    assert {len(key) for key in keys} == {16}
    assert len(keys) == 3
    of_alice = keyed(Request([Statement("DELETE")], key=text.upper()), ALICE)
    assert of_alice is not None
    assert (of_alice.key, of_alice.text) == (key_of(text, ALICE), text)


# -- ages


class FakeNode:
    """A client's connection to a node that fails every request with an error that carries its age."""

    is_open, role = True, CLIENT

    def __init__(self) -> None:
        self.taken: list[bytes] = []
        self.told: list[Any] = []
        constants = Constants()
        interactive = SimpleNamespace(begin=self.begin)
        around = SimpleNamespace(constants=constants, leader_of=lambda group: 0)
        gateway: Any = SimpleNamespace(
            attempts=SimpleNamespace(heard=NOW), surroundings=around, sessions=interactive, submit=self.submit
        )
        self.clients = Clients(lambda: {CLIENT: SECRET, OPERATOR: b"operators"}, lambda: gateway, None)  # type: ignore[arg-type]

    def send(self, payload: bytes) -> None:
        self.told.append(answers.decode(payload))

    def begin(self, user: int, age: bytes, then: Any) -> None:
        self.taken.append(age)
        then(Begun("t1", 1, 1))

    def submit(self, request: Request, user: int, named: bool, age: bytes, on_named: Any, then: Any) -> None:
        self.taken.append(age)
        then(Conflict("lost", detail={"age": ids.age_of(TXN).hex()}))

    def ask(self, message: Any) -> Any:
        self.clients.receive(self, message)  # type: ignore[arg-type]
        return self.told[-1]


def test_the_age_from_an_error_is_accepted_from_the_same_user() -> None:
    node = FakeNode()
    failed = node.ask(Call(1, Request([Statement("DELETE")]), user=ALICE))
    age = failed.error.detail["age"]
    assert age == Ages(SECRET).to_text(ids.age_of(TXN))
    node.ask(Begin(2, age, user=ALICE))
    node.ask(Begin(3, age))
    node.ask(Call(4, Request([Statement("DELETE")]), age=age, user=ALICE))
    assert node.taken == [b"", *[ids.age_of(TXN)] * 3]


def of_time(time: int, secret: bytes = SECRET) -> str:
    return Ages(secret).to_text(ids.age_of(ids.mint(time, 2, 1, 1, "c1", CLUSTER, ALICE)))


@pytest.mark.parametrize(
    ("age", "user", "why"),
    [
        ("00" * 32, ALICE, "did not come from an error"),
        ("00" * 20, ALICE, "did not come from an error"),
        ("no age", ALICE, "did not come from an error"),
        ("é" * 64, ALICE, "did not come from an error"),
        (ids.age_of(TXN).hex(), ALICE, "did not come from an error"),
        (of_time(NOW, b"the secret of another cluster"), ALICE, "did not come from an error"),
        ("ff" + of_time(NOW)[2:], ALICE, "did not come from an error"),
        (of_time(NOW), MALLORY, "age belongs to another user"),
        (of_time(NOW - at_ms(Constants().txn_age_max_ms) - 1), ALICE, "older than a transaction may become"),
    ],
)
def test_a_forged_foreign_or_expired_age_is_refused_with_a_reason(age: str, user: int, why: str) -> None:
    node = FakeNode()
    failed = node.ask(Begin(1, age, user=user))
    assert isinstance(failed, Failed)
    assert (failed.error.code, failed.error.sqlstate, node.taken) == ("bad_request", "22023", [])
    assert why in failed.error.message
    assert failed.error.message.endswith("nothing happened")


def test_the_age_in_a_stored_error_is_not_sealed_twice() -> None:
    """An interactive transaction returns the same error object to every later request."""
    node, kept = FakeNode(), Conflict("lost", detail={"age": ids.age_of(TXN).hex()})
    told: list[StoreError] = []
    for number in (1, 2):
        node.clients._sender(node, number, lambda number, end: end)(kept)  # type: ignore[arg-type]
        told.append(node.told[-1].error.detail["age"])
    assert told == [of_time(NOW)] * 2
