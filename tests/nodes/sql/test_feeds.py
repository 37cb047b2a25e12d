"""A copy that is made from a change feed equals its table, for all kinds of keys, writes and schema changes."""

from __future__ import annotations

from base64 import urlsafe_b64encode
from typing import Any

import pytest
from msgspec import msgpack

from nodes.sql.feed import read_position
from tests.nodes.sql.differential import StoreClient
from tests.nodes.sql.followed_table import ROWS, replayed, write
from tests.support.tiers import long
from txstore.errors import BadRequest

pytestmark = pytest.mark.slow

UPSERT = "INSERT INTO t SELECT g, 0 FROM generate_series(8, 1, -1) AS g ON CONFLICT (id) DO UPDATE SET n = t.n + 1"
MERGE = """MERGE INTO t USING generate_series(9, 1, -1) AS g ON id::int = g WHEN MATCHED AND g < 3 THEN DELETE
    WHEN MATCHED THEN UPDATE SET n = -n WHEN NOT MATCHED THEN INSERT VALUES (g, g)"""
SWAP = ["UPDATE t SET id = id::int + 100", "UPDATE t SET id = 107 - id::int"]


@pytest.fixture
def store(nodes: Any) -> StoreClient:
    (store := nodes("event loop").ours).clear()
    return store


@pytest.mark.parametrize("key", ["NUMERIC", long("CHAR(3)"), long("INT")])
def test_a_transaction_gives_one_change_for_each_primary_key(store: StoreClient, key: str) -> None:
    start = write(store, f"CREATE TABLE t (id {key} PRIMARY KEY, n INT)")
    steps = ([ROWS], [UPSERT], [MERGE], ["DELETE FROM t", ROWS], SWAP, ["TRUNCATE t"], [ROWS])
    commits = [write(store, *each) for each in steps]
    found = [each.commit_ts for each in replayed(store, start)]
    assert [found.count(ts) for ts in commits] == [6, 8, 9, 9, 6, 6, 6]
    replayed(store, start, limit=2)


def test_a_table_without_a_key_shows_each_row_before_and_after(store: StoreClient) -> None:
    parents = "CREATE TABLE p (id INT PRIMARY KEY)"
    start = write(store, parents, "CREATE TABLE t (id INT UNIQUE, n INT REFERENCES p ON UPDATE CASCADE)")
    write(store, "INSERT INTO p SELECT generate_series(-9, 9)", ROWS)
    for sqls in ([UPSERT], [MERGE], ["DELETE FROM t", ROWS], ["UPDATE p SET id = 100 - id"]):
        write(store, *sqls)
    replayed(store, start)


def test_copies_that_keep_the_values_add_no_changes(store: StoreClient) -> None:
    start = write(store, "CREATE TABLE t (gone INT, id INT, n INT)")
    changes = ("DROP gone, ADD slug TEXT UNIQUE", "ADD PRIMARY KEY (id)", "ADD b BOOL DEFAULT true")
    for id, change in enumerate((*changes, "ALTER n TYPE BIGINT USING n::bigint", "RENAME n TO m")):
        write(store, f"INSERT INTO t (id, n) VALUES ({id}, 7)")
        write(store, f"ALTER TABLE t {change}")
    assert len(store.client.changes("t", start).changes) == len(replayed(store, start, limit=1)) == 5


@pytest.mark.parametrize("change", ["ALTER n TYPE BIGINT USING n * 100", long("ALTER id TYPE TEXT"), "ADD s SERIAL"])
def test_a_copy_that_changes_values_deletes_and_inserts_all_rows(store: StoreClient, change: str) -> None:
    start = write(store, "CREATE TABLE t (id INT PRIMARY KEY, n INT)")
    for sql in (ROWS, f"ALTER TABLE t {change}", "UPDATE t SET n = 0"):
        write(store, sql)
    assert len(replayed(store, start)) == len(replayed(store, start, limit=4)) == 4 * 6


def test_rows_may_share_the_values_of_a_primary_key_that_their_transaction_has_dropped(store: StoreClient) -> None:
    store.execute("CREATE TABLE t (id INT, host INET DEFAULT '::1', PRIMARY KEY (id, host))")
    start = write(store, "INSERT INTO t VALUES (1), (2)")
    with store.client.transaction() as txn:
        txn.execute("ALTER TABLE t DROP CONSTRAINT t_pkey")
        txn.execute("UPDATE t SET id = 9")
    changes = store.client.changes("t", start).changes
    assert sorted((change.before["id"], change.after["id"]) for change in changes) == [(1, 9), (2, 9)]


@pytest.mark.parametrize("key", [b"\xc1", *map(msgpack.encode, [7, [None], [[1]], [1 << 63]])])
def test_a_position_with_a_garbled_key_is_refused(key: bytes) -> None:
    with pytest.raises(BadRequest, match="garbled"):
        read_position(f"5_2_a_{urlsafe_b64encode(key).decode().rstrip('=')}")
