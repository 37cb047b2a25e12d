"""An independent model of the lock hierarchy, for the checks.

A node is an ancestor of another if its bytes are a prefix of the other's (nodes/sql/keys.py). b"" is the table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from nodes.core.locks import JOIN, Mode, Resource
from nodes.core.txn.entries import Spill
from nodes.sql import keys
from nodes.sql.images import Image
from nodes.sql.schema import TableDef

HeldLocks = Mapping[Resource, int]


def lock_paths(image: Image, table: TableDef) -> list[list[bytes]]:
    """Returns the paths from the table to the image's old key and to its new key."""
    types = [table.columns[i].type for i in table.primary_key]
    found = [] if image.old_key is None else [list(image.old_key)]
    if image.row is not None:
        found.append([image.row[i] for i in table.primary_key])
    return [[keys.encode(types[:width], key[:width]) for width in range(len(types) + 1)] for key in found]


def locks_of_spill(spill: Spill, table_of: Callable[[int], TableDef | None]) -> list[tuple[Resource, Mode]]:
    """Returns the weakest locks that the spill's transaction may have."""
    if spill.ddl is not None:
        return [((id, b""), Mode.X) for id in spill.ddl.locked_ids]
    table = table_of(spill.images[0].table)
    assert table is not None, "the spill belongs to a table that this shard does not have"
    locks = [((table.id, b""), Mode.IX)]
    for image in spill.images:
        paths = lock_paths(image, table)
        for path in paths:
            locks += [((table.id, node), Mode.IX) for node in path[:-1]]
            locks.append(((table.id, path[-1]), Mode.NX if paths[:1] == paths[1:] else Mode.X))
    return locks


def may_write(held: HeldLocks, table: int, path: list[bytes], keeps_key: bool = False) -> bool:
    """Returns whether X is held on a node of the path, with at least IX on all nodes above it. NX on the row is
    enough for a write that keeps its key."""
    for resource in path:
        mode = held.get((table, resource))
        if mode == Mode.X or (mode == Mode.NX and keeps_key and resource == path[-1]):
            return True
        if mode is None or JOIN[mode][Mode.IX] != mode:
            return False
    return False


def holds(held: HeldLocks, wanted: Iterable[tuple[Resource, int]]) -> bool:
    """Returns whether each wanted lock is held in at least its mode, or is covered by a lock on an ancestor.

    A row that is written under SIX gets its own lock from its image.
    """
    return all(_is_held(held, resource, mode) for resource, mode in wanted)


_COVERED_MODES = {
    Mode.S: (Mode.IS, Mode.S, Mode.KS),
    Mode.SIX: (Mode.IS, Mode.IX, Mode.S, Mode.SIX, Mode.KS),
    Mode.X: (Mode.IS, Mode.IX, Mode.S, Mode.SIX, Mode.X, Mode.KS, Mode.NX),
}


def _is_held(held: HeldLocks, resource: Resource, mode: int) -> bool:
    table, key = resource
    if any(mode in _COVERED_MODES.get(held.get((table, key[:width]), Mode.IS), ()) for width in range(len(key))):
        return True
    return resource in held and JOIN[held[resource]][mode] == held[resource]


def is_prefix(table: TableDef, key: bytes) -> bool:
    """Returns whether the node lies strictly between the table and the full keys."""
    types = [table.columns[i].type for i in table.primary_key]
    return 0 < len(keys.decode(types, key)) < len(types)
