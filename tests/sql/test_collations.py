"""Tests what the scripts cannot: how folded keys are found, and that they survive. It also covers missing parts."""

from __future__ import annotations

import sys

import pytest

from nodes.sql.values import cases
from tests.support.backups import back_up, restore_from
from txstore.errors import StoreError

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
    archive, query = back_up(users.client, tmp_path), "SELECT * FROM users WHERE email = 'ada@X'"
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
