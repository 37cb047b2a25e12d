"""The pages of a result add up to the result, at one snapshot, whatever happens between them."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec
import pytest

from tests.support.cluster import LocalCluster
from tests.support.logs import log_errors
from txstore.client import Cluster, aio
from txstore.errors import BadRequest, NotFound, NotSupported, TooLarge

pytestmark = pytest.mark.smoke


TABLES = (
    "orders (id INT PRIMARY KEY, customer INT, total NUMERIC, weight FLOAT8, note TEXT, tag BYTEA, paid BOOLEAN)",
    "lines (order_id INT, product TEXT, pieces INT NOT NULL, PRIMARY KEY (order_id, product)) SHARD BY (order_id)",
    "visits (page TEXT, seconds INT)",
)
ORDERS = 150
SHARDS = [f"s{number}" for number in range(1, 7)]
SORTED = [
    "SELECT * FROM orders ORDER BY id DESC",
    "SELECT id FROM orders ORDER BY total, id",
    "SELECT id FROM orders ORDER BY total DESC NULLS LAST, id DESC",
    "SELECT id FROM orders ORDER BY weight NULLS FIRST, note DESC, id",
    "SELECT id FROM orders ORDER BY paid DESC, tag, id",
    "SELECT id FROM orders WHERE note ~ 'b' ORDER BY id",
    "SELECT id FROM orders WHERE customer = 1 ORDER BY total, id",
    "SELECT id FROM orders WHERE customer > 0 ORDER BY customer DESC, id",
    "SELECT * FROM lines ORDER BY order_id DESC, product",
    "SELECT seconds FROM visits ORDER BY seconds",
    "SELECT id, product FROM orders LEFT JOIN lines ON order_id = id ORDER BY id, product DESC",
    "SELECT id, product FROM orders JOIN lines ON order_id = id ORDER BY pieces, order_id, product",
    "SELECT id, (SELECT sum(pieces) FROM lines WHERE order_id = id) FROM orders ORDER BY id",
    "SELECT id FROM orders, lines WHERE order_id < id % 5 AND product = 'a' ORDER BY id",
]
UNSORTED = [
    "SELECT * FROM visits",
    "SELECT id, product FROM lines JOIN orders ON order_id = id WHERE paid",
    "SELECT id FROM orders WHERE NOT EXISTS (SELECT FROM lines WHERE order_id = id)",
    "SELECT id, n FROM orders JOIN (SELECT order_id, count(*) AS n FROM lines GROUP BY 1) AS c ON order_id = id",
]
IN_ONE_PAGE = [
    "SELECT 1",
    "SELECT customer, count(*) FROM orders GROUP BY 1 ORDER BY 1",
    "SELECT id FROM orders ORDER BY id LIMIT 70",
    "SELECT id FROM orders ORDER BY -id",
    "SELECT id, rank() OVER (ORDER BY total) FROM orders ORDER BY id",
    "SELECT a.id FROM orders AS a JOIN orders AS b ON b.id = a.id + 1 ORDER BY 1",
    "SELECT id, product FROM orders JOIN lines ON order_id = id ORDER BY customer, product, id",
    "SELECT id FROM orders LEFT JOIN lines ON order_id = id AND product = 'a' ORDER BY pieces, id",
]


@pytest.fixture(scope="module")
def client(local_cluster: LocalCluster, seed: int) -> Iterator[Cluster]:
    rng = Random(seed)
    choices: dict[str, list[Any]] = {
        "customer": [0, 1, 1],
        "total": ["-1.5", "9", "9.0", "10", "NaN"],
        "weight": ["-Infinity", "-0", "0", "0.1", "NaN"],
        "note": ["", "a", "ab", "b'", "é"],
        "tag": [b"", b"\0", b"\0\0", b"\xff"],
        "paid": [True, False],
    }
    with local_cluster.client() as client:
        client.execute_many([(f"CREATE TABLE {table}", []) for table in TABLES])
        client.execute("CREATE INDEX ON orders (customer)")
        orders = [{"id": n} | {name: rng.choice([None, *of]) for name, of in choices.items()} for n in range(ORDERS)]
        lines = [{"order_id": n, "product": p, "pieces": n % 5} for n in range(ORDERS) for p in "abc"[: n % 4]]
        visits = [{"page": "home", "seconds": n % 3} for n in range(ORDERS)]
        for table, rows in (("orders", orders), ("lines", lines), ("visits", visits)):
            client.load(table, rows)
        yield client


def pages(client: Cluster, sql: str, page_rows: int = 30) -> list[list[str]]:
    """Returns the rows as texts, because NaN differs from itself."""
    found = [client.page(sql, page_rows=page_rows)]
    while found[-1].next:
        found.append(client.page(sql, cursor=found[-1].next, page_rows=page_rows))
    return [list(map(repr, page)) for page in found]


@pytest.mark.parametrize("sql", [*SORTED, *UNSORTED, *IN_ONE_PAGE])
def test_the_pages_add_up_to_the_result(client: Cluster, sql: str) -> None:
    found = pages(client, sql)
    arrange = sorted if sql in UNSORTED else list
    assert arrange(row for page in found for row in page) == arrange(map(repr, client.query(sql)))
    assert (len(found) == 1) == (sql in IN_ONE_PAGE)


@pytest.mark.parametrize("sql", [*SORTED, *UNSORTED, "SELECT id FROM orders WHERE id IN (1, 2, 3)"])
def test_the_parts_of_the_shards_add_up_to_the_result(client: Cluster, sql: str) -> None:
    whole = list(map(repr, client.query(sql)))
    parts = [list(map(repr, client.stream(sql, page_rows=20, shard=shard))) for shard in SHARDS]
    assert sorted(row for part in parts for row in part) == sorted(whole)
    assert max(map(len, parts)) < len(whole)
    for part in parts if sql in SORTED else ():
        rest = iter(whole)
        assert all(row in rest for row in part), "a part keeps the order of the whole"


def test_a_part_has_the_rows_that_its_shard_stores(client: Cluster) -> None:
    for shard in SHARDS:
        (id,), *_ = client.stream("SELECT id FROM orders", shard=shard)
        plan = client.query(f"EXPLAIN SELECT * FROM orders WHERE id = {id}")
        assert set(re.findall(r"\bs\d\b", str(plan[:]))) == {shard}


def test_a_read_of_one_shard_is_refused_unless_it_gives_only_that_part(client: Cluster) -> None:
    sql = "SELECT id FROM orders"
    for whole in IN_ONE_PAGE:
        with pytest.raises(NotSupported, match="cannot be split by shard"):
            client.page(whole, shard="s1")
    for shard in ("s0", "s7", "s01", "c1"):
        with pytest.raises(NotFound, match="s1, s2, s3, s4, s5, s6"):
            client.page(sql, shard=shard)
    cursor = client.page(sql, page_rows=1, shard="s1").next
    for other in ("s2", ""):
        with pytest.raises(BadRequest, match="another query, shard"):
            client.page(sql, cursor=cursor, shard=other)


def test_a_limit_follows_an_order_that_needs_no_sort(client: Cluster) -> None:
    """A nested loop keeps the order of the array, so the first rows of the table are not enough."""
    joined = "unnest($1::int[]) WITH ORDINALITY AS given (least, place), orders WHERE id + 0 > least"
    assert client.query(f"SELECT place FROM {joined} ORDER BY place LIMIT 1", [[ORDERS - 2, -1]])[:] == [[1]]


@pytest.mark.long
def test_a_page_that_would_be_too_large_is_made_smaller(client: Cluster) -> None:
    sql = "SELECT id, repeat('x', 400000) FROM orders"
    with pytest.raises(TooLarge):
        client.query(sql)
    assert [row[0] for row in client.stream(sql, page_rows=1_000)] == list(range(ORDERS))


def test_asyncio_streams_the_same_rows(client: Cluster, local_cluster: LocalCluster) -> None:
    async def read() -> list[Any]:
        async with aio.AsyncCluster.connect(local_cluster.endpoints(), secret=local_cluster.secret) as cluster:
            return [row async for row in cluster.stream("SELECT id FROM orders WHERE id >= :id", {"id": 10}, 60)]

    assert asyncio.run(read()) == [[id] for id in range(10, ORDERS)]


def test_a_cursor_of_another_query_or_a_forged_one_is_refused(client: Cluster, local_cluster: LocalCluster) -> None:
    sql = "SELECT id FROM orders WHERE id > $1 ORDER BY tag, id"
    cursor = client.page(sql, [0], page_rows=6).next
    head, _, tail = cursor.rpartition(".")
    sealed = base64.urlsafe_b64decode(tail + "==")
    forged = [sealed[:1], sealed[:-1], sealed + b"x", b"x" + sealed[1:], msgspec.msgpack.encode([2, [], [1], 6, 0])]
    tails = [base64.urlsafe_b64encode(each).decode().rstrip("=") for each in forged]
    tails.append(client.page("SELECT id FROM orders ORDER BY id", page_rows=6).next.rpartition(".")[2])
    for params, wrong in [([1], cursor), ([0], "x"), ([0], cursor[:-3]), *(([0], f"{head}.{each}") for each in tails)]:
        with pytest.raises(BadRequest) as refused:
            client.page(sql, params, wrong)
        assert refused.value.info.sqlstate == "24000"
    assert log_errors(local_cluster.directory) == []


def test_a_page_cannot_write(client: Cluster) -> None:
    for sql in ("DELETE FROM visits RETURNING *", "SELECT id FROM orders FOR UPDATE"):
        with pytest.raises(BadRequest, match="read only"):
            client.page(sql)


@pytest.mark.long
def test_all_pages_see_one_snapshot_although_rows_and_tables_change_and_a_node_dies(
    client: Cluster, local_cluster: LocalCluster
) -> None:
    client.execute("CREATE TABLE moving (id INT PRIMARY KEY, value INT)")
    client.execute("INSERT INTO moving SELECT n, n FROM generate_series(1, 100) AS n")
    stream = client.stream("SELECT id, value, now() FROM moving ORDER BY value", page_rows=12)
    rows = [next(stream)]
    client.execute("UPDATE moving SET value = -value")
    client.execute("DELETE FROM moving WHERE id % 2 = 0")
    rows += [next(stream) for _ in range(30)]
    local_cluster.kill(local_cluster.leader_of("c1"))
    rows += [next(stream) for _ in range(30)]
    client.execute("DROP TABLE moving")
    assert [*rows, *stream] == [[n, n, rows[0][2]] for n in range(1, 101)]
    local_cluster.wait_ready()
