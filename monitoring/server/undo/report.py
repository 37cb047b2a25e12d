"""Describes an undo for people. The command prints a `Report`, and the admin shows the same one."""

from __future__ import annotations

import msgspec

from monitoring.server.backups.terminal import one_line
from monitoring.server.undo.history import Table
from monitoring.server.undo.worksheet import Conflict, Counts, Worksheet
from txstore.protocol.namespaces import local_name
from txstore.protocol.requests import DEFAULT_DATABASE
from txstore.protocol.undo import KeyKind, RowChange
from txstore.protocol.versions import DefinitionVersion

MAX_VALUE_CHARACTERS = 40
OTHER_DATABASES = "The transaction has also written to other PostgreSQL databases. The undo leaves those as they are."
OLD_CHANGES = (
    "Some rows may conflict only because txstore 0.5.0 or earlier has stored a later change, without saying whether it "
    "has updated a row or replaced it. If you know that those were updates, run `undo` with --assume-updates."
)

_REASONS = {
    KeyKind.UNIQUE: "another row has its old value in the unique index {name}",
    KeyKind.RIVAL: "its old values conflict with another row under {name}",
    KeyKind.PARENT: "rows of {child} would still refer to it ({name})",
    KeyKind.CHILD: "the row of {parent} that it referred to would be missing ({name})",
    KeyKind.NEW_PARENT: "another row of {parent} has taken the place of the one that it referred to ({name})",
}


class TableReport(msgspec.Struct):
    """Says what the transaction did to one table. `rows` and `conflicts` describe the first rows of each kind."""

    name: str
    counts: Counts
    rows: list[str]
    conflicts: list[str]

    @property
    def summary(self) -> str:
        """Returns words such as "2 inserted, 1,000 deleted"."""
        counts = zip(self.counts, ("inserted", "updated", "deleted"), strict=False)
        return ", ".join(f"{count:,} {verb}" for count, verb in counts if count)

    @property
    def unlisted_rows(self) -> int:
        return sum(self.counts[:3]) - self.counts.conflicts - len(self.rows)

    @property
    def unlisted_conflicts(self) -> int:
        return self.counts.conflicts - len(self.conflicts)


class Report(msgspec.Struct):
    """Says what the transaction that committed at the `time` has changed, and which of that cannot be undone."""

    time: str
    tables: list[TableReport]
    warning: str = ""

    @property
    def conflicts(self) -> int:
        return sum(table.counts.conflicts for table in self.tables)

    @property
    def undoable(self) -> int:
        """Returns the number of rows without a conflict."""
        return sum(sum(table.counts[:3]) for table in self.tables) - self.conflicts


def describe_table(
    worksheet: Worksheet, table: Table, catalog: dict[int, DefinitionVersion], limit: int
) -> TableReport:
    """Returns the report on one table, with up to `limit` rows and as many conflicts."""
    obj = table.definition.object
    names = [column.name for column in table.columns.values()]
    name = obj.local_name if table.database == DEFAULT_DATABASE else f"{obj.local_name} in {table.database}"
    rows = [_describe_change(names, change) for change in worksheet.samples(table.old_id, limit)]
    conflicts = [
        f"{_describe_change(names, conflict.change)}: {_reason(conflict, catalog)}"
        for conflict in worksheet.conflicts(table.old_id, limit)
    ]
    counts = worksheet.counts(table.old_id)
    return TableReport(one_line(name), counts, [*map(one_line, rows)], [*map(one_line, conflicts)])


def _describe_change(names: list[str], change: RowChange) -> str:
    """Returns a text such as "updated (id=1, balance=100 -> 0)"."""
    old = change.after if change.before is None else change.before
    new = change.before if change.after is None else change.after
    items = [
        f"{name}={_shown(old_value)}" + ("" if old_value == new_value else f" -> {_shown(new_value)}")
        for name, old_value, new_value in zip(names, old or [], new or [], strict=True)
    ]
    verb = "updated"
    if change.before is None:
        verb = "inserted"
    elif change.after is None:
        verb = "deleted"
    return f"{verb} ({', '.join(items)})"


def _shown(value: str | None) -> str:
    if value is None:
        return "NULL"
    return value if len(value) <= MAX_VALUE_CHARACTERS else f"{value[:MAX_VALUE_CHARACTERS]}..."


def _reason(conflict: Conflict, catalog: dict[int, DefinitionVersion]) -> str:
    if conflict.obstacle:
        return conflict.obstacle
    if (constraint := catalog.get(conflict.constraint)) is None:
        return "it would violate a constraint that was just added"
    # A foreign key needs its child table first, and then its parent.
    child, parent = map(local_name, (constraint.object.needs * 2)[:2])
    return _REASONS[conflict.kind].format(name=constraint.object.sql_name, child=child, parent=parent)
