"""If a node fails, its sessions' last announcements tell what may have committed (txstore/protocol/relay.py)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from nodes.core.txn.messages import Decided, Finished
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import TABLE, ids_on
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.raw_protocol import SYNC, bind, execute, parse

ADD = f"UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[0]}"
ADD_TO_BOTH = f"UPDATE t SET n = n + 1 WHERE id IN ({ids_on(1)[0]}, {ids_on(2)[0]})"


@contextmanager
def one_session() -> Iterator[tuple[LockstepCluster, SimSession]]:
    with lockstep(*TABLE) as cluster:
        Client(cluster, 1).rounds("UPDATE t SET n = 0")
        yield cluster, SimServer(cluster).connect()


def total(cluster: LockstepCluster) -> int:
    return int(Client(cluster, 2).rows("SELECT sum(n) FROM t")[0][0])


def test_the_commit_of_a_block_does_not_wait_for_the_sql_server() -> None:
    with one_session() as (cluster, session):
        for sql in ("BEGIN", ADD, "COMMIT", "SELECT n FROM t", "BEGIN", ADD, "ROLLBACK", "BEGIN", ADD, "COMMIT"):
            session.run(sql)
        assert (total(cluster), session.server.confirmations) == (2, 0)


def test_a_block_announces_that_only_its_own_transaction_commits() -> None:
    with one_session() as (_, session):
        session.run("BEGIN")
        assert session.outputs[-1].txn == ""
        session.run(ADD)
        (txn,), _ = session.run("SHOW txstore.transaction")
        assert session.outputs[-1].txn == txn
        session.run("COMMIT")
        assert session.outputs[-1].txn == ""


@pytest.mark.parametrize("sql", [ADD, ADD_TO_BOTH, f"BEGIN; {ADD}; COMMIT", "CREATE INDEX ON t (n)"])
def test_the_sql_server_always_knows_the_one_transaction_that_may_have_committed(sql: str) -> None:
    with one_session() as (_, session):
        assert session.outputs[-1].txn == ""
        session.run(sql)
        *_, committed, idle = [output.txn for output in session.outputs]
        assert None not in [output.txn for output in session.outputs]
        assert session.run("SHOW txstore.last_transaction")[0] == [committed]
        assert idle == ""


@pytest.mark.parametrize("is_pipeline", [False, True])
def test_a_later_transaction_of_a_query_is_announced_together_with_the_answer_to_the_earlier(is_pipeline: bool) -> None:
    statements = [ADD, "COMMIT", ADD_TO_BOTH, "COMMIT", "SELECT pg_sleep(1)"]
    with one_session() as (cluster, session):
        if is_pipeline:
            session.send(*[parse(sql) + bind() + execute() for sql in statements], SYNC)
        else:
            session.send("; ".join(statements))
        cluster.run(SECOND // 2)
        assert (total(cluster), session.has_answered) == (3, False)
        steps = [(output.data.count(b"COMMIT\0"), output.txn) for output in session.outputs]
        session.wait()
        (last,), _ = session.run("SHOW txstore.last_transaction")[-2:]
        assert steps[0][1] not in (None, "", last)
        assert steps == [(0, steps[0][1]), (1, ""), (0, last), (1, "")]


def test_no_single_transaction_is_announced_after_a_pipeline_has_changed_a_role() -> None:
    with one_session() as (cluster, session):
        cluster.dropped = (Finished,)
        session.send(*[parse(sql) + bind() + execute() for sql in ("CREATE ROLE clerk", ADD)], SYNC)
        cluster.run(100 * MS)
        assert total(cluster) == 1
        assert [output.txn for output in session.outputs if output.txn is not None] == []


@pytest.mark.parametrize(
    ("answered", "unanswered", "allowed"),
    [
        (["BEGIN"], [f"{ADD}; COMMIT"], 0),
        (["BEGIN"], [ADD, "COMMIT"], 0),
        (["BEGIN", ADD], [f"ROLLBACK; {ADD}"], 0),
        (["BEGIN", ADD], ["ROLLBACK", ADD], 0),
        (["BEGIN", ADD], [f"COMMIT; {ADD}"], 1),
        ([], [ADD], 0),
        ([ADD], [ADD_TO_BOTH], 1),
        ([], ["UPDATE t SET n = length(md5(n::text))"], 0),
    ],
)
def test_nothing_commits_before_the_sql_server_knows_of_it(
    answered: list[str], unanswered: list[str], allowed: int
) -> None:
    with one_session() as (cluster, session):
        for sql in answered:
            session.run(sql)
        session.server.is_listening = False
        session.send(*unanswered)
        cluster.run(SECOND)
        assert total(cluster) == allowed
        session.server.driver.sessions.on_lost(session.server.connection)
        cluster.run(5 * SECOND)
        assert total(cluster) == allowed


def test_a_commit_in_two_phases_keeps_its_results_if_only_a_fence_reveals_it() -> None:
    with one_session() as (cluster, _):
        cluster.drivers()[0].transfer_leadership()  # only messages between nodes can be dropped
        cluster.run(SECOND)
        session = SimServer(cluster).connect(default_transaction_isolation="serializable", statement_timeout="1000")
        cluster.dropped = (Decided,)
        assert session.run(ADD_TO_BOTH) == ["UPDATE 2"]


def test_a_statement_that_times_out_waits_for_a_busy_shard_to_tell_its_outcome() -> None:
    with one_session() as (cluster, session):
        session.run(ADD, "SET statement_timeout = 200")
        cluster.keep_busy(2, 4 * SECOND)
        assert session.run(ADD) in (["UPDATE 1"], ["57014"])
        assert total(cluster) == (2 if b"57014" not in session.received else 1)


def test_a_commit_on_one_shard_gets_its_results_again_after_a_fence() -> None:
    with one_session() as (cluster, session):
        session.run("SET statement_timeout = 1000")
        cluster.dropped = (Finished,)
        session.send(f"{ADD} RETURNING n")
        cluster.run(2 * SECOND)
        cluster.dropped = ()
        assert session.answers() == [["1"], "UPDATE 1"]
        assert total(cluster) == 1
