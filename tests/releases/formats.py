"""Describes the formats of the journal and the stores, and compares two such descriptions.

`python -m tests.releases.formats` records the description of this code in the folder of its version.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
from msgspec import inspect

from nodes import messages
from nodes.core.membership import Members
from nodes.core.txn import entries, old_ddl
from nodes.core.txn.messages import KeyRecord
from nodes.runtime.node import open_store
from nodes.sql.keys import shard_slot
from nodes.sql.schema import TableDef
from nodes.storage import segments
from nodes.storage.sqlite import store
from tests.releases import FOLDER, changelog_headings
from txstore.protocol import ids
from txstore.protocol.requests import Result
from txstore.version import VERSION

MEMBER = "value"  # the key of an enum's member begins with this word
KEYS = {"INT": 7, "BIGINT": -(2**40), "TEXT": "é", "BOOLEAN": True, "BYTEA": b"\xff"}


def shape(kind: Any, outer: tuple[type, ...] = ()) -> dict[str, Any]:
    """Maps each alternative of a type to its name and its parts. A part is [name, is required, shape].

    Each member of an enum is an alternative. `outer` has the enclosing structs; one that contains itself has no parts
    the second time.
    """
    info = kind if isinstance(kind, inspect.Type) else inspect.type_info(kind)
    if isinstance(info, inspect.EnumType):  # a member is stored as its value
        return {f"{MEMBER} {member.value!r}": [f"{info.cls.__name__}.{member.name}", []] for member in info.cls}
    if isinstance(info, inspect.UnionType):
        return {key: each for member in info.types for key, each in shape(member, outer).items()}
    if isinstance(info, inspect.StructType | inspect.NamedTupleType):
        fields = () if info.cls in outer else info.fields
        parts = [[field.name, field.required, shape(field.type, (*outer, info.cls))] for field in fields]
        form = "array" if getattr(info, "array_like", True) else f"map of {sorted(part[0] for part in parts)}"
        return {f"{form} {getattr(info, 'tag', None)}": [info.cls.__name__, parts]}
    inner = [getattr(info, name) for name in ("item_type", "key_type", "value_type") if hasattr(info, name)]
    parts = [[str(at), True, shape(each, outer)] for at, each in enumerate(getattr(info, "item_types", inner))]
    return {f"{type(info).__name__}{getattr(info, 'values', '')}": [type(info).__name__, parts]}


def incompatibilities(old: dict[str, Any], new: dict[str, Any], at: str = "") -> Iterator[str]:
    """Yields each change after which the new version would misread what the old one has stored."""
    for key, (name, before) in old.items():
        if key not in new:
            yield f"{at}{name} is gone, or has another tag, value or type"
            continue
        if key.startswith(MEMBER) and name != new[key][0] and name in [new_name for new_name, _ in new.values()]:
            yield f"{at}{name} has left its value to {new[key][0]}"
        after = new[key][1]
        yield from (f"{at}{name}.{field} is gone" for field, _, _ in before[len(after) :])
        for field, is_required, _ in after[len(before) :]:
            if is_required:
                yield f"{at}{name}.{field} lacks a default"
        for (field, _, was), (other, _, now) in zip(before, after, strict=False):
            if field != other and field in [part[0] for part in after]:
                yield f"{at}{name}.{field} has moved"
            yield from incompatibilities(was, now, at=f"{at}{name}.{field}: ")


def describe() -> dict[str, Any]:
    journal = [messages.Record, entries.ShardEntry, entries.CoordinatorEntry, Members]
    stored = [shape(kind) for kind in (*journal, entries.OutcomeRecord, KeyRecord, TableDef, Result)]
    _, prepare_fields = stored[journal.index(entries.ShardEntry)][f"array {old_ddl.PREPARE_TAG}"]
    _, _, ddl_shape = prepare_fields[old_ddl.DDL_FIELD]
    ddl_shape.update(shape(old_ddl.OldDdl))  # the decoder of the entries converts these
    return {
        "release": changelog_headings()[0],
        "stored": stored,
        "fixed": {
            "format numbers": [segments.FORMAT, store.FORMAT],
            "segment header": segments.encode_header(3, 2, 1).hex(),
            "transaction id": ids.to_text(ids.new_txn_id(1, 2, 3, 4, "c1", b"abc", 5)),
            "placement of keys": [shard_slot((kind,), (key,)) for kind, key in KEYS.items()],
            "tables of a shard": _tables("s1"),
            "tables of a coordinator": _tables("c1"),
        },
    }


def _tables(group: str) -> list[str]:
    columns = "SELECT t.name, c.* FROM sqlite_master t, pragma_table_info(t.name) c"
    with tempfile.TemporaryDirectory() as folder:
        open_store(group, Path(folder, "store")).close()
        return sorted(map(str, apsw.Connection(f"{folder}/store").execute(columns)))


if __name__ == "__main__":
    (FOLDER / VERSION).mkdir(exist_ok=True)
    (FOLDER / VERSION / "formats.json").write_text(json.dumps(describe()) + "\n")
