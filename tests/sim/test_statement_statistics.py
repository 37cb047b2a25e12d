"""Every way to run a statement counts it once, under its sender, and with the rows that it has read."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodes.gateway.statistics.collector import PERIOD_TICKS
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.small_shop import ROWS, SCHEMA
from tests.sim.sql_sessions import SimServer, reported_periods
from tests.support.raw_protocol import SYNC, bind, describe, execute, parse
from txstore.protocol.workload import StatementCounts

EVENTS = 6_000
VERSIONS = 400  # the shards do not measure a search through far fewer
BROKEN_NAME = '"a\nb\rc"'
SETUP = (
    f"CREATE TABLE {BROKEN_NAME} (id int PRIMARY KEY)",
    "CREATE TABLE events (id int PRIMARY KEY, kind int, seen int)",
    f"INSERT INTO events SELECT n, n, 0 FROM generate_series(1, {EVENTS}) n",
    roles_sql(),
    f"GRANT ALL ON customers, orders, lines, events, {BROKEN_NAME} TO app",
)
STATEMENTS = (
    "SELECT name FROM customers WHERE id = {}",
    "SELECT c.name FROM orders o JOIN customers c ON o.customer_id = c.id WHERE o.id = {}",
    "UPDATE orders SET total = total + total WHERE id = {}",
    "SELECT total FROM orders WHERE id = {}",
    "SELECT code FROM orders WHERE id = {} FOR UPDATE",
    "INSERT INTO lines (order_id) VALUES ({}) RETURNING id",
)


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    with lockstep(*SCHEMA, *SETUP, shards=2) as cluster:
        yield SimServer(cluster)


def counted(server: SimServer, application: str) -> list[StatementCounts]:
    statistics = server.driver.gateway.statistics
    statistics.tick(PERIOD_TICKS)
    everything = [counts for period in reported_periods(server.driver) for counts in period.statements]
    return [counts for counts in everything if counts.application == application]


@pytest.mark.parametrize("way", ["alone", "block", "prepared"])
def test_each_call_counts_once_under_its_sender(server: SimServer, way: str) -> None:
    session = server.connect(application_name=way)
    for row in ROWS[:3]:  # the first run takes the general way, and the later ones the short path
        if way == "block":
            session.run("BEGIN")
        for sql in STATEMENTS:
            if way == "prepared":
                session.run(parse(sql.format("$1")), describe("S"), SYNC)
                session.run(bind(str(row).encode()), describe("P"), execute(), SYNC)
            else:
                session.run(sql.format(row))
        if way == "block":
            session.run("COMMIT")
    rows = counted(server, way)
    assert {(counts.database, counts.role, counts.is_own) for counts in rows} == {("txstore", "app", False)}
    for sql in STATEMENTS:
        own_rows = [counts for counts in rows if counts.text == sql.format("?")]
        figures = [(counts.calls, counts.rows, sum(counts.latencies.values())) for counts in own_rows]
        assert [sum(column) for column in zip(*figures, strict=True)] == [3, 3, 3], sql
    assert sum(counts.calls for counts in counted(server, "") if counts.role != "postgres") == 0


@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
@pytest.mark.parametrize("sql", ["SELECT id FROM events WHERE kind = 7", "UPDATE events SET seen = 1 WHERE kind = 7"])
def test_a_scan_reads_far_more_rows_than_it_returns(server: SimServer, sql: str, isolation: str) -> None:
    application = f"{sql[:6]} {isolation}"
    session = server.connect(application_name=application, default_transaction_isolation=isolation)
    for _ in range(2):
        session.run(sql)
        counts = counted(server, application)[-1]
        assert (counts.calls, counts.rows) == (1, 1)
        assert EVENTS <= counts.rows_read <= EVENTS + 1  # a write may read its row again, to lock it


def test_a_read_of_a_snapshot_also_counts_the_old_versions_of_its_row(server: SimServer) -> None:
    def rows_read(sql: str) -> int:
        session.run(sql)
        return counted(server, "versions")[-1].rows_read

    session = server.connect(application_name="versions")
    update = "UPDATE events SET seen = seen + 1 WHERE id = 1"
    with server.cluster.without_ticks():  # so no version expires
        for _ in range(VERSIONS):
            session.run(update)
    assert VERSIONS / 10 <= rows_read("SELECT seen FROM events WHERE id = 1") <= VERSIONS
    assert rows_read("SELECT seen FROM events WHERE id = 2") == 1
    assert rows_read("SELECT seen FROM events WHERE id = 1 FOR UPDATE") == rows_read(update) == 1


def test_a_result_in_pages_is_one_call(server: SimServer) -> None:
    session = server.connect(application_name="pages")
    for sql in ("BEGIN READ ONLY", "DECLARE c CURSOR FOR SELECT id FROM events", "FETCH 10", "FETCH ALL", "COMMIT"):
        session.run(sql)
    rows = counted(server, "pages")
    assert (sum(counts.calls for counts in rows), sum(counts.rows for counts in rows)) == (1, EVENTS)


def test_a_name_with_line_breaks_adds_no_steps_to_a_plan(server: SimServer) -> None:
    session = server.connect(application_name="breaks")
    session.run(f"SELECT id FROM {BROKEN_NAME}")
    (counts,) = counted(server, "breaks")
    assert counts.plan.splitlines()[0].startswith("Read a b c, scan")
