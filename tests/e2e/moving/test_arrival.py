"""Everything arrives and nothing else, and `verify` and the cutover notice it if the sides differ."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.access import mover_statement, submit
from monitoring.server.moving.record import Identity, Phase, State
from monitoring.server.moving.source import catalog, publication, slots
from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.stream import ChangeStream, Commit
from tests.e2e.moving.moves import ADD_NOTE, Move, output_of, stop
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.postgres import BINARIES, BINARIES_15, server
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.errors import StoreError

SETTINGS = ("wal_level=logical", "fsync=off")
NAME = "txstore_move_00000001"
# The versions of PostgreSQL print many of these in different ways, or differently after reading their own text.
VARIED_SCHEMA = """
CREATE EXTENSION citext;
CREATE SCHEMA "Odd schema";
CREATE COLLATION german (provider = icu, locale = 'de_DE');
CREATE TYPE mood AS ENUM ('good', 'bad');
CREATE TYPE pair AS (left_side int, right_side text COLLATE "C");
CREATE DOMAIN code AS varchar(5) NOT NULL DEFAULT 'a' CHECK (VALUE IN ('a', 'b'));
CREATE TABLE "Odd schema".items (
    gone int, id int GENERATED ALWAYS AS IDENTITY (START 5 CACHE 3) PRIMARY KEY, note int REFERENCES notes DEFERRABLE,
    state varchar(9) CHECK (state IN ('new', 'old')), mail citext UNIQUE, name text COLLATE german, kind code,
    size int CHECK (size BETWEEN 1 AND 9 AND size <> 5), twice int GENERATED ALWAYS AS (2 * size) STORED,
    added timestamp DEFAULT (now() AT TIME ZONE 'utc'), during daterange, EXCLUDE USING gist (during WITH &&));
ALTER TABLE "Odd schema".items DROP gone, ADD CONSTRAINT small CHECK (size < 8) NOT VALID;
CREATE INDEX by_name ON "Odd schema".items (substring(name FROM 2) DESC, state text_pattern_ops) INCLUDE (size)
    WHERE state IN ('new', 'old');
CREATE VIEW recent WITH (security_barrier) AS
    SELECT id, extract(year FROM added), 'x' AS mark FROM "Odd schema".items WHERE state IN ('new', 'old');
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql SET search_path = public AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER touched BEFORE UPDATE OF name ON "Odd schema".items
    FOR EACH ROW WHEN (NEW.state IN ('new', 'old')) EXECUTE FUNCTION touch();
CREATE FUNCTION plus(a int, b int DEFAULT 1) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT a + b';
CREATE PROCEDURE rest(INOUT seconds int) LANGUAGE plpgsql AS 'BEGIN END';
CREATE AGGREGATE total(int) (sfunc = int4pl, stype = int, initcond = '0');
CREATE TEXT SEARCH CONFIGURATION plain (COPY = simple);
COMMENT ON COLUMN notes.body IS 'the text';
COMMENT ON INDEX "Odd schema".by_name IS 'for the search';
GRANT ALL ON notes TO PUBLIC;
GRANT SELECT (name) ON "Odd schema".items TO PUBLIC;
GRANT SELECT ON recent TO pg_monitor;
REVOKE EXECUTE ON FUNCTION plus FROM PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC;
INSERT INTO "Odd schema".items (size) VALUES (3);
CREATE FUNCTION known(state varchar) RETURNS bigint LANGUAGE sql
    BEGIN ATOMIC SELECT count(*) FROM notes WHERE state IN ('new', 'old'); END"""
# Each change of the store leads to a line of `verify`.
CHANGES = {
    'DROP INDEX "Odd schema".by_name': 'index "Odd schema".by_name: only the source has it',
    "CREATE INDEX extra ON notes (body)": "index public.extra: only the store has it",
    'ALTER TABLE notes ALTER body TYPE text COLLATE "POSIX"': 'collation is "default" at the source and "POSIX"',
    "ALTER TABLE notes ALTER id SET DEFAULT 7": "column public.notes.id: default is nextval(",
    'ALTER TABLE "Odd schema".items VALIDATE CONSTRAINT small': "validated is false at the source and true",
    "ALTER SEQUENCE unused INCREMENT 2": "sequence public.unused: increment is 1 at the source and 2 in the store",
    "REVOKE DELETE ON notes FROM PUBLIC": "table public.notes: only the source grants DELETE to PUBLIC",
    "ALTER TYPE mood ADD VALUE 'odd'": "labels is (good, bad) at the source and (good, bad, odd) in the store",
    "ALTER FUNCTION plus STABLE": "function public.plus(integer, integer): volatility is",
    'ALTER TABLE "Odd schema".items DISABLE TRIGGER touched': "state is enabled at the source and disabled",
    "COMMENT ON COLUMN notes.body IS NULL": "comment is the text at the source and none in the store",
    """CREATE OR REPLACE VIEW recent WITH (security_barrier) AS SELECT id, extract(year FROM added), 'x' AS mark
        FROM "Odd schema".items WHERE state IN ('new', 'odd')""": "view public.recent: query is",
}
VIEWS = """
CREATE MATERIALIZED VIEW closing AS SELECT count(*) AS notes, point(1, 2) AS place, random() AS luck FROM notes;
CREATE MATERIALIZED VIEW bodies AS SELECT id, body FROM notes;
CREATE UNIQUE INDEX ON bodies (id);
CREATE INDEX ON bodies (upper(body));
CREATE MATERIALIZED VIEW later AS SELECT id FROM notes WITH NO DATA"""
CLOSING = "SELECT notes, luck FROM closing"
BODIES = "SELECT id, body FROM bodies ORDER BY id"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), {}, nodes=1, shards=1, replicas=1) as started:
        WebServer(started).prepare()
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with server(*SETTINGS) as address, psycopg.connect(address, autocommit=True) as connection:
        yield connection


@pytest.fixture
def move(tmp_path: Path, cluster: LocalCluster, admin: Connection) -> Iterator[Move]:
    with cluster.operator() as operator, closing(Move(tmp_path, cluster, operator, admin)) as prepared:
        yield prepared


def in_store(move: Move, sql: str) -> list[tuple[Any, ...]]:
    return [tuple(row) for row in move.store.execute(sql).rows]


def falsify(move: Move, sql: str) -> None:
    submit(move.operator, [mover_statement(move.database, sql)])


# -- keys


@pytest.mark.long
def test_only_an_index_that_tells_all_rows_apart_is_a_key(move: Move) -> None:
    move.source.execute("""
        CREATE EXTENSION btree_gist;
        CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE unchecked (a int UNIQUE);
        ALTER TABLE unchecked ADD NOT NULL a NOT VALID;
        CREATE TABLE deferred (a int PRIMARY KEY DEFERRABLE);
        CREATE TABLE periods (a int, b daterange, PRIMARY KEY (a, b WITHOUT OVERLAPS));
        CREATE TABLE others (a text COLLATE any_case NOT NULL, b int NOT NULL, c int UNIQUE NULLS NOT DISTINCT);
        CREATE UNIQUE INDEX ON others (a COLLATE "C");
        CREATE UNIQUE INDEX ON others (b) WHERE b > 0;
        CREATE UNIQUE INDEX ON others (b, lower(a));
        INSERT INTO others VALUES ('a', 0, 1), ('b', 0, 2);
        CREATE TABLE names (a text COLLATE any_case PRIMARY KEY);
        CREATE TABLE checked (a int UNIQUE);
        ALTER TABLE checked ADD CONSTRAINT given NOT NULL a NOT VALID;
        ALTER TABLE checked VALIDATE CONSTRAINT given""")
    with pytest.raises(psycopg.errors.UniqueViolation):
        move.source.execute("CREATE UNIQUE INDEX CONCURRENTLY ON others (b)")
    keys = {table.name: table.key for table in catalog.list_tables(move.source) if table.key}
    assert keys == {"checked": ("a",), "names": ("a",), "notes": ("id",)}


@pytest.mark.long
def test_rows_with_nulls_under_an_unchecked_not_null_move_both_ways(move: Move) -> None:
    people = "SELECT mail, name FROM people ORDER BY name"
    move.source.execute("""CREATE TABLE people (mail text UNIQUE, name text);
        INSERT INTO people VALUES (NULL, 'Ada'), (NULL, 'Bob'), (NULL, 'Cy');
        ALTER TABLE people ADD NOT NULL mail NOT VALID""")
    move.follow()
    move.source.execute("DELETE FROM people WHERE name = 'Bob'")
    move.run("cutover", "--yes")
    assert in_store(move, people) == [(None, "Ada"), (None, "Cy")]
    move.store.execute("DELETE FROM people WHERE name = 'Cy'")
    move.run("back", "--yes")
    assert move.at_source(people) == [(None, "Ada")]


# -- synchronous standbys


def test_the_stream_is_no_synchronous_standby_and_its_slot_advances() -> None:
    with server(*SETTINGS) as address, ThreadPoolExecutor() as pool:
        source = Source(address)
        with closing(source.connect()) as conn, closing(source.connect()) as writer:
            conn.execute("CREATE TABLE public.payments (id int PRIMARY KEY)")
            tables = publication.publish(conn, NAME)
            with slots.create_slot(source, NAME) as exported:
                start_lsn = exported.lsn
            conn.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            conn.execute("SELECT pg_reload_conf()")
            eventually(lambda: writer.execute("SHOW synchronous_standby_names").fetchone() == ("*",))
            conn.execute("CHECKPOINT")  # the checkpointer tells the sessions to wait
            waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

            def next_commit() -> int:
                while not isinstance(event := stream.read(TIMEOUT_S), Commit):
                    assert event is not None
                return event.end_lsn

            with ChangeStream(source, NAME, tables, start_lsn) as stream:
                try:
                    commit = pool.submit(writer.execute, "INSERT INTO public.payments VALUES (1)")
                    lsn = next_commit()
                    stream.acknowledge(lsn)
                    eventually(lambda: slots.slot_status(conn, NAME).confirmed_lsn == lsn)
                    conn.execute("SET synchronous_commit = local; INSERT INTO public.payments VALUES (2)")
                    assert next_commit() > lsn
                    eventually(lambda: commit.done() or conn.execute(waiting).rowcount)
                    assert not commit.done()
                    assert conn.execute("SELECT sync_state FROM pg_stat_replication").fetchall() == [("async",)]
                finally:
                    writer.cancel()
                    commit.result()


# -- materialized views and sequences


@pytest.mark.long
def test_materialized_views_keep_their_rows_and_finish_sets_the_sequences(move: Move) -> None:
    move.source.execute(VIEWS)
    move.source.execute(ADD_NOTE)
    mover = move.follow()
    assert in_store(move, CLOSING) == move.at_source(CLOSING)
    with pytest.raises(StoreError, match="has not been populated"):
        in_store(move, "TABLE later")
    move.source.execute("REFRESH MATERIALIZED VIEW CONCURRENTLY bodies")
    eventually(lambda: in_store(move, BODIES) == move.at_source(BODIES), mover.output)

    stop(mover)
    move.source.execute("REFRESH MATERIALIZED VIEW later; REFRESH MATERIALIZED VIEW bodies WITH NO DATA")
    move.source.execute(ADD_NOTE)
    move.run("cutover", "--yes")
    assert in_store(move, "SELECT count(*) FROM later") == [(3,)]
    assert in_store(move, CLOSING) == move.at_source(CLOSING)
    with pytest.raises(StoreError, match="has not been populated"):
        in_store(move, BODIES)

    ((newest,),) = in_store(move, ADD_NOTE)
    opening = re.search(r"DROP SCHEMA \S+ CASCADE", move.run("finish", "--yes"))
    move.source.execute(opening[0])
    assert move.at_source(ADD_NOTE)[0][0] > newest


@pytest.mark.long
def test_the_way_back_refreshes_only_the_views_that_the_store_has_refreshed(move: Move) -> None:
    move.source.execute(VIEWS)
    closing_rows = move.at_source(CLOSING)
    move.follow()
    with move.connect() as refresher, refresher.transaction(force_rollback=True):
        refresher.execute("REFRESH MATERIALIZED VIEW CONCURRENTLY bodies")
        assert "is refreshing public.bodies" in move.run("cutover", "--yes", status=1)
    move.run("cutover", "--yes")
    move.store.execute(ADD_NOTE)
    move.store.execute("REFRESH MATERIALIZED VIEW bodies")
    move.store.execute(ADD_NOTE)
    assert "public.bodies: equal, 3 rows" in move.run("verify")
    assert "materialized" not in move.run("back", "--yes")
    assert move.at_source(CLOSING) == closing_rows
    assert move.at_source(BODIES) == in_store(move, BODIES)


@pytest.mark.long
def test_a_view_with_an_unfit_row_refuses_the_cutover_and_a_random_one_returns_with_its_rows(move: Move) -> None:
    move.source.execute("""CREATE MATERIALIZED VIEW due AS
        SELECT make_date(CASE count(*) WHEN 2 THEN 20200 ELSE 2020 END, 1, 1) AS day, random() FROM notes""")
    move.follow()
    assert "20200-01-01" in move.run("cutover", "--yes", status=1)
    move.source.execute(f"{ADD_NOTE}; REFRESH MATERIALIZED VIEW due")
    move.run("cutover", "--yes")
    move.store.execute("REFRESH MATERIALIZED VIEW due")
    assert "materialized" not in move.run("back", "--yes")
    assert move.at_source("SELECT random FROM due") == in_store(move, "SELECT random FROM due")


# -- roles


@pytest.mark.long
def test_a_role_of_the_same_name_gains_nothing_unless_it_is_mapped(
    move: Move, tmp_path: Path, cluster: LocalCluster
) -> None:
    def owner(of: Move) -> str:
        return in_store(of, "SELECT tableowner FROM pg_tables WHERE tablename = 'notes'")[0][0]

    def owned_by_app(admin: Connection) -> Move:
        other = Move(tmp_path, cluster, move.operator, admin)
        other.source.execute("ALTER TABLE notes OWNER TO app; GRANT SELECT ON unused TO staff")
        return other

    roles = "CREATE ROLE staff; CREATE ROLE app LOGIN IN ROLE staff"
    move.admin.execute(roles)
    for _ in range(2):  # the second database of a server finds the roles of the first
        with closing(owned_by_app(move.admin)) as first:
            stop(first.follow())
            assert owner(first) == "app"

    with server(*SETTINGS) as address, psycopg.connect(address, autocommit=True) as other_admin:
        other_admin.execute(roles)
        with closing(owned_by_app(other_admin)) as other:
            refusal = output_of(other.start_mover(), 1)
            assert "would get the source's rights: app, staff" in refusal
            assert other.phase is None
            start = ("start", other.address, "--yes", "--map-role", "staff=staff", "--map-role")
            assert "do not fit: app=admin" in other.run(*start, "app=admin", status=1)

            mover = other.start(*start, "app=payroll")
            eventually(lambda: other.phase == Phase.FOLLOWING, mover.output)
            assert owner(other) == "payroll"
            rights = """SELECT has_table_privilege('app', 'notes', 'SELECT'), pg_has_role('payroll', 'staff', 'MEMBER'),
                has_sequence_privilege('staff', 'unused', 'SELECT')"""
            assert in_store(other, rights) == [(False, False, True)]
            assert "The schema: equal" in other.run("verify")


@pytest.mark.long
def test_an_ordinary_mover_copies_views_and_its_privileges_may_be_revoked_in_the_store(move: Move) -> None:
    move.source.execute(f"""CREATE ROLE keeper LOGIN;
        CREATE ROLE mover LOGIN REPLICATION IN ROLE keeper, pg_read_all_stats;
        GRANT SET ON PARAMETER session_replication_role TO mover;
        ALTER DATABASE {move.database} OWNER TO keeper; GRANT ALL ON DATABASE {move.database} TO mover;
        ALTER TABLE notes OWNER TO keeper; ALTER SEQUENCE unused OWNER TO keeper;
        SET ROLE keeper; {VIEWS}; RESET ROLE""")
    move.address = make_conninfo(move.address, user="mover")
    move.follow()
    move.store.execute(f"REVOKE ALL ON DATABASE {move.database} FROM mover")
    assert "public.closing: equal, 1 row" in move.run("verify")
    move.run("cutover", "--yes")
    move.store.execute(ADD_NOTE)
    assert "The schema: equal" in move.run("verify")
    assert move.at_source("SELECT last_value FROM notes_id_seq") >= [(3,)]


# -- verify


@pytest.mark.long
@pytest.mark.parametrize("binaries", [BINARIES_15, BINARIES], ids=["15", "18"])
def test_verify_names_each_difference_of_the_schemas_and_no_other(
    binaries: Path, tmp_path: Path, cluster: LocalCluster
) -> None:
    with (
        server(*SETTINGS, binaries=binaries) as address,
        psycopg.connect(address, autocommit=True) as admin,
        cluster.operator() as operator,
        closing(Move(tmp_path, cluster, operator, admin)) as move,
    ):
        move.source.execute(VARIED_SCHEMA)
        move.follow()
        assert "The schema: equal" in move.run("verify")
        for change in CHANGES:
            falsify(move, change)
        report = move.run("verify", status=1)
        assert [line for line in CHANGES.values() if line not in report] == [], report
        assert f"The schemas have {len(CHANGES)} differences." in report


@pytest.mark.long
def test_a_cutover_is_refused_while_a_known_difference_stands(move: Move) -> None:
    move.follow()
    move.store.execute("GRANT SELECT ON notes TO PUBLIC")
    assert "only the store grants SELECT to PUBLIC" in move.run("cutover", "--yes", status=1)
    move.store.execute("REVOKE SELECT ON notes FROM PUBLIC")

    falsify(move, "UPDATE notes SET body = 'false' WHERE id = 1")
    move.run("verify", status=1)
    falsify(move, "UPDATE notes SET body = 'first' WHERE id = 1")
    assert "has found other rows in public.notes" in move.run("cutover", "--yes", status=1)
    assert move.writable_sides() == {"source"}
    move.run("verify")

    falsify(move, f"ALTER DATABASE {move.database} SET DateStyle = 'ISO, DMY'")
    assert "the setting datestyle is 'ISO, MDY' at the source" in move.run("cutover", "--yes", status=1)
    assert move.record.read(State).differing_tables == []
    move.run("cutover", "--yes", "--accept-differences")
    assert move.writable_sides() == {"store"}


@pytest.mark.long
def test_a_move_with_the_record_of_the_last_release_goes_on(move: Move) -> None:
    move.admin.execute("CREATE ROLE veteran LOGIN")
    move.source.execute(f"{VIEWS}; ALTER TABLE notes OWNER TO veteran")
    stop(move.follow())
    move.operator.execute("DELETE FROM txstore_system_host_moves WHERE part LIKE 'role %'")
    newer_fields = "- 'roles' - 'view_versions' - 'differing_tables' - 'accepts_differences'"
    move.operator.execute(f"UPDATE txstore_system_host_moves SET value = (value::jsonb {newer_fields})::text")
    falsify(move, "REFRESH MATERIALIZED VIEW closing")
    assert move.record.read(Identity).roles is None

    move.run("cutover", "--yes")
    assert in_store(move, CLOSING) == move.at_source(CLOSING)
