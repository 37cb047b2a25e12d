"""Comments are no part of a plan's key, but the client and the operator still see the text as it was sent."""

from __future__ import annotations

import psycopg
import pytest


def planned(local_cluster) -> float:
    with local_cluster.operator() as operator:
        return sum(each.value for each in operator.metrics() if each.name == "txstore_sql_plans_total")


@pytest.fixture(scope="module", autouse=True)
def notes(server):
    with server.connect() as admin:
        admin.execute("CREATE TABLE notes (id int PRIMARY KEY, body text)")
        admin.execute("INSERT INTO notes SELECT id, '/* ' || id || ' */' FROM generate_series(0, 9) AS id")


def test_a_new_comment_needs_no_new_plan(local_cluster, connection):
    def run(number: int) -> None:
        tag = f"/* task={'x' * number} */"
        body = f"/* {number} */"
        assert connection.execute(f"SELECT {tag} body FROM notes WHERE id = {number}").fetchall() == [(body,)]
        assert connection.execute(f"{tag} SELECT id FROM notes WHERE body = '{body}'").fetchall() == [(number,)]
        assert connection.execute(f"SELECT id -- {tag}\n FROM notes WHERE id = %s", [number]).fetchall() == [(number,)]
        with connection.transaction():
            assert connection.execute(f"UPDATE {tag} notes SET body = '{body}' WHERE id = {number}").rowcount == 1

    run(0)
    before = planned(local_cluster)
    for number in range(1, 10):
        run(number)
    assert planned(local_cluster) == before


def test_a_text_that_is_described_and_then_run_is_planned_once(local_cluster, connection):
    before = planned(local_cluster)
    connection.pgconn.prepare(b"described", b"SELECT /* first */ body AS once FROM notes WHERE id = $1")
    assert connection.pgconn.describe_prepared(b"described").nfields == 1
    assert connection.pgconn.exec_prepared(b"described", [b"3"]).get_value(0, 0) == b"/* 3 */"
    assert planned(local_cluster) == before + 1


def test_the_activity_shows_the_comment_of_a_known_statement(server, connection):
    for number in range(3):
        text = f"/* first={number} */ SELECT /* task={number} */ id, body FROM notes WHERE id = {number}"
        connection.execute(text)
    with server.connect() as watcher:
        query = "SELECT query FROM pg_stat_activity WHERE pid = %s"
        assert watcher.execute(query, [connection.info.backend_pid]).fetchall() == [(text,)]


@pytest.mark.parametrize("wrong", ["missing", "'x'", "FROM"])
def test_an_error_has_its_position_in_the_text_with_comments(connection, wrong):
    for tag in ("/* é */", "/* a longer one */ -- and another\n"):
        text = f"{tag} SELECT {tag} id FROM notes WHERE {tag} id = {wrong} {tag}"
        with pytest.raises(psycopg.Error) as raised:
            connection.execute(text)
        assert int(raised.value.diag.statement_position) == text.rindex(wrong) + 1


def test_the_body_of_a_function_keeps_its_comments(connection):
    for word in ("one", "two"):
        connection.execute(
            f"CREATE OR REPLACE /* {word} */ FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT /*{word}*/ 1'"
        )
        assert connection.execute("SELECT prosrc FROM pg_proc WHERE proname = 'f'").fetchone() == (
            f"SELECT /*{word}*/ 1",
        )
