"""The embedded database's clock, places and object ids do not show in unusual spellings or nested values either."""

from __future__ import annotations

from datetime import datetime

import pytest

from txstore.errors import NotSupported


def test_now_is_the_time_of_the_transaction_in_any_spelling(store):
    spellings = [r"E'\tnow'", "U&'now'", r"E'\x6eow'", "u&'!006eow' UESCAPE '!'", "'no'\n'w'", "$now$NOW$now$"]
    (row,) = store.client.query(f"SELECT {', '.join(f'timestamptz {each} = now()' for each in spellings)}")
    assert list(row) == [True] * len(spellings)


def test_now_in_a_parameter_is_the_time_of_the_transaction(store):
    store.execute("CREATE TYPE event AS (word text, at timestamptz)")
    sql = "SELECT ($1::event).word, ($1::event).at = now(), lower($2::tstzrange) = now()"
    assert list(store.client.query(sql, ["(now,now)", "[now,)"])[0]) == ["now", True, True]


def test_the_cast_of_texts_does_not_change_the_type_of_a_parameter(store):
    late = datetime.fromisoformat("2020-01-01T23:00-05:00")
    assert list(store.client.query("SELECT 'é', date($1)::text", [late])[0]) == ["é", "2020-01-02"]


def test_the_refusal_of_a_function_in_a_default_says_what_to_do(store):
    store.execute("CREATE TABLE t (id int, txn bigint DEFAULT txid_current())")
    with pytest.raises(NotSupported, match=r"txid_current.*DROP DEFAULT"):
        store.execute("INSERT INTO t VALUES (1)")
    store.execute("ALTER TABLE t ALTER txn DROP DEFAULT")
    store.execute("INSERT INTO t VALUES (1)")


@pytest.mark.parametrize(
    "sql",
    ["ALTER TABLE t ADD o oid GENERATED ALWAYS AS (tableoid) STORED", "DELETE FROM t WHERE ctid = place"],
)
def test_a_system_column_does_not_meet_a_stored_one(store, sql):
    store.execute("CREATE TABLE t (place tid)")
    assert store.query(sql).error == "0A000"


def test_a_composite_value_cannot_store_the_identifier_of_an_object(store):
    store.execute("CREATE TYPE link AS (target regclass, n int)")
    store.execute("CREATE TYPE links AS (many link[])")
    store.execute('CREATE TABLE "My t" (a link, b links)')
    store.execute("CREATE TABLE t ()")
    for values in ("'(t,1)'", "NULL, ROW(ARRAY[('t', 1)::link])", """NULL, ROW(ARRAY[('"My t"', 1)::link])"""):
        assert store.query(f'INSERT INTO "My t" VALUES ({values})').error == "0A000", values
    store.execute("""INSERT INTO "My t" VALUES ('(pg_class,1)')""")
