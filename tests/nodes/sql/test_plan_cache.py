"""A node's cache holds the plans of a large application, and never more memory than its limit."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from msgspec import msgpack

from nodes.sql.plans.kinds import Plan
from nodes.sql.prepare import NODE_CACHE_BYTES, PlanCache
from tests.support.embedded_postgres import Schema
from txstore.protocol.requests import Statement

NAMES = [f"a_column_with_an_ordinary_name_{number}" for number in range(40)]
COLUMNS = ", ".join(f'"{table}"."{name}"' for table in ("orders", "customers") for name in NAMES)
QUERY = f"SELECT {COLUMNS} FROM orders JOIN customers ON customers.id = customer WHERE orders.id = 1"


@pytest.fixture(scope="module")
def schema() -> Schema:
    wide = ", ".join(f"{name} text" for name in NAMES)
    return Schema(
        f"CREATE TABLE customers (id int PRIMARY KEY, {wide})",
        f"CREATE TABLE orders (id int PRIMARY KEY, customer int REFERENCES customers, {wide})",
        "CREATE INDEX ON orders (customer)",
    )


def copies(plan: Plan, count: int) -> Iterator[tuple[Statement, Plan]]:
    """Yields different texts, each with the plan as it comes from a worker."""
    encoded = msgpack.encode(plan)
    for number in range(count):
        yield Statement(f"{QUERY} LIMIT {number}"), msgpack.decode(encoded, type=Plan)


def find(cache: PlanCache, schema: Schema, number: int) -> Plan | None:
    catalog = SimpleNamespace(version=schema.engine.catalog_version, table=schema.engine.table_named)
    found = cache.find(Statement(f"{QUERY} LIMIT {number}"), catalog)
    return None if found is None else found[1].plan


def test_five_thousand_wide_joins_fit_and_share_their_tables(schema: Schema) -> None:
    cache = PlanCache()
    for statement, plan in copies(schema.plan(QUERY), 5_000):
        cache.put(statement, plan)
    assert cache.count() == 5_000
    assert cache.used_bytes() <= NODE_CACHE_BYTES
    first, last = find(cache, schema, 0), find(cache, schema, 4_999)
    assert first == schema.plan(QUERY)
    assert first.gathered.tables[0].table is last.gathered.tables[0].table
    assert first.columns is last.columns


def test_the_limit_counts_real_memory_and_evicts_the_least_recently_used(schema: Schema) -> None:
    limit = 2 << 20
    plans = copies(schema.plan(QUERY), 200)
    cache = PlanCache(limit)
    tracemalloc.start()
    try:
        for statement, plan in plans:
            cache.put(statement, plan)
            assert find(cache, schema, 0) is not None
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert limit / 2 < allocated < limit
    assert find(cache, schema, 1) is None
    assert find(cache, schema, 199) is not None


def test_a_definition_goes_with_its_last_plan(schema: Schema) -> None:
    cache = PlanCache(100_000)
    cache.put(Statement(QUERY), schema.plan(QUERY))
    empty = PlanCache(100_000)
    for statement, plan in copies(schema.plan("SELECT 1"), 50):
        cache.put(statement, plan)
    for statement, plan in copies(schema.plan("SELECT 1"), 50):
        empty.put(statement, plan)
    assert cache.used_bytes() == empty.used_bytes()
