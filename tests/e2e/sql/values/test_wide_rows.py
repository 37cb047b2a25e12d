"""Sends rows of the largest size along every path. The kinds of values differ in how much their texts expand."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import md5
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.errors import ProgramLimitExceeded

from tests.support.backups import back_up, restore_from
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.protocol.limits import MAX_ROW_BYTES

Connection = psycopg.Connection[Any]

MAX_BODY = MAX_ROW_BYTES - 16  # beside two numbers
PATTERNS = {"bytes": b"\0\xff\\'", "escapes": "\\\"'\n" + '"' * 12, "unicode": "é😀\t\x01"}


@pytest.fixture(scope="module")
def local_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Has one node, because three would write each row three times."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), nodes=1, shards=2, replicas=1) as cluster:
        yield cluster


@pytest.fixture
def db(connection: Connection) -> Iterator[Connection]:
    connection.execute(f"SET statement_timeout = '{TIMEOUT_S:.0f}s'")
    yield connection
    connection.execute("DROP TABLE IF EXISTS children, wide")


@pytest.fixture
def client(server: SqlServer) -> Iterator[Cluster]:
    with server.cluster.client() as connected:
        yield connected


def as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def digest(value: str | bytes) -> str:
    """A failed assertion could not show the values themselves."""
    return md5(as_bytes(value)).hexdigest()


def digests(cursor: psycopg.Cursor[Any]) -> list[str]:
    return [digest(row[-1]) for row in cursor]


def create(db: Connection, kind: str, size: int = MAX_BODY) -> Any:
    """Returns the value that fills a row of the new table."""
    db.execute(f"CREATE TABLE wide (id serial PRIMARY KEY, n int, body {'bytea' if kind == 'bytes' else 'text'})")
    return PATTERNS[kind] * (size // len(as_bytes(PATTERNS[kind])))


def back_up_and_restore(db: Connection, client: Cluster, folder: Path) -> None:
    backup = back_up(client, folder)
    db.execute("DROP TABLE IF EXISTS children, wide")
    restore_from(client, backup)


@pytest.mark.parametrize(
    ("kind", "size"),
    [long("bytes", 3_000_000), *(pytest.param(each, MAX_BODY, marks=pytest.mark.alone) for each in PATTERNS)],
)
def test_a_wide_row_is_written_restored_and_deleted(
    db: Connection, client: Cluster, tmp_path: Path, kind: str, size: int
) -> None:
    value = create(db, kind, size)
    inserted = psycopg.ClientCursor(db).execute("INSERT INTO wide VALUES (1, 1, %s) RETURNING body", [value])
    assert digests(inserted) == [digest(value)]
    back_up_and_restore(db, client, tmp_path)
    db.execute("CREATE UNIQUE INDEX ON wide (n)")
    assert digests(db.execute("DELETE FROM wide WHERE n = 1 RETURNING body", binary=True)) == [digest(value)]


def test_a_row_beyond_the_limit_is_refused(db: Connection) -> None:
    create(db, "unicode", 0)
    with pytest.raises(ProgramLimitExceeded, match="row is too big"):
        db.execute("INSERT INTO wide VALUES (1, 1, repeat('x', %s))", [MAX_BODY + 1])


@pytest.mark.alone
def test_no_write_makes_a_row_too_big(db: Connection) -> None:
    create(db, "unicode")
    db.execute("INSERT INTO wide VALUES (1, 1, %s)", ["x" * MAX_BODY])
    for sql in (
        "UPDATE wide SET body = body || 'x' WHERE id = 1",
        f"INSERT INTO wide VALUES (2, 2, repeat('é', {MAX_BODY // 2 + 1}))",
        f"INSERT INTO wide VALUES (2, 2, repeat(chr(1), {MAX_BODY // 3 + 1}))",
        "ALTER TABLE wide ADD more text DEFAULT 'x'",
        "ALTER TABLE wide ALTER n TYPE text USING 'nine more'",
    ):
        with pytest.raises(ProgramLimitExceeded, match="row is too big"):
            db.execute(sql)
    db.execute("ALTER TABLE wide ADD more text")
    assert db.execute("SELECT id, n, length(body), more FROM wide").fetchall() == [(1, 1, MAX_BODY, None)]


def test_long_strings_in_a_text_keep_their_values(db: Connection) -> None:
    pad = "X" * 400_000
    sql = rf"SELECT %s::int, '{pad}''\', E'{pad}\\n\n\'''', $Q${pad}'$$$Q$, 'short'"
    row = db.execute(sql, [7], prepare=True).fetchone()
    assert [str(each).removeprefix(pad) for each in row] == ["7", "'\\", "\\n\n''", "'$$", "short"]
    with pytest.raises(psycopg.errors.SyntaxError, match="unterminated"):
        db.execute(f"SELECT '{pad * 3}")
    with pytest.raises(ProgramLimitExceeded, match="besides long strings"):
        db.execute(f"SELECT {pad}, {pad}, {pad}")


@pytest.mark.alone
@pytest.mark.parametrize(("kind", "format"), [("bytes", "text"), ("escapes", "csv"), ("unicode", "binary")])
def test_copy_moves_the_largest_row(db: Connection, kind: str, format: str) -> None:
    value = create(db, kind)
    db.execute("INSERT INTO wide VALUES (1, 1, %s), (2, 2, '')", [value])
    with db.cursor().copy(f"COPY wide TO STDOUT (FORMAT {format})") as copy:
        data = b"".join(copy)
    db.execute("TRUNCATE wide")
    with db.cursor().copy(f"COPY wide FROM STDIN (FORMAT {format})") as copy:
        copy.write(data)
    assert db.execute("SELECT md5(body) FROM wide ORDER BY id").fetchall() == [(digest(value),), (digest(""),)]


@pytest.mark.alone
def test_a_restore_makes_its_batches_smaller_if_their_index_entries_are_too_large(
    db: Connection, client: Cluster, tmp_path: Path
) -> None:
    db.execute("CREATE TABLE wide (id int PRIMARY KEY)")
    db.execute("CREATE INDEX ON wide (repeat(id::text, 500))")
    db.execute("CREATE INDEX ON wide (repeat(id::text, 499))")
    for first in (1_000, 3_000):
        db.execute(f"INSERT INTO wide SELECT generate_series({first}, {first + 1_999})")
    back_up_and_restore(db, client, tmp_path)


@pytest.mark.alone
def test_the_client_and_a_feed_carry_the_largest_row(db: Connection, client: Cluster) -> None:
    value = create(db, "unicode")
    client.execute("INSERT INTO wide VALUES (1, 1, $1)", [value], timeout=TIMEOUT_S)
    position = client.changes("wide").position
    client.execute("UPDATE wide SET n = 2 WHERE id = 1", timeout=TIMEOUT_S)
    (change,) = client.changes("wide", position, timeout=TIMEOUT_S).changes
    assert [digest(each["body"]) for each in (change.before, change.after)] == [digest(value)] * 2


@pytest.mark.alone
def test_a_table_of_several_such_rows_works(db: Connection, client: Cluster, tmp_path: Path) -> None:
    value = create(db, "bytes")
    count = 3
    db.execute("CREATE TABLE children (id int PRIMARY KEY, parent int REFERENCES wide)")
    db.execute("INSERT INTO wide SELECT n, n FROM generate_series(0, %s::int) AS n", [count - 1])
    db.execute("UPDATE wide SET body = %s WHERE n < 9", [value])
    db.execute("INSERT INTO children SELECT id, id FROM wide")
    assert db.execute("UPDATE wide SET n = -n").rowcount == count
    db.execute("ALTER TABLE wide ALTER n TYPE bigint")
    back_up_and_restore(db, client, tmp_path)
    found = [(id, digest(body)) for id, body in db.execute("SELECT id, body FROM wide ORDER BY n")]
    assert found == [(id, digest(value)) for id in reversed(range(count))]
    db.execute("DELETE FROM children")
    assert db.execute("DELETE FROM wide").rowcount == count
