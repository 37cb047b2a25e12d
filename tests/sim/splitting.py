"""Has the table and the calls that the scripts about splits share."""

from __future__ import annotations

from functools import partial
from typing import Any

from nodes.sql import keys
from nodes.sql.shard_map import ShardMap
from tests.sim.env.timeline import MS
from tests.sim.lockstep import Client, LockstepCluster
from txstore.errors import StoreError
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Statement

ROWS = 40
TABLE = (
    "CREATE TABLE t (id INT PRIMARY KEY, n INT NOT NULL)",
    f"INSERT INTO t VALUES {', '.join(f'({id}, {id})' for id in range(ROWS))}",
)
TOTAL = "SELECT count(*), sum(n) FROM t"
SUM = sum(range(ROWS))


def ids_on(shard: int) -> list[int]:
    return [id for id in range(ROWS) if keys.shard_slot(["INT"], [id]) in ShardMap(2).slots_of(shard)]


def begin(client: Client, *statements: str) -> str:
    client.rounds_of(partial(client.driver.gateway.interactive.begin, 0, b""))
    id: str = client.response.id
    for sql in statements:
        assert not isinstance(call(client, id, TxnOp.RUN, sql), StoreError), client.response
    return id


def call(client: Client, id: str, op: int, *statements: str) -> Any:
    request = TxnRequest(0, id, op, 0, [Statement(sql) for sql in statements])
    client.call(partial(client.driver.gateway.interactive.handle, request))
    return client.response


def start(client: Client, sql: str) -> list[Any]:
    client.request(sql, timeout_ms=30_000)((responses := list[Any]()).append)
    client.driver.wake()
    return responses


def rows(client: Client, sql: str) -> Any:
    return client.rows(sql, timeout_ms=10_000)


def stored(cluster: LockstepCluster, shard: int) -> list[list[Any]]:
    """Returns the rows of `t` and their history, which must be the same on all replicas."""
    cluster.run(200 * MS)
    found = []
    for driver in cluster.drivers():
        replica: Any = driver.groups[shard]
        replica.flush()
        name = replica.store.table_named("t").physical
        queries = [f"SELECT id, n, _ts FROM {each} ORDER BY id, _ts" for each in (name, f"{name}__history")]
        found.append([replica.store._main.read(sql) for sql in queries])
    assert all(each == found[0] for each in found)
    return found[0]


def forget_splits(client: Client) -> None:
    """Gives the gateway the initial map, so that each of its routes is refused once."""
    driver: Any = client.driver
    driver.shards = ShardMap(2)
    driver.placement.on_retired = lambda shard: setattr(driver, "shards", driver.shards.after_split(shard))
