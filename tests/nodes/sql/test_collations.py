"""Tests what the scripts cannot: how folded keys are found, and that they survive. It also covers missing parts."""

from __future__ import annotations

import sys

import pytest
from msgspec.structs import replace

from nodes.sql.schema import Change
from nodes.sql.values import cases, collations
from tests.nodes.sql import differential
from tests.nodes.sql.differential import StoreClient
from tests.support import embedded_postgres
from tests.support.backups import back_up, restore_from
from tests.support.waiting import TIMEOUT_MS, eventually
from txstore.errors import StoreError
from txstore.protocol.database_commands import set_locale_sql
from txstore.protocol.requests import Request, Statement

SCHEMA = (
    "CREATE EXTENSION citext",
    "CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
    """CREATE TABLE users (email CITEXT PRIMARY KEY, name TEXT COLLATE any_case UNIQUE,
        city TEXT COLLATE unicode UNIQUE, tags CITEXT[], span INT4RANGE, EXCLUDE USING gist (span WITH &&))""",
)
ADA = ["Ada@x", "Ada", "London", ["A", None], "[1,5)"]


@pytest.fixture
def users(store):
    store.client.execute_many([(sql, []) for sql in SCHEMA])
    store.execute("INSERT INTO users VALUES ($1, $2, $3, $4, $5)", ADA)
    return store


def test_the_shards_change_the_case_of_every_character_as_postgresql_does(shared):
    text = "".join([chr(code) for code in range(1, sys.maxunicode + 1) if not 0xD800 <= code < 0xE000])
    theirs = shared.theirs.query("SELECT lower($1 COLLATE pg_c_utf8), upper($1 COLLATE pg_c_utf8)", [text])
    is_same = theirs.rows == [[cases.lower(text), cases.upper(text)]]
    assert is_same


def test_an_equality_uses_the_index_under_every_collation(users):
    for condition, value in [
        ("email = $1", "ADA@X"),
        ("email = ANY($1)", ["ADA@X", "bob"]),
        ("email IN ($1, 'bob')", "ADA@X"),
        ("name = $1", "ADA"),
        ("city = $1", "London"),
    ]:
        sql = f"SELECT * FROM users WHERE {condition}"
        assert users.execute(sql, [value]).rows == [ADA]
        assert "by index" in users.explain(sql, [value]), condition


@pytest.mark.long
def test_extensions_and_their_keys_survive_a_restore_and_serve_the_past(users, tmp_path):
    archive = back_up(users.client, tmp_path)
    query = "SELECT * FROM users WHERE email = 'ada@X'"
    before = users.execute("SELECT clock_timestamp()").rows[0][0]
    users.clear()
    assert list(map(list, users.client.query(query, as_of=before))) == [ADA]
    restore_from(users.client, archive)
    assert users.execute(query).rows == [ADA]
    for values, sqlstate in [("'ADA@X'", "23505"), ("'b', 'ADA'", "23505"), ("'b', 'b', 'b', NULL, '[4,9)'", "23P01")]:
        assert users.query(f"INSERT INTO users VALUES ({values})").error == sqlstate


@pytest.mark.long
def test_a_new_exclusion_constraint_compares_the_rows_of_different_pages(store):
    store.execute("CREATE TABLE spans (one INT, id INT, span INT4RANGE, PRIMARY KEY (one, id))")
    store.execute("INSERT INTO spans SELECT 1, n, int4range(n % 900, n % 900 + 1) FROM generate_series(0, 900) AS n")
    add = "ALTER TABLE spans ADD EXCLUDE USING gist (span WITH &&)"
    with pytest.raises(StoreError, match="exclusion constraint"):
        store.execute(add)
    store.execute("DELETE FROM spans WHERE id = 900")
    store.execute(add)
    assert store.query("INSERT INTO spans VALUES (2, 0, '[899,)')").error == "23P01"


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "first", "upper", "is_bytewise"),
    [("", "Zoo", "ÄßI", True), ("TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'tr'", "äßi", "ÄSSİ", False)],
)
def test_texts_follow_the_locale_of_their_database(store, options, first, upper, is_bytewise):
    store.execute(f"CREATE DATABASE localized {options}")
    try:
        own = StoreClient(store.client.in_database("localized"))
        own.execute("CREATE EXTENSION citext")
        own.execute("CREATE TABLE words (word TEXT PRIMARY KEY, folded CITEXT UNIQUE)")
        own.execute("CREATE UNIQUE INDEX ON words (upper(word))")
        own.execute("INSERT INTO words VALUES ('Zoo', 'z'), ('äßi', 'Ä')")
        for sql, answer, is_pushed_down in [
            ("SELECT word FROM words ORDER BY word LIMIT 1", first, is_bytewise),
            ("SELECT min(word) FROM words", first, False),  # it reads only the first row
            ("SELECT min(word) FROM words WHERE word <> ''", first, is_bytewise),
            ("SELECT upper(word) FROM words WHERE word ILIKE 'Ä%'", upper, is_bytewise),
            ("SELECT word FROM words WHERE word = 'Zoo'", "Zoo", True),
            ("SELECT word FROM words WHERE upper(word) = upper('Äßi')", "äßi", False),
            ("SELECT word FROM words WHERE folded = 'ä'", "äßi", False),
        ]:
            assert (own.execute(sql).rows, own.is_pushed_down(sql)) == ([[answer]], is_pushed_down), sql
        for values in ("'Äßi'", "'b', 'ä'"):
            assert own.query(f"INSERT INTO words VALUES ({values})").error == "23505"
        own.execute("CREATE EXTENSION pg_trgm")
        assert own.execute("SELECT similarity('ЖУК', 'жук'), to_tsvector('simple', 'ЖУК')").rows == [[1, "'жук':1"]]
    finally:
        store.execute("DROP DATABASE localized")


@pytest.mark.long
def test_the_first_database_changes_its_locale_only_while_empty_and_a_restore_brings_it_back(tmp_path):
    to_unicode = Request([Statement(set_locale_sql(True), is_restore=True)], TIMEOUT_MS)
    with differential.store() as store:
        store.execute("CREATE TABLE words (word TEXT PRIMARY KEY)")
        store.execute("CREATE UNIQUE INDEX ON words (lower(word))")
        store.execute("INSERT INTO words VALUES ('ä'), ('Ä')")
        with pytest.raises(StoreError, match="already has the"):
            store.client.submit(to_unicode)
        old = back_up(store.client, tmp_path / "old")
        store.clear()
        assert store.execute("SELECT upper('ä')").rows == [["ä"]]
        store.client.submit(to_unicode)
        assert store.execute("SELECT upper('ä')").rows == [["Ä"]]
        store.execute("CREATE TABLE others (a INT)")
        new = back_up(store.client, tmp_path / "new")
        store.clear()
        restore_from(store.client, old)
        assert store.execute("SELECT word FROM words WHERE lower(word) = 'Ä'").rows == [["Ä"]]
        store.clear()
        restore_from(store.client, new)
        assert store.execute("SELECT upper('ä')").rows == [["Ä"]]


def test_a_database_cannot_have_a_locale_that_the_node_lacks(store):
    assert "xx_YY" in store.query("CREATE DATABASE lost TEMPLATE template0 LOCALE 'xx_YY'").message


@pytest.mark.long
def test_a_node_with_another_icu_computes_no_keys_of_an_index():
    embedded_postgres.start()
    folding = collations.folding_of(collations.Collation("icu", "und", is_deterministic=False, version="1.2"))
    with pytest.raises(StoreError, match="Give all nodes the same ICU"):
        collations.fold(folding, "a")


@pytest.mark.long
def test_a_node_that_lacks_an_extension_says_so_and_serves_the_rest():
    schema = embedded_postgres.Schema("CREATE EXTENSION fuzzystrmatch", "CREATE TABLE t (a TEXT DEFAULT soundex('a'))")
    entry = schema.table("fuzzystrmatch (extension)")
    script = entry.script.replace("fuzzystrmatch", "absent")
    version = schema.engine.catalog_version + 1
    absent = replace(entry, short_name="absent", sql_name="absent", script=script, version=version)
    schema.changes = [Change(version, (absent,))]
    schema.define_in(schema.engine)
    for sql in ("SELECT soundex('a')", "TABLE t"):
        with pytest.raises(StoreError, match=r"lacks the extension absent\. Install"):
            schema.plan(sql)
    schema.change("CREATE TABLE others (a INT)")
    assert schema.plan("TABLE others").pushdown


def test_a_node_reports_its_build(store):
    build = eventually(lambda: store.client.status()["nodes"][0]["postgres"])
    assert "citext" in build["extensions"].split()
    assert build["icu"][0].isdigit()
