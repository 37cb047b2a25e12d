"""Plans the statements that take what a restore has built out of a hidden database (txstore/protocol/restoring.py).

Rows are stored under the id of their table or index. So an entry that gets another name keeps its rows, and an entry
that takes over the id of another one gets that one's rows. Neither statement reads or writes a row.

*Invariant*: no snapshot from before the publication can read the rows (`TableDef.complete_at`).
"""

from __future__ import annotations

from itertools import accumulate

import msgspec
from msgspec.structs import replace

from nodes.sql.catalog import Catalog
from nodes.sql.ddl.planner import (
    MAX_CHANGE_BYTES,
    THIS_VERSION,
    DdlPlan,
    DdlRequest,
    lock_namespace,
    planned_change,
)
from nodes.sql.privileges import PUBLIC_SCHEMA, ROLES_ENTRY
from nodes.sql.schema import SYSTEM_TABLE, IndexDef, TableDef
from txstore.errors import BadRequest
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.roles import NO_GRANTS

MAX_PUBLISHED_BYTES = 12 << 20  # in one transaction; `s0` gets these entries, and the scripts once more, in one message


def plan_adoption(request: DdlRequest, entries: Catalog, hidden: str, name: str) -> DdlPlan:
    """Plans ADOPT_ROWS. The table `name`, which the request's transaction has just created, and its indexes get the
    rows of the entries with the same names in the namespace `hidden`. Raises BadRequest unless they store rows in the
    same way.
    """
    table = entries.by_name[entries.namespace + name]
    empty = [table, *entries.indexes(table)]
    put = []
    for entry in empty:
        filled = entries.table(hidden + entry.local_name)
        if filled is None or _storage(filled) != _storage(entry):
            raise BadRequest(f"the restored rows do not fit the {entry.kind} {entry.sql_name}", sqlstate="42804")
        put.append(replace(entry, id=filled.id, shape=filled.shape, complete_at=THIS_VERSION))
    return DdlPlan(planned_change(request, entries, put, empty), [ROLES_ENTRY])


def _storage(entry: TableDef) -> object:
    """Returns all that decides how the rows of a table or an index are stored."""
    keys = entry.detail.keys if isinstance(entry.detail, IndexDef) else ()
    return (
        [(column.physical, column.type) for column in entry.columns],
        [(key.type, key.column, key.folding) for key in keys],
        entry.primary_key,
        entry.shard_by,
    )


def plan_publication(request: DdlRequest, entries: Catalog, hidden: str, may_stop: bool) -> DdlPlan:
    """Plans the next batch of PUBLISH_OBJECTS, which publishes all objects of the namespace `hidden` in the request's
    database. A built-in database is restored in this way, because it cannot be replaced.

    If the statement `may_stop`, it publishes only one batch. Raises BadRequest if a name is taken.
    """
    # The hidden database may have a stand-in for the system table, on which views can depend.
    sources = [
        entry
        for entry in entries.by_name.values()
        if namespace_of(entry.name) == hidden and entry.local_name != SYSTEM_TABLE.name
    ]
    sources.sort(key=lambda entry: entry.id)
    sizes = accumulate(len(msgspec.msgpack.encode(entry)) for entry in sources)
    batch = sources[: sum(size <= MAX_CHANGE_BYTES // 2 for size in sizes)]
    put = [_in_namespace(entry, hidden, entries.namespace) for entry in batch]
    replaced = [old for entry in put if (old := entries.table(entry.name))]
    for old in replaced:
        if old.local_name != PUBLIC_SCHEMA:
            raise BadRequest(f"the cluster already has the {old.kind} {old.local_name}", sqlstate="42P07")
    if entries.overload_markers(hidden):
        name = entries.next_overload_marker
        put.append(replace(entries.database, id=0, name=name, short_name=name, script="", privileges=NO_GRANTS))
    planned = planned_change(request, entries, put, replaced)
    planned.max_layer_bytes = MAX_PUBLISHED_BYTES
    lock_namespace(planned, entries.namespace)
    return DdlPlan(planned, [ROLES_ENTRY], needs_staging=len(batch) < len(sources) and not may_stop)


def _in_namespace(entry: TableDef, old: str, new: str) -> TableDef:
    """Returns the entry in the namespace `new`."""
    depends_on = tuple([new + name.removeprefix(old) for name in entry.depends_on])
    return replace(entry, name=new + entry.name.removeprefix(old), depends_on=depends_on, complete_at=THIS_VERSION)
