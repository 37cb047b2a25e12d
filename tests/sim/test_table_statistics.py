"""A node samples a table when it needs its statistics, renews them after writes, and shares those of ANALYZE."""

from __future__ import annotations

import re
from collections.abc import Iterator
from unittest.mock import patch

import msgspec
import pytest

from nodes.core.txn.messages import SnapshotRead
from nodes.gateway.execution import table_statistics
from nodes.messages import AnalyzedRequest
from nodes.sql import sampling
from nodes.sql.gather.estimates import UNKNOWN, TableStatistics
from nodes.sql.schema import TableDef
from nodes.sql.values import numerics
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import USER, Client, LockstepCluster, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
from txstore.protocol.requests import DEFAULT_CONTEXT

pytestmark = pytest.mark.slow

ROWS = 3_000
# The tenant 0 has nine tenths of the rows, and 100 others have three each. One row in 500 has failed.
TASKS = (
    "CREATE TABLE tasks (id int PRIMARY KEY, tenant int, state text, price numeric, done int, note text, data jsonb)",
    "CREATE INDEX by_tenant ON tasks (tenant, state)",
    "CREATE INDEX by_price ON tasks (price)",
    "CREATE INDEX undone ON tasks (tenant) WHERE done IS NULL",
    f"""INSERT INTO tasks SELECT n, CASE WHEN n % 10 = 0 THEN n / 10 % 100 + 1 ELSE 0 END,
        CASE WHEN n % 500 = 1 THEN 'failed' ELSE 'ok' END, n / 4.0, nullif(n % 4, 0), repeat('x', 100) || n % 2, '{{}}'
        FROM generate_series(1, {ROWS}) AS n""",
)
HISTORY_KEPT_MS = 20_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[LockstepCluster]:
    with (
        patch.object(sampling, "SAMPLE_ROWS", 400),
        lockstep(roles_sql(), *TASKS, shards=3, history_kept_ms=HISTORY_KEPT_MS, watermark_every_ms=2_000) as cluster,
    ):
        yield cluster


class Table:
    """Asks one node for the statistics of a table, as its statements would."""

    def __init__(self, cluster: LockstepCluster, name: str, node: int = 1) -> None:
        self.cluster = cluster
        self.gateway = cluster.drivers()[node - 1].gateway
        self.cache = self.gateway.table_statistics
        cluster.run(200 * MS)  # the node gets the catalog
        self.entry = self.named(name)

    def named(self, name: str) -> TableDef:
        entry = self.gateway.catalog.table(name)
        assert entry is not None
        return entry

    def current(self) -> TableStatistics:
        return self.cache.of(self.entry)

    def renewed(self) -> TableStatistics:
        generation = self.current().generation
        self.cluster.run_until(lambda: self.current().generation > generation, 100 * MS)
        return self.current()

    def sampled(self) -> TableStatistics:
        return self.current() if self.current().generation else self.renewed()

    def use_for(self, seconds: int) -> TableStatistics:
        for _ in range(2 * seconds):
            self.current()
            self.cluster.run(SECOND // 2)
        return self.current()


def create(cluster: LockstepCluster, name: str, rows: int) -> Table:
    """Creates a table in which all rows have the kind 1. Another node writes them."""
    Client(cluster, 2).rounds(f"CREATE TABLE {name} (id int PRIMARY KEY, kind int)")
    Client(cluster, 2).rounds(f"INSERT INTO {name} SELECT n, 1 FROM generate_series(1, {rows}) AS n")
    return Table(cluster, name)


def rows_of_kind(statistics: TableStatistics, kind: int) -> float:
    return statistics.rows * statistics.equal_selectivity(('"kind"',), [(kind,)])


def snapshot_reads(cluster: LockstepCluster) -> int:
    return sum(count for (_, kind), count in cluster.sent.items() if kind is SnapshotRead)


def test_a_sample_sees_skew_ranges_and_partial_indexes(cluster):
    tasks = Table(cluster, "tasks")
    statistics = tasks.sampled()
    by_tenant, by_price, undone = map(tasks.named, ("by_tenant", "by_price", "undone"))

    def found(index, prefixes, *ranges):
        return statistics.search_rows(tasks.entry, index, prefixes, ranges)

    assert statistics.rows == ROWS
    assert found(by_tenant, [(0,)]) == pytest.approx(2_700, rel=0.1)
    assert found(by_tenant, [(0, "ok")]) == pytest.approx(2_700, rel=0.1)
    assert 1 < found(by_tenant, [(7,)]) < 30
    assert found(by_tenant, [(0, "failed")]) < 30
    assert found(by_tenant, [(tenant,) for tenant in range(1, 1_000)]) > 300
    assert 10 < statistics.rows_per_prefix(tasks.entry, by_tenant, 1) < 100
    assert found(None, [(5,), (6,)]) == pytest.approx(2)
    assert found(None, [()], ('"id"', ">", 100), ('"id"', "<=", 400)) == pytest.approx(300, rel=0.2)
    cheap = ('pg_numeric_key("price")', "<", numerics.key("75"))
    assert found(by_price, [()], cheap) == pytest.approx(300, rel=0.2)
    assert found(undone, [()]) == pytest.approx(750, rel=0.2)
    assert statistics.null_selectivity('"done"') == pytest.approx(0.25, rel=0.2)
    assert statistics.equal_selectivity(('"done"',), [(2,)]) == pytest.approx(0.25, rel=0.2)
    assert b"xxxxx" not in msgspec.msgpack.encode(statistics)  # wide values stay on the shards


def test_statements_get_statistics_by_themselves_and_explain_keeps_them_private(cluster):
    admin = Client(cluster, 3)
    admin.rounds("CREATE VIEW listed AS SELECT id, tenant, price FROM tasks")
    admin.rounds("GRANT SELECT ON listed TO app")
    cluster.run(200 * MS)

    def choices(client):
        """Returns the first read and its estimate, for the huge tenant and for a small one."""
        sql = "EXPLAIN SELECT id FROM listed WHERE tenant = {} AND price BETWEEN 1 AND 20"
        texts = [str(client.rows(sql.format(tenant), timeout_ms=5_000)) for tenant in (0, 7)]
        return [(re.findall(r"by index (\w+)", text)[0], re.findall(r"estimated=\d+", text)) for text in texts]

    admin.rounds("SELECT id FROM listed WHERE tenant = 7 AND price BETWEEN 1 AND 20")
    cluster.run(SECOND)
    assert [index for index, _ in choices(admin)] == ["by_price", "by_tenant"]
    for_huge_tenant, for_small_tenant = choices(Client(cluster, 3, USER))
    assert for_huge_tenant == for_small_tenant


def test_every_kind_of_key_can_be_sampled(cluster):
    client = Client(cluster, 1)
    client.rounds(
        "CREATE TABLE mixed (k0 float8, picked bytea, u uuid, b bool, t timestamptz, PRIMARY KEY (k0, picked))"
    )
    client.rounds("CREATE INDEX ON mixed (lower(u::text), b)")
    client.rounds("""INSERT INTO mixed
        SELECT CASE n % 9 WHEN 0 THEN float8 'NaN' WHEN 1 THEN float8 '-Infinity' ELSE n END,
        int4send(n), md5(n::text)::uuid, n % 2 = 0, CASE WHEN n > 1 THEN to_timestamp(n) ELSE 'infinity' END
        FROM generate_series(1, 900) AS n""")
    client.rounds("CREATE TABLE keyless AS SELECT n % 2 AS kind FROM generate_series(1, 900) AS n")
    statistics = Table(cluster, "mixed").sampled()
    assert statistics.equal_selectivity(('"k0"',), [("NaN",)]) == pytest.approx(1 / 9, rel=0.5)
    assert statistics.range_selectivity('"k0"', [('"k0"', ">", 450.0)]) == pytest.approx(0.45, rel=0.3)
    for bound in ("NaN", -1.0, float("-inf"), float("inf")):
        assert 0 < statistics.range_selectivity('"k0"', [('"k0"', "<=", bound)]) <= 1
    assert rows_of_kind(Table(cluster, "keyless").sampled(), 1) == pytest.approx(450, rel=0.3)


def test_only_use_causes_checks_and_only_many_changes_a_sample(cluster):
    table = create(cluster, "changing", 1_000)
    assert table.current() is UNKNOWN
    first = table.renewed()
    Client(cluster, 3).rounds("UPDATE changing SET kind = 2 WHERE id <= 100")
    assert table.use_for(4) is first
    Client(cluster, 3).rounds("UPDATE changing SET kind = 2 WHERE id > 900")
    reads = snapshot_reads(cluster)
    cluster.run(10 * SECOND)
    assert snapshot_reads(cluster) == reads
    assert rows_of_kind(table.renewed(), 2) == pytest.approx(200, rel=0.4)
    Client(cluster, 3).rounds("DELETE FROM changing WHERE id > 500")
    assert table.renewed().rows == 500


@pytest.mark.long
def test_deletes_count_after_their_history_has_expired(cluster):
    table = create(cluster, "purged", 300)
    table.sampled()
    Client(cluster, 2).rounds("DELETE FROM purged WHERE id > 10")
    cluster.run(2 * HISTORY_KEPT_MS * MS)
    assert table.renewed().rows == 10


def test_a_misestimate_renews_the_statistics_of_a_loaded_table_at_once(cluster):
    table = create(cluster, "loaded", 0)
    assert table.use_for(9).rows == 0
    Client(cluster, 2).rounds("INSERT INTO loaded SELECT n, 1 FROM generate_series(1, 500) AS n")
    table.cache.report(table.entry, 0, 500)
    cluster.run(300 * MS)
    assert table.current().rows == 500


def test_misestimates_on_an_unchanged_table_cause_ever_fewer_checks(cluster):
    table = create(cluster, "correlated", 10)
    first = table.sampled()
    reads = snapshot_reads(cluster)
    for _ in range(100):
        table.cache.report(table.entry, 1, 5_000)
        cluster.run(100 * MS)
    assert 0 < snapshot_reads(cluster) - reads <= 4 * 3
    assert table.current() is first


def test_a_new_index_gets_statistics(cluster):
    table = create(cluster, "indexed", 100)
    table.sampled()
    Client(cluster, 2).rounds("CREATE INDEX first_ten ON indexed (kind) WHERE id <= 10")
    assert table.renewed().index_selectivity(table.named("first_ten")) == 0.1


def test_the_least_recently_used_statistics_are_evicted(cluster):
    old, new = create(cluster, "old", 100), create(cluster, "new", 100)
    size = len(msgspec.msgpack.encode(old.sampled()))
    with patch.object(table_statistics, "MAX_BYTES", 2 * size):
        new.sampled()
        assert new.current().rows == 100
        assert old.cache.analyzed_ms(old.entry) == (0, 0)


def test_analyze_gives_all_nodes_the_statistics_before_it_returns(cluster):
    create(cluster, "analyzed", 100)
    Client(cluster, 1).rounds("GRANT MAINTAIN ON analyzed TO app")
    tables = [Table(cluster, "analyzed", node) for node in (1, 2, 3)]
    session = SimServer(cluster, 2).connect()

    def counts():
        return [table.current().rows if table.current().generation else None for table in tables]

    with patch.object(table_statistics, "MAX_QUEUED", 0):
        assert session.run("VACUUM analyzed") == session.run("VACUUM (ANALYZE off) analyzed") == ["VACUUM"]
        assert counts() == [None] * 3
        statements = (
            "ANALYZE analyzed",
            "VACUUM ANALYZE public.analyzed (kind)",
            "VACUUM (VERBOSE, ANALYZE)",
            "ANALYZE",
        )
        for deleted, sql in enumerate(statements, 1):
            Client(cluster, 1).rounds(f"DELETE FROM analyzed WHERE id = {deleted}")
            assert session.run(sql) == [sql.split()[0]]
            assert counts() == [100 - deleted] * 3
        Client(cluster, 1).rounds("DELETE FROM analyzed")
        with patch.object(cluster, "dropped", (AnalyzedRequest,)):  # a silent node only delays it
            assert session.run("ANALYZE analyzed") == ["ANALYZE"]
        assert counts() == [96, 0, 96]


def test_analyze_can_be_cancelled(cluster):
    create(cluster, "cancelled", 10)
    Client(cluster, 1).rounds("GRANT MAINTAIN ON cancelled TO app")
    session = SimServer(cluster).connect()
    with patch.object(cluster, "dropped", (AnalyzedRequest,)):
        session.send("ANALYZE cancelled")
        cluster.run(SECOND)
        session.cancel()
        assert session.answers() == ["57014"]
    assert session.run("ANALYZE cancelled") == ["ANALYZE"]


def test_a_role_that_may_not_read_the_table_is_shown_only_its_size(cluster):
    table = create(cluster, "private", 100)
    statistics = table.sampled()
    Client(cluster, 1).rounds("GRANT SELECT (id), UPDATE ON private TO app")
    cluster.run(200 * MS)
    assert table.cache.shown_to(table.entry, USER, DEFAULT_CONTEXT) == TableStatistics(statistics.generation, 100)
    Client(cluster, 1).rounds("GRANT SELECT ON private TO app")
    cluster.run(200 * MS)
    assert table.cache.shown_to(table.entry, USER, DEFAULT_CONTEXT) is statistics


def test_a_sample_follows_a_split_and_survives_a_drop(cluster):
    table = create(cluster, "moving", 200)
    dropped = create(cluster, "dropped", 10)
    cluster.request_split("s1")
    table.current()
    cluster.split("s1")
    assert table.sampled().rows == 200
    dropped.current()
    Client(cluster, 2).rounds("DROP TABLE dropped")
    dropped.use_for(2)
    Client(cluster, 2).rounds("DELETE FROM moving WHERE id > 50")
    assert table.renewed().rows == 50
