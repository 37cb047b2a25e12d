"""After the cutover, the store's schema changes reach the source together with their rows.

The source is PostgreSQL 15. The mover is no superuser there, and the application is an ordinary role on both sides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from monitoring.server.backups import dump
from monitoring.server.moving.access import Access, access_change, submit
from monitoring.server.moving.errors import SchemaChanged
from monitoring.server.moving.record import Identity
from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.schema_watch import check_schema, fingerprints
from tests.e2e.moving.moves import Move, migrate, output_of, stop
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.support.cluster import running_cluster
from tests.support.postgres import BINARIES_15, server
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.waiting import eventually
from txstore.errors import SnapshotTooOld

ROLES = """CREATE ROLE app LOGIN; CREATE ROLE reporter LOGIN;
    CREATE ROLE mover LOGIN REPLICATION IN ROLE app, pg_read_all_stats;
    GRANT SET ON PARAMETER session_replication_role TO mover"""
SETUP = """
ALTER TABLE notes OWNER TO app; ALTER SEQUENCE unused OWNER TO app;
GRANT CREATE, TEMPORARY, CONNECT ON DATABASE {database} TO mover;
SET ROLE app;
CREATE TABLE large (id int PRIMARY KEY, body text);
INSERT INTO large SELECT n, 'row ' || n FROM generate_series(1, 300) AS n;
GRANT SELECT ON large TO reporter;
RESET ROLE"""
OWN = "nspname !~ '^(pg_|txstore_|information_schema)'"
RELATIONS = f"(SELECT class.* FROM pg_class class JOIN pg_namespace own ON own.oid = relnamespace WHERE {OWN}) class"
TABLES = f"SELECT oid::regclass::text FROM {RELATIONS} WHERE relkind IN ('r', 'm')"
# Both versions of PostgreSQL answer this alike.
SCHEMA = f"""
SELECT concat_ws(' ', oid::regclass, relkind, relowner::regrole, obj_description(oid, 'pg_class'),
                 pg_get_indexdef(oid), has_table_privilege('reporter', oid, 'SELECT')) FROM {RELATIONS}
UNION ALL SELECT concat_ws(' ', attrelid::regclass, attname, format_type(atttypid, atttypmod), attnotnull, attidentity,
                           pg_get_expr(adbin, adrelid))
    FROM {RELATIONS} JOIN pg_attribute ON attrelid = class.oid AND attnum > 0 AND NOT attisdropped
    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum WHERE relkind IN ('r', 'v', 'm')
UNION ALL SELECT concat_ws(' ', conname, pg_get_constraintdef(rule.oid))
    FROM {RELATIONS} JOIN pg_constraint rule ON conrelid = class.oid WHERE contype <> 'n'
UNION ALL SELECT concat_ws(' ', tgname, tgenabled) FROM pg_trigger WHERE NOT tgisinternal AND tgname !~ '^txstore_'
UNION ALL SELECT concat_ws(' ', proname, proowner::regrole, prosrc)
    FROM pg_proc JOIN pg_namespace own ON own.oid = pronamespace WHERE {OWN} AND proowner = 'app'::regrole
UNION ALL SELECT concat_ws(' ', enumtypid::regtype, enumlabel, enumsortorder) FROM pg_enum
UNION ALL SELECT concat_ws(' ', seqrelid::regclass, seqincrement, seqmin) FROM pg_sequence
UNION ALL SELECT extname FROM pg_extension"""
VERSIONS_OF_LARGE = "SELECT id, xmin::text, ctid::text FROM large WHERE id > 1 ORDER BY id"

# Each case begins with these tables, in a schema of its own. Each of its texts is one message, and so one transaction.
TABLES_OF_CASE = """
CREATE TABLE author (id serial PRIMARY KEY, name text, code text);
CREATE TABLE book (id int PRIMARY KEY, author int, title varchar(20));
CREATE TABLE visit (page text, seconds int);
INSERT INTO author (name, code) VALUES ('Ada', '1'), ('Ada', '2'), ('Bo', 'x'), (NULL, '4');
INSERT INTO book VALUES (1, 1, 'one'), (2, 3, 'two'), (3, 9, 'three');
INSERT INTO visit VALUES ('a', 1), ('a', 1), ('b', NULL)"""
CASES = {
    "rows between statements": [
        "ALTER TABLE book ADD pages int; UPDATE book SET pages = id * 7; ALTER TABLE book ALTER pages SET NOT NULL",
        "DELETE FROM author WHERE id = 2; ALTER TABLE author ADD UNIQUE (name); INSERT INTO author VALUES (7, 'Cy')",
        "UPDATE visit SET seconds = 0 WHERE page = 'b'; ALTER TABLE visit ALTER seconds SET NOT NULL, DROP page",
        "DELETE FROM visit WHERE seconds = 0",
    ],
    "foreign keys": [
        """CREATE TABLE shelf (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY); INSERT INTO shelf DEFAULT VALUES;
        ALTER TABLE book ADD shelf int DEFAULT 1; ALTER TABLE book ADD FOREIGN KEY (shelf) REFERENCES shelf""",
        "INSERT INTO author VALUES (9, 'Late'); ALTER TABLE book ADD FOREIGN KEY (author) REFERENCES author",
        "ALTER TABLE author ALTER id TYPE bigint",
    ],
    "names and types": [
        """UPDATE book SET title = 'before' WHERE id = 1; ALTER TABLE book RENAME TO spare;
        ALTER TABLE visit RENAME TO book; ALTER TABLE spare RENAME TO visit;
        UPDATE visit SET title = 'after' WHERE id = 2; ALTER TABLE author RENAME name TO spare;
        ALTER TABLE author RENAME code TO name; UPDATE author SET spare = 'Al'""",
        """UPDATE author SET name = '3' WHERE name = 'x'; ALTER TABLE author ALTER name TYPE int USING name::int * 2;
        ALTER TABLE author RENAME TO writer""",
        "DROP TABLE book; CREATE TABLE book (title text); INSERT INTO book VALUES ('new'), ('new')",
        "ALTER TABLE visit DROP CONSTRAINT book_pkey; DELETE FROM visit WHERE id = 1; UPDATE visit SET id = 2",
    ],
    "defaults": [
        "ALTER TABLE book ADD made timestamptz DEFAULT now(); INSERT INTO book VALUES (4, 1, 'four', '2001-01-01')",
        "ALTER TABLE visit ADD id uuid DEFAULT gen_random_uuid(), ADD number serial",
        "SET LOCAL TimeZone = 'Asia/Tokyo'; ALTER TABLE author ADD since timestamptz DEFAULT '2020-01-01'",
        "ALTER TABLE author ADD seen timestamptz DEFAULT 'now', ADD word text DEFAULT 'now'",
    ],
    "materialized views": [
        """CREATE MATERIALIZED VIEW drawn AS SELECT id, random(), now() FROM book; CREATE UNIQUE INDEX ON drawn (id);
        CREATE MATERIALIZED VIEW pages AS SELECT page FROM visit; DELETE FROM visit WHERE page = 'b'""",
        "DELETE FROM book WHERE id = 1; REFRESH MATERIALIZED VIEW CONCURRENTLY drawn",
        "REFRESH MATERIALIZED VIEW drawn WITH NO DATA",
        "REFRESH MATERIALIZED VIEW drawn; ALTER MATERIALIZED VIEW drawn RENAME TO lots",
    ],
    "savepoints and code": [
        """BEGIN; CREATE TABLE kept (id int); SAVEPOINT s; CREATE TABLE undone (id int); ALTER TABLE book DROP title;
        ROLLBACK TO s; INSERT INTO kept VALUES (1); COMMIT""",
        "BEGIN; DROP TABLE visit; ROLLBACK",
        """DO $$ BEGIN EXECUTE 'CREATE TABLE ' || 'made (id int)'; INSERT INTO made VALUES (5);
        ALTER TABLE visit ADD extra int; END $$""",
    ],
    "other objects": [
        "CREATE TYPE mood AS ENUM ('fine'); ALTER TABLE author ADD mood mood DEFAULT 'fine'",
        "ALTER TYPE mood ADD VALUE 'glad'",
        "UPDATE author SET mood = 'glad' WHERE id = 1",
        "ALTER TYPE mood RENAME VALUE 'fine' TO 'well'",
        "CREATE UNIQUE INDEX CONCURRENTLY titles ON book (lower(title))",
        """CREATE EXTENSION citext; CREATE VIEW names AS SELECT name::citext FROM author;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO visit VALUES (TG_OP); RETURN NULL; END';
        CREATE TRIGGER note AFTER INSERT ON book FOR EACH ROW EXECUTE FUNCTION note(); INSERT INTO book VALUES (7);
        COMMENT ON TABLE book IS 'it''s 100%'; GRANT SELECT ON names, book TO reporter, CURRENT_USER""",
        "CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM book; CREATE UNIQUE INDEX ON counted (count)",
        "INSERT INTO book VALUES (8); REFRESH MATERIALIZED VIEW CONCURRENTLY counted",
        "SELECT setval('author_id_seq', 500); ALTER SEQUENCE author_id_seq MINVALUE 100 START 100 INCREMENT 2",
    ],
    "tables from queries": [
        "CREATE TEMP TABLE batch AS SELECT random() FROM book; CREATE TABLE copied AS TABLE batch; DROP TABLE batch",
        "SELECT id, now() INTO selected FROM author",
        "CREATE TABLE spread (a int, b int, PRIMARY KEY (a, b)) SHARD BY (b)",
        "TRUNCATE book, author RESTART IDENTITY; ALTER TABLE book ADD CHECK (id > 5); INSERT INTO book VALUES (6)",
    ],
    "a label that its transaction uses": [
        "CREATE TYPE size AS ENUM ('small'); ALTER TABLE book ADD size size",
        "ALTER TYPE size ADD VALUE 'large'; ALTER TABLE book ADD pages int; UPDATE book SET size = 'large'",
    ],
}
VIEW = (
    "CREATE MATERIALIZED VIEW total AS SELECT 1 AS id, sum(seconds) AS n FROM visit; CREATE UNIQUE INDEX ON total (id)"
)
JOBS = [
    "REFRESH MATERIALIZED VIEW CONCURRENTLY total",
    "CREATE TABLE IF NOT EXISTS book (id int); ALTER TABLE book ADD COLUMN IF NOT EXISTS title text",
    "CREATE SCHEMA IF NOT EXISTS public; CREATE EXTENSION IF NOT EXISTS pg_trgm",
    "CREATE OR REPLACE FUNCTION twice(int DEFAULT 1) RETURNS int LANGUAGE sql AS 'SELECT 2 * $1'",
    "ALTER TABLE visit ALTER seconds SET DEFAULT 0",
    "DROP MATERIALIZED VIEW total",
    VIEW,
    "ALTER SEQUENCE author_id_seq RESTART WITH 1000",
    "CREATE TEMP TABLE rows_of_job (LIKE book); INSERT INTO rows_of_job TABLE book; DROP TABLE rows_of_job",
    "VACUUM ANALYZE book",
]


class Moved:
    """A database after its cutover. `store` and `source` are the application's connections."""

    def __init__(self, move: Move, sql_server: SqlServer) -> None:
        self.move = move
        self.sql_server = sql_server
        move.source.execute(SETUP.format(database=move.database))
        self.source_address = make_conninfo(move.address, user="app")
        self.store_address = make_conninfo(**{**sql_server.options("app"), "dbname": move.database})
        move.address = make_conninfo(move.address, user="mover")
        self.mover = move.follow()
        self.name = move.record.read(Identity).name
        with sql_server.connect() as admin:
            admin.execute(f"ALTER ROLE app PASSWORD '{PASSWORD}'")
        move.run("cutover", "--yes")
        self.store = psycopg.connect(self.store_address, autocommit=True)
        self.source = psycopg.connect(self.source_address, autocommit=True)

    def close(self) -> None:
        self.store.close()
        self.source.close()

    def catch_up(self) -> None:
        """Returns once the source has all commits."""
        ((id,),) = self.store.execute("INSERT INTO public.notes DEFAULT VALUES RETURNING id")

        def has_arrived() -> bool:
            assert self.mover.is_running, self.mover.output()
            return bool(self.move.at_source(f"SELECT FROM notes WHERE id = {id}"))

        eventually(has_arrived, self.mover.output)

    def assert_equal(self) -> None:
        at_source, in_store = contents(self.source), contents(self.store)
        assert (at_source - in_store, in_store - at_source) == ({}, {})

    @contextmanager
    def own_schema(self) -> Iterator[None]:
        self.store.execute(f"CREATE SCHEMA trial; SET search_path = trial; {TABLES_OF_CASE}")
        try:
            yield
        finally:
            self.store.execute("RESET search_path; DROP SCHEMA trial CASCADE")


def contents(connection: Connection) -> Counter[tuple[str, str]]:
    """Returns the schema, and the rows of each table."""
    with connection.transaction():
        connection.execute("SET LOCAL search_path = public; SET LOCAL TimeZone = 'UTC'")
        queries = {table: f"SELECT whole::text FROM {table} AS whole" for (table,) in connection.execute(TABLES)}
        queries["the schema"] = SCHEMA
        return Counter((name, text) for name, sql in queries.items() for (text,) in connection.execute(sql))


@pytest.fixture(scope="module")
def sql_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    constants = {"history_kept_ms": 10_000, "watermark_every_ms": 200}
    with (
        running_cluster(tmp_path_factory.mktemp("cluster"), constants, nodes=1, shards=2, replicas=1) as cluster,
        SqlServer(cluster) as started,
    ):
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with (
        server("wal_level=logical", "fsync=off", binaries=BINARIES_15) as address,
        psycopg.connect(address, autocommit=True) as connection,
    ):
        connection.execute(ROLES)
        yield connection


@contextmanager
def moved_database(directory: Path, sql_server: SqlServer, admin: Connection) -> Iterator[Moved]:
    with (
        sql_server.cluster.operator() as operator,
        closing(Move(directory, sql_server.cluster, operator, admin, "OWNER app")) as move,
        closing(Moved(move, sql_server)) as moved,
    ):
        yield moved


@pytest.fixture(scope="module")
def moved(tmp_path_factory: pytest.TempPathFactory, sql_server: SqlServer, admin: Connection) -> Iterator[Moved]:
    with moved_database(tmp_path_factory.mktemp("move"), sql_server, admin) as shared:
        yield shared


@pytest.mark.parametrize(
    "case", [*list(CASES)[:2], *(pytest.param(c, marks=pytest.mark.long) for c in list(CASES)[2:])]
)
def test_a_migration_leaves_both_sides_equal(moved: Moved, case: str) -> None:
    with moved.own_schema():
        for sql in CASES[case]:
            moved.store.execute(sql)
        moved.catch_up()
        moved.assert_equal()


def test_a_change_in_place_copies_no_row_and_a_new_table_is_fenced(moved: Moved) -> None:
    versions = moved.move.at_source(VERSIONS_OF_LARGE)
    moved.store.execute("CREATE INDEX ON large (body)")
    moved.store.execute("""CREATE TABLE kind (id int PRIMARY KEY); INSERT INTO kind VALUES (1);
        ALTER TABLE large ADD kind int, ADD flag bool NOT NULL DEFAULT false; UPDATE large SET kind = 1 WHERE id = 1;
        ALTER TABLE large ADD FOREIGN KEY (kind) REFERENCES kind; ALTER TABLE large DISABLE TRIGGER USER""")
    moved.catch_up()
    moved.assert_equal()
    assert moved.move.at_source(VERSIONS_OF_LARGE) == versions
    for table in ("kind", "large"):
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            moved.source.execute(f"DELETE FROM {table}")


def test_only_what_the_source_cannot_run_is_refused(moved: Moved) -> None:
    moved.store.execute("CREATE TEMP TABLE batch (id uuid DEFAULT uuidv7())")
    for sql, reason in [
        ("ALTER TABLE large ADD twice int GENERATED ALWAYS AS (id * 2)", "not STORED, which needs PostgreSQL 18"),
        ("ALTER TABLE large ADD uuid uuid DEFAULT uuidv7()", 'lacks the built-in "uuidv7"'),
        ("CREATE VIEW valid AS SELECT body IS JSON FROM large", "IS JSON"),
        ("DO $$ BEGIN ALTER TABLE large ADD CHECK (id < 1_000); END $$", "the number 1_000"),
        ("CREATE TABLE similar_one (LIKE batch)", 'the temporary "batch"'),
        (f"ALTER DATABASE {moved.move.database} SET shop.mode = 'new'", "set shop.mode"),
    ]:
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match=reason):
            moved.store.execute(sql)
    moved.store.execute("DROP TABLE batch; CREATE UNIQUE INDEX ON large (body) NULLS NOT DISTINCT")
    moved.store.execute(f"ALTER DATABASE {moved.move.database} SET lock_timeout = '77s'")
    moved.store.execute(f"ALTER ROLE app IN DATABASE {moved.move.database} SET statement_timeout = '99s'")
    moved.catch_up()
    moved.assert_equal()
    with psycopg.connect(moved.source_address) as later:
        assert later.execute("SHOW statement_timeout").fetchall() == [("99s",)]
        assert later.execute("SHOW lock_timeout").fetchall() == [("77s",)]


def test_a_statement_gets_no_rights_of_the_mover_and_a_stranger_no_privilege(moved: Moved) -> None:
    may_read = "SELECT has_table_privilege('reporter', 'trial.book', 'SELECT')"
    with moved.own_schema(), moved.sql_server.connect(dbname=moved.move.database) as superuser:
        moved.store.execute("""CREATE FUNCTION checked(int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            IF session_user = 'mover' AND current_user <> 'app' THEN RAISE 'this runs as %', current_user; END IF;
            RETURN true; END $$""")
        moved.store.execute("ALTER TABLE book ADD CHECK (checked(id))")
        superuser.execute("ALTER TABLE trial.author ADD CHECK (trial.checked(id))")
        superuser.execute("CREATE ROLE stranger")
        for sql in ("GRANT SELECT ON trial.book TO stranger, reporter", "ALTER TABLE trial.book OWNER TO stranger"):
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match='no role for "stranger"'):
                superuser.execute(sql)
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="as the new owner"):
            superuser.execute("ALTER TABLE trial.book OWNER TO reporter")
        superuser.execute("GRANT SELECT ON trial.book TO reporter; REVOKE ALL ON trial.book FROM stranger")
        superuser.execute("CREATE TABLE trial.shelf (id serial PRIMARY KEY)")
        superuser.execute("DROP OWNED BY mover")
        moved.catch_up()
        moved.assert_equal()
        assert moved.move.at_source(may_read) == [(True,)]

        superuser.execute("ALTER TABLE trial.book ADD FOREIGN KEY (id) REFERENCES trial.author")
        superuser.execute("ALTER TABLE trial.book DISABLE TRIGGER ALL; ALTER TABLE trial.book ENABLE TRIGGER ALL")
        superuser.execute("DROP OWNED BY reporter")
        moved.catch_up()
        moved.assert_equal()
        assert moved.move.at_source(may_read) == [(False,)]
        assert "DIFFERENT" not in moved.move.run("verify")


@pytest.mark.long
def test_a_grant_reaches_a_later_role_of_the_same_name_only_once_it_is_mapped(moved: Moved) -> None:
    grant = "GRANT SELECT ON trial.book TO auditor"
    may_read = "SELECT has_table_privilege('auditor', 'trial.book', 'SELECT')"
    start = ("start", moved.move.address, "--yes", "--map-role")
    with moved.own_schema(), moved.sql_server.connect(dbname=moved.move.database) as superuser:
        superuser.execute("CREATE ROLE auditor")
        moved.move.admin.execute("CREATE ROLE auditor")
        moved.mover.kill()
        moved.mover = moved.move.start_mover()
        moved.catch_up()
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match=r'no role for "auditor".*--map-role'):
            superuser.execute(grant)
        assert "has mapped otherwise" in output_of(moved.move.start(*start, "app=auditor"), 1)

        moved.mover.kill()
        moved.mover = moved.move.start(*start, "auditor=auditor")
        moved.catch_up()
        superuser.execute(grant)
        moved.catch_up()
        assert moved.move.at_source(may_read) == [(True,)]
        assert "DIFFERENT" not in moved.move.run("verify")


def test_a_killed_mover_leaves_no_half_migration_and_the_next_one_applies_it_once(moved: Moved) -> None:
    with moved.own_schema():
        moved.catch_up()
        before = contents(moved.source)
        with moved.move.connect() as holder, holder.transaction():
            holder.execute("LOCK trial.visit IN ACCESS SHARE MODE")
            moved.store.execute("""CREATE TABLE first (id int); DELETE FROM book WHERE id = 1;
                ALTER TABLE visit ADD extra int; INSERT INTO visit VALUES ('c', 2, 3)""")
            eventually(lambda: moved.move.at_source("SELECT FROM pg_locks WHERE NOT granted"), moved.mover.output)
            moved.mover.kill()
        assert contents(moved.source) == before
        moved.mover = moved.move.start_mover()
        moved.catch_up()
        moved.assert_equal()


@pytest.mark.long
@pytest.mark.parametrize("is_late", [False, True])
def test_a_statement_that_fails_at_the_source_is_named_and_goes_on_once_mended(moved: Moved, is_late: bool) -> None:
    def has_expired() -> bool:
        moved.store.execute("INSERT INTO visit VALUES ('waiting')")
        with suppress(SnapshotTooOld):
            moved.move.operator.in_database(moved.move.database).changes("notes", after=failed_at)
            return False
        return True

    with moved.own_schema():
        moved.store.execute("ALTER TABLE author ADD earlier int")
        moved.catch_up()
        moved.source.execute("CREATE VIEW trial.titles AS SELECT title FROM trial.book")
        moved.store.execute("UPDATE author SET name = 'Di'; ALTER TABLE book DROP title")
        moved.store.execute("ALTER TABLE book ADD later int; UPDATE book SET later = id")
        output = " ".join(output_of(moved.mover, 1).split())
        failed_at = dump.now(moved.move.operator)
        assert 'cannot run `ALTER TABLE book DROP title` as "app"' in output
        assert "view titles depends on column title" in output
        assert moved.move.at_source("SELECT FROM trial.author WHERE name = 'Di'") == []
        if is_late:
            eventually(has_expired)
            moved.source.execute("DROP VIEW trial.titles")
        else:
            replacing = output[output.rindex("INSERT INTO") : output.rindex("'')")]
            moved.move.source.execute(f"{replacing} 'ALTER TABLE book DROP title CASCADE')")
        moved.mover = moved.move.start_mover()
        moved.catch_up()
        moved.assert_equal()


@pytest.mark.long
def test_routine_jobs_go_on_after_the_cutover(moved: Moved) -> None:
    with moved.own_schema():
        for sql in [VIEW, *JOBS, *JOBS]:
            moved.store.execute(sql)
        moved.catch_up()
        moved.assert_equal()


@pytest.mark.long
def test_routine_jobs_at_the_source_are_no_change_of_its_schema(admin: Connection) -> None:
    with psycopg.connect(admin.info.dsn, autocommit=True) as job, Source(admin.info.dsn).connect() as conn:
        for sql in [TABLES_OF_CASE, VIEW, *JOBS]:
            job.execute(sql)
        expected = fingerprints(conn)
        for sql in JOBS:
            job.execute(f"/* This shifts the positions in the text. */ {sql}")
            check_schema(conn, expected)
        check_schema(conn, expected, is_final=True)

        job.execute(f"DROP MATERIALIZED VIEW total CASCADE; {VIEW.replace('sum(', 'max(')}")
        check_schema(conn, expected)
        with pytest.raises(SchemaChanged, match=r"changed: view public\.total"):
            check_schema(conn, expected, is_final=True)


@pytest.mark.long
def test_django_migrates_in_the_store_and_goes_back(tmp_path: Path, sql_server: SqlServer, admin: Connection) -> None:
    with moved_database(tmp_path, sql_server, admin) as moved:
        migrate(moved.store_address, "auth", "0001")
        moved.store.execute("""INSERT INTO auth_user (password, last_login, is_superuser, username, first_name,
            last_name, email, is_staff, is_active, date_joined)
            VALUES ('', now(), true, 'ada', '', '', '', true, true, now())""")
        stop(moved.mover)
        migrate(moved.store_address)
        assert "public.auth_permission: equal" in moved.move.run("verify")
        moved.store.execute("ALTER ROLE app SET TimeZone = 'Asia/Tokyo'")
        moved.store.execute("BEGIN; CREATE TABLE too_late (id int)")
        moved.move.run("back", "--yes")
        with pytest.raises(psycopg.errors.SerializationFailure):
            moved.store.execute("COMMIT")
        moved.store.execute("ALTER ROLE app RESET TimeZone")
        with psycopg.connect(moved.source_address) as later:
            assert later.execute("SHOW TimeZone").fetchall() == [("Asia/Tokyo",)]
        moved.assert_equal()
        assert "No migrations to apply" in migrate(moved.source_address)
        moved.source.execute("INSERT INTO django_content_type (app_label, model) VALUES ('shop', 'order')")


@pytest.mark.long
def test_a_move_that_was_cut_over_without_a_schema_log_gets_one(
    tmp_path: Path, sql_server: SqlServer, admin: Connection
) -> None:
    with moved_database(tmp_path, sql_server, admin) as moved:
        move = moved.move
        stop(moved.mover)
        # This leaves both sides as version 0.5.0 does.
        move.source.execute(f"DROP TABLE IF EXISTS {moved.name}.replacements")
        for access in (Access.OPEN, Access.FOLLOWED):
            submit(move.operator, [access_change(move.database, access)])
        submit(move.operator, [move.record.saving(replace(move.record.read(Identity), roles=None))])
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="start the mover"):
            moved.store.execute("ALTER TABLE large ADD extra int")
        moved.mover = move.start_mover()
        moved.catch_up()
        moved.store.execute("ALTER TABLE large ADD extra int; UPDATE large SET extra = 1 WHERE id = 1")
        moved.catch_up()
        moved.assert_equal()
