"""Checks that clients can know enums, composite types and domains by their ids, and send them in the binary format."""

from __future__ import annotations

import asyncio
import struct
from enum import Enum
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from psycopg.types.enum import EnumInfo, register_enum

from nodes.gateway.sessions.store.user_types import MAX_PARTS
from nodes.pgwire.types import MAX_DEPTH
from tests.support.sql_server import SqlServer, serve_sql

TYPES = """CREATE TYPE mood AS ENUM ('fine', 'cr\u00f6ss'); CREATE DOMAIN small AS int CHECK (VALUE < 10);
    CREATE TYPE entry AS (moods mood[], size small, note text, day date); CREATE TYPE page AS (top entry, rest entry[]);
    CREATE TABLE diary (id int PRIMARY KEY, mood mood, page page, sizes small[])"""
Mood = Enum("Mood", ["fine", "cross"])


def test_asyncpg_writes_and_reads_them_as_on_postgresql(server: SqlServer, database: str) -> None:
    entry = (["fine", None, "cr\u00f6ss"], 7, 'a "b", (c) \\', None)

    async def responses(options: dict[str, Any]) -> str:
        connection = await asyncpg.connect(database=options.pop("dbname"), **options)
        await connection.execute(TYPES)
        await connection.execute("INSERT INTO diary VALUES (1, $1, $2)", "fine", (entry, [entry, ([], 0, "", None)]))
        await connection.execute("UPDATE diary SET sizes = $1", [1, 2])
        with pytest.raises(asyncpg.CheckViolationError):
            await connection.execute("UPDATE diary SET page = $1", (([], 10, "", None), []))
        found = await connection.fetch("SELECT *, page::text AS shown, (page).rest, ARRAY[mood] FROM diary")
        await connection.close()
        return repr(found)

    reference = psycopg.conninfo.conninfo_to_dict(database)
    del reference["options"]
    assert asyncio.run(responses(server.options())) == asyncio.run(responses(reference))


@pytest.mark.long
def test_an_id_lasts_on_every_node_until_its_type_is_dropped(tmp_path: Path) -> None:
    with serve_sql(tmp_path, shards=1) as server, server.connect_avoiding(1) as connection:
        connection.execute("CREATE TYPE mood AS ENUM ('fine'); CREATE TABLE t (id int PRIMARY KEY, mood mood)")
        info = EnumInfo.fetch(connection, "mood")
        connection.execute("ALTER TYPE mood ADD VALUE 'cross'")
        register_enum(EnumInfo.fetch(connection, "mood"), connection, Mood)
        connection.execute("INSERT INTO t VALUES (1, %b)", [Mood.cross])
        for node in range(1, 4):
            with server.cluster.client(node) as client:
                assert client.execute("SELECT mood FROM t").columns[0].type_id == info.oid
        server.cluster.kill(1)
        assert connection.execute("SELECT mood FROM t", binary=True).fetchall() == [(Mood.cross,)]
        connection.execute("DROP TABLE t; DROP TYPE mood; CREATE TYPE mood AS (a int)")
        assert connection.execute("SELECT '(1)'::mood").fetchall() == [("(1)",)]
        assert connection.execute("SELECT 'mood'::regtype::oid").fetchone()[0] not in (info.oid, info.array_oid)


def test_a_name_in_upper_case_does_not_make_a_type_built_in(connection: psycopg.Connection[Any]) -> None:
    """Equal values of a composite type may have different texts."""
    connection.execute('CREATE TYPE "SUM" AS (n numeric); CREATE TABLE sums (id int PRIMARY KEY, sum "SUM" UNIQUE)')
    connection.execute("INSERT INTO sums VALUES (1, '(1.0)')")
    with pytest.raises(psycopg.errors.UniqueViolation):
        connection.execute("INSERT INTO sums VALUES (2, '(1.00)')")


@pytest.mark.long
def test_nested_types_cannot_make_a_small_value_huge(connection: psycopg.Connection[Any]) -> None:
    """Each level doubles the quotes in the text of a value."""
    connection.execute("CREATE TYPE level0 AS (a text)")
    for depth in range(1, MAX_DEPTH + 1):
        connection.execute(f"CREATE TYPE level{depth} AS (a level{depth - 1})")
    oids = [connection.execute(f"SELECT 'level{it}'::regtype::oid").fetchone()[0] for it in range(MAX_DEPTH + 1)]

    def error(text: bytes, depth: int) -> str:
        for oid in [25, *oids[:depth]]:
            text = b"".join([each.to_bytes(4, "big") for each in (1, oid, len(text))]) + text
        result = connection.pgconn.exec_params(b"SELECT $1 IS NULL", [text], [oids[depth]], [1])
        return result.error_message.decode()

    assert error(b'"', 3) == ""
    assert "cast" in error(b"a", MAX_DEPTH)
    assert "binary" in error(b'"' * 1_000_000, MAX_DEPTH - 2)


@pytest.mark.long
@pytest.mark.parametrize(("depth", "copies"), [(4, 1), (2, 50)])
def test_nested_arrays_cannot_make_a_value_huge(connection: psycopg.Connection[Any], depth: int, copies: int) -> None:
    name = "text"
    oid = 25
    value = b"\\" * 100_000
    for level in range(depth):
        connection.execute(f"CREATE DOMAIN list{depth}{level} AS {name}[]")
        count = copies if level == 0 else 1
        value = struct.pack(">iiIii", 1, 0, oid, count, 1) + (len(value).to_bytes(4, "big") + value) * count
        name = f"list{depth}{level}"
        (oid,) = connection.execute(f"SELECT '{name}'::regtype::oid").fetchone()
    assert b"a binary value" in connection.pgconn.exec_params(b"SELECT $1 IS NULL", [value], [oid], [1]).error_message


@pytest.mark.long
def test_types_with_very_many_fields_have_only_the_text_format(connection: psycopg.Connection[Any]) -> None:
    fields = ", ".join(f"f{number} int" for number in range(MAX_PARTS // 2))
    connection.execute(f"CREATE TYPE wide AS ({fields}); CREATE TYPE wider AS (wide wide, {fields})")
    assert connection.execute("SELECT NULL::wide", binary=True).fetchall() == [(None,)]
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="use the text format"):
        connection.execute("SELECT NULL::wider", binary=True)
