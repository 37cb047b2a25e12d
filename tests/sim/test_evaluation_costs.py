"""Counts the runs and the commands that PostgreSQL gets for a statement without code, and checks its results."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from nodes.postgres.client.connection import PostgresConnection
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer

SCHEMA = [
    "CREATE TABLE docs (id int PRIMARY KEY, data jsonb, at timestamptz)",
    """INSERT INTO docs VALUES (1, '{"day": "today", "n": 4}', '2001-01-01Z')""",
    "CREATE VIEW old_docs AS SELECT * FROM docs WHERE at < now()",
    "CREATE DOMAIN year AS int CHECK ((VALUE <= extract(year FROM now())) IS TRUE)",
    roles_sql(),
    "GRANT ALL ON docs, old_docs TO app",
]


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*SCHEMA) as cluster:
        yield SimServer(cluster)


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
