"""Tests which shards a statement goes to and what it locks."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from nodes.sql import keys
from nodes.sql.binding import MAX_KEY_COMBINATIONS, MAX_LOCKED_KEYS, Binder
from nodes.sql.locks import RowLocks, WaitPolicy
from nodes.sql.prepare import PlanCache
from nodes.sql.shard_map import ShardMap
from tests.support.embedded_postgres import Schema
from txstore.errors import ExpectationFailed
from txstore.protocol.requests import Statement

LEDGER = "CREATE TABLE ledger (account INT, number BIGINT, note TEXT, PRIMARY KEY (number, account)) SHARD BY (account)"


@pytest.fixture(scope="module")
def ledger() -> Schema:
    return Schema(LEDGER, shards=3)


def bound(store, sql, params=()):
    return store.bind(sql, list(params))


def locks(store, sql, params=()):
    """Returns each shard's locks as (mode, key). The key b"" stands for the table."""
    parts = bound(store, sql, params).fragments
    return {shard: [(lock.mode, lock.key) for lock in part.locks] for shard, part in parts.items()}


def key(*values):
    return keys.encode(["BIGINT", "INT"][: len(values)], values)


def shard(account):
    return ShardMap(3).shard_of(keys.shard_slot(["INT"], [account]))


def test_a_full_key_locks_the_key_on_its_shard(ledger):
    where = "WHERE note = 'x' AND account = $1 AND (number = 7 AND true)"
    written = {shard(5): [("IX", b""), ("IX", key(7)), ("X", key(7, 5))]}
    assert locks(ledger, f"UPDATE ledger SET note = 'y' {where}", [5]) == {
        shard(5): [("IX", b""), ("IX", key(7)), ("NX", key(7, 5))]
    }
    assert locks(ledger, f"DELETE FROM ledger {where}", [5]) == written
    assert locks(ledger, f"SELECT * FROM ledger {where}", [5]) == {
        shard(5): [("IS", b""), ("IS", key(7)), ("S", key(7, 5))]
    }


def test_a_single_column_key_has_no_prefix_locks():
    store = Schema("CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT)", shards=3)
    assert locks(store, "SELECT * FROM accounts WHERE id = 5") == {shard(5): [("IS", b""), ("S", key(5))]}
    assert locks(store, "INSERT INTO accounts VALUES (5, 1)") == {shard(5): [("IX", b""), ("X", key(5))]}


def test_for_update_takes_write_locks_and_for_share_takes_read_locks(ledger):
    where = "WHERE account = 5 AND number = 7"
    written = {shard(5): [("IX", b""), ("IX", key(7)), ("X", key(7, 5))]}
    assert locks(ledger, f"SELECT * FROM ledger {where} FOR UPDATE") == written
    read = {shard(5): [("IS", b""), ("IS", key(7)), ("S", key(7, 5))]}
    assert locks(ledger, f"SELECT * FROM ledger {where} FOR SHARE") == read
    assert locks(ledger, "SELECT note FROM ledger WHERE account = 5 FOR UPDATE") == {shard(5): [("SIX", b"")]}
    assert locks(ledger, "SELECT note FROM ledger FOR SHARE NOWAIT") == {n: [("S", b"")] for n in (1, 2, 3)}
    assert not ledger.bind(f"SELECT * FROM ledger {where} FOR SHARE").reads_only


def test_skip_locked_locks_only_what_it_finds(ledger):
    where = "WHERE account = 5 AND number = 7"
    assert locks(ledger, f"SELECT * FROM ledger {where} FOR UPDATE SKIP LOCKED") == {shard(5): [("IX", b"")]}
    assert locks(ledger, "SELECT note FROM ledger FOR SHARE SKIP LOCKED") == {n: [("IS", b"")] for n in (1, 2, 3)}
    statement = bound(ledger, f"SELECT note FROM ledger {where} ORDER BY note LIMIT $1 FOR UPDATE SKIP LOCKED", [4])
    assert {part.rows for part in statement.fragments.values()} == {RowLocks("X", WaitPolicy.SKIP_LOCKED, 2, 4)}
    assert [part.params[-2:] for part in statement.fragments.values()] == [[4, 0]]


def test_lists_of_full_keys_lock_every_key(ledger):
    found = locks(ledger, "SELECT * FROM ledger WHERE number IN (1, 2) AND account IN ($1, 6)", [5])
    expected = {}
    for number in (1, 2):
        for account in (5, 6):
            here = expected.setdefault(shard(account), [("IS", b"")])
            here += [lock for lock in (("IS", key(number)), ("S", key(number, account))) if lock not in here]
    assert found == expected


@pytest.mark.parametrize("rest", ["", "AND account > 3", "AND note IS NULL", "AND (account = 5 OR account = 6)"])
def test_a_key_prefix_is_locked_on_every_shard_that_may_hold_it(ledger, rest):
    read = [("IS", b""), ("S", key(7))]
    written = [("IX", b""), ("SIX", key(7))]
    assert locks(ledger, f"SELECT * FROM ledger WHERE number = 7 {rest}") == dict.fromkeys((1, 2, 3), read)
    assert locks(ledger, f"DELETE FROM ledger WHERE number = 7 {rest}") == dict.fromkeys((1, 2, 3), written)


def test_a_key_prefix_that_includes_the_shard_key_goes_to_one_shard():
    store = Schema("CREATE TABLE lines (a BIGINT, b INT, c TEXT, d INT, PRIMARY KEY (a, b, c)) SHARD BY (b)", shards=3)
    assert locks(store, "SELECT * FROM lines WHERE a = 7 AND b = 5 AND c > 'x'") == {
        shard(5): [("IS", b""), ("IS", key(7)), ("S", key(7, 5))]
    }
    assert locks(store, "UPDATE lines SET d = 1 WHERE b IN (5, $1) AND a = 7", [6]).keys() == {shard(5), shard(6)}
    assert locks(store, "SELECT * FROM lines WHERE a = 7 AND b = $1", [None]) == {1: [("IS", b"")]}


def test_the_locked_prefix_ends_at_the_first_unconstrained_column():
    store = Schema("CREATE TABLE lines (a BIGINT, b INT, c INT, PRIMARY KEY (a, b, c)) SHARD BY (c)", shards=3)
    assert locks(store, "SELECT * FROM lines WHERE a = 7 AND c = 5") == {shard(5): [("IS", b""), ("S", key(7))]}


def test_the_shard_key_alone_locks_the_table_on_one_shard(ledger):
    assert locks(ledger, "SELECT * FROM ledger WHERE account = 5 AND number > 3") == {shard(5): [("S", b"")]}
    assert locks(ledger, "DELETE FROM ledger WHERE account = 5") == {shard(5): [("SIX", b"")]}


@pytest.mark.parametrize("where", ["", "WHERE number > 1", "WHERE account = 5 OR number = 1", "WHERE NOT account = 5"])
def test_anything_else_locks_the_table_on_every_shard(ledger, where):
    assert locks(ledger, f"SELECT * FROM ledger {where}") == {n: [("S", b"")] for n in (1, 2, 3)}
    assert locks(ledger, f"UPDATE ledger SET note = '' {where}") == {n: [("SIX", b"")] for n in (1, 2, 3)}


def test_an_update_of_key_columns_locks_the_common_prefix_of_the_old_and_new_key():
    store = Schema("CREATE TABLE lines (a BIGINT, b INT, c TEXT, d INT, PRIMARY KEY (a, b, c))", shards=3)
    where = "WHERE a = 7 AND b = 5 AND c = 'x'"
    (found,) = locks(store, f"UPDATE lines SET c = 'y', d = 2 {where}").values()
    assert found == [("IX", b""), ("IX", key(7)), ("SIX", key(7, 5))]
    (found,) = locks(store, f"UPDATE lines SET c = 'y', b = b + 1 {where}").values()
    assert found == [("IX", b""), ("SIX", key(7))]
    (found,) = locks(store, f"UPDATE lines SET d = 2 {where}").values()
    assert [mode for mode, _ in found] == ["IX", "IX", "IX", "NX"]


def test_too_many_keys_escalate_to_a_coarser_lock(ledger):
    many = ", ".join(map(str, range(MAX_LOCKED_KEYS + 1)))
    few = ", ".join(map(str, range(MAX_LOCKED_KEYS)))
    assert locks(ledger, f"SELECT * FROM ledger WHERE number = 7 AND account IN ({many})") == {
        n: [("IS", b""), ("S", key(7))] for n in (1, 2, 3)
    }
    found = locks(ledger, f"DELETE FROM ledger WHERE number IN ({few}) AND account = 5")
    assert found.keys() == {shard(5)}
    assert len(found[shard(5)]) == 1 + 2 * MAX_LOCKED_KEYS
    assert locks(ledger, f"DELETE FROM ledger WHERE number IN ({many}) AND account = 5") == {shard(5): [("SIX", b"")]}
    assert locks(ledger, f"SELECT * FROM ledger WHERE account IN ({many})") == {n: [("S", b"")] for n in (1, 2, 3)}


def test_too_many_key_combinations_escalate_to_a_coarser_lock(ledger):
    few = ", ".join(map(str, range(10)))
    many = ", ".join(map(str, range(MAX_KEY_COMBINATIONS // 10 + 1)))
    found = locks(ledger, f"DELETE FROM ledger WHERE account IN ({few}) AND number IN ({few})")
    assert sum(mode == "X" for modes in found.values() for mode, _ in modes) == 100
    found = locks(ledger, f"DELETE FROM ledger WHERE account IN ({few}) AND number IN ({many})")
    assert {mode for modes in found.values() for mode, _ in modes} == {"IX", "SIX"}


def test_a_null_key_finds_nothing_and_locks_no_key(ledger, store):
    assert locks(ledger, "SELECT * FROM ledger WHERE account = $1 AND number = 1", [None]) == {1: [("IS", b"")]}
    store.execute(LEDGER)
    assert store.execute("DELETE FROM ledger WHERE account = $1 AND number = 1", [None]).row_count == 0


def test_an_insert_routes_each_row_to_its_shard_and_returns_rows_in_order(ledger, store):
    sql = "INSERT INTO ledger VALUES " + ", ".join(f"({n}, {n + 1}, 'n{n}')" for n in range(8)) + " RETURNING account"
    store.execute(LEDGER)
    assert store.execute(sql).rows == [[n] for n in range(8)]
    parts = bound(ledger, sql.replace("ledger VALUES", "ledger (account, number, note) VALUES")).fragments
    for number, part in parts.items():
        accounts = part.params[0::3]
        assert [shard(account) for account in accounts] == [number] * len(accounts)
        expected = [("IX", b"")]
        for account in accounts:
            expected += [("IX", key(account + 1)), ("X", key(account + 1, account))]
        assert [(lock.mode, lock.key) for lock in part.locks] == expected
        assert part.point


def test_a_statement_on_one_shard_checks_its_row_count_there(ledger, store):
    one = Binder(ledger.plan("DELETE FROM ledger WHERE account = 1 AND number = 1")).bind(0, [], ShardMap(3), 1)
    assert (one.expect_rows, [part.expect_rows for part in one.fragments.values()]) == (1, [1])
    many = Binder(ledger.plan("DELETE FROM ledger")).bind(0, [], ShardMap(3), 1)
    assert (many.expect_rows, [part.expect_rows for part in many.fragments.values()]) == (1, [-1, -1, -1])
    store.execute(LEDGER)
    for sql in ("DELETE FROM ledger", "DELETE FROM ledger USING ledger AS other"):
        with pytest.raises(ExpectationFailed):
            store.client.execute(sql, expect_rows=1)


def test_creating_a_table_locks_its_ids_and_its_names(ledger):
    planned = ledger.plan_change("CREATE TABLE more (a INT PRIMARY KEY)").planned
    assert {entry.name for entry in planned.change.put} == {"more", "more_pkey"}
    entries = [(entry.id, "X") for entry in planned.change.put]
    names = [(1, "IX"), (1, "X"), (1, "X")]
    namespace = [(1, "S")]  # keeps the database from being dropped
    assert [(lock.table, lock.mode) for lock in planned.fragment.locks] == entries + names + namespace
    assert [(lock.table, lock.mode) for lock in planned.contended_locks] == names + namespace


def test_a_select_without_table_asks_one_shard_and_locks_nothing(ledger):
    assert locks(ledger, "SELECT 1 + 1") == {1: []}


def test_the_catalog_is_read_on_the_system_shard(ledger, store):
    assert locks(ledger, "SELECT name FROM txstore_tables") == {0: [("S", b"")]}
    store.execute(LEDGER)
    assert ["ledger"] in store.execute("SELECT name FROM txstore_tables").rows


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM ledger WHERE number = $1 AND account = $2",
        "SELECT max(note) FROM ledger WHERE number = $1 AND account = $2",
        "SELECT DISTINCT note FROM ledger WHERE number = $1 AND account = $2 ORDER BY note LIMIT 1",
    ],
)
def test_snapshot_look_ups_by_key_search_both_tables_by_their_keys(sql):
    ledger = Schema(LEDGER)
    (part,) = bound(ledger, sql, [1, 2]).fragments.values()
    ledger.engine._tables.materialize([ledger.table("ledger").id])
    found = ledger.engine._main.db.execute("EXPLAIN QUERY PLAN " + part.snapshot_sql, (*part.params, 9))
    tables = [step for *_, step in found if ledger.table("ledger").physical in step]
    assert len(tables) == 2
    assert all(step.startswith("SEARCH") and "number=? AND account=?" in step for step in tables)


def test_the_cache_keeps_plans_until_their_tables_change():
    schema = Schema(LEDGER)
    cache = PlanCache()

    def cached(sql):
        catalog = SimpleNamespace(version=schema.engine.catalog_version, table=schema.engine.table_named)
        return cache.find(Statement(sql), catalog)

    for sql in ("SELECT 2", "TABLE ledger"):
        cache.put(Statement(sql), schema.plan(sql))
    schema.change("CREATE TABLE more (a INT PRIMARY KEY)")
    assert cached("TABLE ledger")
    schema.change("CREATE INDEX ON ledger (note)")
    assert not cached("TABLE ledger")
    assert cached("SELECT 2")
