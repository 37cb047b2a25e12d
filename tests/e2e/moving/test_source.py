"""A move reads, follows and fences a real PostgreSQL, as a role that has only the rights that the guide names."""

from __future__ import annotations

import itertools
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo
from psycopg.errors import ReadOnlySqlTransaction

from monitoring.server.moving.changes import Change, SequenceValue, Table, Truncate
from monitoring.server.moving.errors import MoveError, SchemaChanged, SlotLost, SourceUnavailable, WriteFenceBlocked
from monitoring.server.moving.source import catalog, obstacles, publication, schema_watch, slots, snapshots, write_fence
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.source.dump import dump_schema
from monitoring.server.moving.source.staging import Sign, Stage
from monitoring.server.moving.source.stream import Begin, ChangeStream, Commit, Event, Reached
from tests.support.postgres import BINARIES, BINARIES_15, PostgresServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually

PASSWORD = "s3cret p@ss/w'rd"
LONG_TEXT = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 400) n)"  # it is stored out of line
_numbers = itertools.count()


@pytest.fixture(scope="module", params=[pytest.param(BINARIES, id="pinned"), long(BINARIES_15, id="15")])
def server(request: pytest.FixtureRequest) -> Iterator[PostgresServer]:
    settings = ("wal_level=logical", "fsync=off", "shared_buffers=16MB", "max_replication_slots=3", "autovacuum=off")
    started = PostgresServer(
        *settings, "wal_writer_delay=10s", "wal_retrieve_retry_interval=200ms", binaries=request.param
    )
    (started.directory / "data/pg_hba.conf").write_text("host all postgres all trust\nhost all all all scram-sha-256\n")
    try:
        started.start()
        with psycopg.connect(started.address, autocommit=True) as admin:
            password = psycopg.sql.Literal(PASSWORD).as_string()
            admin.execute(f"CREATE ROLE shop LOGIN PASSWORD {password}")
            admin.execute(f"CREATE ROLE mover LOGIN REPLICATION PASSWORD {password} IN ROLE shop")
            admin.execute("GRANT SET ON PARAMETER session_replication_role TO mover")
        yield started
    finally:
        started.end()


class Database:
    """A new database of the role `shop`, with a connection of the application and one of the mover."""

    def __init__(self, server: PostgresServer, stack: ExitStack, encoding: str = "UTF8") -> None:
        self._stack = stack
        self._server = server
        self.dbname = f"shop_{next(_numbers)}"
        self.name = publication.new_name()
        with psycopg.connect(server.address, autocommit=True) as admin:
            admin.execute(f"CREATE DATABASE {self.dbname} OWNER shop ENCODING {encoding} TEMPLATE template0")
        self._address = make_conninfo(server.address, dbname=self.dbname, password=PASSWORD, client_encoding="UTF8")
        self.source = self.source_of("mover")
        stack.callback(self._drop)
        self.reconnect()

    def reconnect(self) -> None:
        self.conn = self._stack.enter_context(closing(self.source.connect()))
        self.app = self.connect()

    def source_of(self, user: str) -> Source:
        return Source(make_conninfo(self._address, user=user))

    def connect(self, user: str = "shop") -> Connection:
        return self._stack.enter_context(closing(psycopg.connect(self._address, user=user, autocommit=True)))

    def rows(self, sql: str) -> list[tuple]:
        return self.app.execute(sql).fetchall()

    def table(self, name: str) -> Table:
        return next(table for table in catalog.list_tables(self.conn) if table.name == name)

    def publish(self, schema: str) -> None:
        self.app.execute(schema)
        self.tables = publication.publish(self.conn, self.name)
        with slots.create_slot(self.source, self.name) as exported:
            self.lsn = exported.lsn

    def stream(self, start_lsn: int = 0) -> ChangeStream:
        return ChangeStream(self.source, self.name, self.tables, start_lsn or self.lsn)

    def drain(self, stream: ChangeStream) -> list[Event]:
        """Returns the events of all commits so far."""
        target = slots.flush_lsn(self.conn)
        events = []
        while not (isinstance(event := stream.read(TIMEOUT_S), Reached) and event.lsn >= target):
            assert event is not None, "the stream is silent"
            events.append(event)
        return [event for event in events if not isinstance(event, Reached)]

    def changes(self, start_lsn: int = 0) -> list[tuple]:
        with self.stream(start_lsn) as stream:
            return [(event.old, event.new) for event in self.drain(stream) if isinstance(event, Change)]

    def _drop(self) -> None:
        with closing(self.source_of("postgres").connect()) as conn:
            slots.drop_slot(conn, self.name)
        with psycopg.connect(self._server.address, autocommit=True) as admin:
            admin.execute(f"DROP DATABASE {self.dbname} (FORCE)")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def db(server: PostgresServer, stack: ExitStack) -> Database:
    return Database(server, stack)


def shown(error: pytest.ExceptionInfo) -> str:
    return "".join(traceback.format_exception(error.value))


def read_until_it_fails(stream: ChangeStream) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        stream.read(1)


def wait_for_a_lock_request(db: Database) -> None:
    eventually(lambda: db.conn.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)


# The address


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://mover:hunter2@[broken/shop",
        "postgresql://mover:x@hunter2@db/shop",
        "postgresql://mover:1/hunter2@db/shop",
        "host=db password=x hunter2",
    ],
)
def test_a_malformed_address_is_refused_without_its_password(address):
    with pytest.raises(MoveError, match="the source's address is") as error:
        Source(address)
    assert "hunter2" not in shown(error)


def test_only_the_environment_has_the_password():
    source = Source("postgresql://mover:hunter%402@db:5433/shop?sslpassword=hunter3")
    assert "hunter" not in source.address + repr(source)
    with source.environment() as variables:
        assert variables["PGPASSWORD"] == "hunter@2"


def test_the_stored_address_does_not_depend_on_the_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert Source("sslrootcert=root.crt").address == make_conninfo(sslrootcert=str(tmp_path / "root.crt"))
    assert Source("sslrootcert=system").address == "sslrootcert=system"


def test_an_outage_is_retried_whatever_the_name_of_the_host(tmp_path):
    with pytest.raises(SourceUnavailable):
        Source(make_conninfo(host=str(tmp_path / "certificate"))).connect()


def test_a_refused_log_in_is_not_retried(db, monkeypatch):
    wrong = Source(make_conninfo(db.source.address, password=PASSWORD + "x"))
    attempts = {
        "authentication failed": wrong.connect,
        "PGPASSWORD": Source(db.source.address).connect,
        "attribute REPLICATION": lambda: db.source_of("shop").connect(is_replication=True),
    }
    for reason, attempt in attempts.items():
        with pytest.raises(MoveError, match=reason) as error:
            attempt()
        assert not isinstance(error.value, SourceUnavailable)
        assert "s3cret" not in shown(error)
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    Source(db.source.address).connect().close()


def test_one_mover_has_the_lock_until_its_connection_ends(db):
    with closing(db.source.connect()) as first:
        assert publication.try_lock(first)
        assert not publication.try_lock(db.conn)
    eventually(lambda: publication.try_lock(db.conn))


# The catalog and the publication

KINDS_OF_KEYS = """
    CREATE TABLE plain (a int, b int, c int, PRIMARY KEY (b, a) INCLUDE (c));
    CREATE TABLE keyless (a int UNIQUE, b int NOT NULL, twice int GENERATED ALWAYS AS (2 * b) STORED);
    CREATE UNIQUE INDEX ON keyless (b) WHERE b > 5;
    CREATE TABLE deferred (a int PRIMARY KEY DEFERRABLE, b int);
    CREATE TABLE only_unique (a int NOT NULL UNIQUE, b int);
    CREATE TABLE by_index (a int PRIMARY KEY, b int NOT NULL UNIQUE);
    ALTER TABLE by_index REPLICA IDENTITY USING INDEX by_index_b_key;
    CREATE TABLE nothing (a int PRIMARY KEY, b int);
    ALTER TABLE nothing REPLICA IDENTITY NOTHING;
    CREATE TABLE whole (a int PRIMARY KEY, b int);
    ALTER TABLE whole REPLICA IDENTITY FULL;
    CREATE TABLE computed (a int GENERATED ALWAYS AS (2 * b) STORED PRIMARY KEY, b int);
    ALTER TABLE computed REPLICA IDENTITY USING INDEX computed_pkey"""
KEYS = {
    "by_index": ("b",),
    "computed": (),
    "deferred": (),
    "keyless": (),
    "nothing": ("a",),
    "only_unique": ("a",),
    "plain": ("b", "a"),
    "whole": ("a",),
}
LEFTOVERS = """SELECT nspname FROM pg_namespace WHERE nspname LIKE 'txstore%'
    UNION ALL SELECT pubname FROM pg_publication UNION ALL SELECT slot_name FROM pg_replication_slots
    UNION ALL SELECT evtname FROM pg_event_trigger UNION ALL SELECT tgname FROM pg_trigger WHERE NOT tgisinternal"""


def test_each_kind_of_table_can_be_updated_and_followed_and_gets_its_identity_back(db):
    db.app.execute(KINDS_OF_KEYS)
    before = schema_watch.fingerprints(db.conn)
    tables = catalog.list_tables(db.conn)
    assert {table.name: table.key for table in tables} == KEYS
    unidentified = [table.name for table in catalog.tables_without_identity(db.conn)]
    assert unidentified == ["computed", "deferred", "keyless", "nothing", "only_unique"]

    db.publish("")
    assert db.tables == tables == publication.publish(db.conn, db.name)
    expected = []
    for table in tables:
        row = dict.fromkeys(table.columns, "1")
        updated = row | {"b": "2"}
        db.app.execute(f"INSERT INTO {table.name} ({', '.join(row)}) VALUES ({', '.join(row.values())})")
        db.app.execute(f"UPDATE {table.name} SET b = 2; DELETE FROM {table.name}")
        identity = table.key or table.columns
        expected.append((None, row))
        expected.append(({column: row[column] for column in identity}, updated))
        expected.append(({column: updated[column] for column in identity}, None))
    assert db.changes() == expected

    write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
    for _ in range(2):
        publication.remove_all(db.conn, db.name)
    assert db.rows(LEFTOVERS) == []
    schema_watch.check_schema(db.conn, before)


def test_tables_that_cannot_be_followed_are_refused_before_anything_changes(db):
    db.app.execute("CREATE UNLOGGED TABLE cache (a int)")
    with pytest.raises(MoveError, match=r"public\.cache.*SET LOGGED"):
        publication.publish(db.conn, db.name)
    if db.conn.info.server_version >= 180000:
        db.app.execute("DROP TABLE cache; CREATE TABLE sums (a int, b int GENERATED ALWAYS AS (a + 1) VIRTUAL)")
        with pytest.raises(MoveError, match=r"public\.sums.*primary key"):
            publication.publish(db.conn, db.name)
    assert db.rows(LEFTOVERS) == []


def test_the_application_goes_on_while_publishing_waits_for_a_reader(db):
    db.app.execute("CREATE TABLE notes (a int); INSERT INTO notes VALUES (1)")
    reader = db.connect()
    reader.execute("BEGIN; SELECT FROM notes")
    with pytest.raises(MoveError, match=rf"notes.*process {reader.info.backend_pid} "):
        publication.publish(db.conn, db.name, timeout_s=0)
    with ThreadPoolExecutor() as pool, closing(db.source.connect()) as conn, closing(reader):
        publishing = pool.submit(publication.publish, conn, db.name)
        wait_for_a_lock_request(db)
        db.app.execute("UPDATE notes SET a = 2")
        assert not publishing.done()
        reader.execute("COMMIT")
        assert publishing.result() == [db.table("notes")]


def test_sequences_and_sizes(db):
    db.app.execute(
        """CREATE SEQUENCE "odd %s'"; ALTER SEQUENCE "odd %s'" RESTART 7;
        CREATE TABLE items (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
        INSERT INTO items SELECT FROM generate_series(1, 3); ANALYZE items"""
    )
    values = [SequenceValue("public", "items_id_seq", 3, True), SequenceValue("public", "odd %s'", 7, False)]
    assert catalog.read_sequences(db.conn) == values
    values = [value._replace(last_value=50, is_called=not value.is_called) for value in values]
    catalog.set_sequences(db.conn, values)
    catalog.set_sequences(db.conn, [])
    assert catalog.read_sequences(db.conn) == values

    size = catalog.table_sizes(db.conn)[db.table("items").oid]
    assert size.rows >= 3
    assert min(size.table_bytes, size.index_bytes) > 0


# Snapshots and the stream


@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1"])
def test_the_copy_and_the_stream_meet_exactly_and_have_the_same_texts(server, stack, encoding):
    db = Database(server, stack, encoding)
    settings = ("DateStyle = 'German'", "TimeZone = 'Asia/Tokyo'", "bytea_output = escape", "extra_float_digits = -5")
    for setting in (*settings, "IntervalStyle = iso_8601", "default_transaction_read_only = on"):
        db.app.execute(f"ALTER DATABASE {db.dbname} SET {setting}")
    db.conn = stack.enter_context(closing(db.source.connect()))
    odd = '''"Größe %s"."a""b.{name}'"'''
    insert = rf"""INSERT INTO {odd} VALUES (E'ä\t\n\\N\r\\', '', NULL, '2020-03-04 05:06+01', '1 day 2 s', '\x00ff',
                                            0.1::float8 + 0.2::float8, '\N')"""
    texts = [
        "ä\t\n\\N\r\\",
        "",
        None,
        "2020-03-04 04:06:00+00",
        "1 day 00:00:02",
        "\\x00ff",
        "0.30000000000000004",
        "\\N",
    ]
    db.app.execute(
        f"""CREATE SCHEMA "Größe %s"; CREATE TABLE no_columns (); INSERT INTO no_columns DEFAULT VALUES;
        CREATE TABLE {odd} ("ü %" text, "select" text, c text, d timestamptz, e interval, f bytea, g float8, h text);
        CREATE TABLE child () INHERITS ({odd}); INSERT INTO child DEFAULT VALUES; {insert}"""
    )
    db.tables = publication.publish(db.conn, db.name)
    table = db.table("""a"b.{name}'""")
    with slots.create_slot(db.source, db.name) as exported:
        db.app.execute(insert)
        with snapshots.open_snapshot(db.source, exported.name) as snapshot:
            assert list(snapshots.copy_rows(snapshot, table)) == [texts]
            assert list(snapshots.copy_rows(snapshot, db.table("no_columns"))) == [[]]
    assert table.columns[:2] == ("ü %", "select")
    assert db.changes(exported.lsn) == [(None, dict(zip(table.columns, texts, strict=True)))]
    write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
    with pytest.raises(ReadOnlySqlTransaction, match="has moved"):
        db.app.execute(insert)
    publication.remove_all(db.conn, db.name)
    assert db.rows(LEFTOVERS) == []


def test_a_table_that_cannot_be_read_as_it_was_is_refused(db):
    db.app.execute(
        """CREATE TABLE a (n int); CREATE TABLE b (n int); CREATE TABLE c (n int); CREATE TABLE d (n int);
        INSERT INTO a VALUES (1); INSERT INTO c SELECT generate_series(1, 50000); INSERT INTO d VALUES (1);
        ALTER TABLE d ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"""
    )
    truncated, dropped, intact, hidden = catalog.list_tables(db.conn)
    with snapshots.open_snapshot(db.source) as snapshot:
        db.app.execute("TRUNCATE a; DROP TABLE b; DELETE FROM c")
        with pytest.raises(snapshots.SnapshotOutdated):
            next(snapshots.copy_rows(snapshot, truncated))
        with pytest.raises(SchemaChanged):
            next(snapshots.copy_rows(snapshot, dropped))
        with pytest.raises(MoveError, match="row-level security"):
            next(snapshots.copy_rows(snapshot, hidden))
        with closing(snapshots.copy_rows(snapshot, intact)) as unfinished:
            assert next(unfinished) == ["1"]
        assert len(list(snapshots.copy_rows(snapshot, intact))) == 50000
        db.app.execute("BEGIN; LOCK c NOWAIT; COMMIT")
        snapshots.lock_tables(snapshot, [intact])
        with pytest.raises(psycopg.errors.LockNotAvailable):
            db.app.execute("SELECT 1; LOCK c NOWAIT")


def test_temporary_slots_end_with_their_blocks(db):
    db.publish("")
    with ExitStack() as stack:
        for _ in range(2):
            assert stack.enter_context(slots.create_slot(db.source, db.name, is_temporary=True)).lsn > db.lsn
        with pytest.raises(MoveError, match="raise max_replication_slots"):
            stack.enter_context(slots.create_slot(db.source, db.name, is_temporary=True))
    assert db.rows("SELECT slot_name FROM pg_replication_slots") == [(db.name,)]


def test_long_values_and_changed_keys(db):
    db.publish(
        f"""CREATE TABLE pages (id int PRIMARY KEY, body text, hits int); INSERT INTO pages VALUES (1, {LONG_TEXT}, 0);
        CREATE TABLE notes (body text, hits int); INSERT INTO notes VALUES ({LONG_TEXT}, 0);
        ALTER TABLE notes ADD added int DEFAULT 7;
        CREATE TABLE names (id text PRIMARY KEY, hits int); ALTER TABLE names ALTER id SET STORAGE EXTERNAL;
        INSERT INTO names VALUES (left({LONG_TEXT}, 2400), 0)"""
    )
    [(body,)] = db.rows("SELECT body FROM pages")
    db.app.execute(
        """UPDATE pages SET hits = 1; UPDATE pages SET id = 2; UPDATE pages SET body = repeat('x', 5000000);
        UPDATE notes SET hits = NULL; UPDATE names SET hits = 1"""
    )
    assert db.changes() == [
        ({"id": "1"}, {"id": "1", "hits": "1"}),
        ({"id": "1"}, {"id": "2", "hits": "1"}),
        ({"id": "2"}, {"id": "2", "body": "x" * 5_000_000, "hits": "1"}),
        ({"body": body, "hits": "0", "added": "7"}, {"body": body, "hits": None, "added": "7"}),
        ({"id": body[:2400]}, {"id": body[:2400], "hits": "1"}),
    ]


def test_transactions_come_whole_in_the_order_of_their_commits_and_only_once(db):
    db.publish("CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int REFERENCES a)")
    parent, child = db.tables
    slow = db.connect()
    slow.execute("BEGIN; INSERT INTO a VALUES (1); SAVEPOINT s; INSERT INTO a VALUES (9); ROLLBACK TO s")
    db.app.execute("INSERT INTO a VALUES (2)")
    # The server flushes this commit only after 10 s, unless flush_lsn does.
    slow.execute("SET LOCAL synchronous_commit = off; TRUNCATE a CASCADE; COMMIT")
    with db.stream() as stream:
        events = db.drain(stream)
        assert [type(event) for event in events] == [Begin, Change, Commit, Begin, Change, Truncate, Commit]
        assert events[4:6] == [Change(parent, None, {"id": "1"}), Truncate((parent, child))]
        assert db.lsn <= events[0].commit_lsn < events[2].end_lsn <= events[3].commit_lsn
        [(now,)] = db.rows("SELECT extract(epoch FROM now())::float8")
        assert now - TIMEOUT_S < events[0].committed_at <= now
        assert slots.slot_status(db.conn, db.name).confirmed_lsn == db.lsn

        # A new stream takes the slot, and can start beyond what was acknowledged.
        assert db.changes(events[2].end_lsn) == [(None, {"id": "1"})]
        with pytest.raises(SourceUnavailable):
            db.drain(stream)

    with db.stream() as stream:
        db.drain(stream)
        stream.acknowledge(events[2].end_lsn)
        eventually(lambda: slots.slot_status(db.conn, db.name).confirmed_lsn == events[2].end_lsn)
        eventually(lambda: stream.read(0) is None)
        assert isinstance(stream.read(TIMEOUT_S), Reached)
    with pytest.raises(SlotLost, match="has moved on"):
        db.changes()
    slots.drop_slot(db.conn, db.name)
    assert slots.slot_status(db.conn, db.name) is None
    with pytest.raises(SlotLost, match="no longer exists"):
        db.changes()


def test_a_slot_that_the_source_has_given_up_is_lost(db, stack):
    db.publish("CREATE TABLE a (id int)")
    assert slots.slot_status(db.conn, db.name).room_bytes is None
    admin = db.connect("postgres")
    stack.callback(admin.execute, "SELECT pg_reload_conf()")
    stack.callback(admin.execute, "ALTER SYSTEM RESET max_slot_wal_keep_size")
    admin.execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")
    admin.execute("SELECT pg_reload_conf()")
    eventually(lambda: slots.slot_status(db.conn, db.name).room_bytes is not None)

    def is_lost_after_more_log() -> bool:
        admin.execute("INSERT INTO a VALUES (1); SELECT pg_switch_wal(); CHECKPOINT")
        return slots.slot_status(db.conn, db.name).is_lost

    eventually(is_lost_after_more_log)
    with pytest.raises(SlotLost, match="max_slot_wal_keep_size"):
        db.changes()


@pytest.mark.parametrize("ending", ["kill", "stop"])
def test_the_stream_resumes_after_the_source_was_down(server, db, ending):
    db.publish("CREATE TABLE a (id int PRIMARY KEY)")
    db.app.execute("INSERT INTO a VALUES (1)")
    with db.stream() as stream, ThreadPoolExecutor() as pool:
        position = db.drain(stream)[-1].end_lsn
        stream.acknowledge(position)
        db.app.execute("INSERT INTO a VALUES (2)")
        ended = pool.submit(getattr(server, ending))  # a shutdown must not wait for the second acknowledgement
        with pytest.raises(SourceUnavailable):
            read_until_it_fails(stream)
        ended.result()
    try:
        with pytest.raises(SourceUnavailable) as error:
            db.source.connect()
        assert "s3cret" not in shown(error)
        with pytest.raises(SourceUnavailable):
            catalog.list_tables(db.conn)
    finally:
        server.start()
    db.reconnect()
    assert db.changes(position) == [(None, {"id": "2"})]


def test_the_stream_refuses_rows_of_another_shape_but_outlasts_a_column_that_was_added_and_dropped(db):
    db.publish("CREATE TABLE a (id int PRIMARY KEY, b int, c int)")
    expected = schema_watch.fingerprints(db.conn)
    db.app.execute("ALTER TABLE a ADD d int; INSERT INTO a VALUES (1, 2, 3, 4); ALTER TABLE a DROP d")
    schema_watch.check_schema(db.conn, expected)
    assert db.changes() == [(None, {"id": "1", "b": "2", "c": "3"})]
    for change, undo, difference in [
        ("RENAME c TO x", "RENAME x TO c", r"columns \(id, b, x\)"),
        ("REPLICA IDENTITY NOTHING", "REPLICA IDENTITY DEFAULT", "another replica identity"),
    ]:
        start_lsn = slots.flush_lsn(db.conn)
        db.app.execute(f"ALTER TABLE a {change}; INSERT INTO a SELECT max(id) + 1 FROM a; ALTER TABLE a {undo}")
        with pytest.raises(SchemaChanged, match=difference):
            db.changes(start_lsn)
    db.conn.execute(f"ALTER PUBLICATION {db.name} DROP TABLE public.a")
    with pytest.raises(SchemaChanged, match=r"lacks public\.a"):
        db.changes()


# The schema

WATCHED = """
    CREATE TYPE mood AS ENUM ('sad'); CREATE DOMAIN price AS int; CREATE TYPE pair AS (a int);
    CREATE TABLE items (id serial PRIMARY KEY, n int CHECK (n > 0), note text); CREATE INDEX by_note ON items (note);
    INSERT INTO items (n) VALUES (1); ALTER TABLE items ADD added int DEFAULT 1;
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER touch BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE VIEW ids AS SELECT id FROM items; CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM items"""
SCHEMA_CHANGES = {
    "CREATE TABLE more (a int)": "added: table public.more",
    "DROP INDEX by_note": "dropped: index by_note of public.items",
    "ALTER TABLE items ADD more int": "changed: the columns of public.items",
    "ALTER TABLE items DROP note, ADD note text": "changed: the columns of public.items",
    "ALTER TABLE items ALTER n SET DEFAULT 1": "changed: the columns of public.items",
    "ALTER TABLE items ALTER n SET NOT NULL": "changed: the columns of public.items",
    "ALTER TABLE items ALTER n TYPE int USING n * 100": "rewritten: the stored values of public.items",
    "ALTER TABLE items ALTER added TYPE int USING 2": "rewritten: the stored values of public.items",
    "ALTER TABLE items DROP CONSTRAINT items_n_check, ADD CHECK (n > -1)": "changed: constraint items_n_check",
    "ALTER TABLE items DISABLE TRIGGER touch": "changed: trigger touch of public.items",
    "ALTER TABLE items REPLICA IDENTITY NOTHING": "changed: table public.items",
    "ALTER TABLE items OWNER TO mover": "changed: the owner or grants of public.items",
    "GRANT SELECT ON items TO PUBLIC": "changed: the owner or grants of public.items",
    "GRANT SELECT (n) ON items TO PUBLIC": "changed: the columns of public.items",
    "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO shop": "added: the default privileges",
    "CREATE POLICY own ON items USING (true)": "added: policy own of public.items",
    "CREATE OR REPLACE VIEW ids AS SELECT id FROM items WHERE n > 1": "changed: view public.ids",
    "CREATE OR REPLACE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'": "function public.touch",
    "ALTER TYPE mood ADD VALUE 'glad'": "changed: type public.mood",
    "ALTER TYPE pair ADD ATTRIBUTE b int": "changed: the columns of public.pair",
    "ALTER DOMAIN price ADD CHECK (VALUE > 0)": "added: constraint price_check of public.price",
    "ALTER SEQUENCE items_id_seq INCREMENT 2": "changed: sequence public.items_id_seq",
    "CREATE SCHEMA more": "added: schema more",
    "CREATE EXTENSION citext": "added: extension citext",
    "ALTER PUBLICATION {name} DROP TABLE items; ALTER PUBLICATION {name} ADD TABLE items": "changed: publication",
}
HARMLESS = [
    "VACUUM (FULL, FREEZE, ANALYZE)",
    "CLUSTER items USING by_note",
    "REINDEX TABLE CONCURRENTLY items",
    "REFRESH MATERIALIZED VIEW totals",
    "CREATE TEMPORARY TABLE scratch (id serial PRIMARY KEY)",
    "CREATE INDEX more ON items (n); DROP INDEX more",
    "DROP INDEX by_note; CREATE INDEX by_note ON items (note)",
    "CREATE TABLE more (id int REFERENCES items); DROP TABLE more",
    "GRANT SELECT ON items TO PUBLIC; REVOKE SELECT ON items FROM PUBLIC",
    "TRUNCATE items RESTART IDENTITY",
]


def test_each_change_of_the_schema_is_named(db):
    db.publish(WATCHED)
    with snapshots.open_snapshot(db.source) as snapshot:
        db.app.execute("CREATE TABLE later (a int)")
        expected = schema_watch.fingerprints(snapshot)
    db.app.execute("DROP TABLE later")
    with closing(db.source_of("postgres").connect()) as conn:
        for change, difference in SCHEMA_CHANGES.items():
            conn.execute(f"BEGIN; SET LOCAL search_path = public; {change.format(name=db.name)}")
            with pytest.raises(SchemaChanged, match=difference):
                schema_watch.check_schema(conn, expected)
            conn.execute("ROLLBACK")
        schema_watch.check_schema(conn, expected)


def test_a_table_without_columns_has_fingerprints_that_the_record_can_hold(db):
    db.app.execute("CREATE TABLE nothing ()")
    assert None not in schema_watch.fingerprints(db.conn).values()


def test_maintenance_and_the_fence_are_no_changes_of_the_schema(db):
    db.publish(WATCHED)
    expected = schema_watch.fingerprints(db.conn)
    admin = db.connect("postgres")
    for statement in HARMLESS:
        admin.execute(statement)
        schema_watch.check_schema(db.conn, expected)
    write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
    schema_watch.check_schema(db.conn, expected)
    admin.execute("BEGIN; LOCK items")  # the fingerprints wait for no lock
    assert schema_watch.fingerprints(db.conn).keys() == expected.keys()


# The write fence

WRITES = [
    "INSERT INTO a VALUES (5)",
    "UPDATE a SET n = 5",
    "DELETE FROM a",
    "TRUNCATE a",
    "WITH gone AS (DELETE FROM a RETURNING n) TABLE gone",
    "MERGE INTO a USING (SELECT) one ON false WHEN NOT MATCHED THEN INSERT VALUES (5)",
    "INSERT INTO through_view VALUES (5)",
    "INSERT INTO parted VALUES (5)",
    "INSERT INTO part VALUES (5)",
]


def test_the_fence_refuses_every_write_until_it_is_lifted(db):
    db.publish(
        """CREATE TABLE a (n int); CREATE VIEW through_view AS TABLE a;
        CREATE TABLE parted (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parted DEFAULT"""
    )
    superuser = db.connect("postgres")
    superuser.execute("SET session_replication_role = replica")
    earlier = db.connect()
    reader = db.connect()
    for _ in range(2):  # the second time, the sessions have cached the lifted write fence
        earlier.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM a FOR UPDATE")
        write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
        write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
        for conn, write in [(earlier, WRITES[0]), *itertools.product([db.app, superuser], WRITES)]:
            with pytest.raises(ReadOnlySqlTransaction, match="has moved to txstore"):
                conn.execute(write)
        earlier.execute("ROLLBACK")
        db.conn.execute(f"SET LOCAL txstore.mover = '{db.name}'; INSERT INTO public.a VALUES (1)")

        reader.execute("BEGIN; SELECT FROM a")
        write_fence.lift_write_fence(db.conn, db.name)
        reader.execute("COMMIT")
        for conn, write in itertools.product([db.app, superuser, earlier], WRITES):
            conn.execute(write)


def test_only_the_movers_role_can_ask_to_pass_the_fence(db):
    db.publish("CREATE TABLE a (n int)")
    write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
    with pytest.raises(ReadOnlySqlTransaction):
        db.app.execute(f"SET txstore.mover = '{db.name}'; INSERT INTO a VALUES (1)")


def test_the_fence_refuses_a_subscription_that_is_enabled_later(server, db, stack):
    upstream = Database(server, stack)
    upstream.publish("CREATE TABLE a (n int PRIMARY KEY)")
    db.app.execute("CREATE TABLE a (n int PRIMARY KEY)")
    admin = db.connect("postgres")
    address = make_conninfo(server.address, dbname=upstream.dbname)
    options = f"connect = false, slot_name = {upstream.name}"
    admin.execute(f"CREATE SUBSCRIPTION feed CONNECTION '{address}' PUBLICATION {upstream.name} WITH ({options})")
    try:
        write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
        admin.execute("ALTER SUBSCRIPTION feed ENABLE")
        admin.execute("ALTER SUBSCRIPTION feed REFRESH PUBLICATION WITH (copy_data = false)")
        upstream.app.execute("INSERT INTO a VALUES (1)")
        attempts = "SELECT 1 FROM pg_stat_subscription_stats WHERE apply_error_count > 0 UNION TABLE a"
        eventually(lambda: db.rows(attempts))
        assert db.rows("TABLE a") == []
        write_fence.lift_write_fence(db.conn, db.name)
        eventually(lambda: db.rows("TABLE a") == [(1,)])
    finally:
        admin.execute("ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE)")
        admin.execute("DROP SUBSCRIPTION feed")


@pytest.mark.parametrize("has_triggers", [False, True])
def test_the_fence_waits_for_a_writer_in_flight_or_names_it(db, has_triggers):
    db.publish("CREATE TABLE a (n int); CREATE TABLE b (n int)")
    if has_triggers:
        write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
        write_fence.lift_write_fence(db.conn, db.name)
    writer = db.connect()
    writer.execute("BEGIN; INSERT INTO b VALUES (1)")
    with pytest.raises(WriteFenceBlocked, match=rf"process {writer.info.backend_pid} \(user shop, idle in transaction"):
        write_fence.raise_write_fence(db.conn, db.name, 0)
    db.app.execute("INSERT INTO a VALUES (2); INSERT INTO b VALUES (2)")

    with ThreadPoolExecutor() as pool, closing(db.source.connect()) as conn, closing(writer):
        raising = pool.submit(write_fence.raise_write_fence, conn, db.name, TIMEOUT_S)
        wait_for_a_lock_request(db)
        writer.execute("INSERT INTO a VALUES (1); COMMIT")
        raising.result()
    assert db.rows("SELECT count(*) FROM a") == [(2,)]


def test_nothing_commits_behind_the_fence_although_writers_take_the_tables_in_all_orders(db):
    db.publish("; ".join(f"CREATE TABLE {table} (n int)" for table in "abc"))
    orders = list(itertools.permutations("abc"))
    commits = [0] * len(orders)
    is_over = threading.Event()

    def write_until_refused(writer: int, conn: Connection) -> None:
        while not is_over.is_set():
            with conn.transaction():
                for table in orders[writer]:
                    conn.execute(f"INSERT INTO {table} VALUES (1)")
            commits[writer] += 1

    with ThreadPoolExecutor(len(orders)) as pool:
        try:
            writers = [pool.submit(write_until_refused, writer, db.connect()) for writer in range(len(orders))]
            eventually(lambda: all(commits))
            write_fence.raise_write_fence(db.conn, db.name, TIMEOUT_S)
            at_the_fence = db.rows("SELECT count(*) FROM a")
            assert {type(writer.exception(TIMEOUT_S)) for writer in writers} == {ReadOnlySqlTransaction}
        finally:
            is_over.set()
    assert at_the_fence == [(sum(commits),)]


def test_the_fence_of_a_superuser_refuses_ddl_and_stays_until_its_schema_is_dropped(db):
    db.publish("CREATE TABLE a (n int); CREATE MATERIALIZED VIEW one AS SELECT 1")
    admin = db.connect("postgres")
    with closing(db.source_of("postgres").connect()) as conn:
        write_fence.raise_write_fence(conn, db.name, TIMEOUT_S)
        conn.execute(f"CREATE TABLE {db.name}.position (ts bigint PRIMARY KEY)")
        publication.remove_all(conn, db.name, keeps_write_fence=True)
        publication.remove_all(conn, db.name, keeps_write_fence=True)
    assert db.rows("SELECT pubname FROM pg_publication UNION SELECT slot_name FROM pg_replication_slots") == []
    assert db.rows("SELECT relreplident FROM pg_class WHERE relname IN ('a', 'position')") == [("d",)]
    refused = ["CREATE TABLE b AS SELECT 1", "ALTER TABLE a DISABLE TRIGGER USER", "DROP TABLE a", "DELETE FROM a"]
    refused += ["REFRESH MATERIALIZED VIEW one"]
    for conn, statement in itertools.product([db.app, admin], refused):
        with pytest.raises(ReadOnlySqlTransaction):
            conn.execute(statement)
    db.app.execute("CREATE TEMPORARY TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES; DROP TABLE t")

    admin.execute(f"DROP SCHEMA {db.name} CASCADE")
    assert db.rows(LEFTOVERS) == []
    db.app.execute("DELETE FROM a; DROP TABLE a")


def test_a_long_reader_delays_the_removal_but_not_the_applications_writes(db):
    db.publish("CREATE TABLE a (n int PRIMARY KEY)")
    with closing(db.source_of("postgres").connect()) as conn:
        write_fence.raise_write_fence(conn, db.name, TIMEOUT_S)
        reader = db.connect()
        reader.execute("BEGIN; SELECT FROM a")
        with pytest.raises(MoveError, match=f"process {reader.info.backend_pid} "):
            publication.remove_all(conn, db.name, timeout_s=0)
        db.app.execute("INSERT INTO a VALUES (1); CREATE TABLE b ()")
        reader.execute("COMMIT")
        publication.remove_all(conn, db.name)
    assert db.rows(LEFTOVERS) == []


# The code of a table's owner

# `traced` is in every place from which PostgreSQL calls a function. It logs who runs it.
TRACED = """
CREATE FUNCTION traced(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
    RAISE LOG 'traced as %', current_user; RETURN $1; END $$;
CREATE DOMAIN checked AS int CHECK (traced(VALUE) > 0);
CREATE TABLE items (id serial PRIMARY KEY, n checked CHECK (traced(n) > 0), note text, is_new bool,
    twice int GENERATED ALWAYS AS (2 * traced(id)) STORED);
CREATE INDEX ON items ((id + traced(1))) WHERE id > traced(0);
CREATE STATISTICS of_items ON (id + traced(2)) FROM items;
INSERT INTO items VALUES (1, 1, 'a', true)"""


@pytest.mark.parametrize("mover", ["mover", "postgres"])
def test_the_code_of_a_table_runs_only_as_its_owner(server, db, mover):
    db.publish(TRACED)
    logged = len(server.log)
    source = db.source_of(mover)
    items = db.table("items")
    with closing(source.connect()) as conn:
        expected = schema_watch.fingerprints(conn)
        assert obstacles.value_findings(conn, [items], lambda text: None) == ([], [])
        assert "items" in [obj.name for obj in dump_schema(source)]
        db.app.execute("ALTER TABLE items ALTER note SET STATISTICS 5")
        db.app.execute("VACUUM FULL items")
        schema_watch.check_schema(conn, expected)
        write_fence.raise_write_fence(conn, db.name, TIMEOUT_S)
        assert catalog.read_sequences(conn) == [SequenceValue("public", "items_id_seq", 1, False)]
        with conn.transaction():
            stage = Stage(conn, db.name)
            stage.add([(items, Sign.GAINED, "(2,5,,f,4)")])
            stage.lose_all(items)
            stage.apply()
        with snapshots.open_snapshot(source) as snapshot:
            assert list(snapshots.copy_rows(snapshot, items)) == [["2", "5", None, "f"]]
            whole = replace(items, columns=(*items.columns, "twice"))
            assert list(snapshots.copy_rows(snapshot, whole)) == [["2", "5", None, "f", "4"]]
        publication.remove_all(conn, db.name)
    db.app.execute("DO $$ BEGIN RAISE LOG 'the end'; END $$")
    eventually(lambda: any("LOG:  the end" in line for line in server.log[logged:]))
    assert {line.split()[-1] for line in server.log[logged:] if "LOG:  traced as" in line} == {"shop"}


@pytest.mark.parametrize(
    "statement",
    [
        "RESET ROLE",
        "SET SESSION AUTHORIZATION postgres",
        "DECLARE later CURSOR WITH HOLD FOR SELECT 1",
        "CREATE TEMPORARY TABLE later AS SELECT 1",
        "TABLE pg_temp.txstore_all_images",
        "UPDATE pg_temp.txstore_images SET table_oid = 'secrets'::regclass",
    ],
)
def test_that_code_cannot_reach_the_mover_or_the_rows_of_other_owners(db, statement):
    db.connect("postgres").execute("CREATE TABLE secrets (note text)")
    db.app.execute(
        """CREATE FUNCTION run(statement text) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            EXECUTE statement; RETURN NOT EXISTS (SELECT FROM pg_temp.txstore_images WHERE image = '(secret)'); END $$;
        CREATE TABLE a (statement text CHECK (run(statement)))"""
    )
    with closing(db.source_of("postgres").connect()) as conn:
        write_fence.raise_write_fence(conn, db.name, TIMEOUT_S)

        def write(statement: str) -> None:
            with conn.transaction():
                stage = Stage(conn, db.name)
                stage.add([(db.table("secrets"), Sign.GAINED, "(secret)"), (db.table("a"), Sign.GAINED, statement)])
                stage.apply()

        write("(SET search_path = public)")
        assert conn.execute("SHOW search_path").fetchone() == ("pg_catalog, pg_temp",)
        with pytest.raises((psycopg.errors.InsufficientPrivilege, psycopg.errors.WithCheckOptionViolation)):
            write(f"({statement})")
