"""A gateway remembers the outcome of an attempt only if it is final, and if no commit group knows it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from unittest.mock import patch

import pytest

from nodes.core.txn.messages import Decide
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from txstore.errors import ConstraintViolation, OutcomeUnknown
from txstore.protocol import ids
from txstore.protocol.requests import Reply, Request, Statement, TxnState


@pytest.fixture(scope="module")
def cluster() -> Iterator[LockstepCluster]:
    table = "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (n < 9))"
    with lockstep(table, "INSERT INTO t SELECT generate_series(1, 8), 0") as started:
        yield started


@pytest.mark.parametrize(
    ("sql", "response", "kept"),
    [
        ("UPDATE t SET n = 1", Reply, None),
        ("UPDATE t SET n = 1 WHERE id = 0", Reply, TxnState.COMMITTED),
        ("UPDATE t SET n = 9", ConstraintViolation, TxnState.ABORTED),
        ("UPDATE t SET n = 2", OutcomeUnknown, None),  # its commit was requested, and may still happen
    ],
    ids=["committed", "changed nothing", "aborted", "the commit was asked for"],
)
def test_only_a_final_outcome_that_no_commit_group_knows_is_kept(
    cluster: LockstepCluster, sql: str, response: type, kept: TxnState | None
) -> None:
    client = Client(cluster, 1)
    gateway = client.driver.gateway
    started = list[str]()
    send = client.driver.to_leader

    def to_leader(group: str, message: object) -> int:
        is_lost = response is OutcomeUnknown and isinstance(message, Decide)
        return client.driver.leader_of(group) if is_lost else send(group, message)

    with patch.object(client.driver, "to_leader", to_leader):
        client.call(partial(gateway.submit, Request([Statement(sql)], 1_000), 0, True, b"", started.append))
    assert isinstance(client.response, response)
    (txn,) = started
    state, _ = gateway.attempts.outcomes.get(ids.from_text(txn), (None, ""))
    assert state == kept
