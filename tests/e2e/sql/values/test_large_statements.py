"""Statements of any size give PostgreSQL's answers. The nodes have tiny limits, so a few hundred rows are many."""

from __future__ import annotations

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, takewhile
from threading import Event
from uuid import uuid4

import psycopg
import pytest

from tests.support.node_processes import directory_of, kill_all, pids_of
from tests.support.sql_server import serve_sql
from tests.support.tiers import long, sampled
from tests.support.waiting import TIMEOUT_MS, eventually, from_all_nodes
from txstore.errors import BadRequest, TooLarge, TransactionAborted
from txstore.protocol.ids import MAX_USER
from txstore.protocol.requests import SPOOLED, Request, Statement
from txstore.protocol.workload import RequestState

LIMITS = (
    "nodes.core.locks:MAX_LOCKS=60",
    "nodes.core.txn.participant.spilling:MAX_BUFFERED_ROWS=100",
    "nodes.core.txn.participant.spilling:KEPT_ROWS=20",
    "nodes.storage.sqlite.connection:RESULT_ROWS=100",
    "nodes.postgres.execution.results:SPOOL_ROWS=150",
    "nodes.postgres.execution.change_limits:MAX_CHANGED_ROWS=150",
    "nodes.gateway.execution.row_set:MAX_GATHERED_BYTES=9000",
    "nodes.gateway.execution.row_set:MAX_IN_MEMORY_BYTES=4000",
    "nodes.postgres.execution.external:BATCH_ROWS=70",
    "nodes.gateway.sessions.statements.copy:MAX_UNSTAGED_BYTES=300000",
)
CONSTANTS = {"gather_rows": 80, "table_cache_rows": 300, "temp_bytes": 30 << 20}
SCHEMA = (
    "CREATE TABLE customer (id int PRIMARY KEY, country int NOT NULL)",
    """CREATE TABLE purchase (id int PRIMARY KEY, customer int REFERENCES customer ON DELETE CASCADE ON UPDATE CASCADE,
        total numeric NOT NULL CHECK (total IS NOT NULL), note text NOT NULL UNIQUE, data jsonb)""",
    "CREATE TABLE keyless (n int, t text)",
    "INSERT INTO customer SELECT n, n % 2 FROM generate_series(0, 2) AS n",
    """INSERT INTO purchase SELECT n, least(n % 10, 2), n / 4.0, 'x' || n || E'\\t', jsonb_build_object('ref', n)
        FROM generate_series(1, 400) AS n""",
    "INSERT INTO keyless SELECT n % 7, 'same' FROM generate_series(1, 400) AS n",
)
UNDER_LOCKS = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"  # and so without the cached tables
READS = (
    "SELECT id FROM purchase WHERE data @> '{\"ref\": 377}' LIMIT 20",
    "SELECT country, sum(total) FROM purchase JOIN customer AS c ON c.id = customer GROUP BY 1 ORDER BY 1",
    "SELECT id FROM purchase ORDER BY id OFFSET 398 LIMIT 5",
    "SELECT count(DISTINCT note) FROM purchase",
    "SELECT count(*) FROM purchase AS a WHERE NOT EXISTS (SELECT FROM purchase AS b WHERE b.id = a.id + 1)",
    "SELECT p::text, rank() OVER (PARTITION BY customer ORDER BY data) FROM purchase AS p ORDER BY id",
    "SELECT * FROM purchase ORDER BY total DESC",
    "SELECT * FROM purchase ORDER BY id",
)
WRITES = (
    "INSERT INTO keyless SELECT p.id, max(note) FROM purchase AS p JOIN customer AS c ON c.id = customer GROUP BY 1",
    "UPDATE purchase AS p SET total = o.total FROM purchase AS o WHERE o.id = p.id + 1 RETURNING p.id, p.total",
    """INSERT INTO purchase SELECT n, 1, 0, n::text FROM generate_series(201, 600) AS n
        ON CONFLICT (id) DO UPDATE SET note = excluded.note WHERE purchase.id % 3 = 0""",
    "DELETE FROM customer WHERE id = 2",
    "UPDATE keyless SET n = n + (SELECT count(*) FROM keyless) WHERE n > 1",
    """WITH gone AS (DELETE FROM purchase RETURNING *)
        INSERT INTO purchase SELECT 401 - id, customer, total, note FROM gone ORDER BY note""",
    "UPDATE purchase SET total = 0 WHERE id IN (SELECT id FROM purchase WHERE data <> '1' FOR UPDATE SKIP LOCKED)",
    """DO $$ BEGIN UPDATE customer SET country = (SELECT count(DISTINCT note) FROM purchase WHERE customer > 0);
        INSERT INTO keyless SELECT sum(country), 'sum' FROM customer; END $$""",
    long("""DO $$ BEGIN INSERT INTO purchase SELECT n, 1, 0, n::text FROM generate_series(301, 500) AS n
        ON CONFLICT DO NOTHING; DELETE FROM purchase WHERE id % 2 = 0; END $$"""),
    """INSERT INTO customer SELECT n % 3, count(*) OVER () FROM keyless
        ON CONFLICT (id) DO UPDATE SET country = 5 WHERE false""",
    long("UPDATE customer SET id = id + 10"),
    "SELECT id FROM purchase FOR UPDATE",
)
CONTENTS = ("TABLE customer", "TABLE purchase", "TABLE keyless", "SELECT id FROM purchase WHERE note = E'x300\\t'")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    wrapper = [sys.executable, "-m", "tests.nodes.sql.node", *LIMITS]
    with serve_sql(tmp_path_factory.mktemp("large"), shards=2, wrapper=wrapper, constants=CONSTANTS) as started:
        yield started


@pytest.fixture(scope="module")
def both(server, database):
    with server.connect() as ours, psycopg.connect(database, autocommit=True) as theirs:
        for sql in SCHEMA:
            ours.execute(sql)
            theirs.execute(sql)
        yield ours, theirs


def answer(connection, sql):
    cursor = connection.execute(sql)
    rows = list(map(repr, cursor.fetchall())) if cursor.description else []
    return cursor.statusmessage, rows if "ORDER BY" in sql else sorted(rows)


def temp_files(server):
    patterns = ("temp/*", "data*/base/pgsql_tmp/*")
    return [path for node in (1, 2, 3) for each in patterns for path in directory_of(server.cluster, node).glob(each)]


@pytest.mark.parametrize("sql", READS, ids=range(len(READS)))
def test_a_large_read_works_on_a_snapshot_and_under_locks(both, sql):
    ours, theirs = both
    assert answer(ours, sql) == answer(theirs, sql)
    with ours.transaction():
        ours.execute(UNDER_LOCKS)
        assert answer(ours, sql) == answer(theirs, sql)


@pytest.mark.parametrize("sql", sampled(WRITES, 2), ids=range(len(WRITES)))
def test_a_large_write_changes_the_same_rows_as_in_postgresql(both, sql):
    ours, theirs = both
    with ours.transaction(force_rollback=True), theirs.transaction(force_rollback=True):
        for each in (sql, *CONTENTS):
            assert answer(ours, each) == answer(theirs, each)


@pytest.mark.parametrize(("values", "sqlstate"), [("n, n / 800 * 9, 0, n", "23503"), ("1200 - n, 0, 0, n", "23505")])
def test_a_large_write_whose_last_row_breaks_a_constraint_changes_nothing(both, values, sqlstate):
    ours, theirs = both
    with pytest.raises(psycopg.IntegrityError) as raised:
        ours.execute(f"INSERT INTO purchase SELECT {values} FROM generate_series(401, 800) AS n")
    assert raised.value.sqlstate == sqlstate
    assert answer(ours, "TABLE purchase") == answer(theirs, "TABLE purchase")


@pytest.mark.long
@pytest.mark.parametrize("last_id", ["0", "1", "x"], ids=["valid", "duplicate", "no number"])
def test_a_staged_copy_fires_a_statement_trigger_once(both, last_id):
    def outcome(connection):
        with connection.transaction(force_rollback=True), connection.cursor() as cursor:
            cursor.execute("""CREATE TABLE copied (id int PRIMARY KEY); CREATE TABLE fired (ids bigint, total bigint);
                CREATE FUNCTION summarize() RETURNS trigger LANGUAGE plpgsql
                    AS 'BEGIN INSERT INTO fired SELECT count(*), sum(id) FROM added; RETURN NULL; END';
                CREATE TRIGGER summary AFTER INSERT ON copied REFERENCING NEW TABLE AS added
                    EXECUTE FUNCTION summarize()""")
            try:
                with cursor.copy("COPY copied FROM STDIN") as copy:
                    copy.write("".join(f"{id}\n" for id in [*range(1, 12_000), last_id]))
            except psycopg.Error as error:
                return error.sqlstate
            return cursor.rowcount, answer(connection, "TABLE fired")

    assert outcome(both[0]) == outcome(both[1])


def test_a_first_page_whose_row_joins_too_many_others_is_spooled(server, both):
    sql = "SELECT c.id, p.id FROM customer AS c LEFT JOIN purchase AS p ON customer = c.id ORDER BY c.id DESC"
    with server.cluster.client(1) as client:
        rows = [tuple(row) for row in client.stream(sql, page_rows=1)]
    assert sorted(rows) == sorted(both[1].execute(sql))
    assert [row[0] for row in rows] == sorted((row[0] for row in rows), reverse=True)


def test_a_write_that_overflows_takes_its_sequence_values_once(connection):
    connection.execute("CREATE TABLE numbered (id serial PRIMARY KEY, n int)")
    connection.execute("INSERT INTO numbered (n) SELECT generate_series(1, 200)")
    connection.execute(f"INSERT INTO numbered (n) VALUES {', '.join(['(0)'] * 200)}")
    assert connection.execute("SELECT min(id), max(id) FROM numbered").fetchall() == [(1, 400)]


def test_skip_locked_looks_at_any_number_of_rows_and_locks_only_those_that_it_returns(server, both):
    def take(connection, rest):
        connection.execute("SET LOCAL search_path = elsewhere")
        return sorted(
            id for (id,) in connection.execute(f"SELECT id FROM public.purchase {rest} FOR UPDATE SKIP LOCKED")
        )

    first = both[0]
    with server.connect() as second, first.transaction(), second.transaction():
        assert take(first, "ORDER BY data DESC LIMIT 2") == [399, 400]
        assert take(second, "WHERE id NOT IN (390, 391)") == [id for id in range(1, 399) if id not in (390, 391)]
        assert take(first, "ORDER BY id LIMIT 1") == [390]
        assert take(second, "WHERE id BETWEEN 390 AND 391") == [391]


@pytest.mark.long
@pytest.mark.parametrize("strength", ["SHARE", "UPDATE"])
def test_a_large_skip_locked_with_a_small_cascade_waits_for_nobody(server, connection, strength):
    connection.execute("CREATE TABLE job (id int PRIMARY KEY, parent int UNIQUE REFERENCES job ON DELETE CASCADE)")
    connection.execute("INSERT INTO job SELECT n, CASE n WHEN 1 THEN 199 END FROM generate_series(1, 300) AS n")
    with server.connect() as other, other.transaction():
        other.execute(f"SELECT id FROM job WHERE id = 200 FOR {strength}")
        nearest = "SELECT id FROM job ORDER BY abs(id - 200), id LIMIT 1 FOR UPDATE SKIP LOCKED"
        assert connection.execute(f"DELETE FROM job WHERE id IN ({nearest}) RETURNING id").fetchall() == [(199,)]
    assert connection.execute("SELECT count(*), min(id) FROM job").fetchall() == [(298, 2)]
    connection.execute("DROP TABLE job")


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE queue SET n = -n WHERE id <= 1100",
        "SELECT id FROM queue WHERE id <= 1100 FOR UPDATE",
        long("SELECT id FROM queue WHERE id <= 1100 FOR UPDATE SKIP LOCKED"),
    ],
)
def test_a_large_statement_blocks_only_its_rows_with_few_locks_in_memory(server, connection, sql):
    connection.execute("CREATE TABLE queue (id int PRIMARY KEY, n int UNIQUE)")
    connection.execute("INSERT INTO queue SELECT n, n FROM generate_series(1, 1200) AS n")
    with server.connect() as other, server.cluster.operator() as operator:
        with connection.transaction(force_rollback=True):
            assert connection.execute(sql).rowcount == 1100
            connection.execute("SELECT FROM queue WHERE id <= 12 FOR KEY SHARE")  # locks spill before the next step
            assert max(each.count for each in from_all_nodes(operator.running).locks) < 100
            other.execute("INSERT INTO queue VALUES (0, 0)")
            assert other.execute("DELETE FROM queue WHERE n = 1200").rowcount == 1
            with pytest.raises(psycopg.errors.LockNotAvailable):
                other.execute("SELECT FROM queue WHERE id = 500 FOR SHARE NOWAIT")
        assert other.execute("DELETE FROM queue WHERE id = 500 RETURNING n").fetchall() == [(500,)]
        assert other.execute("SELECT count(*) FROM queue WHERE n = id").fetchall() == [(1199,)]
    connection.execute("DROP TABLE queue")


def test_a_query_of_the_catalogs_and_a_batch_of_writes_return_results_of_several_pages(both):
    ours, _ = both
    assert len(ours.execute("SELECT proname FROM pg_proc LIMIT 400").fetchall()) == 400
    cursor = ours.execute("UPDATE keyless SET n = n RETURNING n; UPDATE keyless SET t = t RETURNING t")
    assert (len(cursor.fetchall()), cursor.nextset(), cursor.fetchall()) == (400, True, [("same",)] * 400)


def test_a_large_locking_cursor_notices_a_change_of_its_last_row(both):
    ours, _ = both
    with ours.transaction(force_rollback=True), ours.cursor("locking") as cursor:
        cursor.execute("SELECT id, total FROM purchase ORDER BY id FOR UPDATE")
        ours.execute("UPDATE purchase SET total = 0 WHERE id = %s", cursor.fetchone()[:1])
        assert cursor.fetchone()[0] == 2
        ours.execute("UPDATE purchase SET total = 0 WHERE id = 400")
        assert [id for id, _ in cursor] == list(range(3, 400))


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        ("SELECT min(id), max(id) FROM purchase", 4),  # an inline plan shows both ends as one read
        ("SELECT EXISTS (SELECT FROM purchase)", 2),
        ("SELECT note FROM purchase WHERE id = (SELECT max(id) FROM purchase HAVING min(customer) = 0)", 2),
        ("SELECT count(DISTINCT k), (SELECT max(id) FROM purchase) FROM keyless AS k", 2),
    ],
    ids=["min and max", "exists", "subquery", "spilled"],
)
def test_the_ends_of_a_table_take_one_row_of_each_shard(both, sql, rows):
    ours, theirs = both
    assert answer(ours, sql) == answer(theirs, sql)
    with ours.transaction():
        ours.execute(UNDER_LOCKS)
        counts = re.findall(r"Read purchase.*?rows=(\d+)", str(answer(ours, f"EXPLAIN {sql}")))
    assert max(map(int, counts)) == rows


def test_lookups_in_a_spilled_table_use_its_key(both):
    ours, _ = both
    with ours.transaction():
        ours.execute(UNDER_LOCKS)
        _, lines = answer(ours, "EXPLAIN SELECT (SELECT p FROM purchase p WHERE id = n) FROM generate_series(1, 9) n")
    assert "temporary files" in str(lines)
    assert "using purchase_pkey" in str(lines)


def test_the_spooled_result_of_a_write_that_cannot_commit_is_deleted(server, connection):
    connection.execute("CREATE TABLE orphan (id int PRIMARY KEY, parent int REFERENCES orphan INITIALLY DEFERRED)")
    with pytest.raises(psycopg.errors.ForeignKeyViolation):
        connection.execute("INSERT INTO orphan SELECT generate_series(1, 200), 0 RETURNING id")
    eventually(lambda: not temp_files(server))


def test_a_spooled_cursor_ignores_later_writes_and_its_files_go_when_it_is_closed(server, both):
    ours, _ = both
    with ours.transaction(force_rollback=True), ours.cursor("large") as cursor:
        cursor.execute("SELECT id FROM purchase ORDER BY id")
        ours.execute("DELETE FROM purchase WHERE id = 200")
        assert cursor.fetchmany(200)[-1] == (200,)
        assert temp_files(server)
    eventually(lambda: not temp_files(server))


@pytest.mark.parametrize(
    "endless",
    [
        "INSERT INTO keyless SELECT generate_series(1, 1000000000), repeat('x', 1900)",
        "SELECT generate_series(1, 1000000000), repeat('x', 19000)",
        long("SELECT count(*) FROM generate_series(1, 1000000000)"),
    ],
    ids=["table", "result", "work file"],
)
def test_a_statement_beyond_the_quota_names_it_and_frees_its_files(server, both, endless):
    def largest_file():
        files = [path for node in (1, 2, 3) for path in directory_of(server.cluster, node).glob("data*/base/*/*")]
        with suppress(FileNotFoundError):
            return max(path.stat().st_size for path in files)
        return CONSTANTS["temp_bytes"]

    with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="temp_bytes"):
        both[0].execute(endless)
    eventually(lambda: not temp_files(server) and largest_file() < 8 << 20)


def test_any_node_continues_a_spooled_result_but_only_for_its_user(server):
    sql = "SELECT generate_series(1, 200)"
    with server.cluster.client(1) as first, server.cluster.client(2) as second:
        page = first.page(sql)
        with pytest.raises(BadRequest, match="is gone"):
            second.on_behalf_of(7).page(sql, cursor=page.next)
        assert [n for (n,) in [*page, *second.page(sql, cursor=page.next)]] == list(range(1, 201))


@pytest.mark.long
def test_a_later_page_whose_row_joins_too_many_others_is_spooled(server, both):
    for each in both:
        each.execute("CREATE TABLE visit (id int PRIMARY KEY, customer int)")
        each.execute("INSERT INTO visit SELECT n, CASE n WHEN 8 THEN 2 END FROM generate_series(1, 10) AS n")
    sql = "SELECT v.id, p.id FROM visit AS v LEFT JOIN purchase AS p USING (customer) ORDER BY v.id"
    with server.cluster.client(1) as client:
        assert list(client.page(sql, page_rows=1)) == [[1, None]]
        rows = [tuple(row) for row in client.stream(sql, page_rows=1)]
    assert sorted(rows) == sorted(both[1].execute(sql))
    assert [row[0] for row in rows] == sorted(row[0] for row in rows)


def test_a_load_shows_its_progress_and_can_be_cancelled(server):
    def cancel_if_listed(rows):
        for each in client.running().running:
            if each.state == RequestState.LOADING:
                assert each.rows_written == rows - 10  # the first batch only names the load
                client.cancel(each.id)

    with server.cluster.operator(1) as client:
        client.execute("CREATE TABLE loaded (id int PRIMARY KEY)")
        with pytest.raises(TransactionAborted, match="cancelled") as raised:
            client.load("loaded", ({"id": id} for id in count()), batch_rows=10, progress=cancel_if_listed)
        assert list(client.query("SELECT count(*) FROM loaded")) == [[raised.value.info.detail["committed_rows"]]]
        with pytest.raises(BadRequest, match="load_ts"):
            client.submit(Request([Statement("DELETE FROM loaded")], load_ts=-1))


@pytest.mark.long
def test_unread_results_of_one_user_leave_room_for_others(server):
    sql = "SELECT generate_series(1, 1000), repeat('x', 10000)"
    with server.cluster.client(3) as client:
        assert client.on_behalf_of(MAX_USER).page(sql).next
        with pytest.raises(TooLarge, match="this user's"):
            client.on_behalf_of(MAX_USER).page(sql)
        eventually(lambda: len(list(directory_of(server.cluster, 3).glob("temp/*"))) == 1)
        assert client.on_behalf_of(1).page(sql).next


# -- cached tables

SUMMARY = "SELECT sum(n), md5(string_agg(a::text, '' ORDER BY id)) FROM account AS a"


@pytest.fixture
def client(server):
    with server.cluster.client(1) as connected:
        connected.execute("CREATE TABLE account (id int PRIMARY KEY, n int, data jsonb, bytes bytea, f float8)")
        connected.execute("INSERT INTO account SELECT id, 0, jsonb_build_array(id) FROM generate_series(1, 400) AS id")
        wait_for_cache(connected)
        yield connected
        connected.execute("DROP TABLE account")


def explain(client, sql):
    return "\n".join(line for (line,) in client.query(f"EXPLAIN {sql}"))


def wait_for_cache(client):
    eventually(lambda: "cached tables" in explain(client, SUMMARY))


def assert_cache_is_right(client):
    with client.transaction() as uncached:
        assert client.execute(SUMMARY).rows == uncached.execute(SUMMARY).rows


def test_a_cached_table_follows_writes_and_serves_no_older_snapshot(client):
    before = client.query(SUMMARY)
    for sql in (
        "UPDATE account SET n = 5, bytes = '\\x005c', f = 'NaN' WHERE id < 9",
        "UPDATE account SET id = -id, f = '-0' WHERE id < 5",
        "DELETE FROM account WHERE id % 50 = 0",
    ):
        client.execute(sql)
        assert_cache_is_right(client)
        assert "cached tables" in explain(client, SUMMARY)
    assert list(client.query(SUMMARY, as_of=before.session_token)) == list(before)


@pytest.mark.long
def test_cached_reads_see_whole_transactions_and_all_that_ended_before_them(client):
    def move_and_read(id):
        for step in range(1, 11):
            client.execute("UPDATE account SET n = n + sign(200 - id) WHERE id IN ($1, $2)", [id, id + 300])
            assert list(client.query("SELECT sum(n), (array_agg(n ORDER BY id))[$1] FROM account", [id])) == [[0, step]]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(move_and_read, range(1, 5)))


@pytest.mark.long
def test_a_table_is_cached_again_after_a_schema_change_and_after_a_crash(server, client):
    client.execute("ALTER TABLE account DROP bytes, ADD added int DEFAULT 3")
    assert_cache_is_right(client)
    wait_for_cache(client)
    assert_cache_is_right(client)
    kill_all(pids_of(server.cluster, "postgres"))
    client.execute("DELETE FROM account WHERE id = 1")
    assert_cache_is_right(client)
    wait_for_cache(client)
    assert_cache_is_right(client)


@pytest.mark.long
def test_no_code_of_users_runs_in_the_cache(server, client):
    client.execute("CREATE FUNCTION same(int) RETURNS int IMMUTABLE RETURN $1")
    client.execute("ALTER TABLE account ALTER n SET DEFAULT same(0)")
    wait_for_cache(client)
    client.execute("ALTER TABLE account ADD CHECK (same(id) > 0)")
    log = server.cluster.data_dir(1) / "log"
    eventually(lambda: list(client.query(SUMMARY)) and "a function of a user in the table cache" in log.read_text())
    assert_cache_is_right(client)


@pytest.mark.long
def test_each_database_has_its_own_cached_tables(client):
    client.execute("CREATE DATABASE copied TEMPLATE txstore")
    copied = client.in_database("copied")
    wait_for_cache(copied)
    copied.execute("DELETE FROM account WHERE id < 9")
    for each in (client, copied):
        assert_cache_is_right(each)
    client.execute("DROP DATABASE copied")


def test_a_scan_that_the_shards_could_run_uses_the_cache_when_it_is_repeated(client):
    sql = "SELECT sum(n + id * 2), count(*) FROM account WHERE id % 2 = 0"
    assert "The shards run" in explain(client, sql)
    assert "cached tables" in explain(client, sql)
    for step in (1, 2):
        client.execute("UPDATE account SET n = n + 1 WHERE id = 2")
        assert list(client.query(sql)) == [[80_400 + step, 200]]


@pytest.mark.long
def test_a_cached_result_beyond_the_quota_comes_from_the_shards_in_pages(client):
    client.execute("UPDATE account SET bytes = repeat('x', 500)::bytea")
    wait_for_cache(client)
    sql = f"SELECT {', '.join(['bytes'] * 90)} FROM account WHERE id % 1000 % 999 < $1"  # 18 MB; a user may keep 15
    assert len(client.query(sql, [2])) == 1
    first = client.submit(Request([Statement(sql, [999], may_spool=True)], TIMEOUT_MS)).results[0]
    assert first.rows
    assert not first.next.startswith(SPOOLED)


def test_a_search_that_ignores_case_uses_the_cache(client):
    """The name of its collation begins like those of the catalogs."""
    sql = "SELECT count(*) FROM account WHERE UPPER(data::text COLLATE pg_c_utf8) LIKE '%7%'"
    assert "cached tables" in explain(client, sql)


@pytest.mark.long
def test_a_cached_table_without_a_key_loses_only_as_many_equal_rows_as_were_deleted(client):
    client.execute("ALTER TABLE account DROP CONSTRAINT account_pkey")
    client.execute("UPDATE account SET id = 0, data = $1, bytes = '\\x5c22' WHERE id < 9", [['"\\', "(,)"]])
    wait_for_cache(client)
    for sql in (
        "DELETE FROM account WHERE ctid IN (SELECT ctid FROM account WHERE id = 0 LIMIT 3)",
        "UPDATE account SET f = '-0' WHERE id < 12",
    ):
        client.execute(sql)
        assert "cached tables" in explain(client, SUMMARY)
        assert_cache_is_right(client)


@pytest.mark.long
def test_cached_reads_equal_uncached_ones_beside_writes_schema_changes_and_a_killed_node(server, client):
    def write():
        for step in takewhile(lambda _: not is_done.is_set(), count()):
            move = "UPDATE account SET n = n + sign(200 - id) WHERE id IN ($1, $1 + 300)", [step % 99 + 1]
            client.execute_many([move], idempotency_key=uuid4())

    def compare_until_cached():
        cached = client.query(SUMMARY)
        client.execute_many([("UPDATE account SET f = coalesce(f, 0) + 1 WHERE id = 200", [])], idempotency_key=uuid4())
        is_cached = "cached tables" in explain(client, SUMMARY)  # this moves the copy past the first snapshot
        assert list(client.query(SUMMARY, as_of=cached.session_token)) == list(cached)
        assert int(cached[0][0]) == 0
        return is_cached

    is_done = Event()
    with ThreadPoolExecutor(2) as threads:
        writing = threads.submit(write)
        try:
            for fault in (
                lambda: client.execute("ALTER TABLE account ALTER n TYPE bigint, ADD added int DEFAULT 3"),
                lambda: server.cluster.kill(2),
            ):
                running = threads.submit(fault)
                eventually(lambda done=running.done: compare_until_cached() and done())
                running.result()
                eventually(compare_until_cached)
        finally:
            is_done.set()
        writing.result()
    server.cluster.stabilize()
    assert_cache_is_right(client)


@pytest.mark.long
def test_a_search_in_a_cached_table_uses_its_gin_index(client):
    client.execute("UPDATE account SET bytes = repeat('x', 1000)::bytea")
    client.execute("CREATE INDEX by_data ON account USING gin (data)")
    wait_for_cache(client)
    # The shards do not search by JSON paths.
    assert "Index Scan on by_data" in explain(client, "SELECT id FROM account WHERE data @@ '$[*] == 77'")
