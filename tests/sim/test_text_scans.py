"""Counts how often the node of a session scans a statement's text, and binds its plan."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from nodes.pgwire import commands
from nodes.sql import literals
from nodes.sql.binding import Binder
from nodes.sql.values import arrays
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.small_shop import SCHEMA
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.raw_protocol import SYNC, bind, describe, execute, parse
from txstore.protocol import lexer

BY_KEY = "SELECT count(*) FROM customers WHERE id = {}"  # takes the short path
WHOLE_TABLE = "SELECT count(*) FROM orders WHERE total = {}"  # takes the general way


@pytest.fixture(scope="module")
def session() -> Iterator[SimSession]:
    with lockstep(*SCHEMA, roles_sql(), "GRANT SELECT, INSERT ON customers, orders TO app") as cluster:
        yield SimServer(cluster).connect()


@pytest.mark.parametrize("is_extended", [False, True])
@pytest.mark.parametrize("padding", ["{}", "\n  {};\n"])
@pytest.mark.parametrize("sql", [BY_KEY, WHOLE_TABLE])
def test_a_text_with_new_literals_is_scanned_and_bound_once(
    session: SimSession, sql: str, padding: str, is_extended: bool
) -> None:
    def run(value: int) -> None:
        text = padding.format(sql.format(value))
        messages = [parse(text), bind(), describe("P"), execute(), SYNC] if is_extended else [text]
        assert session.run(*messages) == [["0"], "SELECT 1"]

    first = 1_000 + 100 * len(padding) + 10 * is_extended
    run(first)
    run(first + 1)
    scans = lexer.split_literals.cache_info().misses
    with (
        session.server.cluster.without_ticks(),
        patch.object(literals, "split_literals", wraps=lexer.split_literals) as split,
        patch.object(lexer, "scan", side_effect=AssertionError),
        patch.object(Binder, "bind", autospec=True, side_effect=Binder.bind) as bound,
    ):
        run(first + 2)
    assert (lexer.split_literals.cache_info().misses - scans, split.call_count, bound.call_count) == (1, 1, 1)


def test_a_repeated_text_with_many_parameters_is_not_tokenized_again(session: SimSession) -> None:
    marks = ", ".join([f"${number}" for number in range(1, 201)])
    messages = [parse(f"SELECT count(*) FROM orders WHERE total IN ({marks})"), bind(*[b"-1"] * 200), execute(), SYNC]
    assert session.run(*messages) == [["0"], "SELECT 1"]
    with patch.object(commands, "split", side_effect=AssertionError):
        assert session.run(*messages) == [["0"], "SELECT 1"]


def test_the_first_statement_of_a_transaction_is_bound_once(session: SimSession) -> None:
    def run(value: int) -> None:
        begin = "BEGIN ISOLATION LEVEL SERIALIZABLE"
        assert session.run(begin, WHOLE_TABLE.format(value), "ROLLBACK") == ["BEGIN", ["0"], "SELECT 1", "ROLLBACK"]

    run(-1)
    run(-2)
    with patch.object(Binder, "bind", autospec=True, side_effect=Binder.bind) as bound:
        run(-3)
    assert bound.call_count == 1


def test_only_a_worker_reads_the_long_arrays_of_a_bulk_insert(session: SimSession) -> None:
    def insert(batch: int) -> None:
        emails = ",".join([f"number-{number}-of-batch-{batch}@example.com" for number in range(400)])
        array = f"('{{{emails}}}')::text[]"
        sql = f"INSERT INTO customers (email, name) SELECT * FROM UNNEST({array}, {array})"
        assert session.run("BEGIN", sql, "ROLLBACK") == ["BEGIN", "INSERT 0 400", "ROLLBACK"]

    insert(1)
    insert(2)
    with patch.object(arrays, "elements", wraps=arrays.elements) as read:
        insert(3)
    assert read.call_count == 4, "it checks each literal, and binds it"
