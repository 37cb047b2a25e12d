"""A write is refused whenever PostgreSQL refuses it, and a row that is stored is never validated again."""

from __future__ import annotations

import io
import random

import pytest

from monitoring.server.backups.hidden import write_rows
from tests.nodes.sql.differential import DatabasePair, StoreClient, difference, gathered
from tests.support.backups import back_up, restore_from
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS
from txstore.protocol.requests import Request, Statement
from txstore.protocol.versions import SavedRows

pytestmark = pytest.mark.slow

LONG, HUGE = (random.Random(1).randbytes(size).hex() for size in (1_500, 10_000))  # they cannot be compressed
DEFAULTS = {
    "box": "(1,1),(0,0)", "box[]": "{(1,1),(0,0);(2,2),(0,0)}", "int[]": "[0:1]={1,NULL}", "text": "NULL",
    "text[]": "{}", "char(3)": "a", "bytea": r"\x00", "bool": "f", "real": "0.1", "float8": "-0", "float": "NaN",
    "numeric(4, 2)": "1", "date": "infinity", "time": "24:00", "timetz": "01:00+02", "interval": "-1 day 1s",
    "jsonb": r'{"a": "\\"}', "json": " null", "point": "(1,2)", "path": "[(0,0),(1,1)]", "line": "{1,2,3}",
    "inet": "::1", "bit(2)": "01", "money": "1000", "tsvector": "a:1 b", "int4multirange": "{[1,2)}",
    "int2vector": "1 2", '"char"': "", "timestamptz": "2020-01-01 00:00+02", "int8": str(-(2**63)), "varchar": "",
}  # fmt: skip


def common_sqlstate(databases: DatabasePair, sql: str, *params: object) -> str:
    """Returns the sqlstate that both have given."""
    theirs, ours = databases.query(sql, params)
    assert not difference(theirs, ours, is_ordered=False), sql
    return ours.error


def test_a_key_is_refused_if_it_is_too_long_for_postgresql(databases):
    databases.run("CREATE TABLE t (site int, url text, PRIMARY KEY (site, url))")
    insert = "INSERT INTO t VALUES (1, $1)"
    found = [common_sqlstate(databases, insert, key) for key in ("a", LONG, HUGE, LONG[:2_600], "x" * 9_000)]
    assert found == ["", "54000", "54000", "", ""]
    assert common_sqlstate(databases, f"INSERT INTO t VALUES (2, 'b'), (2, '' || '{LONG}')") == "54000"
    assert common_sqlstate(databases, "UPDATE t SET url = $1 WHERE url = 'a'", LONG) == "54000"
    assert databases.ours.is_pushed_down(insert, ["b"])


@pytest.mark.parametrize(
    "index",
    [
        long("CREATE INDEX ON t (id) INCLUDE (note)"),
        "CREATE INDEX ON t USING gin (string_to_array(note, ','))",
        long("CREATE INDEX ON t USING hash ((note::int::text))"),
        long("CREATE INDEX ON t USING brin (note)"),
        long("CREATE INDEX ON t USING brin (id) WHERE note::int > 0"),
        long("CREATE INDEX ON t USING gist (int4range(length(note), 9))"),
        long("CREATE INDEX ON t USING spgist (point(id, id)) INCLUDE (note)"),
        long("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id) INCLUDE (note)"),
    ],
)
def test_every_kind_of_index_validates_old_and_new_rows(databases, index):
    databases.run("CREATE TABLE t (id int PRIMARY KEY, hits int, note text)")
    databases.run("INSERT INTO t VALUES (1, 1, '1'), (2, 2, $1)", [HUGE])
    assert common_sqlstate(databases, index)
    databases.run("DELETE FROM t WHERE id = 2")
    databases.run(index)
    assert common_sqlstate(databases, "INSERT INTO t VALUES (2, 2, $1)", HUGE)
    assert common_sqlstate(databases, "UPDATE t SET note = $1 WHERE id = 1", HUGE)
    assert not common_sqlstate(databases, "SELECT id FROM t WHERE note::int::text = '1'")
    assert databases.ours.is_pushed_down("UPDATE t SET hits = 2 WHERE id = 1")


@pytest.mark.long
def test_a_hash_index_has_the_type_of_its_expression(databases):
    databases.run("CREATE TABLE t (id int PRIMARY KEY, mail text)")
    for key in ("lower(mail)", "id * 0.5", "id > 0", "ARRAY[id]", "mail::char(9)"):
        databases.run(f"CREATE INDEX ON t USING hash (({key}))")
    databases.run("INSERT INTO t VALUES (1, 'Ann')")
    assert not common_sqlstate(databases, "SELECT id FROM t WHERE lower(mail) = 'ann'")


def test_a_domain_validates_a_column_that_an_insert_omits(databases):
    databases.run("CREATE DOMAIN required AS int NOT NULL")
    databases.run("CREATE TABLE t (id int PRIMARY KEY, a required)")
    assert common_sqlstate(databases, "INSERT INTO t (id) VALUES (1)") == "23502"


@pytest.mark.long
def test_a_row_must_fit_on_a_page_of_postgresql(databases):
    databases.run(f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{n} uuid' for n in range(520))})")
    assert common_sqlstate(databases, f"INSERT INTO t VALUES (1{', $1' * 520})", "0" * 32) == "54000"
    databases.run(f"INSERT INTO t VALUES (1{', $1' * 500})", ["0" * 32])
    assert databases.ours.query("ALTER TABLE t ADD a name DEFAULT '', ADD b name DEFAULT ''").error == "54000"


def test_no_row_depends_on_an_object_that_may_be_dropped(store):
    store.execute("CREATE TABLE t (id int PRIMARY KEY, target regclass)")
    store.execute("INSERT INTO t VALUES (1, 'pg_class')")
    assert store.query("INSERT INTO t VALUES (2, 't')").error == "0A000"


def test_no_row_has_a_value_that_postgresql_cannot_read_back(store):
    store.execute("CREATE TABLE t (id int PRIMARY KEY, f regproc, o regoper[], tree pg_node_tree)")
    store.execute("INSERT INTO t VALUES (1, 'pi')")
    for sql in (
        "INSERT INTO t VALUES (2, 'abs(int)'::regprocedure)",
        "UPDATE t SET o = ARRAY['+(int,int)'::regoperator]",
        "UPDATE t SET tree = (SELECT ev_action FROM pg_rewrite LIMIT 1)",
        "ALTER TABLE t ALTER f TYPE regproc USING 'abs(int)'::regprocedure",
    ):
        assert store.query(sql).error == "0A000", sql


@pytest.mark.long
def test_a_constant_in_a_stored_definition_is_not_validated_again(databases):
    databases.run("CREATE DOMAIN future AS date NOT NULL CHECK ((VALUE > now()) IS TRUE)")
    databases.run("CREATE TABLE t (dates future[] DEFAULT '{2999-01-01}')")
    databases.run("CREATE TABLE u (id int, at date)")
    databases.run("ALTER TABLE u ADD CHECK (id >= cardinality('{2999-01-01}'::future[]))")
    databases.run("INSERT INTO u VALUES (1, '2001-01-01'), (2, NULL)")
    databases.run("INSERT INTO t DEFAULT VALUES")
    insert = "INSERT INTO t SELECT ARRAY[at] FROM u WHERE id = $1"
    assert [common_sqlstate(databases, insert, id) for id in (1, 2)] == ["23514", "23502"]
    databases.run("DROP TABLE t, u")


@pytest.mark.long
def test_older_rows_have_the_default_of_a_new_column_of_any_type(databases):
    databases.run("CREATE TABLE t (id int)")
    databases.run("INSERT INTO t VALUES (1)")
    added = [f"ADD c{n} {type} NOT NULL DEFAULT '{text}'" for n, (type, text) in enumerate(DEFAULTS.items())]
    databases.run(f"ALTER TABLE t {', '.join(added)}, ADD nothing text DEFAULT nullif('', '')")
    databases.run("INSERT INTO t VALUES (2)")
    assert not common_sqlstate(databases, "DELETE FROM t RETURNING t::text")


@pytest.fixture
def violating_rows(store: StoreClient) -> StoreClient:
    """Has a row that has aged, and that no index of PostgreSQL could hold, as older versions have accepted it."""
    schema = [
        "CREATE DOMAIN future AS date CHECK ((VALUE > now()) IS TRUE)",
        "CREATE DOMAIN required AS int NOT NULL DEFAULT 0",
        """CREATE TABLE t (url text PRIMARY KEY, id int UNIQUE, hits int CHECK (sign(hits) >= 0), note text, doc jsonb,
            due future DEFAULT 'infinity', a required, twice int GENERATED ALWAYS AS (2 * id) STORED,
            at date DEFAULT 'infinity' CHECK (at > clock_timestamp()), UNIQUE (doc) INCLUDE (note))""",
        "CREATE INDEX ON t USING brin ((note::int)) WHERE id > 0",
    ]
    store.client.execute_many([(sql, []) for sql in schema])
    row = {"url": LONG, "id": "1", "note": LONG, "doc": "1", "due": "2001-01-01", "a": None, "at": "2001-01-01"}
    write_rows(store.client, "t", SavedRows(list(row), [list(row.values())]))
    store.execute("INSERT INTO t (url, id) VALUES ('b', 2)")
    return store


def test_a_stored_row_can_be_read_changed_and_deleted(violating_rows):
    assert violating_rows.execute(gathered("SELECT url FROM t WHERE url = $1"), [LONG]).rows == [[LONG]]
    assert violating_rows.execute("UPDATE t SET at = 'infinity', hits = 1").row_count == 2
    assert violating_rows.execute("DELETE FROM t").row_count == 2


def test_new_values_are_validated_beside_a_row_that_would_not_pass(violating_rows):
    refused = {
        "hits = -1": "23514", "due = at - 1": "23514", "a = hits": "23502", "url = url || 'x'": "54000",
        "note = 'x'": "22P02", "doc = '1.0'": "23505", "id = 2, note = '1'": "23505", f"url = '{LONG}'": "23505",
    }  # fmt: skip
    assert {each: violating_rows.query(f"UPDATE t SET at = 'infinity', {each}").error for each in refused} == refused


@pytest.mark.long
def test_a_schema_change_validates_rows_only_by_what_it_adds(violating_rows):
    key = "ADD FOREIGN KEY (id) REFERENCES t (id)"
    changes = {
        "ALTER id SET NOT NULL": "", "ALTER hits TYPE bigint": "", key: "", "ADD n serial": "",
        "ADD CHECK (at > now())": "23514", f"{key}, ADD CHECK (at > now())": "23514", "ADD UNIQUE (note)": "54000",
        f"{key}, ADD late future": "23514",
    }  # fmt: skip
    assert {each: violating_rows.query(f"ALTER TABLE t {each}").error for each in changes} == changes


def test_a_stored_row_can_be_backed_up_and_restored(violating_rows, tmp_path):
    violating_rows.execute("ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES t (id)")
    before = violating_rows.execute("SELECT * FROM t ORDER BY id").rows
    backup = back_up(violating_rows.client, tmp_path)
    violating_rows.clear()
    restore_from(violating_rows.client, backup)
    assert violating_rows.execute("SELECT * FROM t ORDER BY id").rows == before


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
    backup = back_up(store.client, tmp_path)
    store.clear()
    restore_from(store.client, backup)
    store.execute("ALTER TABLE t ADD more int")
    assert store.query("INSERT INTO t (id, query, dates) VALUES (2, 'a', NULL)").error == "23505"
    assert store.query("ALTER TABLE t FORCE ROW LEVEL SECURITY").error == "0A000"
    assert store.execute("DELETE FROM t RETURNING id, (SELECT max(mark) FROM v)").rows == [[1, "y"]]


def test_a_backup_keeps_trailing_spaces_unless_a_length_restores_them(store):
    """Older backups lack the padding, and a restore compares its own text with theirs."""
    domains = [f"CREATE DOMAIN {each}" for each in ("a bpchar", "aa a", "aaa aa", "b char(3)", "bb b")]
    store.client.execute_many([(sql, []) for sql in [*domains, "CREATE TABLE t (a aaa, b bb, c bpchar, d char(3))"]])
    store.execute("INSERT INTO t VALUES ('x ', 'x ', 'x ', 'x ')")
    store.client.unload("t", file := io.BytesIO(), "jsonl")
    assert file.getvalue() == b'{"a":"x ","b":"x","c":"x ","d":"x"}\n'


@pytest.mark.long
@pytest.mark.parametrize("target", ["(owner) WHERE state = {}", "(owner, coalesce(state, {}))"])
def test_on_conflict_finds_its_index_by_the_values_of_parameters(databases, target):
    databases.run("CREATE TABLE t (owner int, state text, hits int)")
    databases.run(f"CREATE UNIQUE INDEX ON t {target.format(repr('open'))}")
    for action in ("NOTHING", "UPDATE SET hits = t.hits + $2"):
        sql = f"INSERT INTO t VALUES (1, 'open', $2) ON CONFLICT {target.format('$1')} DO {action} RETURNING *"
        assert [common_sqlstate(databases, sql, state, 1) for state in ("open", "open", "closed")] == ["", "", "42P10"]
