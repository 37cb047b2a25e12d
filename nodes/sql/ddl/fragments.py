"""Builds the fragments that commit a change of the catalog.

Every user shard gets the change under the X locks of its entries. Then `s0` gets it (attempt.py), under the X lock of
the catalog table. `s0` compares the catalog version that the change was planned with, so schema changes happen one at a
time, and the later of two concurrent ones is planned again. A change that does nothing only has that version compared.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from nodes.sql.binding import placeholders
from nodes.sql.catalog import Entries
from nodes.sql.schema import CATALOG_TABLE, SYSTEM_TABLE, TABLE, Change, Fragment, Lock, TableDef
from txstore.errors import NotSupported, TooLarge

MAX_DEFINITION_BYTES = 256 << 10
"""Every node keeps all entries in memory, and SQLite rereads a shard's whole schema after each change."""
MAX_CHANGE_BYTES = 1 << 20  # every shard applies a change in one turn of its event loop
NOW = -1  # as `complete_at`, this stands for the version of the change
_CATALOG_LOCK = [Lock(CATALOG_TABLE, b"", "X")]


class Commit(msgspec.Struct, array_like=True):
    """Each of the user `shards` runs the fragment `everywhere`, and `s0` runs those in `catalog`."""

    catalog: list[Fragment]
    everywhere: Fragment | None = None
    shards: int = 0

    @property
    def parts(self) -> dict[str, list[Fragment]]:
        users = {f"s{shard}": [self.everywhere] for shard in range(1, self.shards + 1) if self.everywhere}
        return {"s0": self.catalog, **users}


def commit_of(shards: int, catalog: Entries, put: Sequence[TableDef], dropped: Sequence[TableDef]) -> Commit:
    """An entry with the id 0 gets a new one."""
    if not put and not dropped:
        return Commit([Fragment(0, "", [], [], _CATALOG_LOCK, writes=True, catalog=catalog.version)])
    version = catalog.version + max(1, sum(entry.id == 0 for entry in put))
    ids = iter(range(catalog.version + 1, version + 1))
    stamped = [
        replace(
            each,
            id=each.id or next(ids),
            version=version,
            complete_at=version if each.complete_at == NOW else each.complete_at,
        )
        for each in put
    ]
    sizes = [len(msgspec.msgpack.encode(each)) for each in stamped]
    if max(sizes, default=0) > MAX_DEFINITION_BYTES:
        raise NotSupported(f"a definition of over {MAX_DEFINITION_BYTES} bytes (names, defaults, CHECKs)")
    if sum(sizes) > MAX_CHANGE_BYTES:
        raise TooLarge(f"the changed definitions have over {MAX_CHANGE_BYTES} bytes together: split the request")
    known = [*dropped, *(catalog.numbered[entry.id] for entry in put if entry.id)]
    change = Change(version, tuple(stamped), tuple([entry.id for entry in dropped]))
    locks = [Lock(id, b"", "X") for id in sorted({*change.dropped, *(entry.id for entry in stamped)})]
    everywhere = Fragment(0, "", [], [(each.id, each.version) for each in known], locks, writes=True, ddl=change)
    first = Fragment(0, "", [], [], _CATALOG_LOCK, writes=True, ddl=change, catalog=catalog.version)
    return Commit([first, *map(_unlisted, _tables(known)), *map(_listed, _tables(stamped))], everywhere, shards)


def _tables(entries: Sequence[TableDef]) -> list[TableDef]:
    return [entry for entry in entries if entry.kind == TABLE and not entry.builder]


def _unlisted(table: TableDef) -> Fragment:
    head = f"DELETE FROM {SYSTEM_TABLE.physical}"
    sql = f"{head} WHERE name = ?1"
    return Fragment(0, sql, [table.name], [(CATALOG_TABLE, 1)], [], True, point=True, condition=(len(head), len(sql)))


def _listed(table: TableDef) -> Fragment:
    sql = f"INSERT INTO {SYSTEM_TABLE.physical} (name, id, version, definition) VALUES {placeholders(4, 1, 0)}"
    row = [table.name, table.id, table.version, table.script]
    return Fragment(0, sql, row, [(CATALOG_TABLE, 1)], [], writes=True, point=True)
