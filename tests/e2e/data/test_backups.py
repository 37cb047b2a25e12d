"""Backs up a running cluster, and restores points in time. These tests extend the log themselves."""

from __future__ import annotations

import io
import os
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from django.core.management import CommandError, call_command

from monitoring.server import store
from monitoring.server.backups import archiver, dump, hidden, schema, targets, transactions
from monitoring.server.backups.archive import HEAD, ID, Archive, BackupError, Head, Timeline
from monitoring.server.backups.archiver import LogWriter
from monitoring.server.backups.databases import by_database
from monitoring.server.backups.hidden import write_rows
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.targets import Target
from monitoring.server.models import Operation
from tests.support.backups import JOBS, back_up, restore_from, start_log
from tests.support.cluster import LocalCluster, drop_everything, running_cluster
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS, TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, ConstraintViolation, Forbidden, NotSupported, SnapshotTooOld, TooLarge
from txstore.protocol.database_commands import set_locale_sql
from txstore.protocol.requests import Request, Statement
from txstore.protocol.versions import SavedRows, VersionScan

KEY = "0123456789abcdef" * 2
ACCOUNTS = 6_000  # more rows than one batch has
SCHEMA = [
    "CREATE SCHEMA shop",
    "CREATE TYPE shop.mood AS ENUM ('fine', 'cross; very')",
    "CREATE SEQUENCE falling INCREMENT -2",
    "CREATE SEQUENCE unused START 7",
    "CREATE TABLE accounts (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, balance bigint CHECK (balance > -999))",
    """CREATE TABLE shop."Order's" (account bigint REFERENCES accounts, "No." serial, mood shop.mood, notes jsonb,
        price numeric, twice numeric GENERATED ALWAYS AS (2 * price) STORED, picture bytea, weight real, tags text[],
        PRIMARY KEY (account, "No.")) SHARD BY ("No.")""",
    "CREATE TABLE people (name text PRIMARY KEY, boss text REFERENCES people, mail text UNIQUE, old int)",
    "CREATE TABLE log (line text DEFAULT 'none', at timestamptz)",
    "CREATE TABLE empty (id jsonb PRIMARY KEY)",
    "CREATE VIEW bosses AS SELECT name, boss FROM people GROUP BY name",
    "CREATE TABLE files (id serial PRIMARY KEY, content text)",
    "INSERT INTO files (content) VALUES (repeat('a', 1000000)), (repeat('b', 1900000))",
    "CREATE TABLE deep (value jsonb, padded bpchar DEFAULT 'a  ')",
    "INSERT INTO deep VALUES ((repeat('[', 2000) || repeat(']', 2000))::jsonb)",
    "CREATE TABLE nothing ()",
    "INSERT INTO nothing DEFAULT VALUES",
    "CREATE DOMAIN years AS int CHECK (VALUE >= 0)",
    "ALTER TABLE people DROP old, ADD age years",
    "CREATE INDEX ON people (lower(mail)) WHERE age > 0",
    "ALTER TYPE shop.mood ADD VALUE 'calm' AFTER 'fine'",
    """ALTER TABLE people ADD CHECK (age < 200) NOT VALID, ADD FOREIGN KEY (boss) REFERENCES people NOT VALID,
        CLUSTER ON people_pkey, ALTER age SET STATISTICS 5""",
    "CREATE STATISTICS shop.mails ON (upper(mail)), age FROM people",
    "ALTER STATISTICS shop.mails SET STATISTICS 1500",
    "COMMENT ON COLUMN people.mail IS 'private; really'",
    "CREATE TABLE txstore_selfcheck_1 (id serial PRIMARY KEY)",
    f"INSERT INTO accounts (balance) SELECT 100 FROM generate_series(1, {ACCOUNTS})",
    r"""INSERT INTO shop."Order's" (account, mood, notes, price, picture, weight, tags) VALUES
        (1, 'fine', 'null', 1.50, '\x00ff', 'NaN', '{"a b",NULL}'), (2, NULL, NULL, 'NaN', '', 0.1, '[0:0]={x}')""",
    "INSERT INTO people VALUES ('a', 'z', NULL, 1), ('z', NULL, E'é\\n\\r\\u2028', NULL)",
    "INSERT INTO log VALUES (NULL, 'infinity'), ('twice', NULL), ('twice', NULL)",
    "CREATE FUNCTION shop.inner_key(text) RETURNS text IMMUTABLE BEGIN ATOMIC SELECT 1; SELECT upper($1); END",
    "CREATE FUNCTION key_of(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT shop.inner_key($1)'",
    "CREATE FUNCTION lines() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM log'",
    "CREATE INDEX ON log (key_of(line))",
    "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired'; END $$",
    "CREATE TRIGGER refuse BEFORE INSERT ON nothing FOR EACH ROW EXECUTE FUNCTION refuse()",
    "SELECT nextval('falling'), nextval('falling')",
]
TABLES = ("accounts", 'shop."Order\'s"', "people", "log", "empty", "deep", "nothing", "bosses")
MOVE = "UPDATE accounts SET balance = balance + $1 WHERE id = $2"


RANDOM_WRITES = (
    "INSERT INTO {t} (id) SELECT generate_series({n}, {n} + 5) ON CONFLICT DO NOTHING",
    "INSERT INTO {t} DEFAULT VALUES",
    "UPDATE {t} SET {c} = '{n}' WHERE id % 2 = {n} % 2",
    "UPDATE {t} SET id = id + 100 WHERE id < {n}",
    "DELETE FROM {t} WHERE id % 4 = {n} % 4",
    "WITH moved AS (DELETE FROM {t} WHERE id > {n} RETURNING id) INSERT INTO {u} (id) SELECT id FROM moved",
)
RANDOM_CHANGES = (
    "CREATE TABLE {t} (id serial PRIMARY KEY, a int DEFAULT {n})",
    "CREATE TABLE {u} (id int GENERATED BY DEFAULT AS IDENTITY, b text)",
    "ALTER TABLE {t} ADD {c} real DEFAULT {n}.1",
    "ALTER TABLE {t} ADD {c} serial",
    "ALTER TABLE {t} ADD {c} int GENERATED ALWAYS AS (id * 2) STORED",
    "ALTER TABLE {t} ALTER {c} SET DEFAULT '{n}'",
    "ALTER TABLE {t} DROP {c}",
    "ALTER TABLE {t} RENAME {c} TO {d}",
    "ALTER TABLE {t} ALTER {c} TYPE text USING {c} || '0'",
    "ALTER TABLE {t} ALTER id TYPE bigint",
    "ALTER TABLE {t} ADD PRIMARY KEY (id)",
    "ALTER TABLE {t} DROP CONSTRAINT {t}_pkey",
    "ALTER TABLE {t} RENAME TO {u}",
    "CREATE INDEX ON {t} ({c})",
    "TRUNCATE {t} RESTART IDENTITY",
    "DROP TABLE {t}",
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("node"), nodes=1, shards=2, replicas=1) as started:
        with started.client() as client:  # as `up` does
            client.submit(Request([Statement(set_locale_sql(True), is_restore=True)], TIMEOUT_MS))
        yield started


@pytest.fixture
def source(node: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(targets, "ASK_S", TIMEOUT_S)
    with node.client() as client:
        drop_everything(client)
        yield client


@pytest.fixture
def target(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        drop_everything(client)
        yield client


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    return Archive(str(tmp_path / "archive"))


@pytest.fixture
def command(archive: Archive, monkeypatch: pytest.MonkeyPatch, db: None) -> Callable[..., str]:
    """Runs `manage.py restore` beside a cluster, and returns its output."""

    def run_command(cluster: Cluster, *arguments: str) -> str:
        monkeypatch.setattr(store, "cluster", lambda: cluster)
        call_command("restore", archive.location, *arguments, stdout=(output := io.StringIO()))
        return output.getvalue()

    return run_command


def run(cluster: Cluster, *statements: str) -> Any:
    """Returns the last reply."""
    return [cluster.execute_many([(sql, [])], timeout=TIMEOUT_S) for sql in statements][-1]


def schema_of(cluster: Cluster) -> list[Any]:
    found = schema.user_definitions(cluster.definitions())
    own = by_database(found)[cluster.database].objects
    return sorted((each.name, each.kind, each.script, each.shard_by) for each in own)


def rows_of(cluster: Cluster, table: str, ts: int | str = "") -> list[str]:
    return sorted(row for (row,) in cluster.stream(f"SELECT t::text FROM {table} AS t", as_of=ts))


def state_of(cluster: Cluster) -> tuple[list[Any], dict[str, list[str]]]:
    tables = [each.name for each in cluster.tables() if each.name != "txstore_locks"]  # a restore takes a named lock
    return schema_of(cluster), {name: rows_of(cluster, name) for name in tables}


def test_a_backup_under_load_is_one_snapshot_and_its_restore_survives_a_kill(
    source: Cluster, archive: Archive, tmp_path: Path
) -> None:
    killed = threading.Lock()

    def transfer(*_: object) -> None:
        source.execute_many([(MOVE, [-1, 1]), (MOVE, [1, ACCOUNTS]), ("INSERT INTO log DEFAULT VALUES", [])])

    def kill_once(step: str, rows: int) -> None:
        if step == "loading" and rows and killed.acquire(blocking=False):
            empty.kill(1)

    run(source, *SCHEMA)
    ts, _ = dump.back_up(source, archive, ParallelJobs(show=transfer))
    with running_cluster(tmp_path / "target", shards=3) as empty, empty.client() as target:
        restore_from(target, archive, jobs=ParallelJobs(show=kill_once))
        assert killed.locked()
        assert schema_of(target) == schema_of(source)
        # The only table of the store itself is that of the restore's named lock.
        own = [each.name for each in target.definitions() if each.name.startswith("txstore_") and each.kind == "table"]
        assert own == ["txstore_locks"]
        assert target.table("shop.Order's").shard_by == ["No."]
        for table in TABLES:
            assert rows_of(target, table) == rows_of(source, table, ts), table
        assert rows_of(target, "accounts") != rows_of(source, "accounts")
        next_values = "SELECT nextval('falling'), nextval('unused'), nextval('accounts_id_seq')"
        assert target.execute(next_values).rows == [[-5, 7, ACCOUNTS + 1]]
        with pytest.raises(ConstraintViolation):
            target.execute("DELETE FROM people WHERE name = 'z'")


@pytest.mark.long
def test_every_table_comes_back_under_a_new_name_with_or_without_its_original(
    source: Cluster, archive: Archive
) -> None:
    _, log = start_log(source, archive)
    run(source, *SCHEMA, "CREATE TABLE index (index serial UNIQUE, name int DEFAULT nextval('unused'), \"on\" int)")
    log.extend()
    tables = [each for each in schema.user_definitions(source.definitions()) if each.kind == schema.TABLE]
    rows = {each.id: rows_of(source, each.sql_name) for each in tables}
    before = schema_of(source)
    for has_original in (True, False):
        for each in tables:
            restore_from(source, archive, Target(table=each.name), f"Copy's {each.id}")
            assert rows_of(source, f"""{"shop." * ("." in each.name)}"Copy's {each.id}" """) == rows[each.id]
        if has_original:
            assert [each for each in schema_of(source) if "Copy's" not in each[0]] == before
        drop_everything(source)


@pytest.mark.long
def test_a_migration_is_listed_with_its_rows_and_restored(source: Cluster, archive: Archive, command) -> None:
    _, log = start_log(source, archive)
    run(source, "CREATE TABLE a (n int)", "INSERT INTO a VALUES (1), (2), (3)")
    with source.transaction(TIMEOUT_S) as txn:
        txn.execute("CREATE TABLE b (id serial PRIMARY KEY, n int)")
        txn.execute("WITH moved AS (DELETE FROM a WHERE n > 1 RETURNING n) INSERT INTO b (n) TABLE moved")
        txn.execute("ALTER TABLE b ALTER n TYPE text")
        txn.execute("ALTER TABLE a ADD note text DEFAULT 'kept'")
    log.extend()
    assert "a: 2 deleted" in command(source, "--list")
    before = state_of(source)
    drop_everything(source)
    restore_from(source, archive)
    assert (state_of(source), source.execute("SELECT nextval('b_id_seq')").rows) == (before, [[3]])


@pytest.mark.long
def test_rows_that_not_valid_has_spared_are_restored(source: Cluster, archive: Archive) -> None:
    run(source, "CREATE TABLE t (id int PRIMARY KEY, a int, b int)", "INSERT INTO t VALUES (1, -1, NULL)")
    rules = ("CHECK (a > 0)", "NOT NULL b", "FOREIGN KEY (a) REFERENCES t")
    run(source, *(f"ALTER TABLE t ADD {rule} NOT VALID" for rule in rules))
    before = state_of(source)
    dump.back_up(source, archive, ParallelJobs())
    drop_everything(source)
    restore_from(source, archive)
    assert state_of(source) == before


@pytest.mark.long
def test_all_databases_are_restored_or_one_that_was_dropped(
    source: Cluster, archive: Archive, command: Callable[..., str]
) -> None:
    table = "CREATE TABLE s.t (id serial PRIMARY KEY, v text UNIQUE)"
    insert = "INSERT INTO s.t (v) VALUES"
    run(source, "CREATE DATABASE shop", "ALTER DATABASE shop SET search_path = s, 'A'")
    run(source.in_database("shop"), "CREATE SCHEMA s", table, f"{insert} ('a')", "GRANT SELECT ON s.t TO PUBLIC")
    _, log = start_log(source, archive)
    run(source, "CREATE DATABASE gone TEMPLATE shop", "ALTER DATABASE shop RENAME TO sold")
    sold = source.in_database("sold")
    gone = source.in_database("gone")
    run(gone, f"{insert} ('b')", "DROP SCHEMA public")
    before = state_of(sold), state_of(gone)
    drop = run(source, "DROP DATABASE gone")
    log.extend()
    listing = command(source, "--list", "--time", str(drop.commit_ts))
    assert "the database gone: dropped" in listing
    assert "s.t in gone: 1 written" in listing
    assert "@" not in listing
    eventually(lambda: not any("gone" in obj.name for obj in source.definitions()), "the clean-up")
    until = f"--time={run(sold, 'CREATE TABLE later (id int)', 'DROP TABLE later').commit_ts}"
    log.extend()
    for options in ([], ["--table", "s.t"]):
        drops = [line for line in command(source, "--list", until, *options).splitlines() if "gone: dropped" in line]
        assert [line.split("  ")[2] for line in drops] == ["the database gone: dropped"]
        assert drops[0].split("  ")[1] in (drop.id, str(drop.commit_ts))
    drop_everything(source)
    restore_from(source, archive, Target(drop.commit_ts))
    assert (source.databases("gone"), source.databases("sold")[0].settings) == (
        [],
        {"default_transaction_isolation": "read committed", "search_path": 's, "A"'},
    )
    assert list(sold.query("SELECT has_table_privilege('public', 's.t', 'SELECT')")) == [[True]]
    command(source, "--before", drop.id, "--database", "gone", "--as", "back")
    assert (state_of(sold), state_of(source.in_database("back"))) == before
    command(source, "--database", "sold", "--table", "s.t", "--as", "again")
    assert sold.execute("INSERT INTO s.again (v) VALUES ('c') RETURNING id").rows[0][0] > 1


@pytest.mark.smoke
def test_a_wrong_transaction_is_found_and_undone_without_the_old_cluster(
    source: Cluster, target: Cluster, archive: Archive, command: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "SEARCH_S", TIMEOUT_S)
    system = [f"CREATE TABLE txstore_system_{name} (id int PRIMARY KEY)" for name in ("rules", "hosts")]
    for number, cluster in enumerate((source, target)):
        run(cluster, *system, *(f"INSERT INTO txstore_system_{name} VALUES ({number})" for name in ("rules", "hosts")))
    run(source, "CREATE TABLE notes (id serial PRIMARY KEY, body text UNIQUE)")
    _, log = start_log(source, archive)
    run(source, "INSERT INTO notes (body) VALUES ('a'), ('b')", "ALTER TABLE notes ADD n int DEFAULT 7")
    with source.transaction() as wrong:
        wrong.execute("DELETE FROM notes")
    drop = run(source, "INSERT INTO notes VALUES (9, 'c')", "DROP TABLE notes")
    log.extend()
    start_log(target, archive)[1].extend()

    listing = command(target, "--list", "--cluster", dump.cluster_id(source), "--limit", "2").splitlines()[1:]
    assert [line.split("  ")[1:] for line in listing] == [[wrong.id, "notes: 2 deleted"], [drop.id, "notes: dropped"]]
    assert "Restored and compared 1 row " in command(target, "--before", drop.id)
    assert rows_of(target, "notes") == ["(9,c,7)"]
    assert (rows_of(target, "txstore_system_rules"), rows_of(target, "txstore_system_hosts")) == (["(0)"], ["(1)"])
    command(target, "--before", wrong.id, "--table", "notes", "--as", "old")
    run(target, "DROP TABLE notes", "INSERT INTO old (body) VALUES ('c'), ('a') ON CONFLICT DO NOTHING")
    assert rows_of(target, "old") == ["(1,a,7)", "(2,b,7)", "(3,c,7)"]
    for arguments, message in {
        (): "already has the .* old",
        ("--before", wrong.id, "--table", "notes", "--as", "old"): "choose another name",
        ("--table", "notes", "--as", "new"): "there was no table notes at that time",
        ("--time", "2020-01-01T00:00Z"): "no cluster in the archive has tables at that time",
        ("--before", run(source, "CREATE TABLE late ()").id): "has no commit of",
    }.items():
        with pytest.raises(CommandError, match=f"{message}.* Nothing was restored"):
            command(target, *arguments)
    dump.back_up(target, archive, JOBS)
    with pytest.raises(CommandError, match="several clusters, so name one with --cluster"):
        command(target)


@pytest.mark.fuzz
@pytest.mark.parametrize(("steps", "points"), [(40, 3), pytest.param(300, 25, marks=pytest.mark.long)])
@pytest.mark.long
def test_random_points_have_their_recorded_states(
    source: Cluster, archive: Archive, seed: int, steps: int, points: int
) -> None:
    """A second writer plays a former archiver, which wakes up from time to time."""
    rng = random.Random(seed)
    states = {}
    timeline, log = start_log(source, archive)
    former = LogWriter(lambda: source, timeline, "former")
    recorded = rng.sample(range(steps), points)
    for step in range(steps):
        state = state_of(source) if step in recorded else None
        reply = _random_commit(source, rng)
        states |= {reply.commit_ts - 1: state} if state else {}
        if rng.random() < 0.25:
            rng.choice((log.extend, log.extend, former.extend, lambda: dump.back_up(source, archive, JOBS)))()
    log.extend()
    for ts, state in states.items():
        drop_everything(source)
        restore_from(source, archive, Target(ts))
        assert state_of(source) == state


def _random_commit(cluster: Cluster, rng: random.Random) -> Any:
    while True:
        (t, u) = rng.sample("xyz", 2)
        (c, d) = rng.sample("abc", 2)
        sql = rng.choice(rng.choice((RANDOM_WRITES, RANDOM_CHANGES))).format(t=t, u=u, c=c, d=d, n=rng.randrange(30))
        with suppress(BadRequest, ConstraintViolation, NotSupported):
            if (reply := run(cluster, sql)).commit_ts:
                return reply


@pytest.mark.parametrize("key", [KEY, long("")])
def test_any_damage_is_refused_before_anything_changes(
    source: Cluster, tmp_path: Path, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dump, "INLINE_BYTES", 0)
    run(source, "CREATE TABLE notes (id int)", "INSERT INTO notes VALUES (0)")
    _, log = start_log(source, archive := Archive(str(tmp_path), key))
    for number in (1, 2):
        run(source, f"INSERT INTO notes VALUES ({number})")
        log.extend()
    drop_everything(source)
    before = source.definitions()
    files = {path: path.read_bytes() for path in sorted(tmp_path.rglob("*")) if path.is_file()}
    assert {path.parent.name for path in files} > {"full", "log", "rows"}
    for at, (path, intact) in enumerate(files.items()):
        flipped = [intact[:n] + bytes([intact[n] ^ 1]) + intact[n + 1 :] for n in (8, 20, len(intact) - 1)]
        for damaged in (None, b"", intact[:-1], list(files.values())[at - 1], *flipped):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            with pytest.raises(BackupError, match=r"is damaged|is incomplete|no full backup"):
                restore_from(source, archive)
        path.write_bytes(intact)
    for wrong in {KEY, KEY.upper(), ""} - {key}:
        with pytest.raises(BackupError, match="TXSTORE_BACKUP_KEY"):
            restore_from(source, Archive(str(tmp_path), wrong))
    assert source.definitions() == before
    assert restore_from(source, archive).rows == 3


@pytest.mark.smoke
def test_the_command_saves_what_a_restore_brings_back(
    source: Cluster, archive: Archive, command, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(source, "CREATE TABLE notes (id int PRIMARY KEY)", "INSERT INTO notes VALUES (1), (2)")
    monkeypatch.setattr(store, "cluster", lambda: source)
    call_command("backup", archive.location, stdout=(output := io.StringIO()))
    saved_at = output.getvalue().partition("as of ")[2].split()[0]
    run(source, "DELETE FROM notes")
    command(source, "--time", saved_at, "--table", "notes", "--as", "saved")
    assert source.query("SELECT id FROM saved ORDER BY id")[:] == [[1], [2]]
    (saved_ts,) = archive.timelines()[0].inventory().full_backups
    with pytest.raises(CommandError, match="does not reach"):  # unlike a time, a timestamp is exact
        command(source, "--before", str(saved_ts), "--table", "notes", "--as", "earlier")
    assert [(row.what, row.outcome) for row in Operation.objects.order_by("at")] == [
        ("restore --table notes --as saved", "happened"),
        ("restore --table notes --as earlier", "did_not_happen"),
    ]
    with pytest.raises(CommandError, match="The backup has failed"):
        call_command("backup", f"{__file__}/archive")


def test_the_list_for_one_table_names_all_that_its_transactions_changed(
    source: Cluster, archive: Archive, command: Callable[..., str]
) -> None:
    run(source, "CREATE TABLE a (id int PRIMARY KEY)", "CREATE TABLE b (a int REFERENCES a ON DELETE CASCADE)")
    run(source, "INSERT INTO a VALUES (1)")
    _, log = start_log(source, archive)
    delete = run(source, "INSERT INTO b VALUES (1), (1)", "DELETE FROM a")
    log.extend()
    (line,) = command(source, "--list", "--table", "a", "--time", str(delete.commit_ts)).splitlines()[1:]
    assert sorted(line.split("  ")[2].split("; ")) == ["a: 1 deleted", "b: 2 deleted"]

    run(source, "CREATE DATABASE shop", "ALTER DATABASE shop RENAME TO sold")
    log.extend()
    created = run(source.in_database("sold"), "CREATE SCHEMA s", "CREATE TABLE s.t (id int)")
    log.extend()
    until = f"--time={created.commit_ts}"  # otherwise it would wait for an archiver
    assert command(source, "--list", until, "--table", "t").endswith("a table named t. Did you mean s.t?\n")
    assert command(source, "--list", until, "--table", "s.t").endswith("  s.t in sold: created or altered\n")


def test_a_batch_that_is_too_large_is_restored_in_parts() -> None:
    written = []

    def submit(request: Request) -> None:
        part = msgspec.msgpack.decode(request.statements[0].params[0], type=SavedRows)
        if len(part.rows) > 2 or ["huge"] in part.rows:
            raise TooLarge("too large")
        written.extend(zip(part.rows, part.index_keys["by_text"], strict=True))

    rows = [[text] for text in "abcde"]
    keys = [[text.encode()] for text in "ABCDE"]
    write_rows(Mock(submit=submit), "notes", SavedRows(["text"], rows, {"by_text": keys}))
    assert written == list(zip(rows, keys, strict=True))
    with pytest.raises(BackupError, match="notes was not loaded"):
        write_rows(Mock(submit=submit), "notes", SavedRows(["text"], [["a"], ["huge"]], {"by_text": keys[:2]}))


def test_an_older_cluster_does_not_stand_in_for_one_without_a_full_backup(source: Cluster, archive: Archive) -> None:
    run(source, "CREATE TABLE notes (id int)")
    dump.back_up(source, archive, JOBS)
    rebuilt = LogWriter(lambda: source, Timeline(archive, f"{dump.cluster_id(source)}0badcafe"), "test")
    run(source, "INSERT INTO notes VALUES (1)")
    rebuilt.extend()
    drop_everything(source)
    with pytest.raises(BackupError, match=r"several clusters.* no full backup"):
        restore_from(source, archive)


@pytest.mark.long
def test_a_failed_restore_does_not_make_a_new_cluster_a_rival_of_the_old_one(
    source: Cluster, target: Cluster, archive: Archive
) -> None:
    run(source, "CREATE TABLE notes AS SELECT 1 AS id")
    dump.back_up(source, archive, JOBS)
    _, log = start_log(target, archive)

    def fail(step: str, rows: int) -> None:
        if step == "publishing":
            log.extend()
            dump.back_up(target, archive, JOBS)
            raise BackupError("interrupted")

    with pytest.raises(BackupError, match="interrupted"):
        restore_from(target, archive, jobs=ParallelJobs(concurrency=1, show=fail))
    log.extend()
    assert restore_from(target, archive).rows == 1
    log.extend()
    with pytest.raises(BackupError, match="several clusters"):
        restore_from(target, archive)


def test_a_new_empty_cluster_does_not_stand_in_for_a_time_after_the_end(source: Cluster, archive: Archive) -> None:
    run(source, "CREATE TABLE notes (id int)")
    old = LogWriter(lambda: source, Timeline(archive, "0badcafe" * 4), "test")
    run(source, "INSERT INTO notes VALUES (1)")
    old.extend()
    drop_everything(source)
    ts, _ = dump.back_up(source, archive, JOBS)
    with pytest.raises(BackupError, match="has tables at that time"):
        restore_from(source, archive, Target(ts))


def test_an_archiver_whose_archive_hangs_resigns(
    source: Cluster, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "STALL_S", 0.1)
    timeline = Timeline(archive, dump.cluster_id(source))
    timeline.write(ID, "hangs")
    os.mkfifo(head := Path(str(timeline), HEAD))
    with ThreadPoolExecutor() as threads:
        threads.submit(archiver.Archiver(lambda: source, archive, 7, "test")._campaign)
        with head.open("wb"):  # this waits until the elected archiver reads
            timeline.delete([ID])
            eventually(lambda: source.leader("txstore.archiver.hangs") is None)


def test_a_full_archive_loses_only_what_has_expired(
    source: Cluster, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "CAMPAIGN_S", 0)
    backups = [dump.back_up(source, archive, JOBS)[0] for _ in range(2)]
    for days, kept in ((7, backups), (0, backups[1:])):
        monkeypatch.setattr(archive.storage, "write", Mock(side_effect=[OSError("no space left"), SystemExit]))
        with pytest.raises(SystemExit):
            archiver.Archiver(lambda: source, archive, days, "test").run()
        assert archive.timelines()[0].full_backups() == kept


@pytest.mark.long
def test_the_rows_that_a_table_got_while_it_was_hidden_are_in_later_backups(source: Cluster, archive: Archive) -> None:
    def back_up_once(step: str, rows: int) -> None:
        if step == "publishing":
            dump.back_up(source, archive, JOBS)

    run(source, "CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE RETURN 2 * n", "CREATE TABLE notes (id int)")
    run(source, "CREATE UNIQUE INDEX ON notes (twice(id))", "INSERT INTO notes VALUES (1), (2)")
    _, log = start_log(source, archive)
    for old, new, jobs in (("notes", "logged", JOBS), ("logged", "saved", ParallelJobs(1, back_up_once))):
        restore_from(source, archive, Target(table=old), new, jobs)
        log.extend()
    assert restore_from(source, archive, Target(table="saved"), "last").rows == 2
    with pytest.raises(ConstraintViolation):
        source.execute("INSERT INTO last VALUES (2)")


def test_a_restored_row_takes_its_entry_along_although_its_function_gives_another_key(
    source: Cluster, tmp_path: Path
) -> None:
    archive = Archive(str(tmp_path))
    run(source, "CREATE TYPE grade AS ENUM ('a')", "CREATE TABLE exams (id int)")
    run(source, "CREATE FUNCTION ranked(n int) RETURNS int IMMUTABLE RETURN n + cardinality(enum_range(NULL::grade))")
    run(source, "CREATE UNIQUE INDEX ON exams (ranked(id))", "INSERT INTO exams VALUES (1), (5)")
    start_log(source, archive)
    restore_from(source, archive, Target(table="exams"), "again")
    run(source, "ALTER TYPE grade ADD VALUE 'b'")
    run(source, "DELETE FROM again WHERE id = 1", "INSERT INTO again VALUES (0)", "REINDEX TABLE again")
    with pytest.raises(ConstraintViolation):
        source.execute("INSERT INTO again VALUES (5)")
    # A later restore cannot use the saved keys, and must not run the function.
    notes = "\n".join(restore_from(source, archive, Target(table="exams"), "later").notes)
    assert "the type grade may give it other keys" in notes
    assert "CREATE UNIQUE INDEX" in notes
    assert source.execute("SELECT id FROM later WHERE ranked(id) = 7").rows == [[5]]


def test_a_whole_store_appears_at_once_and_a_failed_restore_can_be_repeated(source: Cluster, tmp_path: Path) -> None:
    def stop(step: str, rows: int) -> None:
        if step == "publishing":
            assert schema_of(source) == empty
            assert not source.databases("second")
            raise KeyboardInterrupt

    empty = schema_of(source)
    run(source, "CREATE TABLE notes (id serial)", "INSERT INTO notes DEFAULT VALUES", "CREATE DATABASE second")
    run(source, "CREATE VIEW names AS SELECT name FROM txstore_tables WHERE name = 'notes'")
    before = schema_of(source)
    archive = back_up(source, tmp_path)
    drop_everything(source)
    with pytest.raises(KeyboardInterrupt):
        restore_from(source, archive, jobs=ParallelJobs(1, stop))
    assert schema_of(source) == empty
    restore_from(source, archive)
    assert schema_of(source) == before
    assert source.query("TABLE names")[:] == [["notes"]]
    assert source.execute("INSERT INTO notes DEFAULT VALUES RETURNING id").rows[0][0] > 1


@pytest.mark.long
@pytest.mark.parametrize("count", [40, 70], ids=["in one transaction", "in several"])
def test_more_definitions_than_a_user_may_change_at_once_are_restored(source: Cluster, tmp_path: Path, count) -> None:
    for number in range(count):
        run(source, f"CREATE VIEW v{number} AS SELECT length('{'x' * 200_000}')")
    before = schema_of(source)
    archive = back_up(source, tmp_path)
    for number in range(count):
        run(source, f"DROP VIEW v{number}")
    restore_from(source, archive)
    assert schema_of(source) == before
    for number in range(count):
        run(source, f"DROP VIEW v{number}")


@pytest.mark.long
def test_a_restored_table_that_differs_is_reported_and_not_published(
    source: Cluster, archive: Archive, command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_other_rows(cluster, table, batch, context, _) -> None:
        write_rows(cluster, table, SavedRows(batch.columns, [["2"]]), context)

    monkeypatch.setattr(hidden, "write_rows", write_other_rows)
    run(source, "CREATE TABLE notes (id int)", "INSERT INTO notes VALUES (1)")
    _, log = start_log(source, archive)
    with pytest.raises(BackupError, match="copy differs from the backup"):
        restore_from(source, archive, Target(table="notes"), "copy")
    assert "copy" not in [table.name for table in source.tables()]
    eventually(lambda: not [obj for obj in source.definitions() if obj.local_name == "copy"], "the hidden table to go")
    log.extend()
    assert "Its log has no transaction" in command(source, "--list")


def test_retention_keeps_what_its_period_needs_and_a_failed_backup_leaves_nothing(
    source: Cluster, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(step: str, rows: int) -> None:
        if rows:
            raise BackupError("it has failed")

    monkeypatch.setattr(dump, "INLINE_BYTES", 0)
    timeline, log = start_log(source, archive)
    first = run(source, "CREATE TABLE notes (id int)", "INSERT INTO notes VALUES (1)").commit_ts
    log.extend()
    files = set(Path(archive.location).rglob("*"))
    with pytest.raises(BackupError, match="it has failed"):
        dump.back_up(source, archive, ParallelJobs(1, fail), keep=1)
    archiver.maintain(source, timeline.inventory(), 0, JOBS)
    assert set(Path(archive.location).rglob("*")) == files
    with monkeypatch.context() as patch:
        patch.setattr(archiver, "FULL_BACKUP_EVERY", 1)
        archiver.maintain(source, timeline.inventory(), 7, JOBS)
    run(source, "INSERT INTO notes VALUES (2)")
    log.extend()
    assert timeline.inventory().has(first)
    monkeypatch.setattr(archiver, "FULL_BACKUP_EVERY", 1)
    with pytest.raises(BackupError, match="it has failed"):  # as on a full disk, which needs the deletion most
        archiver.maintain(source, timeline.inventory(), 0, ParallelJobs(1, fail))
    assert [each.name for each in files if each.is_file()] == [HEAD]
    assert restore_from(source, archive, Target(table="notes"), "copy").rows == 2


def test_users_cannot_read_versions(source: Cluster) -> None:
    with pytest.raises(Forbidden):
        source.on_behalf_of(1).versions(VersionScan("s0", 0, 0))


@pytest.mark.long
def test_a_large_transaction_is_archived_only_at_its_commit(source: Cluster, archive: Archive) -> None:
    run(source, "CREATE TABLE big (id int PRIMARY KEY, n int)", "INSERT INTO big SELECT generate_series(1, 45000), 1")
    _, log = start_log(source, archive)
    for end in ("rollback", "commit"):
        with source.transaction(TIMEOUT_S) as txn:
            txn.execute("UPDATE big SET n = n + 1")
            log.extend()
            txn.execute("DELETE FROM big WHERE id > 100")
            dump.back_up(source, archive, JOBS)
            getattr(txn, end)()
    dump.back_up(source, archive, ParallelJobs(1, lambda *_: run(source, "DROP TABLE IF EXISTS big")))
    log.extend()
    restore_from(source, archive, Target(before=txn.id, table="big"), "old")
    restore_from(source, archive, Target(txn.reply.commit_ts, table="big"), "new")
    assert source.query("SELECT (SELECT sum(n) FROM old), (SELECT sum(n) FROM new)")[:] == [[45_000, 200]]


@pytest.mark.long
def test_the_log_has_no_gap_across_splits(archive: Archive, tmp_path: Path) -> None:
    with running_cluster(tmp_path / "home", nodes=1, shards=1, replicas=1) as cluster, cluster.client() as client:
        run(client, "CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t SELECT generate_series(1, 3000), 0")
        (_, log) = start_log(client, archive)
        replies = []
        for shard in ("s1", "s2"):
            replies += [run(client, f"UPDATE t SET n = n + 1 WHERE {each}") for each in ("id = 1", "true")]
            cluster.split(shard)
        log.extend()
        dump.back_up(client, archive, ParallelJobs(1, lambda *_: cluster.split("s3")))
        replies.append(run(client, "DELETE FROM t WHERE id = 2"))
        log.extend()
        for at, reply in enumerate(replies):
            restore_from(client, archive, Target(reply.commit_ts, table="t"), f"t{at}")
            assert rows_of(client, f"t{at}") == rows_of(client, "t", reply.commit_ts)


@pytest.mark.long
def test_expired_history_leaves_a_gap_that_is_refused(archive: Archive, tmp_path: Path) -> None:
    def has_expired() -> bool:
        """A feed does not hold the history back."""
        run(client, "UPDATE notes SET id = id")
        with suppress(SnapshotTooOld):
            return not client.changes("notes", after=lost)
        return True

    short = {"history_kept_ms": 5_000, "watermark_every_ms": 200}
    with running_cluster(tmp_path / "node", short, nodes=1, shards=1, replicas=1) as node, node.client() as client:
        timeline, log = start_log(client, archive)
        kept = run(client, "CREATE TABLE notes (id int)", "INSERT INTO notes VALUES (1)").commit_ts
        log.extend()
        lost = run(client, "INSERT INTO notes VALUES (2)").commit_ts
        eventually(has_expired)
        log.extend()
        with pytest.raises(BackupError, match="has a gap"):
            restore_from(client, archive, Target(table="notes"), "copy")
        archiver.maintain(client, timeline.inventory(), 7, JOBS)
        log.on_listed(timeline.inventory())
        log.extend()
        assert len(timeline.read(HEAD, Head).ranges) == 2
        with pytest.raises(BackupError, match="has a gap"):
            restore_from(client, archive, Target(lost, table="notes"), "copy")
        assert restore_from(client, archive, Target(kept, table="notes"), "early").rows == 1
        assert restore_from(client, archive, Target(table="notes"), "late").rows == 2
