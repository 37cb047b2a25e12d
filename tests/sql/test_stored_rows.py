"""A write is refused whenever PostgreSQL refuses it, and a row that is stored is never judged again."""

from __future__ import annotations

import io
import random

import pytest

from tests.sql.both import Both, Store, difference, gathered
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS
from txstore.protocol.requests import Request, Statement
from txstore.server.backups.jobs import Jobs
from txstore.server.backups.restoring import restore
from txstore.server.backups.saving import back_up

LONG, HUGE = (random.Random(1).randbytes(size).hex() for size in (1_500, 10_000))  # they cannot be compressed
DEFAULTS = {
    "box": "(1,1),(0,0)", "box[]": "{(1,1),(0,0);(2,2),(0,0)}", "int[]": "[0:1]={1,NULL}", "text": "NULL",
    "text[]": "{}", "char(3)": "a", "bytea": r"\x00", "bool": "f", "real": "0.1", "float8": "-0", "float": "NaN",
    "numeric(4, 2)": "1", "date": "infinity", "time": "24:00", "timetz": "01:00+02", "interval": "-1 day 1s",
    "jsonb": r'{"a": "\\"}', "json": " null", "point": "(1,2)", "path": "[(0,0),(1,1)]", "line": "{1,2,3}",
    "inet": "::1", "bit(2)": "01", "money": "1000", "tsvector": "a:1 b", "int4multirange": "{[1,2)}",
    "int2vector": "1 2", '"char"': "", "timestamptz": "2020-01-01 00:00+02", "int8": str(-(2**63)), "varchar": "",
}  # fmt: skip


def agreed(sides: Both, sql: str, *params: object) -> str:
    """Returns the sqlstate that both have given."""
    theirs, ours = sides.ask(sql, params)
    assert not difference(theirs, ours, is_ordered=False), sql
    return ours.error


def test_a_key_is_refused_if_it_is_too_long_for_postgresql(sides):
    sides.run("CREATE TABLE t (site int, url text, PRIMARY KEY (site, url))")
    insert = "INSERT INTO t VALUES (1, $1)"
    found = [agreed(sides, insert, key) for key in ("a", LONG, HUGE, LONG[:2_600], "x" * 9_000)]
    assert found == ["", "54000", "54000", "", ""]
    assert agreed(sides, f"INSERT INTO t VALUES (2, 'b'), (2, '' || '{LONG}')") == "54000"
    assert agreed(sides, "UPDATE t SET url = $1 WHERE url = 'a'", LONG) == "54000"
    assert sides.ours.is_fast(insert, ["b"])


@pytest.mark.parametrize(
    "index",
    [
        "CREATE INDEX ON t (id) INCLUDE (note)",
        "CREATE INDEX ON t USING gin (string_to_array(note, ','))",
        "CREATE INDEX ON t USING hash ((note::int::text))",
        long("CREATE INDEX ON t USING brin (note)"),
        long("CREATE INDEX ON t USING brin (id) WHERE note::int > 0"),
        long("CREATE INDEX ON t USING gist (int4range(length(note), 9))"),
        long("CREATE INDEX ON t USING spgist (point(id, id)) INCLUDE (note)"),
        long("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id) INCLUDE (note)"),
    ],
)
def test_every_kind_of_index_judges_old_and_new_rows(sides, index):
    sides.run("CREATE TABLE t (id int PRIMARY KEY, hits int, note text)")
    sides.run("INSERT INTO t VALUES (1, 1, '1'), (2, 2, $1)", [HUGE])
    assert agreed(sides, index)
    sides.run("DELETE FROM t WHERE id = 2")
    sides.run(index)
    assert agreed(sides, "INSERT INTO t VALUES (2, 2, $1)", HUGE)
    assert agreed(sides, "UPDATE t SET note = $1 WHERE id = 1", HUGE)
    assert not agreed(sides, "SELECT id FROM t WHERE note::int::text = '1'")
    assert sides.ours.is_fast("UPDATE t SET hits = 2 WHERE id = 1")


def test_a_hash_index_has_the_type_of_its_expression(sides):
    sides.run("CREATE TABLE t (id int PRIMARY KEY, mail text)")
    for key in ("lower(mail)", "id * 0.5", "id > 0", "ARRAY[id]", "mail::char(9)"):
        sides.run(f"CREATE INDEX ON t USING hash (({key}))")
    sides.run("INSERT INTO t VALUES (1, 'Ann')")
    assert not agreed(sides, "SELECT id FROM t WHERE lower(mail) = 'ann'")


def test_a_domain_judges_a_column_that_an_insert_omits(sides):
    sides.run("CREATE DOMAIN required AS int NOT NULL")
    sides.run("CREATE TABLE t (id int PRIMARY KEY, a required)")
    assert agreed(sides, "INSERT INTO t (id) VALUES (1)") == "23502"


def test_a_row_must_fit_on_a_page_of_postgresql(sides):
    sides.run(f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{n} uuid' for n in range(520))})")
    assert agreed(sides, f"INSERT INTO t VALUES (1{', $1' * 520})", "0" * 32) == "54000"
    sides.run(f"INSERT INTO t VALUES (1{', $1' * 500})", ["0" * 32])
    assert sides.ours.ask("ALTER TABLE t ADD a name DEFAULT '', ADD b name DEFAULT ''").error == "54000"


def test_no_row_depends_on_an_object_that_may_be_dropped(store):
    store.execute("CREATE TABLE t (id int PRIMARY KEY, target regclass)")
    store.execute("INSERT INTO t VALUES (1, 'pg_class')")
    assert store.ask("INSERT INTO t VALUES (2, 't')").error == "0A000"


def test_no_row_has_a_value_that_postgresql_cannot_read_back(store):
    store.execute("CREATE TABLE t (id int PRIMARY KEY, f regproc, o regoper[], tree pg_node_tree)")
    store.execute("INSERT INTO t VALUES (1, 'pi')")
    for sql in (
        "INSERT INTO t VALUES (2, 'abs(int)'::regprocedure)",
        "UPDATE t SET o = ARRAY['+(int,int)'::regoperator]",
        "UPDATE t SET tree = (SELECT ev_action FROM pg_rewrite LIMIT 1)",
        "ALTER TABLE t ALTER f TYPE regproc USING 'abs(int)'::regprocedure",
    ):
        assert store.ask(sql).error == "0A000", sql


def test_a_constant_in_a_stored_definition_is_not_judged_again(sides):
    sides.run("CREATE DOMAIN future AS date NOT NULL CHECK ((VALUE > now()) IS TRUE)")
    sides.run("CREATE TABLE t (dates future[] DEFAULT '{2999-01-01}')")
    sides.run("CREATE TABLE u (id int, at date)")
    sides.run("CREATE INDEX ON u (id) WHERE id > cardinality('{2999-01-01}'::future[])")
    sides.run("INSERT INTO u VALUES (1, '2001-01-01'), (2, NULL)")
    sides.run("INSERT INTO t DEFAULT VALUES")
    insert = "INSERT INTO t SELECT ARRAY[at] FROM u WHERE id = $1"
    assert [agreed(sides, insert, id) for id in (1, 2)] == ["23514", "23502"]
    sides.run("DROP TABLE t, u")


def test_older_rows_have_the_default_of_a_new_column_of_any_type(sides):
    sides.run("CREATE TABLE t (id int)")
    sides.run("INSERT INTO t VALUES (1)")
    added = [f"ADD c{n} {type} NOT NULL DEFAULT '{text}'" for n, (type, text) in enumerate(DEFAULTS.items())]
    sides.run(f"ALTER TABLE t {', '.join(added)}, ADD nothing text DEFAULT nullif('', '')")
    sides.run("INSERT INTO t VALUES (2)")
    assert not agreed(sides, "DELETE FROM t RETURNING t::text")


@pytest.fixture
def misfits(store: Store) -> Store:
    """Has a row that has aged, and that no index of PostgreSQL could hold, as older versions have accepted it."""
    schema = [
        "CREATE DOMAIN future AS date CHECK ((VALUE > now()) IS TRUE)",
        "CREATE DOMAIN required AS int NOT NULL DEFAULT 0",
        """CREATE TABLE t (url text PRIMARY KEY, id int UNIQUE, hits int CHECK (sign(hits) >= 0), note text, doc jsonb,
            due future DEFAULT 'infinity', a required, twice int GENERATED ALWAYS AS (2 * id) STORED,
            at date DEFAULT 'infinity' CHECK (at > clock_timestamp()), UNIQUE (doc) INCLUDE (note))""",
        "CREATE INDEX ON t USING gin ((ARRAY[note::int])) WHERE id > 0",
    ]
    store.client.execute_many([(sql, []) for sql in schema])
    row = {"url": LONG, "id": 1, "note": LONG, "doc": "1", "due": "2001-01-01", "a": None, "at": "2001-01-01"}
    store.client.load("t", [row], is_restore=True)
    store.execute("INSERT INTO t (url, id) VALUES ('b', 2)")
    return store


def test_a_stored_row_can_be_read_changed_and_deleted(misfits):
    assert misfits.execute(gathered("SELECT url FROM t WHERE url = $1"), [LONG]).rows == [[LONG]]
    assert misfits.execute("UPDATE t SET at = 'infinity', hits = 1").row_count == 2
    assert misfits.execute("DELETE FROM t").row_count == 2


def test_new_values_are_judged_beside_a_row_that_would_not_pass(misfits):
    refused = {
        "hits = -1": "23514", "due = at - 1": "23514", "a = hits": "23502", "url = url || 'x'": "54000",
        "note = 'x'": "22P02", "doc = '1.0'": "23505", "id = 2, note = '1'": "23505", f"url = '{LONG}'": "23505",
    }  # fmt: skip
    assert {each: misfits.ask(f"UPDATE t SET at = 'infinity', {each}").error for each in refused} == refused


def test_a_schema_change_judges_rows_only_by_what_it_adds(misfits):
    key = "ADD FOREIGN KEY (id) REFERENCES t (id)"
    changes = {
        "ALTER id SET NOT NULL": "", "ALTER hits TYPE bigint": "", key: "", "ADD n serial": "",
        "ADD CHECK (at > now())": "23514", f"{key}, ADD CHECK (at > now())": "23514", "ADD UNIQUE (note)": "54000",
        f"{key}, ADD late future": "23514",
    }  # fmt: skip
    assert {each: misfits.ask(f"ALTER TABLE t {each}").error for each in changes} == changes


def test_a_stored_row_can_be_backed_up_and_restored(misfits, tmp_path):
    misfits.execute("ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES t (id)")
    before, jobs = misfits.execute("SELECT * FROM t ORDER BY id").rows, Jobs(1)
    backup, _ = back_up(misfits.client, tmp_path, jobs)
    misfits.clear()
    restore(misfits.client, backup, jobs)
    assert misfits.execute("SELECT * FROM t ORDER BY id").rows == before


def test_a_definition_that_is_refused_by_now_can_be_restored_and_changed(store, tmp_path):
    schema = [
        "CREATE SEQUENCE s",
        "CREATE DOMAIN future AS date CHECK (VALUE > now())",
        """CREATE TABLE t (id int CHECK (nextval('s') > 0), own oid GENERATED ALWAYS AS (tableoid) STORED,
            query tsquery UNIQUE DEFERRABLE, dates future[] DEFAULT '{2001-01-01}')""",
        """CREATE VIEW v AS WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n FROM r)
            CYCLE n SET mark TO 'y' DEFAULT 'n' USING path SELECT mark FROM r""",
    ]
    for sql in schema:
        store.client.submit(Request([Statement(sql, is_restore=True)], TIMEOUT_MS))
    store.execute("INSERT INTO t (id, query, dates) VALUES (1, 'a', NULL)")
    backup, _ = back_up(store.client, tmp_path, Jobs(1))
    store.clear()
    restore(store.client, backup, Jobs(1))
    store.execute("ALTER TABLE t ADD more int")
    assert store.ask("INSERT INTO t (id, query, dates) VALUES (2, 'a', NULL)").error == "23505"
    assert store.ask("ALTER TABLE t REPLICA IDENTITY FULL").error == "0A000"
    assert store.execute("DELETE FROM t RETURNING id, (SELECT max(mark) FROM v)").rows == [[1, "y"]]


def test_a_backup_keeps_trailing_spaces_unless_a_length_restores_them(store):
    """Older backups lack the padding, and a restore compares its own text with theirs."""
    domains = [f"CREATE DOMAIN {each}" for each in ("a bpchar", "aa a", "aaa aa", "b char(3)", "bb b")]
    store.client.execute_many([(sql, []) for sql in [*domains, "CREATE TABLE t (a aaa, b bb, c bpchar, d char(3))"]])
    store.execute("INSERT INTO t VALUES ('x ', 'x ', 'x ', 'x ')")
    store.client.unload("t", file := io.BytesIO(), "jsonl")
    assert file.getvalue() == b'{"a":"x ","b":"x","c":"x ","d":"x"}\n'


@pytest.mark.parametrize("target", ["(owner) WHERE state = {}", "(owner, coalesce(state, {}))"])
def test_on_conflict_finds_its_index_by_the_values_of_parameters(sides, target):
    sides.run("CREATE TABLE t (owner int, state text, hits int)")
    sides.run(f"CREATE UNIQUE INDEX ON t {target.format(repr('open'))}")
    for action in ("NOTHING", "UPDATE SET hits = t.hits + $2"):
        sql = f"INSERT INTO t VALUES (1, 'open', $2) ON CONFLICT {target.format('$1')} DO {action} RETURNING *"
        assert [agreed(sides, sql, state, 1) for state in ("open", "open", "closed")] == ["", "", "42P10"]
