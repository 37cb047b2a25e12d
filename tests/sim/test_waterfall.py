"""A trace says where a transaction's time went, on every path of a statement, and comments do not change that path."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from monitoring.pages.transactions import detail_context
from nodes.gateway.sessions.store.runner import SessionRunner
from nodes.reports.workload import WorkloadReport
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.raw_protocol import SYNC, bind, execute, parse
from txstore.protocol import ids, relay
from txstore.protocol.messages import ActivityRequest, TxnOp, TxnRequest
from txstore.protocol.requests import Statement, TimingKind, Trace, TxnSummary

SCHEMA = (
    roles_sql(),
    "CREATE TABLE t (id int PRIMARY KEY, n int)",
    "INSERT INTO t SELECT id, 0 FROM generate_series(1, 8) id",
    "GRANT ALL ON t TO staff",
)
ADD = "UPDATE t SET n = n + {1} WHERE id = {0}"
READ = "SELECT n FROM t WHERE id = {}"
PAUSE_US = 300_000


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*SCHEMA) as cluster:
        yield SimServer(cluster, 3)


def commented(sql: str, number: int) -> str:
    return f"{sql} /*controller='view{number}',traceparent='00-{number:032x}-{number:016x}-01'*/"


def trace_of(server: SimServer, txn_id: str) -> Trace:
    answers = [driver.trace.find(ids.from_text(txn_id)) for driver in server.cluster.drivers()]
    steps = sorted((step for _, steps in answers for step in steps), key=lambda step: step.at_us)
    return Trace(txn_id, None, answers[2][0], steps, {})


def newest(server: SimServer) -> TxnSummary:
    (listed,) = server.driver.trace.transactions("newest", 1, (1 << 62, b""))
    assert not listed.timings, "lists stay small"
    summary, _ = server.driver.trace.find(ids.from_text(listed.id))
    assert summary is not None
    return summary


def pause(session: SimSession) -> None:
    session.server.cluster.run(SECOND * PAUSE_US // 1_000_000)


def test_statements_with_ever_new_comments_take_the_short_path_and_a_loop_is_one_row(server: SimServer) -> None:
    session = server.connect()
    session.run("BEGIN", commented(ADD.format(1, 1), 1), commented(READ.format(2), 2))
    with patch.object(SessionRunner, "run", side_effect=AssertionError("it took the general way")):
        for number in range(3, 202):
            assert session.run(commented(READ.format(2 + number % 5), number))[1] == "SELECT 1"
        assert session.run(commented(ADD.format(2, 1), 202) + ";") == ["UPDATE 1"]
    session.run("COMMIT")
    page = detail_context(trace_of(server, newest(server).id), "https://traces/{trace_id}")
    assert [(row["title"] or row["sql"], row["count"]) for row in page["waterfall"]["rows"]] == [
        (ADD.format("?", "?"), 2),
        (READ.format("?"), 200),
        ("COMMIT", 1),
    ]
    assert [(tag["text"][:5], tag["link"]) for tag in page["origin"]] == [
        ("view1", ""),
        ("00-00", f"https://traces/{1:032x}"),
    ]


def test_a_pause_of_the_holder_is_idle_time_and_a_wait_for_a_lock_of_the_other(server: SimServer) -> None:
    holder = server.connect()
    waiter = server.connect()
    holder.run("BEGIN", ADD.format(1, 1))
    holder_id = newest(server).id
    waiter.run("BEGIN")
    waiter.send(ADD.format(1, 1))
    pause(holder)
    assert [(timing.kind, timing.ended_us) for timing in newest(server).timings] == [(TimingKind.STATEMENT, 0)]
    assert trace_of(server, holder_id).transaction.timings[-1].kind == TimingKind.IDLE
    holder.run("COMMIT")
    waiter.answers()
    waiter.run("COMMIT")

    update, _ = newest(server).timings
    assert update.lock_us > PAUSE_US / 2 > update.idle_us
    trace = trace_of(server, holder_id)
    _, commit = trace.transaction.timings
    assert commit.idle_us >= PAUSE_US > commit.busy_us
    lanes = detail_context(trace)["timeline"]["lanes"]
    log_widths = [float(span["width"]) for lane in lanes for span in lane["spans"] if span["phase"] == "log"]
    assert sum(log_widths) < 1, "the shard was only idle"


def test_a_wait_for_the_rows_of_a_statistics_view_is_no_wait_for_a_lock(server: SimServer) -> None:
    session = server.connect()
    session.run("BEGIN")
    session.send("UPDATE t SET n = cardinality(pg_blocking_pids(1)) WHERE id = 8")
    pause(session)
    server.send(relay.Answer(server.unanswered.pop().number, [{"blockers": "[]"}, []]))
    assert [*session.answers(), *session.run("COMMIT")] == ["UPDATE 1", "COMMIT"]
    update, _ = newest(server).timings
    assert (update.count, update.lock_us) == (1, 0)
    assert update.busy_us >= PAUSE_US


@pytest.mark.parametrize(
    "text",
    [
        "ALTER USER app PASSWORD 'hunter2' CREATDB",
        "ALTER USER app PASWORD 'hunter2'",
        'ALTER USER app PASSWORD "hunter2"',
        "ALTR USER app PASSWORD 'hunter2'",
        "SELECT 'İİİİİİİİİİİİ' alter\nrole app password $$hunter2$$",
        "DO $$ BEGIN ALTER USER app PASSWORD 'hunter2'; END $$",
    ],
)
def test_no_record_has_the_password_of_a_failed_statement(server: SimServer, text: str) -> None:
    gateway = server.driver.gateway
    session = server.connect()
    assert session.run(text)[-1] in ("42601", "0A000")
    session.run("BEGIN", ADD.format(4, 1))
    session.run(text)
    # A client of the REST API sends any text to the node.
    gateway.interactive.begin(0, b"", (replies := list[Any]()).append)
    server.cluster.run_until(lambda: len(replies) == 1)
    gateway.interactive.handle(TxnRequest(0, replies[0].id, TxnOp.RUN, 0, [Statement(text)]), replies.append)
    server.cluster.run_until(lambda: len(replies) == 2)
    records = [WorkloadReport().respond(server.driver, ActivityRequest(0)), vars(gateway.statistics)]
    gateway.interactive.handle(TxnRequest(0, replies[0].id, TxnOp.ROLLBACK), replies.append)
    session.run("ROLLBACK")
    records += [trace_of(server, listed.id) for listed in server.driver.trace.transactions("newest", 3, (1 << 62, b""))]
    assert "hunter2" not in repr(records)


def test_a_prepared_statement_outside_a_block_has_its_timing_and_its_comment(server: SimServer) -> None:
    session = server.connect()
    session.run(parse(commented(ADD.format(3, 1), 7)), bind(), execute(), SYNC)
    summary = newest(server)
    assert [(timing.kind, timing.sql) for timing in summary.timings] == [(TimingKind.ONE_SHOT, ADD.format("?", "?"))]
    assert "view7" in summary.comment
    session.run(ADD.format(3, 1))
    assert newest(server).comment == ""
