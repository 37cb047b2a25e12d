"""Checks what an SQL session's interactive transaction records, and what it answers once it has ended."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodes.gateway.interactive import InteractiveTxn
from tests.sim.lockstep import USER, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from txstore.protocol.messages import TxnOp, TxnRequest

TABLE = "CREATE TABLE notes (id int PRIMARY KEY, n int)", "INSERT INTO notes VALUES (1, 0), (2, 0)"


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*TABLE, roles_sql(), "GRANT ALL ON notes TO app") as cluster:
        yield SimServer(cluster)


def open_transaction(session: SimSession) -> InteractiveTxn:
    assert session.run("BEGIN; UPDATE notes SET n = n + 1 WHERE id = 1") == ["BEGIN", "UPDATE 1"]
    (transaction,) = session.server.driver.gateway.interactive.open.values()
    return transaction


def test_commit_succeeds_if_the_owner_has_committed_the_transaction_by_its_id(server: SimServer) -> None:
    session = server.connect()
    transaction = open_transaction(session)
    request = TxnRequest(0, transaction.id, TxnOp.COMMIT, user=USER)
    server.driver.gateway.interactive.handle(request, lambda reply: None)
    server.cluster.run_until(lambda: transaction.is_done)
    assert session.run("COMMIT") == ["COMMIT"]


@pytest.mark.parametrize("sql", ["SELECT n FROM notes WHERE id = 2", "UPDATE notes SET n = 7 WHERE id = 2"])
def test_the_short_path_records_no_password_of_a_comment(server: SimServer, sql: str) -> None:
    session = server.connect()
    transaction = open_transaction(session)
    answers = session.run(sql)
    assert session.run(f"-- ALTER ROLE app PASSWORD 'hunter2';\n{sql}") == answers
    recorded = [*transaction.last, *[text for text, _ in transaction.record.statements]]
    assert session.run("ROLLBACK") == ["ROLLBACK"]
    assert len(recorded) == 4
    assert "hunter2" not in str(recorded)
