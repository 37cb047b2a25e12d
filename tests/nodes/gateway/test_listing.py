"""A node's lists of tables and shards are complete and ordered, and include every acknowledged change."""

from __future__ import annotations

from collections.abc import Container
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from nodes.core.txn.messages import CatalogVersionResponse
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.dispatch.rpc import CatalogRpc
from nodes.reports import listing
from nodes.sql.schema import SHARD_SLOTS, SYSTEM_TABLE, CheckDef, ColumnDef, TableDef
from nodes.sql.shard_map import ShardMap
from txstore.errors import StoreError, Unavailable
from txstore.protocol.messages import TablesRequest
from txstore.protocol.requests import TableColumn, TableInfo


class Tables:
    """A fake engine of s0 for the catalog."""

    def __init__(self, *names: str) -> None:
        self.names = list(names)

    @property
    def catalog_version(self) -> int:
        return 1 + len(self.names)

    def tables(self) -> list[TableDef]:
        columns = (ColumnDef("id", "BIGINT", True), ColumnDef("n", "INT", False, True, 7))
        user_tables = [
            TableDef(number, name, number, 1, columns, (1, 0), (0,), (CheckDef("n_check", "n > 0"),))
            for number, name in enumerate(self.names, 2)
        ]
        return [SYSTEM_TABLE, *user_tables]

    def table_named(self, name: str) -> TableDef | None:
        return next((each for each in self.tables() if each.name == name), None)


class FakeHost:
    """A fake node in a cluster of three."""

    node = 1
    boot = 1
    now = 0
    shards = ShardMap(6)

    def leader_of(self, group: str) -> int:
        return 0 if group == "s2" else 3

    def members_of(self, group: str) -> tuple[int, ...]:
        return (3, 1, 2)

    def explain_timeout(self, group: str) -> str:
        return f"{group} is silent"

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline

    def to_leader(self, group: str, message: Any) -> int:
        return 3


def page(catalog: Catalog, **fields: Any) -> list[str]:
    return [table.name for table in listing.tables(catalog, TablesRequest(1, **fields))]


def catalog_of(*names: str) -> Catalog:
    return catalog_from(Tables(*names))


def catalog_from(engine: Any) -> Catalog:
    catalog = Catalog()
    catalog.read_from(engine)
    return catalog


def test_key_columns_are_listed_by_name_in_key_order() -> None:
    (listed,) = listing.tables(catalog_of("a"), TablesRequest(1, "a"))
    columns = [TableColumn("id", "BIGINT", False), TableColumn("n", "INT", True, True, 7)]
    assert listed == TableInfo("a", 2, columns, ["n", "id"], ["id"], ["n_check"])


def test_a_default_is_converted_to_the_type_of_the_client() -> None:
    engine: Any = Tables("a")
    (_, table) = engine.tables()
    columns = (
        ColumnDef("b", "BOOLEAN", False, True, 1),
        ColumnDef("t", "TIMESTAMPTZ", False, True, 1_000_001),
        ColumnDef("now", "TIMESTAMPTZ", True, True, 5, True),
        ColumnDef("none", "TIMESTAMPTZ", False, True, None),
    )
    engine.tables = lambda: [SYSTEM_TABLE, msgspec.structs.replace(table, columns=columns)]
    (listed,) = listing.tables(catalog_from(engine), TablesRequest(1, "a"))
    second = datetime(1970, 1, 1, 0, 0, 1, 1, tzinfo=UTC)
    assert [column.default for column in listed.columns] == [True, second, None, None]
    assert [column.default_is_now for column in listed.columns] == [False, False, True, False]


def test_tables_are_in_bytewise_order_and_omit_the_system_table() -> None:
    catalog = catalog_of("é", "b", "Z", "a", "\U0001f600", "\uffff")
    assert page(catalog) == ["Z", "a", "b", "é", "\uffff", "\U0001f600"]
    assert page(catalog, name=SYSTEM_TABLE.name) == []


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"after": "a", "limit": 2}, ["b", "c"]),
        ({"after": "bb", "limit": 1}, ["c"]),
        ({"after": "d"}, []),
        ({"limit": 0}, []),
        ({"limit": -5}, []),
        ({"name": "c", "after": "z", "limit": 0}, ["c"]),
        ({"name": "nope"}, []),
    ],
)
def test_the_requested_page_is_returned(fields: dict[str, Any], found: list[str]) -> None:
    assert page(catalog_of("a", "b", "c", "d"), **fields) == found


def test_the_size_of_a_page_is_bounded() -> None:
    catalog = catalog_of(*(f"t{number:04}" for number in range(listing.MAX_TABLES + 5)))
    assert len(page(catalog, limit=10**9)) == listing.MAX_TABLES


@pytest.mark.parametrize("shards", [1, 2, 3, 6, 7, 999])
def test_shards_own_all_slots_and_no_slot_twice(shards: int) -> None:
    owned = [(each[0], each[-1]) for each in map(ShardMap(shards).slots_of, range(1, shards + 1))]
    assert [slot for first, last in owned for slot in range(first, last + 1)] == list(range(SHARD_SLOTS))
    for number, (first, last) in enumerate(owned, 1):
        assert {ShardMap(shards).shard_of(first), ShardMap(shards).shard_of(last)} == {number}


def test_every_shard_is_listed_and_an_unknown_leader_is_zero() -> None:
    host: Any = FakeHost()
    listed = listing.shards(host)
    assert [shard.name for shard in listed] == ["s0", "s1", "s2", "s3", "s4", "s5", "s6"]
    assert (listed[0].slots, listed[1].slots, listed[6].slots) == ([], [(0, 170)], [(854, 1023)])
    assert [shard.leader for shard in listed] == [3, 3, 0, 3, 3, 3, 3]
    assert listed[0].members == [3, 1, 2]


def request_catalog(catalog: Catalog, host: Any) -> tuple[CatalogRpc, list[StoreError | None]]:
    results: list[StoreError | None] = []
    return CatalogRpc(host, 7, catalog.on_version, 10, lambda version, error: results.append(error)), results


def test_a_list_waits_for_the_catalog_version_that_s0_reported() -> None:
    engine = Tables("a")
    catalog = catalog_from(engine)
    request, results = request_catalog(catalog, FakeHost())
    for _ in range(2):
        request.on_response(CatalogVersionResponse(7, 3))
    assert results == []
    engine.names.append("b")
    catalog.refresh()
    assert results == [None]


def test_a_list_that_does_not_become_fresh_in_time_is_unavailable() -> None:
    host = FakeHost()
    request, results = request_catalog(catalog_of("a"), host)
    request.on_response(CatalogVersionResponse(7, 3))
    host.now = 10
    request.tick()
    assert [type(end) for end in results] == [Unavailable]
