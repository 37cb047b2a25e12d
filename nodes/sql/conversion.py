"""Plans the conversion of the entries that an earlier version has stored (nodes/conversion/).

*Invariant*: PostgreSQL never gets an old script that the conversion would change (`EntryConverter.obstacle`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from nodes.conversion.converter import KINDS_WITH_EXPRESSIONS, Converter
from nodes.conversion.objects import Unconvertible, nodes_in
from nodes.grammar import tree_of
from nodes.graphs import closure
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.planner import (
    BATCH_ENTRIES,
    MAX_CHANGE_BYTES,
    DdlPlan,
    DdlRequest,
    planned_change,
)
from nodes.sql.privileges import ROLES_ENTRY
from nodes.sql.schema import CATALOG_TABLE, EntryKind, IndexDef, TableDef
from nodes.sql.versions import schema_object
from txstore.errors import Unavailable
from txstore.protocol.lexer import name, tokenize

CONVERT = "ALTER SYSTEM CONVERT"  # the statement that asks for `plan_conversion`; only the gateway itself sends it
UNCONVERTED = "unconverted"  # the error of a statement that needs an old entry has this key in its `detail`
MAX_BATCH_BYTES = MAX_CHANGE_BYTES - (16 << 10)  # leaves room for new ids and versions


def needs_conversion(entry: TableDef) -> bool:
    return entry.is_old and entry.kind in KINDS_WITH_EXPRESSIONS and entry.id != CATALOG_TABLE and not entry.job_id


def has_work(entry: TableDef) -> bool:
    return needs_conversion(entry) or (entry.has_old_keys and not entry.job_id)


def plan_conversion(request: DdlRequest, entries: Catalog) -> DdlPlan:
    """Plans the next step in all databases. That changes nothing if only unconvertible entries are left.

    A step converts a batch of entries. After the last batch, it clears `has_old_keys` of one index, and its transaction
    builds that again. The plan names a system entry as changed, so the gateway refuses it to every user.
    """
    pending = list(filter(has_work, entries.by_name.values()))
    old = list(filter(needs_conversion, pending))
    put = EntryConverter(entries).next_batch(old) if old else []
    put = put or [replace(entry, has_old_keys=False) for entry in pending if entry.has_old_keys][:1]
    # As in a restore, a definition may be larger than a new one.
    return DdlPlan(planned_change(replace(request, is_restore=True), entries, put, []), [ROLES_ENTRY])


class EntryConverter:
    """Converts the old entries of a catalog, which must not change meanwhile."""

    def __init__(self, entries: Catalog) -> None:
        self._entries = entries
        self._converter = Converter(map(schema_object, entries.by_name.values()))

    def obstacle(self, old: TableDef) -> str:
        """Returns why an old entry cannot be converted, or "" if it is safe to load. Raises Unavailable if it has yet
        to get its new script.
        """
        try:
            if self._rewritten(old):
                message = f"the {old.kind} {old.sql_name} is not converted yet after the upgrade; nothing happened"
                raise Unavailable(message, detail={UNCONVERTED: True})
        except Unconvertible as error:
            return str(error)
        return ""

    def next_batch(self, old: list[TableDef]) -> list[TableDef]:
        """Returns the entries of the next change. Those with new scripts go first, because statements wait for them."""
        unchanged: list[TableDef] = []

        def rewritten() -> Iterator[list[TableDef]]:
            for entry in old:
                with suppress(Unconvertible):
                    if group := self._rewritten(entry):
                        yield group
                    else:
                        unchanged.append(entry)

        if batch := _batch(rewritten()):
            return batch
        # A converted overload gets a new version, and would seem renamed to its later callers. So these go first.
        unchanged.sort(key=lambda entry: -entry.id)
        return _batch([_converted(self._converter, entry)] for entry in unchanged)

    def _rewritten(self, old: TableDef) -> list[TableDef]:
        """Returns the entry with its new script, and those that must be stored with it, or [] if its script stays.

        Raises Unconvertible.
        """
        if not self._converter.may_change(schema_object(old)):
            return []
        if (new := _converted(self._converter, old)).script == old.script:
            return []
        group = closure([new], self._copies_for)
        # Plans have the expressions of an index or a trigger, and become stale only with its table.
        if new.kind in (EntryKind.INDEX, EntryKind.TRIGGER):
            group.append(self._entries.by_name[new.depends_on[0]])
        if _bytes_of(group) > MAX_BATCH_BYTES:
            raise Unconvertible(f"its conversion would have over {MAX_BATCH_BYTES} bytes")
        return group

    def _copies_for(self, caller: TableDef) -> Iterator[TableDef]:
        """Yields the new copies of functions that a converted entry needs."""
        for copy in filter(None, map(self._converter.copies.get, caller.depends_on)):
            words = [token.text for token in tokenize(copy.sql_name)]
            names = {"name": copy.name, "short_name": name(words[words.index("(") - 1]), "sql_name": copy.sql_name}
            original = self._entries.by_id[copy.id]
            yield replace(original, id=0, script=copy.script, depends_on=tuple(copy.needs), is_old=False, **names)


def _batch(groups: Iterable[list[TableDef]]) -> list[TableDef]:
    """Returns the entries of as many groups as fit into one change. A group's first entry replaces an earlier form."""
    batch: dict[str, TableDef] = {}
    size = 0
    for group in groups:
        size += _bytes_of(group)
        if len(batch) >= BATCH_ENTRIES or size > MAX_BATCH_BYTES:
            break
        batch[group[0].name] = group[0]
        for entry in group[1:]:
            batch.setdefault(entry.name, entry)
    return list(batch.values())


def _bytes_of(entries: list[TableDef]) -> int:
    return len(msgspec.msgpack.encode(entries))


def _converted(converter: Converter, entry: TableDef) -> TableDef:
    old = schema_object(entry)
    new = converter.convert(old)
    is_changed = new.script != old.script

    def expression(sql: str, has_stored_result: bool) -> str:
        return converter.expression(old, sql, has_stored_result) if is_changed else sql

    stored = _stored_columns(entry)
    columns = [
        replace(
            column,
            default_sql=expression(column.default_sql, column.is_generated),
            is_stored=column.is_generated and column.name in stored,
        )
        for column in entry.columns
    ]
    detail = entry.detail
    if isinstance(detail, IndexDef):
        keys = [replace(key, expression=expression(key.expression, True)) for key in detail.keys]
        detail = replace(detail, keys=tuple(keys), condition=expression(detail.condition, True))
    return replace(
        entry,
        script=new.script,
        depends_on=tuple(new.needs),
        columns=tuple(columns),
        detail=detail,
        is_old=False,
        has_old_keys=is_changed and entry.kind == EntryKind.INDEX,
    )


def _stored_columns(entry: TableDef) -> set[str]:
    """Returns the names of the generated columns that are not VIRTUAL, which 0.4.0 has noted only in the script."""
    columns = (
        nodes_in(tree_of(entry.script), "ColumnDef") if any(column.is_generated for column in entry.columns) else []
    )
    return {
        column["colname"]
        for column in columns
        if any(constraint.get("generated_kind") == "s" for constraint in nodes_in(column, "Constraint"))
    }
