"""The nodes name the indexes that statements lack, and the loops of sessions. They suspect nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from unittest.mock import patch

import pytest

from nodes.gateway.statistics.collector import PERIOD_TICKS
from nodes.gateway.statistics.loops import QUIET_TICKS, LoopFinder
from nodes.sql.plans.bound import BoundStatement, MergePlan
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from tests.sim.inspection import cached_tables
from tests.sim.lockstep import Client, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession, reported_periods
from txstore.protocol.workload import LoopCounts, StatisticsPeriod

pytestmark = pytest.mark.slow

ROWS = 1_200
ODD = '"my.shop"."Or""der"'
SETUP = (
    'CREATE SCHEMA "my.shop"',
    f'CREATE TABLE {ODD} (id int PRIMARY KEY, "user" text, price numeric)',
    f"INSERT INTO {ODD} SELECT n, n, n FROM generate_series(1, {ROWS}) n",
    "CREATE TABLE events (id int PRIMARY KEY, kind int, at int, owner int, code int UNIQUE)",
    f"INSERT INTO events SELECT n, n, n, n, n FROM generate_series(1, {ROWS}) n",
    "CREATE TABLE owners (id int PRIMARY KEY, name text)",
    "INSERT INTO owners SELECT n, n FROM generate_series(1, 12) n",
    'CREATE TABLE people (id int PRIMARY KEY, email varchar(99), team int, level int, note text, "\x15x" int)',
    f"INSERT INTO people SELECT n, 'p' || n, n, n, n, n FROM generate_series(1, {ROWS}) n",
    "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$",
    "CREATE TRIGGER keep BEFORE UPDATE ON people FOR EACH ROW EXECUTE FUNCTION keep()",
    roles_sql(),
    'GRANT USAGE ON SCHEMA "my.shop" TO app',
    f"GRANT ALL ON events, owners, people, {ODD} TO app",
)
ON_EVENTS = 'CREATE INDEX CONCURRENTLY ON "public"."events" ({});'
ON_PEOPLE = ON_EVENTS.replace("events", "people")
LACKS = {
    "SELECT id FROM people WHERE UPPER(email::text) = UPPER('P7') LIMIT 21": (
        ON_PEOPLE.format('pg_catalog.upper("email")')
    ),
    "SELECT count(*) FROM people WHERE team = 7": ON_PEOPLE.format('"team"'),
    "SELECT id FROM people WHERE email = 'p7' AND note NOT LIKE '%x%'": ON_PEOPLE.format('"email"'),
    "SELECT id FROM events WHERE at > 3 AND kind = 7": ON_EVENTS.format('"kind", "at"'),
    "SELECT id FROM events ORDER BY at DESC LIMIT 3": ON_EVENTS.format('"at"'),
    "SELECT e.id FROM owners o JOIN events e ON e.owner = o.id WHERE o.name = '7'": ON_EVENTS.format('"owner"'),
    f"""UPDATE {ODD} SET id = id WHERE price < 9 AND "user" = '7'""": (
        f'CREATE INDEX CONCURRENTLY ON {ODD} ("user", "price");'
    ),
}


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*SETUP, shards=2) as cluster:
        yield SimServer(cluster)


def period_of(session: SimSession, *statements: str) -> StatisticsPeriod:
    statistics = session.server.driver.gateway.statistics
    statistics.tick(PERIOD_TICKS)
    with session.server.cluster.without_ticks():
        for sql in statements:
            session.run(sql)
    statistics.tick(PERIOD_TICKS)
    return reported_periods(session.server.driver)[-1]


@pytest.mark.parametrize(
    "sql",
    [
        pytest.param("SELECT id FROM events WHERE code = 7 AND kind = 7", id="an index exists"),
        pytest.param("SELECT id FROM owners WHERE name = '7'", id="a small table"),
        pytest.param("SELECT id FROM events WHERE kind + 1 = 7", id="an expression"),
        pytest.param("SELECT DISTINCT owner / 999 FROM events WHERE kind > 0", id="the matches are unknown"),
        pytest.param("SELECT id FROM people WHERE level > 0 AND note ILIKE '%777%'", id="LIKE may be what selects"),
        pytest.param('SELECT id FROM people WHERE "\x15x" = 7', id="a name that would clear a terminal's line"),
        pytest.param("SELECT id FROM events WHERE kind > 0 ORDER BY at + 1 LIMIT 1", id="the first of many"),
        pytest.param("SELECT o.id FROM events o LEFT JOIN events e ON e.owner = o.id WHERE e.id IS NULL", id="all"),
    ],
)
def test_no_index_is_wanted_that_might_not_help(server: SimServer, sql: str) -> None:
    period = period_of(server.connect(), sql)
    assert period.statements[-1].plan
    assert period.scans == []


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT sum(at) FROM events WHERE kind <= {}",
        "SELECT owner % 2, count(*) FROM events WHERE kind <= {} GROUP BY 1 ORDER BY 2 LIMIT 1",
        "SELECT count(*) FROM events e JOIN owners o ON o.id = e.owner WHERE e.kind <= {}",
        "SELECT stddev(at) FROM events WHERE kind <= {}",
    ],
)
def test_the_rows_below_an_aggregate_are_counted(server: SimServer, sql: str) -> None:
    for matches in (3, ROWS):
        (scan,) = period_of(server.connect(), *[sql.format(matches)] * 2).scans
        assert scan.rows / scan.rows_read == pytest.approx(matches / ROWS, rel=0.2)


@pytest.mark.parametrize(
    ("sql", "column"),
    [
        ("UPDATE people SET note = 'x' WHERE level = 7", "level"),
        ("SELECT e.id FROM events e JOIN people p ON p.id = e.code WHERE p.note = '9' ORDER BY e.id LIMIT 5", "note"),
    ],
    ids=["a trigger", "a join in the order of another table"],
)
def test_an_index_is_wanted_that_changes_the_whole_run(server: SimServer, sql: str, column: str) -> None:
    session = server.connect()
    (scan,) = period_of(session, sql).scans
    assert (scan.ddl, scan.rows) == (ON_PEOPLE.format(f'"{column}"'), 1)
    Client(server.cluster, 1).rounds(scan.ddl)
    period = period_of(session, sql)
    assert (period.scans, period.statements[-1].rows_read < 50) == ([], True)


@pytest.mark.parametrize("sql", LACKS)
def test_the_wanted_index_ends_the_scan(server: SimServer, sql: str) -> None:
    session = server.connect()
    (scan,) = period_of(session, sql, sql).scans  # the second run may take the short path
    assert (scan.ddl, scan.calls, scan.rows_read) == (LACKS[sql], 2, 2 * ROWS)
    Client(server.cluster, 1).rounds(scan.ddl)
    period = period_of(session, sql)
    (counts,) = [counts for counts in period.statements if counts.text == scan.text]
    assert (period.scans, "by index" in counts.plan, counts.rows_read < 50) == ([], True, True)
    assert server.driver.gateway.catalog.table(scan.table).version != scan.version


@pytest.mark.long
@pytest.mark.parametrize("result", ["id", "md5(kind::text)", "count(*)"], ids=["pushdown", "gathered", "count"])
def test_a_scan_of_a_cached_table_counts_all_its_rows(result: str) -> None:
    with lockstep(*SETUP[3:5], roles_sql(), "GRANT ALL ON events TO app", table_cache_rows=ROWS) as cluster:
        session = SimServer(cluster).connect()
        cache = session.server.driver.gateway.table_cache
        sql = f"SELECT {result} FROM events WHERE kind = 7"
        period_of(session, sql, "SELECT sum(at) FROM events", "SELECT sum(kind) FROM events")
        cluster.run_until(lambda: cached_tables(session.server.driver))
        with patch.object(cache, "read", wraps=cache.read) as read:
            period = period_of(session, *[sql] * 3)
        assert read.called
        assert [(counts.rows, counts.rows_read) for counts in (*period.statements, *period.scans)] == [
            (3, 3 * ROWS)
        ] * 2


@pytest.mark.parametrize("in_block", [False, True])
def test_a_loop_has_its_parent_and_its_view(server: SimServer, in_block: bool) -> None:
    reads = [f"SELECT kind FROM events WHERE id = {id} /*controller='owner%20list'*/" for id in range(1, 13)]
    view = ["SELECT id FROM owners", *reads]
    view = ["BEGIN", *view, "COMMIT"] if in_block else view
    (loop,) = period_of(server.connect(), *view, *view, *view[:3]).loops
    assert (loop.before, loop.text) == ("SELECT id FROM owners", "SELECT kind FROM events WHERE id = ?")
    assert (loop.view, loop.loops, loop.calls) == ("owner list", 2, 24)


@pytest.mark.parametrize("is_cursor", [False, True])
def test_a_loop_ends_when_its_connection_is_left_idle(server: SimServer, is_cursor: bool) -> None:
    listing = ["SELECT id FROM events WHERE id <= 6"]
    listing = [f"DECLARE c CURSOR WITH HOLD FOR {listing[0]}", "FETCH 2000 FROM c"] if is_cursor else listing
    assert period_of(server.connect(), *listing, *["SELECT name FROM owners WHERE id = 1"] * 6).loops == []
    statistics = server.driver.gateway.statistics
    statistics.tick(2 * PERIOD_TICKS)
    assert [loop.calls for loop in reported_periods(server.driver)[-1].loops] == [6]
    with patch.object(LoopFinder, "end_quiet") as end_quiet:
        statistics.tick(3 * PERIOD_TICKS)
    assert not end_quiet.called, "the node no longer watches the connection"


def loops_in(texts: list[str], txn: str = "", pause: int = 0) -> list[tuple[str, str, int]]:
    """A text that ends with a number returns that many rows, and any other one row."""
    loops: list[LoopCounts] = []
    finder = LoopFinder(loops.append, lambda: "")
    for number, text in enumerate(texts):
        kind = PlanKind.INSERT if text.startswith("add") else PlanKind.SELECT
        row_count = int(text.partition(" ")[2].removesuffix(" LIMIT ?") or 1)
        bound = BoundStatement(kind, {}, MergePlan(), (), -1, text=text)
        finder.on_call(RunState(bound, row_count), txn, 0.0, number * pause)
    finder.close()
    return [(loop.before, loop.text, loop.calls) for loop in loops]


def test_only_a_parent_makes_a_series_a_loop() -> None:
    assert loops_in(["user", "list 20", "count", *["user"] * 20]) == [("list 20", "user", 20)]
    assert loops_in(["list 20", *["user"] * 15]) == [("list 20", "user", 15)]
    assert loops_in(["list 12", *["lines", "item", "item", "lines", "item"] * 6]) == [("list 12", "lines", 12)]
    assert loops_in(["add_order", *["add_line"] * 30]) == [("add_order", "add_line", 30)]
    assert loops_in(["cart", *["item"] * 30], txn="t1") == [("cart", "item", 30)]
    for worker in (["poll"], ["add"], ["a", "add_b", "c"], ["list 20", "user"], ["list 20"]):
        assert loops_in(["settings 12", *worker * 200]) == []
    assert loops_in([*["poll"] * 30, "job"] * 3) == []
    assert loops_in(["cart", *["add 500"] * 30], txn="t1") == []


def test_a_loop_may_be_short_or_have_lists_in_its_body() -> None:
    assert loops_in(["list 5", *["user"] * 5]) == [("list 5", "user", 5)]
    assert loops_in(["list 5", *["add"] * 5], txn="t1") == loops_in(["list 6", *["user"] * 5]) == []
    assert ("list 20", "tags 7", 20) in loops_in(["list 20", *["tags 7", "lines 12"] * 20])
    assert ("list 20", "user", 20) in loops_in(["list 20", *["user", "lines 12"] * 20])
    assert ("list 20", "lines 4", 20) in loops_in(["list 20", *["lines 4", *["item", "maker"] * 4] * 20])


def test_a_burst_of_gets_is_a_loop_without_a_parent() -> None:
    get = "get 1 LIMIT ?"
    assert loops_in([get] * 50) == [("", get, 50)]
    assert loops_in([get] * 50, pause=QUIET_TICKS // 10) == []
    for others in ([get] * 2_000, ["get 0 LIMIT ?"] * 50, ["pgbench"] * 50, [get, "add"] * 50):
        assert loops_in(others) == []


def test_unrelated_requests_seldom_look_like_a_loop() -> None:
    texts = Random(1).choices(
        ["get 1 LIMIT ?", "list 10", "list 25", "lines 5", *"abcd"], [25, 15, 5, *[11] * 5], k=20_000
    )
    assert sum(calls for _, _, calls in loops_in(texts)) < 0.02 * texts.count("get 1 LIMIT ?")
