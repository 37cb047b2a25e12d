"""Decides whether a node may open the data of an earlier version (docs/how-to/upgrading.md).

*Invariant*: the decision comes before this version adds to the journal, so the earlier one still opens refused data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from pathlib import Path

from nodes.messages import FormatMarker, FormatMarker040, FormatMarker050
from nodes.sql import sequences
from nodes.sql.schema import CATALOG_TABLE, INT, EntryKind, IndexDef, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from txstore.errors import StoreDamaged
from txstore.protocol.quoting import escape_name

MAX_NAMED_OBJECTS = 5


class DataTooOld(Exception):
    """This version cannot open the node's data, and has converted none of it. Opening a store may add an index."""


def check_upgradable(record_types: Collection[type], shard_files: Iterable[Path]) -> None:
    """Raises DataTooOld unless this version can open the node's data.

    `record_types` are the types of the node's own journal records, whose markers tell the format. `shard_files` are
    the stores of its shards.
    """
    if FormatMarker in record_types or FormatMarker050 in record_types:  # these versions have made the checks below
        return
    if FormatMarker040 not in record_types:
        raise DataTooOld("its data is older than txstore 0.4.0, and is unchanged. Upgrade to 0.4.0 first")
    names: set[str] = set()
    for path in shard_files:
        # A damaged store is skipped. It will be replaced by a copy from another node, which has passed this check.
        with suppress(StoreDamaged), closing(SqliteEngine(path)) as engine:
            names.update(entry.local_name for entry in engine.tables() if has_obsolete_form(entry))
    if names:
        raise DataTooOld(
            f"its data has objects in a form from before txstore 0.4.0 ({', '.join(sorted(names)[:MAX_NAMED_OBJECTS])})"
            ", and was not converted. Make a backup with 0.4.0, and restore it into a new cluster of this version;"
            " see docs/how-to/upgrading.md"
        )


def has_obsolete_form(entry: TableDef) -> bool:
    """Returns whether a catalog entry has a form from before 0.4.0. That version could still read such entries, and
    left them unconverted. This one cannot read them.
    """
    if entry.job_id:  # a schema change is still filling it, so it has no script yet
        return False
    if entry.kind == EntryKind.TABLE and entry.id != CATALOG_TABLE:
        # PostgreSQL does not know the table, or one of its CHECKs.
        return not entry.sql_name or any(escape_name(check.name) not in entry.script for check in entry.checks)
    if entry.kind == EntryKind.SEQUENCE:
        is_schema_first = len(entry.depends_on) > 1 and entry.depends_on[1].startswith(entry.depends_on[0])
        return is_schema_first or len(entry.columns) < len(sequences.COLUMNS)
    if isinstance(entry.detail, IndexDef) and entry.detail.keys and " USING hash (" in entry.script:
        key = entry.detail.keys[0]
        # Those versions took any expression in a hash index for an INT.
        return not entry.detail.is_unique and key.column < 0 and key.type == INT
    return False
