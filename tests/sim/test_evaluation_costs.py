"""Counts the runs and the commands that PostgreSQL gets for a statement without code, and checks its results."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.execution.evaluation import EvaluateGathered
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession

SCHEMA = [
    "CREATE TABLE hits (name text PRIMARY KEY, count int NOT NULL)",
    "CREATE TABLE tags (id serial PRIMARY KEY, kind int, label varchar(9), uses int DEFAULT 1, UNIQUE (kind, label))",
    "CREATE TABLE docs (id int PRIMARY KEY, data jsonb, at timestamptz)",
    """INSERT INTO docs VALUES (1, '{"day": "today", "n": 4}', '2001-01-01Z')""",
    "CREATE VIEW old_docs AS SELECT * FROM docs WHERE at < now()",
    "CREATE DOMAIN year AS int CHECK ((VALUE <= extract(year FROM now())) IS TRUE)",
    roles_sql(),
    "GRANT ALL ON hits, tags, tags_id_seq, docs, old_docs TO app",
]


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*SCHEMA) as cluster:
        yield SimServer(cluster)


def run_counted(session: SimSession, sql: str) -> tuple[list[Any], int]:
    with patch.object(EvaluateGathered, "run", autospec=True, side_effect=EvaluateGathered.run) as run:
        return session.run(sql), run.call_count


def test_an_upsert_takes_one_run_with_or_without_conflicts(server: SimServer) -> None:
    session = server.connect()
    upsert = "INSERT INTO hits VALUES {} ON CONFLICT (name) DO UPDATE SET count = hits.count + 1 RETURNING *".format
    assert run_counted(session, upsert("('a', 1)")) == ([["a", "1"], "INSERT 0 1"], 1)
    assert run_counted(session, upsert("('a', 1)")) == ([["a", "2"], "INSERT 0 1"], 1)
    assert run_counted(session, upsert("('b', 7), ('a', 7)")) == ([["b", "7"], ["a", "3"], "INSERT 0 2"], 1)
    # Only PostgreSQL can compute this key, so a first run must show it.
    assert run_counted(session, upsert("(chr(97), 1)")) == ([["a", "4"], "INSERT 0 1"], 2)


def test_an_upsert_by_a_unique_index_takes_one_run(server: SimServer) -> None:
    session = server.connect()
    upsert = "INSERT INTO tags (kind, label) VALUES {} ON CONFLICT (kind, label) DO UPDATE SET uses = tags.uses + 1"
    upsert += " RETURNING id, uses"
    assert session.run(upsert.format("(1, 'x'), (NULL, 'x')")) == [["1", "1"], ["2", "1"], "INSERT 0 2"]
    assert run_counted(session, upsert.format("(1, 'x'), (NULL, 'x')")) == ([["1", "2"], ["4", "1"], "INSERT 0 2"], 1)
    assert session.run(upsert.format("(1, 'much too long')")) == ["22001"]


def test_an_upsert_waits_for_a_new_row_with_its_key_and_then_updates_it(server: SimServer) -> None:
    holder = server.connect()
    waiter = server.connect()
    holder.run("BEGIN; INSERT INTO hits VALUES ('held', 10)")
    waiter.send("INSERT INTO hits VALUES ('held', 1) ON CONFLICT (name) DO UPDATE SET count = hits.count + 1")
    server.cluster.run(100_000)
    assert not waiter.has_answered
    holder.run("COMMIT")
    assert waiter.answers() == ["INSERT 0 1"]
    assert waiter.run("SELECT count FROM hits WHERE name = 'held'")[0] == ["11"]


@pytest.mark.parametrize(
    ("item", "source", "value", "needs_session"),
    [
        ("data ->> 'n'", "docs", "4", False),
        ("jsonb_agg(to_char(at, 'YYYY HH24'))", "docs", '["2001 09"]', False),
        ("data ->> 'n'", "old_docs", "4", True),
        ("(data ->> 'day')::date = current_date", "docs", "t", True),
        ("(jsonb_populate_record(docs, jsonb_build_object('at', data -> 'day'))).at > at", "docs", "t", True),
        ("(data ->> 'n')::year", "docs", "4", True),
        ("data ->> 'n' || current_setting('application_name')", "docs", "4shop", True),
        ("data ->> 'n' || (random() < 1)", "docs", "4true", True),
    ],
)
def test_only_a_query_that_could_notice_it_gets_its_session(
    server: SimServer, item: str, source: str, value: str, needs_session: bool
) -> None:
    session = server.connect()
    session.run("SET application_name = shop; SET TIME ZONE 'Asia/Tokyo'")
    sql = f"SELECT {item} FROM {source}"
    assert session.run(sql)[0] == [value]
    send = PostgresConnection._send_command
    with patch.object(PostgresConnection, "_send_command", autospec=True, side_effect=send) as sent:
        assert session.run(sql)[0] == [value]
    texts = [call.args[1].sql for call in sent.call_args_list]
    assert any(text.startswith("INSERT INTO docs") for text in texts), "it has run as a pipeline"
    assert any("txstore_begin_statement" in text for text in texts) == needs_session
