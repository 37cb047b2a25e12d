"""The store ends up with PostgreSQL's rows, whatever changes have led to them, and works with them as usual."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import psycopg
import pytest

from monitoring.server.moving import loading, writing
from monitoring.server.moving.access import Access, access_change, closed_creation, mover_statement
from monitoring.server.moving.changes import Change, SequenceValue, Table, Truncate
from monitoring.server.moving.errors import Diverged
from monitoring.server.moving.record import Identity, Record
from monitoring.server.moving.unfit import UnfitTable, UnfitTables, descriptions
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.tiers import long
from txstore.client import Cluster
from txstore.errors import BadRequest, ConstraintViolation, ExpectationFailed, OutcomeUnknown, Unavailable
from txstore.protocol.requests import Request

TIMEOUT_S = 120
TOASTED_CHARACTERS = 300  # an update leaves out a longer value that it has not changed, as pgoutput does

# The source logs its changes with a trigger. hstore has the text of each value.
LOG = """CREATE SCHEMA log; CREATE EXTENSION hstore SCHEMA log;
CREATE TABLE log.changes (id serial, relation oid, old json, new json);
CREATE FUNCTION log.add() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO log.changes (relation, old, new) VALUES (TG_RELID,
        CASE WHEN TG_OP IN ('UPDATE', 'DELETE') THEN log.hstore_to_json(log.hstore(OLD)) END,
        CASE WHEN TG_OP IN ('UPDATE', 'INSERT') THEN log.hstore_to_json(log.hstore(NEW)) END);
    RETURN NULL;
END $$"""
DESCRIBE = """SELECT c.oid::int8, nspname, relname, ARRAY(SELECT attname::text FROM pg_attribute
    WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum)
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE c.oid = %s::regclass"""


class Copy:
    """A database of PostgreSQL, and its closed copy in the store."""

    def __init__(self, source: psycopg.Connection, cluster: Cluster, name: str) -> None:
        self.source = source
        self.cluster = cluster
        self.name = name
        self.store = cluster.in_database(name)
        self.tables: dict[int, Table] = {}
        self.unfit: UnfitTables = {}
        self.record = Record(cluster, name)
        self.record.create(Identity(name, ""))
        self.record.take_over()
        self.submit(closed_creation(name, name))
        source.execute(LOG)

    def submit(self, *statements) -> None:
        self.cluster.submit(Request(list(statements), TIMEOUT_S * 1000))

    def define(self, script: str) -> None:
        """Runs statements on both sides. Each ends with a semicolon at the end of a line."""
        self.source.execute(script)
        self.submit(*[mover_statement(self.name, sql) for sql in script.split(";\n")])

    def watch(self, name: str, *key: str) -> Table:
        ((oid, schema, short_name, columns),) = self.source.execute(DESCRIBE, [name])
        for events, level in (("INSERT OR UPDATE OR DELETE", "ROW"), ("TRUNCATE", "STATEMENT")):
            # The name sorts before those of the foreign keys' triggers, so a change is logged before its cascades.
            trigger = f'"A {level}" AFTER {events} ON {name} FOR EACH {level} EXECUTE FUNCTION log.add()'
            self.source.execute(f"CREATE TRIGGER {trigger}")
        self.tables[oid] = Table(oid, schema, short_name, tuple(columns), key)
        return self.tables[oid]

    def open(self) -> None:
        self.submit(access_change(self.name, Access.OPEN))

    def load(self, table: Table, rows=None) -> int:
        """Loads these rows, or else those of the source."""
        if rows is None:
            columns = ", ".join(f'"{column}"' for column in table.columns)
            with self.source.cursor().copy(f"COPY {table.sql_name} ({columns}) TO STDOUT") as copy:
                rows = [list(row) for row in copy.rows()]
        unfit = self.unfit[table.oid] = UnfitTable(str(table))
        return loading.load_rows(self.cluster, self.name, table, rows, self.record.guard(), lambda *_: None, unfit)

    def take_changes(self) -> list[Change | Truncate]:
        taken = "WITH taken AS (DELETE FROM log.changes RETURNING *) SELECT relation, old, new FROM taken ORDER BY id"
        return [as_change(self.tables[oid], old, new) for oid, old, new in self.source.execute(taken)]

    def apply(self, *calls: list[Change | Truncate]) -> None:
        with self.cluster.transaction(TIMEOUT_S) as txn:
            for changes in calls:
                writing.apply_changes(txn, self.name, changes, self.unfit)
            txn.submit([self.record.guard()])

    def follow(self, sql: str) -> None:
        self.source.execute(sql)
        self.apply(self.take_changes())

    def rows(self, query: str) -> list[list]:
        return self.store.execute(query, timeout=TIMEOUT_S).rows

    def assert_same(self, query: str) -> None:
        assert sorted(self.rows(query), key=repr) == sorted(map(list, self.source.execute(query)), key=repr), query

    def assert_unfit(self, *patterns: str) -> None:
        for description, pattern in zip(descriptions(self.unfit), patterns, strict=True):
            assert re.search(pattern, description), description

    def assert_same_rows(self) -> None:
        self.assert_unfit()
        for table in self.tables.values():
            self.assert_same(f"SELECT ROW(t.*)::text FROM {table.sql_name} AS t")


def as_change(table: Table, old: dict | None, new: dict | None) -> Change | Truncate:
    if old is None and new is None:
        return Truncate((table,))
    if new is not None:
        toasted = {name for name in old or () if old[name] == new[name] and len(old[name] or "") > TOASTED_CHARACTERS}
        new = {name: new[name] for name in table.columns if name not in toasted}
    if old is not None:
        old = {name: old[name] for name in table.key or table.columns}
    return Change(table, old, new)


@pytest.fixture
def copy(local_cluster, postgres) -> Iterator[Copy]:
    with copy_in(local_cluster, postgres) as made:
        yield made


@pytest.fixture
def copy_on_one_node(tmp_path, postgres) -> Iterator[Copy]:
    """Shards on other nodes may abort a commit whose huge rows keep its gateway busy for 300 ms.

    See docs/architecture/transactions.md#in-doubt.
    """
    with running_cluster(tmp_path, nodes=1, shards=2, replicas=1) as node, copy_in(node, postgres) as made:
        yield made


@contextmanager
def copy_in(local_cluster: LocalCluster, postgres: str) -> Iterator[Copy]:
    name = f"written_{uuid4().hex[:8]}"
    with psycopg.connect(postgres, autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
    with (
        psycopg.connect(postgres, dbname=name, autocommit=True, options="-c TimeZone=UTC") as source,
        local_cluster.operator() as cluster,
    ):
        made = Copy(source, cluster, name)
        yield made
        made.record.take_over()  # a test may have replaced the mover
        made.record.delete()
        made.submit(mover_statement("txstore", f"DROP DATABASE {name}"))


# -- random changes

RANDOM_SCHEMA = """CREATE EXTENSION citext;
CREATE SCHEMA "Odd.one";
CREATE TYPE mood AS ENUM ('a', 'b', 'c');
CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 2 * n; END';
CREATE TABLE parents (k int PRIMARY KEY, u int UNIQUE, v text, body text);
CREATE TABLE children (k int, u int REFERENCES parents ON UPDATE CASCADE ON DELETE CASCADE, v text, body text,
    PRIMARY KEY (k));
CREATE INDEX ON children (u);
CREATE TABLE computed (k int PRIMARY KEY, u int, v text, body text, g int GENERATED ALWAYS AS (twice(u)) STORED UNIQUE,
    size int GENERATED ALWAYS AS (length(body) + k) STORED, later int GENERATED ALWAYS AS (k + 1) VIRTUAL);
CREATE UNIQUE INDEX ON computed (lower(v), twice(u)) WHERE k > 3;
CREATE TABLE "Odd.one".hidden (k numeric PRIMARY KEY, u int UNIQUE DEFERRABLE, v mood, body text);
CREATE TABLE folded (k citext PRIMARY KEY, u jsonb UNIQUE, v char(3), body text);
CREATE TABLE other_key (k int NOT NULL UNIQUE, u int PRIMARY KEY, v text, body text);
CREATE TABLE keyless (k float8, u int, v text, body text);
CREATE INDEX ON keyless (u);
CREATE TABLE keyless_computed (k numeric, u int, v mood, body text, g int GENERATED ALWAYS AS (u + 1) STORED);
CREATE INDEX ON keyless_computed (twice(g))"""
RANDOM_TABLES = {
    "parents": ["k"], "children": ["k"], "computed": ["k"], '"Odd.one".hidden': ["k"], "folded": ["k"],
    "other_key": ["k"], "keyless": [], "keyless_computed": [],
}  # fmt: skip
KEY_COUNT = 12


def random_value(rng: random.Random, table: str, column: str) -> str:
    number = rng.randrange(KEY_COUNT)
    if column != "k" and rng.random() < 0.15:
        return "NULL"
    if column == "body":
        return f"repeat('{number % 2}\t\\é', {rng.choice([0, 1, 400])})"
    if column == "v":
        return f"'{rng.choice('abc')}'"
    if table.startswith("keyless"):
        return f"'{rng.choice(['0', '-0', '1.0', '1.00', 'NaN']) if column == 'k' else number % 2}'"
    if column == "k" and table == "folded":
        return f"'{rng.choice('kK')}{number}'"
    if (column == "k" and table.endswith("hidden")) or table == "folded":
        return f"'{number}{rng.choice(['', '.0'])}'"
    return str(number)


def random_statement(rng: random.Random) -> str:
    table = rng.choice(list(RANDOM_TABLES))
    some = f"ctid IN (SELECT ctid FROM {table} ORDER BY random() LIMIT {rng.choice([1, 1, 1, 3])})"
    kind = rng.random()
    if kind < 0.45:
        values = ", ".join(random_value(rng, table, column) for column in ("k", "u", "v", "body"))
        return f"INSERT INTO {table} (k, u, v, body) VALUES ({values})"
    if kind < 0.85:
        columns = rng.sample(["k", "u", "v", "body"], rng.choice([1, 1, 2]))
        assignments = ", ".join(f"{column} = {random_value(rng, table, column)}" for column in columns)
        return f"UPDATE {table} SET {assignments} WHERE {some}"
    return f"DELETE FROM {table} WHERE {some}" if kind < 0.99 else f"TRUNCATE {table} CASCADE"


def change_randomly(copy: Copy, rng: random.Random, count: int) -> None:
    for _ in range(count):
        try:
            copy.source.execute(random_statement(rng))
        except psycopg.IntegrityError:
            continue


@pytest.mark.long
@pytest.mark.parametrize(("seed", "rounds"), [(1, 4), (2, 40), (3, 40)])
def test_random_changes_leave_the_rows_and_index_entries_that_postgresql_has(copy, seed, rounds):
    rng = random.Random(seed)
    copy.source.execute("SELECT setseed(%s)", [1 / seed])
    copy.define(RANDOM_SCHEMA)
    change_randomly(copy, rng, 200)
    for name, key in reversed(RANDOM_TABLES.items()):  # children come before their parents
        copy.load(copy.watch(name, *key))
    for _ in range(rounds):
        change_randomly(copy, rng, rng.choice([30, 400]))
        changes = copy.take_changes()
        cut = rng.randrange(len(changes))
        copy.apply(changes[:cut], changes[cut:])
        copy.assert_same_rows()

    # A missing index entry would hide a row from these searches, or let a duplicate in.
    copy.open()
    for number in range(KEY_COUNT):
        for search in ("parents WHERE u", "children WHERE u", "computed WHERE g", "other_key WHERE k"):
            copy.assert_same(f"SELECT k FROM {search} = {number}")
    for table, duplicate in (("folded", "upper(k), NULL::jsonb"), ('"Odd.one".hidden', "k * 1.000, NULL::int")):
        copy.store.execute(f"INSERT INTO {table} (k, u) SELECT {duplicate} FROM {table} ON CONFLICT (k) DO NOTHING")
    copy.assert_same_rows()
    # An entry that was left behind would refuse one of these rows.
    for table in ("parents", "computed", "other_key", "folded", '"Odd.one".hidden'):
        copy.store.execute(f"DELETE FROM {table}")
        u = "to_jsonb(n)" if table == "folded" else "n"
        k = "'k' || n" if table == "folded" else "n"
        copy.store.execute(f"INSERT INTO {table} (k, u, v) SELECT {k}, {u}, 'a' FROM generate_series(0, 11) AS n")
    assert copy.rows("SELECT k FROM children WHERE u IS NOT NULL") == []  # they went with their parents


def test_rows_exchange_their_keys_and_keep_the_values_that_the_source_leaves_out(copy):
    copy.define("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, body text)")
    copy.watch("t", "k")
    copy.follow("INSERT INTO t VALUES (1, 1, repeat('a', 999)), (2, 2, repeat('b', 999))")
    for column in ("k", "u"):
        steps = [f"UPDATE t SET {column} = {new} WHERE {column} = {old}" for old, new in ((1, 9), (2, 1), (9, 2))]
        copy.follow("; ".join(steps))
        copy.assert_same_rows()
        copy.assert_same("SELECT k, body FROM t WHERE u = 1")


# -- values

VALUES = {
    "bool": ["t", "f"], "int2": ["-32768"], "int8": [str(-(2**63))], "real": ["0.1", "-0", "NaN", "3.4e38", "1e-45"],
    "float8": ["0.1", "-0", "NaN", "-Infinity", "1e300", "5e-324"], "numeric": ["1.50", "NaN", "Infinity", "-1e-30"],
    "numeric(5, 2)": ["1"], "text": ["", "\\N", "a\tb\n\r\\", "é😀", "x" * 500], "varchar(3)": ["ab "],
    "char(3)": ["a", ""], "bytea": ["", r"\x00ff", "y" * 500], "uuid": ["A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11"],
    "date": ["0001-01-01", "infinity"], "time": ["24:00", "01:02:03.5"], "timetz": ["01:00+02"],
    "timestamp": ["9999-12-31 23:59:59.999999", "-infinity"], "timestamptz": ["1800-01-01 00:00:00.12+02"],
    "interval": ["-1 day 1s", "1 year"], "jsonb": [r'{"b": 1.0, "a": "\\"}', "null"], "inet": ["::1", "10.0.0.1/8"],
    "cidr": ["10/8"], "macaddr": ["08002b010203"], "bit(2)": ["01"], "varbit": [""], "money": ["1000.5"],
    "tsvector": ["a:1 b"], "tsquery": ["a & (b | c:*)"], "int[]": ["[0:1]={1,NULL}", "{}"], "text[]": ['{"a b",""}'],
    "float8[]": ["{-0,NaN}"], "bytea[]": [r'{"\\x00"}'], "timestamptz[]": ['{"2020-01-01 00:00+02"}'],
    "int4range": ["[1,2]", "empty"], "tstzrange": ["[2020-01-01 00:00+02,)"], "int4multirange": ["{[1,2)}"],
    "oid": ["4294967295"], "name": ["a"], '"char"': ["", "a"], "pg_lsn": ["1/A"], "regclass": ["pg_class"],
    "mood": ["sad"], "mood[]": ["{sad}"], "pair": ['(1.0,"a b")', "(,)"], "positive": ["1"], "citext": ["Ab"],
}  # fmt: skip
UNORDERED_VALUES = {"json": [' {"a" : 1} '], "point": ["(0.1,2)"], "box[]": ["{(1,1),(0,0);(2,2),(0,0)}"]}
TYPES = """CREATE EXTENSION citext;
CREATE TYPE mood AS ENUM ('sad');
CREATE TYPE pair AS (a numeric, b text);
CREATE DOMAIN positive AS int CHECK (VALUE > 0)"""
COMMON_TYPES = ["bool", "real", "float8", "numeric", "text", "bytea", "timestamptz", "char(3)", "interval", "pair"]


def insert(copy: Copy, table: str, texts: list[str]) -> None:
    for text in texts:
        copy.source.execute(f"INSERT INTO {table} VALUES (%s)", [text])


@pytest.mark.long
@pytest.mark.parametrize("types", [COMMON_TYPES, [name for name in VALUES if name not in COMMON_TYPES]])
def test_a_value_is_found_again_as_a_key_and_in_a_table_without_one(copy, types):
    tables = [f"CREATE TABLE keyed{at} (v {type} PRIMARY KEY);\nCREATE TABLE plain{at} (v {type})" for at, type in
              enumerate(types)]  # fmt: skip
    copy.define(";\n".join([TYPES, *tables]))
    for at, type in enumerate(types):
        copy.watch(f"keyed{at}", "v")
        copy.watch(f"plain{at}")
        insert(copy, f"keyed{at}", VALUES[type])
        insert(copy, f"plain{at}", [*VALUES[type], None, *VALUES[type]])
    inserts = copy.take_changes()
    copy.apply(inserts)
    copy.assert_same_rows()

    copy.open()
    for at in range(len(types)):  # an ordinary INSERT computes the same keys
        again = f"INSERT INTO keyed{at} SELECT v FROM plain{at} WHERE num_nulls(v) = 0 ON CONFLICT DO NOTHING"
        assert copy.store.execute(again).row_count == 0, types[at]
    copy.apply([Change(table, new, None) for table, _, new in inserts])
    counts = " + ".join(f"(SELECT count(*) FROM {table.sql_name})" for table in copy.tables.values())
    assert copy.rows(f"SELECT {counts}") == [[0]]


def test_a_loaded_row_is_stored_like_an_inserted_one(copy):
    values = {type: texts[0] for type, texts in (VALUES | UNORDERED_VALUES).items()}
    columns = ", ".join(f"c{at} {type}" for at, type in enumerate(values))
    copy.define(f"{TYPES};\nCREATE TABLE loaded ({columns});\nCREATE TABLE inserted ({columns})")
    literals = ", ".join(f"$${text}$$" for text in values.values())
    copy.source.execute(f"INSERT INTO loaded VALUES ({literals})")
    copy.submit(mover_statement(copy.name, f"INSERT INTO inserted VALUES ({literals})"))
    copy.load(copy.watch("loaded"))
    assert repr(copy.rows("TABLE loaded")) == repr(copy.rows("TABLE inserted"))
    copy.follow("DELETE FROM loaded")
    assert copy.rows("TABLE loaded") == []


def test_a_text_that_an_older_version_prints_differently_is_stored_and_found_in_todays_form(copy):
    copy.define("CREATE TABLE t (query tsquery)")
    table = copy.watch("t")
    copy.load(table, [["( 'a' & 'b' )"]])
    assert copy.rows("TABLE t") == [["'a' & 'b'"]]
    copy.apply([Change(table, {"query": "( 'a' & 'b' )"}, None)])
    assert copy.rows("TABLE t") == []


def test_a_value_that_the_store_cannot_hold_is_left_out_and_named(copy):
    copy.define("CREATE TABLE times (born date);\nCREATE TABLE names (relation regclass)")
    copy.load(copy.watch("times"), [["2000-01-01"], ["0044-03-15 BC"], ["2000-01-02"]])
    copy.apply([Change(copy.watch("names"), None, {"relation": "times"})])
    copy.assert_unfit(
        r"""\(born = '0044-03-15 BC'\) of public.times: .*years 1 to 9999, in the column "born"$""",
        r"\(relation = 'times'\) of public.names: .*regclass",
    )
    assert copy.rows("SELECT (SELECT count(*) FROM times), (SELECT count(*) FROM names)") == [[2, 0]]


# -- rules and code

RULES = """CREATE TABLE parents (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, code text UNIQUE);
CREATE TABLE children (id int PRIMARY KEY, code text REFERENCES parents (code) ON DELETE CASCADE, n int,
    g int GENERATED ALWAYS AS (n + 1) STORED);
ALTER TABLE children ADD CHECK (n > 0) NOT VALID;
ALTER TABLE parents ADD CHECK (code <> 'a') NOT VALID;
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''fired''; END';
CREATE TRIGGER refuse BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON children EXECUTE FUNCTION refuse();
ALTER TABLE children ENABLE ALWAYS TRIGGER refuse"""


def test_no_rule_applies_to_the_mover_and_all_apply_to_users_afterwards(copy):
    copy.define(RULES)
    parents = copy.watch("parents", "id")
    children = copy.watch("children", "id")
    copy.load(children, [["1", "a", "-1"], ["2", "b", "1"]])
    copy.load(parents, [["1", "a"]])
    writing.empty_table(copy.cluster, copy.name, parents, copy.record.guard())
    copy.apply([Change(parents, None, {"id": "1", "code": "a"})], [Truncate((parents,))])
    assert copy.rows("SELECT (SELECT count(*) FROM parents), (SELECT sum(g) FROM children)") == [[0, 2]]
    copy.load(parents, [["1", "a"], ["2", "b"]])

    copy.open()
    with pytest.raises(BadRequest, match="fired"):
        copy.store.execute("DELETE FROM children")
    copy.store.execute("DROP TRIGGER refuse ON children")
    with pytest.raises(ConstraintViolation, match="foreign key"):
        copy.store.execute("INSERT INTO children VALUES (3, 'c', 1)")
    copy.store.execute("INSERT INTO children VALUES (3, 'a', 1)")
    copy.store.execute("DELETE FROM parents WHERE id = 2")
    # That cascade has given the embedded PostgreSQL the foreign key, which must not check this row either.
    copy.load(children, [["4", "z", "1"]])
    assert copy.rows("SELECT id FROM children ORDER BY 1") == [[1], [3], [4]]


OWNED = """CREATE FUNCTION checked(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
    IF n > 0 AND current_user <> 'txstore_orphan' THEN RAISE 'run by %', current_user; END IF; RETURN n; END $$;
CREATE DOMAIN checking AS int CHECK (checked(VALUE) = 0);
CREATE TABLE t (n int)"""


@pytest.mark.parametrize(
    "code",
    [
        "ALTER TABLE t ADD g int GENERATED ALWAYS AS (checked(n)) STORED",
        "CREATE INDEX ON t (checked(n))",
        long("CREATE INDEX ON t (n) WHERE checked(n) > 0"),
        long("ALTER TABLE t ADD g int GENERATED ALWAYS AS (n::checking) STORED"),
    ],
)
def test_the_code_of_generated_columns_and_indexes_runs_only_as_the_owner(copy, code):
    copy.define(OWNED)
    table = copy.watch("t")
    for sql in ("ALTER TABLE t OWNER TO txstore_orphan", code):
        copy.submit(mover_statement(copy.name, sql))
    copy.load(table, [["1"], ["2"]])
    copy.apply([Change(table, {"n": "1"}, {"n": "3"})])
    assert copy.rows("SELECT n FROM t ORDER BY 1") == [[2], [3]]
    copy.apply([Truncate((table,))])


def test_a_change_that_does_not_fit_is_refused(copy):
    copy.define("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE);\nCREATE TABLE bag (v text)")
    table = copy.watch("t", "k")
    bag = copy.watch("bag")
    copy.follow("INSERT INTO t VALUES (1, 1); INSERT INTO bag VALUES ('secret')")
    deletion = Change(bag, {"v": "secret"}, None)
    for changes, message in (
        ([deletion, Change(table, {"k": "2"}, {"k": "2", "u": "2"})], r"public.t .* the key \(k\)=\(2\)"),
        ([deletion, deletion], "public.bag .*no row has the values"),
    ):
        with pytest.raises(Diverged, match=message):
            copy.apply(changes)
    copy.assert_same_rows()

    copy.apply([Change(table, None, {"k": "2", "u": "1"}), Change(table, None, {"k": "1", "u": "2"})])
    copy.assert_unfit(r"k = '2'.*t_u_key.*\(u\)=\(1\)", "k = '1'.*t_pkey")
    assert copy.rows("TABLE t") == []  # a later change could mean either row with that key


def test_a_batch_whose_outcome_is_unknown_is_stored_once(copy, monkeypatch):
    def fail_around_commit(request: Request):
        if (error := next(errors)) is None:
            return submit(request)
        if isinstance(error, OutcomeUnknown):
            submit(request)
        raise error

    copy.define("CREATE TABLE bag (v int)")
    submit = copy.cluster.submit
    errors = iter([Unavailable("no node answers"), OutcomeUnknown("lost"), OutcomeUnknown("lost"), None])
    with monkeypatch.context() as patch:
        patch.setattr(loading, "RETRY_S", 0.01)
        patch.setattr(copy.cluster, "submit", fail_around_commit)
        copy.load(copy.watch("bag"), [["1"], ["1"]])
    assert copy.rows("TABLE bag") == [[1], [1]]


def test_a_mover_that_was_replaced_writes_nothing(copy):
    copy.define("CREATE TABLE t (k serial PRIMARY KEY)")
    table = copy.watch("t", "k")
    copy.load(table, [["7"]])
    Record(copy.cluster, copy.name).take_over()
    guard = copy.record.guard()
    with pytest.raises(ExpectationFailed):
        copy.load(table, [["8"]])
    with pytest.raises(ExpectationFailed):
        writing.empty_table(copy.cluster, copy.name, table, guard)
    with pytest.raises(ExpectationFailed):
        writing.set_sequences(copy.cluster, copy.name, [SequenceValue("public", "t_k_seq", 50, True)], guard)
    assert copy.rows("SELECT k, last_value FROM t, t_k_seq") == [[7, 1]]


# -- sizes


@pytest.mark.long
@pytest.mark.parametrize("count", [6_000, 60_000])
def test_many_rows_are_loaded_changed_and_removed(copy, count):
    copy.define("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE);\nCREATE TABLE bag (v int)")
    copy.source.execute(f"INSERT INTO t SELECT n, n FROM generate_series(1, {count}) AS n")
    table = copy.watch("t", "k")
    bag = copy.watch("bag")
    reported = {}
    guard = copy.record.guard()
    loaded = loading.load_rows(
        copy.cluster, copy.name, bag, [["1"]] * count, guard, reported.setdefault, UnfitTable("")
    )
    assert (loaded, min(filter(None, reported)), max(reported)) == (count, loading.BATCH_ROWS, count)
    copy.load(table)
    copy.follow("UPDATE t SET u = -u WHERE k % 4 = 0")
    copy.assert_same("SELECT count(*), sum(u)::int8 FROM t")
    copy.apply([Change(bag, {"v": "1"}, None)] * (count // 2))
    assert copy.rows("SELECT count(*) FROM bag") == [[count // 2]]
    copy.follow("TRUNCATE t; INSERT INTO t VALUES (1, 1)")
    writing.empty_table(copy.cluster, copy.name, bag, copy.record.guard())
    copy.assert_same_rows()


@pytest.mark.long
def test_small_changes_of_large_rows_are_split_until_they_fit(copy_on_one_node):
    copy = copy_on_one_node
    copy.define("CREATE TABLE t (k int PRIMARY KEY, n int, body text)")
    table = copy.watch("t", "k")
    copy.load(table, [[str(k), "0", str(k) * (9 << 20)] for k in range(5)])
    copy.apply([Change(table, {"k": str(k)}, {"k": str(k + 10), "n": "1"}) for k in range(5)])
    summary = copy.rows("SELECT k, n, left(body, 1), length(body) FROM t ORDER BY 1")
    assert summary == [[k + 10, 1, str(k), 9 << 20] for k in range(5)]
    copy.load(table, [["1", "0", "x" * (17 << 20)]])
    copy.apply([Change(table, None, {"k": "2", "n": "0", "body": "x" * (40 << 20)})])
    copy.assert_unfit(r"\(k = '1'\) of public.t, with body = 'x", r"\(k = '2'\) of public.t, with body = 'x")
    copy.apply([Truncate((table,))])
    assert copy.rows("SELECT k FROM t") == []


# -- sequences and materialized views


@pytest.mark.long
@pytest.mark.parametrize("count", [3, 300])
def test_every_node_continues_the_sequences_where_the_source_has_left_them(copy, local_cluster, count):
    copy.define(";\n".join(["CREATE SCHEMA s", *[f"CREATE SEQUENCE s.q{number}" for number in range(count)]]))
    for _ in range(3):  # the leader now has a reservation
        copy.submit(mover_statement(copy.name, "SELECT nextval('s.q0')"))
    values = [SequenceValue("s", f"q{number}", 100 + number, number != 1) for number in range(count)]
    writing.set_sequences(copy.cluster, copy.name, values, copy.record.guard())
    copy.open()
    for step, node in enumerate(local_cluster.addresses):
        with local_cluster.client(node) as client:
            drawn = client.in_database(copy.name).execute(
                f"SELECT nextval('s.q0'), nextval('s.q1'), nextval('s.q{count - 1}')"
            )
            assert drawn.rows == [[101 + step, 101 + step, 100 + count + step]]
