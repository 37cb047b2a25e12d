"""A snapshot has the schema of its timestamp, however many steps read it."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from tests.support.sql_server import SqlServer
from tests.support.tiers import long

Connection = psycopg.Connection[Any]

SCHEMA = """CREATE SCHEMA snap; CREATE TYPE snap.mood AS ENUM ('low', 'high');
CREATE TABLE snap.t (id INT PRIMARY KEY, n INT, m INT, mood snap.mood); CREATE TABLE snap.other (LIKE snap.t);
CREATE INDEX by_n ON snap.t (n); CREATE VIEW snap.v AS SELECT id FROM snap.t"""
QUERIES = (
    "SELECT table_name, column_name, data_type FROM information_schema.columns WHERE table_schema = 'snap'",
    "SELECT sum(n) FROM snap.t",
    "SELECT * FROM snap.t WHERE n = 2",
    "SELECT * FROM snap.v JOIN snap.t USING (id)",
    "SELECT enum_range(NULL::snap.mood)::text",
)
SWAP = "ALTER TABLE snap.t RENAME n TO x; ALTER TABLE snap.t RENAME m TO n"


@pytest.fixture
def reader(server: SqlServer, connection: Connection) -> Iterator[Connection]:
    connection.execute(SCHEMA)
    connection.execute("INSERT INTO snap.t SELECT g, g, -1, 'low' FROM generate_series(1, 10) AS g")
    with server.connect() as reader:
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        yield reader
    connection.execute("DROP SCHEMA IF EXISTS snap CASCADE")


def everything(reader: Connection) -> list[Any]:
    found = [sorted(reader.execute(sql).fetchall()) for sql in QUERIES]
    with reader.cursor().copy("COPY snap.t TO STDOUT (HEADER)") as copy:
        return [*found, sorted(copy.rows())]


@pytest.mark.parametrize(
    "change",
    [
        f"{SWAP}; ALTER TYPE snap.mood ADD VALUE 'odd'; CREATE OR REPLACE VIEW snap.v AS SELECT 1 AS id",
        long("ALTER TABLE snap.t DROP n, ADD n INT DEFAULT 0"),
        long("ALTER TABLE snap.t RENAME TO x; ALTER TABLE snap.other RENAME TO t"),
        long("ALTER TABLE snap.t ALTER n TYPE BIGINT USING n * 100"),
        long("TRUNCATE snap.t"),
        long("DROP SCHEMA snap CASCADE"),
    ],
)
@pytest.mark.long
def test_a_read_only_transaction_does_not_see_a_schema_change(
    connection: Connection, reader: Connection, change: str
) -> None:
    before = everything(reader)
    connection.execute(change)
    connection.execute(QUERIES[0])
    assert everything(reader) == before
    assert reader.pgconn.prepare(b"q", b"SELECT m FROM snap.t").error_message == b""
    assert reader.pgconn.describe_prepared(b"q").fname(0) == b"m"


@pytest.mark.long
def test_an_object_id_lasts_as_long_as_its_snapshot_or_is_refused(connection: Connection, reader: Connection) -> None:
    ((id,),) = reader.execute("SELECT 'snap.t'::regclass::oid")
    second_column = f"SELECT attname FROM pg_attribute WHERE attrelid = {id} AND attnum = 2"
    connection.execute(SWAP)
    assert reader.execute(second_column).fetchall() == [("n",)]
    assert ("t", "x", "integer") in connection.execute(QUERIES[0]).fetchall()
    with pytest.raises(psycopg.errors.SerializationFailure):
        reader.execute(second_column)


@pytest.mark.usefixtures("reader")
def test_pages_and_exports_keep_the_schema_of_their_snapshot(server: SqlServer, connection: Connection) -> None:
    sql = "SELECT n FROM snap.t ORDER BY id"
    before = io.BytesIO()
    after = io.BytesIO()
    with server.cluster.client() as client:
        rows = client.stream(sql, page_rows=4)
        ts = client.unload("snap.t", before, "csv").ts
        assert next(rows) == [1]
        connection.execute(SWAP)
        assert list(rows) == [[n] for n in range(2, 11)]
        assert client.query(sql)[0] == [-1]
        client.unload("snap.t", after, "csv", as_of=ts)
    assert after.getvalue() == before.getvalue()


def test_a_view_looks_up_names_in_the_snapshot(server: SqlServer, connection: psycopg.Connection[Any]) -> None:
    connection.execute("CREATE TABLE sought (); CREATE VIEW seeking AS SELECT to_regclass('sought')::text")
    with server.connect() as reader:
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; TABLE sought")
        connection.execute("DROP TABLE sought")
        assert reader.execute("TABLE seeking").fetchall() == [("sought",)]
