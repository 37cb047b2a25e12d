"""The way back gives the source every commit of the store, and `verify` finds each row that differs."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from monitoring.server.backups import dump
from monitoring.server.moving import reading, verify, way_back
from monitoring.server.moving.changes import SequenceValue
from monitoring.server.moving.errors import Diverged, SchemaChanged
from monitoring.server.moving.source.snapshots import open_snapshot
from tests.e2e.moving.twins import NAME, Twins, twin_databases
from tests.support.cluster import running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import ConstraintViolation, SnapshotTooOld

SHOP = [
    'CREATE SCHEMA "Back Office"',
    # The body lacks a schema, so it works only under the application's search path.
    "CREATE FUNCTION limit_of() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 1000000'",
    "CREATE FUNCTION is_sane(n int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n < limit_of(); END'",
    """CREATE TABLE accounts (id int PRIMARY KEY, code int UNIQUE, balance int CHECK (is_sane(balance)),
        doubled int GENERATED ALWAYS AS (balance * 2) STORED)""",
    """CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        account int REFERENCES accounts ON DELETE CASCADE ON UPDATE CASCADE)""",
    "CREATE TABLE prices (amount numeric PRIMARY KEY, copies int)",  # the store gives it a hidden key
    'CREATE TABLE "Back Office"."log %s" (target text, fields json)',
    """CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO "Back Office"."log %s" VALUES (TG_NAME, '{}'); RETURN NULL; END $$""",
    *[
        f"CREATE TRIGGER {name} AFTER INSERT OR UPDATE OR DELETE ON accounts FOR EACH ROW EXECUTE FUNCTION note()"
        for name in ("usual", "eager", "of_replicas")
    ],
    "ALTER TABLE accounts ENABLE ALWAYS TRIGGER eager",
    "ALTER TABLE accounts ENABLE REPLICA TRIGGER of_replicas",
    "INSERT INTO accounts SELECT n, n, 100 FROM generate_series(1, 8) AS n",
    "INSERT INTO prices SELECT n, 0 FROM generate_series(1, 8) AS n",
]
NOTES = [
    "CREATE TABLE notes (id int PRIMARY KEY, body text, size int GENERATED ALWAYS AS (length(body)) STORED)",
    "CREATE TABLE tags (tag text, weight numeric)",
    "INSERT INTO notes SELECT n, 'note ' || n FROM generate_series(1, 50) AS n",
    "INSERT INTO tags VALUES ('a', 1.0), ('a', 1.0), ('a', 1.00), (NULL, NULL), ('', NULL)",
]
VALUES = {
    "boolean": ["true", "false"],
    "smallint": ["-32768"],
    "bigint": ["9223372036854775807"],
    "real": ["0.1", "-0", "NaN", "3.4028235e38", "1e-45"],
    "double precision": ["0.1", "-0", "NaN", "-Infinity", "5e-324", "1e15"],
    "numeric": ["1.0", "1.00", "NaN", "1e30", "-Infinity"],
    "numeric(8, 3)": ["1.5"],
    "money": ["12.34"],
    "text": ["", "NULL", 'a "b", (c) \\ \\N \t\r\n ü 🙂', " "],
    "varchar(5)": ["abc  "],
    "char(4)": ["ab"],
    '"char"': ["x"],
    "name": ["Ada"],
    "bytea": ["\\x", "\\x00ff5c22"],
    "uuid": ["A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11"],
    "date": ["0001-01-01", "9999-12-31", "infinity"],
    "time": ["24:00:00", "01:02:03.450"],
    "timetz": ["01:02:03+05:30"],
    "timestamp": ["2020-02-29 01:02:03.000100", "-infinity"],
    "timestamptz": ["2020-06-01 12:00:00.5+02", "0001-01-01 00:00:00+00"],
    "interval": ["1 mon -2 days 03:04:05.6", "24 hours", "1 day"],
    "bit(3)": ["101"],
    "varbit": ["", "10"],
    "json": ['{"b": 1,  "a": [1.0], "b": "\\u00fc"}', "null"],
    "jsonb": ['{"b": 1.50, "aa": "\\n"}', "null"],
    "jsonpath": ["$.a[*] ? (@ > 1)"],
    "xml": ["<a b='1'>c</a>", "text"],
    "inet": ["10.0.0.1/8", "::1"],
    "cidr": ["10.0.0.0/8"],
    "macaddr": ["08-00-2B-01-02-03"],
    "macaddr8": ["08:00:2b:01:02:03:04:05"],
    "point": ["(0.1,1e300)"],
    "line": ["{1,2,3}"],
    "lseg": ["[(0,0),(1,1)]"],
    "box": ["(0,0),(1,1)"],
    "path": ["[(0,0),(1,1)]"],
    "polygon": ["((0,0),(1,1),(1,0))"],
    "circle": ["<(0,0),1>"],
    "tsvector": ["a:1A 'b c':2"],
    "tsquery": ["a & !b"],
    "pg_lsn": ["16/B374D848"],
    "oid": ["4294967295"],
    "int4range": ["[1,3]", "empty"],
    "tstzrange": ["[2020-01-01 00:00+02,)"],
    "nummultirange": ["{[1.0,2.50)}"],
    "int[]": ["{}", "{{1,NULL},{3,4}}", "[0:1]={1,2}"],
    "text[]": ['{"NULL",NULL,"a\\"b\\\\",""}'],
    "boolean[]": ["{t,f}"],
    "real[]": ["{0.1,NaN,-0}"],
    "double precision[]": ["{0.1,Infinity,NaN}"],
    "bytea[]": ['{"\\\\x00"}'],
    "date[]": ["{2020-01-01}"],
    "timestamptz[]": ['{"2020-01-01 00:00+02"}'],
    "jsonb[]": ['{"{\\"a\\": 1}"}'],
    "box[]": ["{(1,1),(0,0);(2,2),(0,0)}"],
    "mood": ["so so"],
    "mood[]": ['{"so so",fine}'],
    "positive": ["7"],
    "pair": ['(t,"a ""b""")', "(,)"],
    "citext": ["Ada", "ADA"],
    "hstore": ["b=>1, a=>NULL"],
    "ltree": ["a.b"],
}


@pytest.fixture
def twins(client: Cluster, postgres: str) -> Iterator[Twins]:
    with twin_databases(client, postgres) as databases:
        yield databases


def random_transaction(rng: random.Random) -> list[str]:
    one, other = rng.sample(range(1, 13), 2)
    return rng.choice(
        [
            [f"INSERT INTO accounts VALUES ({one}, {rng.randrange(100, 10**6)}, 0) ON CONFLICT DO NOTHING"],
            [f"UPDATE accounts SET balance = balance + 1 WHERE id IN ({one}, {other})"],
            [f"UPDATE accounts SET id = {other} WHERE id = {one}"],
            [f"DELETE FROM accounts WHERE id = {one}"],
            [f"INSERT INTO orders (account) SELECT id FROM accounts WHERE id <= {one}"],
            [
                f"UPDATE accounts SET code = -code WHERE code IN ({one}, {other})",
                f"UPDATE accounts SET code = {one + other} + code WHERE code < 0",
            ],
            [
                f"UPDATE prices SET amount = -amount WHERE amount IN ({one}, {other})",
                f"UPDATE prices SET amount = {one + other} + amount, copies = copies + 1 WHERE amount < 0",
            ],
            [f"DELETE FROM prices WHERE amount = {one}", f"INSERT INTO prices VALUES ({one}.0, {other})"],
            [f"""INSERT INTO "Back Office"."log %s" SELECT '{one % 3}', '[]' FROM generate_series(1, {other})"""],
            [f"""UPDATE "Back Office"."log %s" SET target = '{other % 3}' WHERE target = '{one % 3}'"""],
            ["""DELETE FROM "Back Office"."log %s" WHERE target = 'usual'"""],
        ]
    )


@pytest.mark.smoke
@pytest.mark.parametrize("count", [20, pytest.param(400, marks=pytest.mark.long)])
def test_the_source_gets_each_commit_once_and_fires_no_trigger(twins: Twins, seed: int, count: int) -> None:
    rng = random.Random(seed)
    twins.create(SHOP)
    triggers = "SELECT tgname, tgenabled FROM pg_trigger ORDER BY 1"
    enabled = twins.at_source(triggers)
    movers = [twins.way_back(), twins.way_back()]  # each finds that the other has moved the position
    for _ in range(count // 10):
        timestamps = []
        for _ in range(10):
            with suppress(ConstraintViolation):
                twins.commit(*random_transaction(rng))
            timestamps.append(dump.now(twins.cluster))
        until = rng.choice(timestamps)
        assert rng.choice(movers).catch_up(until) == until
        twins.assert_equal(until)
    assert twins.way_back().catch_up(1) == twins.position()
    movers[0].catch_up()
    twins.assert_equal()
    assert twins.at_source(triggers) == enabled


@pytest.mark.long
def test_all_types_come_back_and_compare_as_equal(twins: Twins) -> None:
    columns = ", ".join(f"c{number} {type}" for number, type in enumerate(VALUES))
    twins.create(
        [
            *(f"CREATE EXTENSION {extension}" for extension in ("citext", "hstore", "ltree")),
            "CREATE TYPE mood AS ENUM ('so so', 'fine')",
            "CREATE TYPE pair AS (flag boolean, label text)",
            "CREATE DOMAIN positive AS int CHECK (VALUE > 0)",
            f"CREATE TABLE keyless (id int, {columns})",
            """CREATE TABLE odd_keys (path ltree, email citext, mood mood, list int[], code varchar(3), pair pair,
                n int, twice int GENERATED ALWAYS AS (n * 2) VIRTUAL,
                PRIMARY KEY (path, email, mood, list, code, pair))""",
            "CREATE TABLE bare ()",
        ]
    )
    rows = [
        ", ".join(f"$v${values[id]}$v$" if id < len(values) else "NULL" for values in VALUES.values())
        for id in range(7)
    ]
    mover = twins.way_back()
    twins.commit(
        f"INSERT INTO keyless VALUES {', '.join(f'({id}, {row})' for id, row in enumerate(rows))}",
        "INSERT INTO odd_keys VALUES ('a.b', 'Ada', 'fine', '{1}', 'x', '(t,a)', 1)",
        "INSERT INTO bare SELECT FROM generate_series(1, 3)",
    )
    mover.catch_up()
    twins.assert_equal()
    twins.commit("UPDATE keyless SET id = id + 1", "UPDATE odd_keys SET n = 2, email = 'ADA'", "DELETE FROM bare")
    twins.commit("INSERT INTO bare DEFAULT VALUES")
    mover.catch_up()
    twins.assert_equal()
    assert twins.compare().lines()[-1] == "Both sides are equal: 3 tables, 9 rows."

    versions = twins.at_source("SELECT ctid, xmin FROM keyless ORDER BY id")
    way_back.begin(twins.conn, NAME, way_back.NO_POSITION)
    twins.way_back().catch_up()
    assert twins.at_source("SELECT ctid, xmin FROM keyless ORDER BY id") == versions, "equal rows were written again"


@pytest.mark.long
def test_a_truncate_comes_back_without_waiting_for_readers(twins: Twins) -> None:
    orders = "CREATE TABLE orders (id serial PRIMARY KEY, note int REFERENCES notes)"
    twins.create([*NOTES, orders, "INSERT INTO orders (note) VALUES (1), (2)"])
    mover = twins.way_back()
    mover.catch_up()
    twins.commit("UPDATE notes SET body = 'before'")
    twins.commit("TRUNCATE notes, tags RESTART IDENTITY CASCADE", "INSERT INTO notes VALUES (2, 'within')")
    twins.commit("INSERT INTO orders (note) VALUES (2)")
    with open_snapshot(twins.source) as reader:
        assert reader.execute("SELECT count(*) FROM public.notes").fetchall() == [(50,)]
        mover.catch_up()
        assert reader.execute("SELECT count(*) FROM public.orders").fetchall() == [(2,)]
    twins.assert_equal()
    twins.commit("CREATE INDEX ON notes (body)", "GRANT SELECT ON notes TO PUBLIC", "UPDATE notes SET body = 'after'")
    twins.commit("CREATE MATERIALIZED VIEW bodies AS SELECT body FROM notes")
    mover.catch_up()
    assert twins.at_source("SELECT * FROM notes") == [(2, "after", 5)]

    twins.commit('CREATE SCHEMA "a.b"', 'CREATE SEQUENCE "a.b"."Unused ""one""" START 7', "CREATE SEQUENCE busy")
    drawn = [twins.store.execute("SELECT nextval('busy')").rows[0][0] for _ in range(3)]
    unused, busy, serial = reading.read_sequences(twins.cluster, twins.database)
    assert unused == SequenceValue("a.b", 'Unused "one"', 7, False)
    assert serial == SequenceValue("public", "orders_id_seq", 1, True)
    assert busy.is_called
    assert max(drawn) <= busy.last_value <= max(drawn) + 48


@pytest.mark.long
def test_what_does_not_fit_stops_the_way_back_and_changes_nothing(
    twins: Twins, monkeypatch: pytest.MonkeyPatch
) -> None:
    twins.create(NOTES)
    mover = twins.way_back()
    position = twins.position()
    monkeypatch.setattr(way_back, "SAVE_EVERY_S", 3_600)
    assert mover.catch_up() > position
    assert twins.position() == position, "an idle way back has written to the source"
    monkeypatch.setattr(way_back, "SAVE_EVERY_S", 0)
    position = mover.catch_up()
    assert twins.position() == position

    twins.commit("UPDATE notes SET body = 'new' WHERE id < 3", "INSERT INTO notes VALUES (99, '')", "DELETE FROM tags")
    for damage, repair, error, message in [
        ("DELETE FROM notes WHERE id = 1", "INSERT INTO notes VALUES (1)", Diverged, "lacks 1 of .* public.notes"),
        ("INSERT INTO notes VALUES (99)", "DELETE FROM notes WHERE id = 99", Diverged, r"\(id\)=\(99\) already exists"),
        ("UPDATE tags SET tag = 'b' WHERE tag = ''", "UPDATE tags SET tag = '' WHERE tag = 'b'", Diverged, "tags"),
        ("ALTER TABLE tags ADD extra int", "ALTER TABLE tags DROP extra", SchemaChanged, "columns in public.tags"),
    ]:
        twins.application.execute(damage)
        with pytest.raises(error, match=message):
            mover.catch_up()
        assert twins.position() == position
        assert twins.at_source("SELECT body FROM notes WHERE id = 2") == [("note 2",)]
        twins.application.execute(repair)
    mover.catch_up()
    twins.assert_equal()

    for change, reversal, message in [
        ("CREATE TABLE extra (id int)", "DROP TABLE extra", "only one side has public.extra"),
        ("ALTER TABLE tags ALTER weight TYPE real", "ALTER TABLE tags ALTER weight TYPE numeric", "public.tags"),
    ]:
        twins.commit(change)
        with pytest.raises(SchemaChanged, match=message):
            mover.catch_up()
        twins.commit(reversal)
    twins.commit("INSERT INTO tags VALUES ('late', 1)")
    mover.catch_up()
    twins.assert_equal()


@pytest.mark.long
def test_verify_names_the_falsified_rows_and_a_replacement_repairs_them(twins: Twins) -> None:
    twins.create(NOTES)
    assert twins.compare().is_equal
    twins.application.execute(r"""
        UPDATE notes SET body = E'\x1b[2K\n' WHERE id = 7; DELETE FROM notes WHERE id = 8;
        INSERT INTO notes VALUES (77); UPDATE tags SET weight = 1.0 WHERE tag = 'a'""")
    comparison = twins.compare()
    assert not comparison.is_equal
    assert comparison.lines() == [
        "public.notes: DIFFERENT, 50 rows at the source and 50 in the store",
        r"  (id = '7'): body is '\x1b[2K\n' at the source and 'note 7' in the store; "
        "size is '5' at the source and '6' in the store",
        "  (id = '77'): the store lacks it",
        "  (id = '8'): the source lacks it",
        "public.tags: DIFFERENT, 5 rows at the source and 5 in the store",
        "  (tag = 'a', weight = '1.0'): the source has it 3 times, and the store 2 times",
        "  (tag = 'a', weight = '1.00'): the source has it 0 times, and the store 1 time",
        "The schema: equal",
        "The two sides differ in 2 of 2 tables.",
    ]
    twins.application.execute("UPDATE notes SET body = repeat('x', 1000)")
    lines = twins.compare().tables[0].lines()
    assert lines[verify.MAX_NAMED_ROWS + 1 :] == ["  and at least 31 other rows"]
    assert max(map(len, lines)) < 250

    way_back.begin(twins.conn, NAME, way_back.NO_POSITION)
    twins.way_back().catch_up()
    twins.assert_equal()

    def truncate_meanwhile(step: str, rows: int) -> None:
        if step == "comparing public.tags in the source":
            twins.application.execute("SET lock_timeout = '30s'; TRUNCATE notes, tags")

    comparison = twins.compare(truncate_meanwhile)
    assert not comparison.is_equal
    assert comparison.lines() == [
        "public.notes: equal, 50 rows",
        "public.tags: not compared, because the source has truncated or rewritten it meanwhile: verify again",
        "The schema: equal",
        "1 of 2 tables could not be compared.",
    ]


@pytest.mark.long
def test_large_transactions_and_values_come_back_across_splits(postgres: str, tmp_path: Path) -> None:
    class Cancelled(Exception):
        pass

    def cancel(step: str, rows: int) -> None:
        if rows:
            raise Cancelled

    with (
        running_cluster(tmp_path, nodes=1, shards=1, replicas=1) as node,
        node.client() as client,
        twin_databases(client, postgres) as twins,
    ):
        twins.create(NOTES)
        mover = twins.way_back()
        with twins.store.transaction() as txn:
            txn.execute("INSERT INTO tags SELECT n % 5000, 1 FROM generate_series(1, 12000) AS n")
            txn.execute("UPDATE tags SET weight = 3 WHERE weight = 1")
            mover.catch_up()  # the position is now above the spilled rows, and below their commit
        mover.catch_up()
        twins.assert_equal()
        twins.commit("UPDATE tags SET weight = 4")
        for id in range(1, 5):
            twins.commit(f"UPDATE notes SET body = repeat('\"\\', 400000) WHERE id = {id}")
        node.split("s1")
        mover.catch_up()
        twins.commit("UPDATE tags SET weight = 2")
        with ThreadPoolExecutor() as threads:
            split = threads.submit(node.split, "s2")
            while not split.done():
                twins.commit("INSERT INTO tags SELECT 'split', n FROM generate_series(1, 9) AS n")
                mover.catch_up()
            split.result()
        mover.catch_up()
        assert twins.compare().is_equal
        with pytest.raises(Cancelled):
            twins.compare(cancel)
        twins.commit("TRUNCATE tags")
        mover.catch_up()
        twins.assert_equal()


@pytest.mark.long
def test_expired_history_is_replaced_and_verify_keeps_its_own(postgres: str, tmp_path: Path) -> None:
    def has_expired(ts: int) -> bool:
        """A feed does not hold the history back."""
        client.execute("UPDATE clock SET n = n + 1")
        with suppress(SnapshotTooOld):
            client.changes("clock", after=ts)
            return False
        return True

    def linger(step: str, rows: int) -> None:
        """Lets several times as long pass as the history is kept."""
        deadline = time.monotonic() + 9
        while step == "comparing public.tags in the source" and time.monotonic() < deadline:
            client.execute("UPDATE clock SET n = n + 1")
            time.sleep(0.1)

    short = {"history_kept_ms": 3_000, "watermark_every_ms": 200}
    with (
        running_cluster(tmp_path, short, nodes=1, shards=1, replicas=1) as node,
        node.client() as client,
        twin_databases(client, postgres) as twins,
    ):
        client.execute("CREATE TABLE clock AS SELECT 0 AS n")
        twins.create(NOTES)
        twins.commit("DELETE FROM notes WHERE id < 9", "UPDATE notes SET body = 'new' WHERE id > 40")
        lost = twins.commit("INSERT INTO tags SELECT * FROM tags")
        eventually(lambda: has_expired(lost))
        assert twins.way_back().catch_up(lost) > lost
        twins.assert_equal()
        assert twins.compare(linger).is_equal
