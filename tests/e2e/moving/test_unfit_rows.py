"""A row that the store cannot hold is named, stops only the cutover, and arrives once the source has corrected it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from monitoring.checks.rules import Moves, MovesPoll
from monitoring.server.moving import health, unfit
from monitoring.server.moving.record import State, summaries
from tests.e2e.moving.moves import ADD_NOTE, Move, output_of, stop
from tests.e2e.moving.rehearsal.testbed import Command, Connection
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.postgres import server
from tests.support.waiting import eventually
from tests.support.web import WebServer

SWITCH_UNIQUE = "UPDATE pg_index SET indisunique = %s WHERE indexrelid = %s::regclass"
LONG_TEXT = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) AS n)"  # an update leaves it out


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), nodes=1, shards=2, replicas=1) as started:
        WebServer(started).prepare()
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with server("wal_level=logical", "fsync=off") as address, psycopg.connect(address, autocommit=True) as connection:
        yield connection


@pytest.fixture
def move(tmp_path: Path, cluster: LocalCluster, admin: Connection) -> Iterator[Move]:
    with cluster.operator() as operator, closing(Move(tmp_path, cluster, operator, admin)) as prepared:
        yield prepared


def write_past(move: Move, index: str, sql: str) -> None:
    """Writes as if the unique index were damaged. The mover never sees another schema."""
    with move.source.transaction():
        move.source.execute(SWITCH_UNIQUE, [False, index])
        move.source.execute(sql)
        move.source.execute(SWITCH_UNIQUE, [True, index])


def named_rows(move: Move) -> list[str]:
    return unfit.descriptions(move.record.read(State).unfit)


def await_named(move: Move, mover: Command, *parts: str) -> None:
    """Waits until each unfit row has one of the parts in its description, and the mover has printed them."""

    def are_named() -> bool:
        rows = named_rows(move)
        is_each_named = all(any(part in row for row in rows) and part in mover.output() for part in parts)
        return is_each_named and len(rows) == len(parts)

    eventually(lambda: are_named() or not mover.is_running, lambda: f"{named_rows(move)}\n{mover.output()}")
    assert mover.is_running, mover.output()


def await_equal(move: Move, mover: Command, *tables: str) -> None:
    def are_equal(table: str) -> bool:
        sql = f"SELECT md5(ROW(whole.*)::text) FROM {table} AS whole"
        return sorted(move.at_source(sql)) == sorted(map(tuple, move.store.execute(sql).rows))

    await_named(move, mover)
    eventually(lambda: all(map(are_equal, tables)), mover.output)


@pytest.mark.long
def test_unfit_rows_of_the_copy_and_of_the_stream_are_named_and_arrive_once_they_are_corrected(move: Move) -> None:
    move.source.execute(f"""CREATE TABLE invoices (id int PRIMARY KEY, due date, body text, secret text);
        CREATE TABLE visits (day date, page text);
        CREATE TABLE accounts (id int PRIMARY KEY, handle text UNIQUE);
        INSERT INTO invoices SELECT n, '2023-01-01', {LONG_TEXT}, 'hidden' FROM generate_series(1, 3) AS n;
        INSERT INTO invoices VALUES (4, '20231-03-01', 'a', 'hidden');
        INSERT INTO visits VALUES ('2023-01-01', 'a'), ('0044-03-15 BC', 'b'), ('0044-03-15 BC', 'b')""")
    write_past(move, "accounts_handle_key", "INSERT INTO accounts VALUES (1, 'twin'), (2, 'other'), (3, 'twin')")
    mover = move.follow()
    move.source.execute(f"UPDATE invoices SET due = '30231-03-01' WHERE id = 1; {ADD_NOTE}")
    named = (
        "(id = '4') of public.invoices, with due = '20231-03-01'",
        "(id = '1') of public.invoices, with due = '30231-03-01'",
        "(day = '0044-03-15 BC', page = 'b') of public.visits",
        "Key (handle)=(twin) already exists",
    )
    await_named(move, mover, *named)
    assert move.are_sides_equal()
    assert move.store.execute("SELECT id FROM invoices ORDER BY id").rows == [[2], [3]]

    move.run("verify", status=1)
    for output in (move.run("status"), move.run("cutover", "--yes", status=1)):
        assert [part for part in named if part not in output] == []
        assert "hidden" not in output
    assert move.writable_sides() == {"source"}
    (summary,) = [each for each in summaries(move.operator) if each.database == move.database]
    (sample,) = Moves().evaluate(MovesPoll([health.move_facts(summary)]), {})
    assert (sample.state, "2 unfit rows in public.invoices" in sample.message) == ("warn", True)
    assert "0231" not in sample.message  # all staff can read it

    move.source.execute("""UPDATE invoices SET id = 11, due = '2023-03-01' WHERE id = 1;
        DELETE FROM invoices WHERE id = 4;
        UPDATE visits SET day = '2044-03-15' WHERE ctid = (SELECT min(ctid) FROM visits WHERE page = 'b');
        UPDATE accounts SET handle = 'first' WHERE id = 1""")
    await_named(move, mover, "of public.visits")
    move.source.execute("DELETE FROM visits WHERE day < '0001-01-01'")
    assert "last `verify`" in move.run("cutover", "--yes", status=1)
    move.run("verify")
    move.run("cutover", "--yes")
    await_equal(move, mover, "invoices", "visits", "accounts", "notes")


@pytest.mark.long
def test_rows_that_share_their_key_or_all_their_values_arrive_as_the_source_leaves_them(move: Move) -> None:
    move.source.execute("CREATE TABLE keyed (id int PRIMARY KEY, v text); CREATE TABLE keyless (id int UNIQUE, v text)")
    write_past(move, "keyed_pkey", "INSERT INTO keyed VALUES (1, 'a'), (1, 'b'), (2, 'a'), (3, 'a')")
    write_past(move, "keyless_id_key", "INSERT INTO keyless VALUES (1, 'a'), (1, 'a'), (1, 'a'), (2, 'a')")
    mover = move.follow()
    write_past(move, "keyless_id_key", "INSERT INTO keyless VALUES (2, 'a')")
    await_named(move, mover, "(id = '1') of public.keyed", "(id = '1', v = 'a')", "(id = '2', v = 'a')")

    stop(mover)  # the next mover knows the rows from the record
    move.source.execute("""DELETE FROM keyed WHERE (id, v) = (1, 'a');
        DELETE FROM keyless WHERE ctid NOT IN (SELECT min(ctid) FROM keyless GROUP BY id)""")
    assert "Both sides are equal" in move.run("verify")
    await_equal(move, move.follow(), "keyed", "keyless")


@pytest.mark.long
def test_a_row_past_the_limit_and_one_without_a_required_value_are_named(move: Move) -> None:
    move.source.execute("""CREATE TABLE files (id int PRIMARY KEY, name text, first text, second text);
        CREATE TABLE people (id int PRIMARY KEY, name text, age int);
        INSERT INTO files VALUES (1, 'a', repeat('x', 17 << 20), NULL), (2, 'b', repeat('y', 9 << 20), NULL);
        INSERT INTO people VALUES (1, NULL, 1), (2, 'b', -1);
        ALTER TABLE people ADD CHECK (age > 0) NOT VALID;
        ALTER TABLE people ADD CONSTRAINT named NOT NULL name NOT VALID;
        UPDATE pg_constraint SET convalidated = true WHERE conname = 'named'""")
    mover = move.follow()
    move.source.execute("UPDATE files SET second = repeat('z', 9 << 20) WHERE id = 2")
    await_named(move, mover, "of 17,825,792 characters", "(id = '2') of public.files", "with name = NULL")

    move.source.execute("""UPDATE files SET first = 'short' WHERE id = 1; UPDATE files SET second = '' WHERE id = 2;
        UPDATE people SET name = 'a' WHERE id = 1""")
    await_equal(move, mover, "files", "people")


@pytest.mark.long
def test_a_table_with_many_unfit_rows_is_copied_again_once_they_are_corrected(move: Move) -> None:
    fill = "INSERT INTO {} SELECT n, CASE n % 2 WHEN 0 THEN date '0001-01-01 BC' END FROM generate_series(1, 400) AS n"
    for table in ("copied", "followed", "truncated"):
        move.source.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, day date)")
    move.source.execute(fill.format("copied"))
    mover = move.follow()
    move.source.execute(f"{fill.format('followed')}; {fill.format('truncated')}; {ADD_NOTE}")
    eventually(move.are_sides_equal, mover.output)
    assert move.run("status").count("over 100 unfit rows in") == 3

    move.source.execute("""DELETE FROM copied WHERE id = 1; UPDATE copied SET day = '0001-01-01' WHERE day IS NOT NULL;
        DELETE FROM followed WHERE day IS NOT NULL AND id < 400;
        TRUNCATE truncated; INSERT INTO truncated VALUES (2, NULL)""")
    await_named(move, mover, "(id = '400') of public.followed")
    move.source.execute("UPDATE followed SET day = NULL")
    await_equal(move, mover, "copied", "followed", "truncated")


@pytest.mark.long
def test_a_row_that_arrives_during_the_cutover_gives_the_writes_back_to_the_source(move: Move) -> None:
    move.source.execute("CREATE TABLE invoices (id int PRIMARY KEY, due date)")
    mover = move.follow()
    move.source.execute("INSERT INTO invoices VALUES (1, '20231-03-01')")
    move.run("cutover", "--yes", status=1)  # this adds the write fence's triggers
    move.source.execute("DELETE FROM invoices")
    await_named(move, mover)

    with move.connect() as writer, writer.transaction():
        writer.execute("INSERT INTO invoices VALUES (2, '20231-03-01')")
        cutover = move.start("cutover", "--yes")
        eventually(lambda: move.at_source("SELECT FROM pg_locks WHERE NOT granted"), cutover.output)
    assert "(id = '2') of public.invoices" in output_of(cutover, 1)
    assert move.writable_sides() == {"source"}
    eventually(move.are_sides_equal, mover.output)


@pytest.mark.long
def test_a_move_of_the_previous_release_goes_on(move: Move) -> None:
    move.source.execute("CREATE TABLE invoices (id int PRIMARY KEY, due date)")
    stop(move.follow())
    as_it_was = "UPDATE txstore_system_host_moves SET value = (value::jsonb - 'unfit')::text WHERE part = 'State'"
    move.operator.execute(as_it_was)
    move.source.execute("INSERT INTO invoices VALUES (1, '20231-03-01')")  # its mover has stopped at this row
    move.source.execute("UPDATE invoices SET due = '2023-03-01'")
    assert "Both sides are equal" in move.run("verify")
