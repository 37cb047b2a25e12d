"""Lists tables and shards for clients, in the types of `nodes.requests`.

*Left out*: the expressions of CHECKs, which are stored in the engine's dialect, and the catalog's own table.
"""

from __future__ import annotations

import bisect

from nodes.gateway.catalog import Catalog
from nodes.gateway.surroundings import Surroundings
from nodes.requests import Shard, Table, TableColumn
from nodes.sql.keys import slots_of_shard
from nodes.sql.schema import ColumnDef, TableDef
from nodes.sql.types import to_client
from nodes.wire.protocol import AskTables

MOST_TABLES = 500


def tables(catalog: Catalog, asked: AskTables) -> list[Table]:
    """Returns the requested page of the catalog, with at most MOST_TABLES tables."""
    if asked.name:
        found = catalog.users.get(asked.name)
        return [] if found is None else [_table(found)]
    names = list(catalog.users)
    first = bisect.bisect_right(names, asked.after)
    page = names[first : first + max(0, min(asked.most, MOST_TABLES))]
    return [_table(catalog.users[name]) for name in page]


def shards(around: Surroundings) -> list[Shard]:
    """Returns every shard, `s0` first."""
    numbers = range(1, around.shards + 1)
    slots = {f"s{number}": [slots_of_shard(number, around.shards)] for number in numbers}
    return [_shard(name, owned, around) for name, owned in {"s0": [], **slots}.items()]


def _shard(name: str, slots: list[tuple[int, int]], around: Surroundings) -> Shard:
    return Shard(name, slots, list(around.members_of(name)), around.leader_of(name))


def _table(table: TableDef) -> Table:
    names = [column.name for column in table.columns]
    columns = [_column(table.columns[at]) for at in table.visible]
    primary_key, shard_by = (
        [] if table.has_hidden_key else [names[at] for at in key] for key in (table.primary_key, table.shard_by)
    )
    return Table(table.name, table.version, columns, primary_key, shard_by, [check.name for check in table.checks])


def _column(column: ColumnDef) -> TableColumn:
    default = None if column.default_is_now else to_client(column.type, column.default)
    return TableColumn(
        column.name,
        column.type,
        not column.not_null,
        column.has_default or bool(column.default_sql),
        default,
        column.default_is_now,
        column.default_sql,
    )
