"""A session's transaction that stays on its anchor commits in one phase, and its id keeps its meaning.

The random workload, with savepoints, splits and faults, is in workloads/sessions.py.
See docs/architecture/transactions.md#two-phase-commit.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch
from uuid import UUID

import pytest

from nodes.core.raft.messages import Append
from nodes.core.txn.messages import Decide, Execute, Finished, Outcome, RefusalCause, Refused
from nodes.core.txn.participant import spilling
from nodes.messages import GatewayStatusRequest
from nodes.sql.keys import shard_slot
from nodes.sql.shard_map import ShardMap
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import USER, Client, LockstepCluster, lockstep
from tests.sim.sql_sessions import SimServer
from txstore.errors import ErrorInfo
from txstore.protocol import ids
from txstore.protocol.requests import Isolation, Request, Statement, TxnState

pytestmark = pytest.mark.slow

KEYS = [key for key in range(800) if ShardMap(2).shard_of(shard_slot(("INT",), (key,))) == 1]
NEAR = KEYS[0]
FAR = min(set(range(800)) - set(KEYS))
ADD = "UPDATE t SET n = n + 1 WHERE id = {}"
SCHEMA = (
    "CREATE TABLE t (id int PRIMARY KEY, n int)",
    "CREATE TABLE child (id int PRIMARY KEY, t int REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
    f"INSERT INTO t VALUES ({NEAR}, 0), ({FAR}, 0), ({KEYS[1]}, 0)",
)


class OpenBlock:
    """A block on n3 that has run its `first` statement on s1, which n2 leads."""

    def __init__(self, cluster: LockstepCluster, first: str) -> None:
        self.cluster = cluster
        self.session = SimServer(cluster, 3).connect()
        self.gateway = self.session.server.driver.gateway
        self.session.run("BEGIN", first, "ROLLBACK")  # makes the plan
        self.session.run("BEGIN", first)
        (self.txn,) = self.gateway.interactive.open
        assert ids.anchor_of(self.txn) == "s1"

    def status(self, fence: bool = False) -> str:
        client = Client(self.cluster, 1)
        client.rounds_of(partial(client.driver.gateway.rpc.txn_status, ids.to_text(self.txn), fence, 5_000, user=USER))
        return str(client.response.state)

    def total(self) -> int:
        return int(Client(self.cluster, 1).rows("SELECT sum(n) FROM t", timeout_ms=5_000)[0][0])

    def begin_commit(self, *dropped: type) -> None:
        self.cluster.dropped = dropped
        self.session.send("COMMIT")
        self.cluster.run(10 * MS)

    def phases_of_commit(self) -> int:
        assert self.session.run("COMMIT") == ["COMMIT"]
        assert self.status(fence=True) == self.status() == TxnState.COMMITTED
        coordinator = self.cluster.leader_of(ids.commit_group_of(self.txn)).machine
        return 1 if coordinator.state.decision(self.txn) is None else 2


@contextmanager
def open_block(first: str = ADD.format(NEAR), **constants: int) -> Iterator[OpenBlock]:
    with lockstep(*SCHEMA, **constants) as cluster:
        yield OpenBlock(cluster, first)


def test_a_block_on_one_shard_takes_one_phase_and_is_found_after_a_split() -> None:
    with open_block() as block:
        block.session.run("SAVEPOINT s", ADD.format(NEAR), "ROLLBACK TO s", ADD.format(KEYS[1]))
        assert block.status() == TxnState.ACTIVE
        block.cluster.doubled = (Execute,)
        assert block.phases_of_commit() == 1
        block.cluster.split("s1")
        assert (block.status(fence=True), block.total()) == (TxnState.COMMITTED, 2)


def test_a_commit_that_has_changed_nothing_leaves_a_record() -> None:
    with open_block(ADD.format(KEYS[2])) as block:
        block.cluster.dropped = (GatewayStatusRequest,)
        assert block.phases_of_commit() == 1


def test_a_block_that_has_spilled_takes_two_phases() -> None:
    with open_block() as block:
        rows = ", ".join([f"({key}, 1)" for key in KEYS[2:]])
        with patch.object(spilling, "MAX_BUFFERED_ROWS", 100):
            block.session.run(f"INSERT INTO t VALUES {rows}", ADD.format(NEAR))
        assert block.txn in block.cluster.leader_of("s1").machine.state.spilled
        assert (block.phases_of_commit(), block.total()) == (2, len(KEYS))


def test_a_block_that_has_prepared_takes_two_phases() -> None:
    with open_block() as block:
        block.session.run(f"INSERT INTO child VALUES ({NEAR}, {KEYS[1]})")
        assert block.phases_of_commit() == 2


def test_a_fence_stops_a_commit_that_is_on_its_way() -> None:
    with open_block() as block:
        block.begin_commit(Execute)
        assert block.status(fence=True) == TxnState.ABORTED
        block.cluster.dropped = ()
        assert block.session.answers()[0].startswith("40")
        assert (block.status(), block.total()) == (TxnState.ABORTED, 0)


def test_a_fence_stops_two_phases_without_the_anchor() -> None:
    with open_block(f"SELECT n FROM t WHERE id = {NEAR}") as block:
        block.session.run(ADD.format(FAR))
        block.begin_commit(Append)
        block.cluster.isolate(3, "s2")
        block.cluster.dropped = (GatewayStatusRequest,)
        assert block.status(fence=True) == TxnState.ABORTED
        assert block.cluster.leader_of(ids.commit_group_of(block.txn)).machine.state.decision(block.txn) is not None


def test_two_phases_can_be_fenced_while_the_anchor_does_not_answer() -> None:
    with open_block() as block:
        block.session.run(ADD.format(FAR))
        with patch.object(block.cluster.leader_of("s1").machine, "receive"):
            block.begin_commit()
            assert block.status(fence=True) == TxnState.ABORTED


def test_a_read_goes_on_waiting_for_a_prepared_transaction_whose_anchor_gets_a_late_fence() -> None:
    with open_block() as block:
        block.session.run(ADD.format(FAR))
        block.begin_commit(Outcome)
        assert block.session.answers() == ["COMMIT"]
        reader = SimServer(block.cluster).connect()
        reader.send("SELECT sum(n) FROM t")
        block.cluster.run(100 * MS)
        block.gateway.rpc.fence_at_anchor(block.txn, block.gateway.host.now + 100, lambda status: None)
        block.cluster.run(100 * MS)
        block.cluster.dropped = ()
        assert reader.answers()[0] == ["2"]


def test_a_refusal_of_a_deposed_leader_does_not_hide_the_commit() -> None:
    with open_block() as block:
        block.begin_commit(Finished)
        block.gateway.receive(
            1, Refused(block.txn, "s1", RefusalCause.ENDED, error=ErrorInfo("aborted", "it is gone", "40001"))
        )
        assert (block.session.answers(), block.total()) == (["COMMIT"], 1)


def phases_of_request(client: Client, sql: str, key: str = "") -> int:
    request = Request([Statement(sql, isolation=Isolation.READ_COMMITTED)], key=key)
    client.rounds_of(partial(client.driver.gateway.submit, request, 0, False, b"", lambda id: None))
    reply = client.response
    client.rounds_of(partial(client.driver.gateway.rpc.txn_status, reply.id, True, 5_000, user=0))
    assert client.response.state == TxnState.COMMITTED
    txn = ids.from_text(reply.id)
    assert reply.commit_ts > 0
    return 1 if client.cluster.leader_of(ids.commit_group_of(txn)).machine.state.decision(txn) is None else 2


def test_a_request_in_steps_takes_one_phase_if_it_has_no_key_and_writes_only_on_its_anchor() -> None:
    add = "UPDATE t SET n = n + length(md5('PostgreSQL')) WHERE {}".format
    with lockstep(*SCHEMA) as cluster:
        client = Client(cluster, 3)
        conditions = ["n < 0", f"id = {NEAR}", f"id = {NEAR} OR id = {FAR}"]
        assert [phases_of_request(client, add(condition)) for condition in conditions] == [2, 1, 2]
        keyed = [(add(condition), str(UUID(int=number))) for number, condition in enumerate(conditions, 1)]
        assert [phases_of_request(client, sql, key) for sql, key in keyed] == [2, 2, 2]
        assert client.rows("SELECT sum(n) FROM t") == [[6 * 32]]


def test_a_sessions_statement_that_finds_no_row_logs_nothing() -> None:
    with lockstep(*SCHEMA) as cluster:
        session = SimServer(cluster, 3).connect()
        cluster.dropped = (Append, Decide)
        assert session.run("UPDATE t SET n = length(md5('PostgreSQL')) WHERE n < 0") == ["UPDATE 0"]


def test_a_request_is_not_repeated_after_a_deposed_leader_has_refused_its_commit() -> None:
    with lockstep(*SCHEMA) as cluster:
        session = SimServer(cluster, 3).connect()
        gateway = session.server.driver.gateway
        cluster.dropped = (Finished,)
        session.send(f"UPDATE t SET n = n + length(md5('PostgreSQL')) WHERE id = {NEAR}")
        cluster.run_until(lambda: gateway.attempts.running)
        (txn,) = gateway.attempts.running
        cluster.run(10 * MS)
        gateway.receive(1, Refused(txn, "s1", RefusalCause.ENDED, error=ErrorInfo("aborted", "it is gone", "40001")))
        cluster.dropped = ()
        assert session.answers() == ["UPDATE 1"]
        assert Client(cluster, 1).rows("SELECT sum(n) FROM t") == [[32]]


def test_a_block_whose_leader_has_died_did_not_happen() -> None:
    with open_block() as block:
        block.cluster.crash(2)
        assert (block.session.run("COMMIT"), block.total()) == (["40001"], 0)


def test_an_old_commit_is_kept_like_a_decision_and_never_becomes_an_abort() -> None:
    with open_block(txn_age_max_ms=2_000, outcomes_kept_ms=10_000, watermark_every_ms=500) as block:
        assert block.phases_of_commit() == 1
        block.cluster.run(7 * SECOND)
        assert block.status() == TxnState.COMMITTED
        coordinator = block.cluster.leader_of(ids.commit_group_of(block.txn)).machine
        with patch.object(coordinator, "_advance_watermark"):
            block.cluster.run(10 * SECOND)
            assert block.status(fence=True) == block.status() == TxnState.EXPIRED
        assert coordinator.state.decision(block.txn) is not None  # two phases cannot follow either
