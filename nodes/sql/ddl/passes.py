"""Plans the passes over existing rows that a schema change needs.

In a *pass*, the gateway reads a table page by page, and PostgreSQL applies the DDL to each page. A pass writes to
*staged* entries, which have hidden names until the change commits (planner.py). An `id` here is that of an object in
the embedded database, as in diff.py.

| what changes | the pass | writers meanwhile |
|---|---|---|
| a new index, or REINDEX of one that calls a routine | adds its entries, page by page | continue, and maintain it |
| a new index without entries, such as GiST | checks that it could hold the rows | continue, and are checked too |
| VALIDATE CONSTRAINT of a CHECK or a foreign key | checks the rows | continue, and are checked anyway |
| a new CHECK, NOT NULL or foreign key, unless it is NOT VALID | checks the rows | wait |
| a column's type, the primary key, or a new column with computed values | copies the rows to a new table | wait |
| a new constraint of a domain | checks the rows of its tables | wait |
| a renamed label of an enum | copies the rows of its tables | wait |
| a new unique index that is deferrable or has hashed keys, or an EXCLUDE | copies and compares the rows | wait |
"""

from __future__ import annotations

import re

import msgspec

from nodes.sql.catalog import Catalog
from nodes.sql.ddl.diff import SchemaDiff
from nodes.sql.ddl.introspection import PgColumn
from nodes.sql.gather.constraints import CheckReason, ConstraintCheck
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.pushdown.planner import may_exceed_page
from nodes.sql.schema import EntryKind, ForeignKeyDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.values import types
from nodes.sql.values.types import may_be_unreadable
from txstore.errors import NotSupported
from txstore.protocol.lexer import words_of

# These patterns search a statement's tokens, which `words_of` has joined by spaces.
_USING = re.compile(" using ")
_PLAIN_CAST = re.compile(r' alter (?:column )?("\w+"|\w+) type (\w+) using \1 :: \2( ,| ;|$)')
_VALIDATE = re.compile(" validate constraint ")
_CHANGES_DEFAULT = re.compile(r"(?<!on delete)(?<!on update) (set|drop) default\b")
# This ends the messages of `PassPlanner._names`.
_TOGETHER = "together with a new foreign key or sequence, or with VALIDATE CONSTRAINT: use separate statements"


class TablePass(msgspec.Struct, array_like=True):
    """Describes a pass over the rows of `source`, which become those of `target`.

    It fills `indexes`, runs the `checks` of foreign keys, and writes the rows to `target` if it `copies`.

    If `names` is None, each page is loaded into the old table, and PostgreSQL then runs the DDL on it. Otherwise the
    DDL runs first, and `names` maps the position of each stored value to the name of the column into which it is
    loaded. That order is needed where DDL on loaded rows would go wrong:

    - It would check foreign keys against parents that are not loaded.
    - It would create the new `sequences` again for each page.
    - It would not notice that rows become too large for a page of PostgreSQL.
    - The old column could not load damaged values, which the change turns into texts.
    """

    source: TableDef
    target: TableDef
    indexes: list[TableDef] = []
    checks: list[ConstraintCheck] = []
    copies: bool = False
    names: dict[int, str] | None = None
    sequences: list[TableDef] = []
    is_online: bool = False  # writers continue
    is_private: bool = False  # no other transaction sees its indexes
    validates: bool = False  # it checks a constraint that was NOT VALID


class PassPlanner:
    """Decides which passes a schema change needs.

    `staged` maps the embedded database's ids to the entries that the passes write to.
    """

    def __init__(self, diff: SchemaDiff, entries: Catalog, staged: dict[str, TableDef], shards: ShardMap) -> None:
        self._words = [words_of(sql) for sql in diff.statements]
        self._diff = diff
        self._entries = entries
        self._staged = staged
        self._shards = shards
        self._valid_keys = [id for id in diff.of_kind(EntryKind.FOREIGN_KEY) if diff.after[id].is_validated]
        self._new_keys = [id for id in self._valid_keys if not diff.old_id(id)]

    def plan(self) -> list[TablePass]:
        """Returns the passes, beginning with those that let writers continue. Raises NotSupported."""
        diff = self._diff
        tables = filter(diff.may_have_rows, diff.of_kind(EntryKind.TABLE))
        return sorted(
            (table_pass for id in tables for table_pass in self._passes_for(id)),
            key=lambda table_pass: not table_pass.is_online,
        )

    def _passes_for(self, id: str) -> list[TablePass]:
        """Returns the passes over one table: at most one beside which writers continue, and one for which they wait."""
        diff = self._diff
        copies = id in self._diff.copied
        source = without_ddl(diff.old[id])
        target = self._staged.get(id) or without_ddl(diff.new[id])
        staged = [self._staged[index_id] for index_id in diff.of_kind(EntryKind.INDEX, id) if index_id in self._staged]
        indexes = [index for index in staged if index.is_stored_index]
        # The rows must be checked against new foreign keys, against all if their values change, and against those that
        # were NOT VALID.
        valid_keys = [key_id for key_id in self._valid_keys if diff.owner(key_id) == id]
        unchecked_keys = [key_id for key_id in valid_keys if key_id in self._new_keys or self._converts(id)]
        validated = [key_id for key_id in valid_keys if key_id in diff.before and not diff.before[key_id].is_validated]
        sequences = [
            without_ddl(diff.new[sequence_id])
            for sequence_id in diff.of_kind(EntryKind.SEQUENCE)
            if copies and sequence_id not in diff.before
        ]
        may_overflow = not copies and len(target.columns) > len(source.columns) and may_exceed_page(target)
        has_validate = any(map(_VALIDATE.search, self._words))
        checks_keys = self._new_keys or validated or (diff.of_kind(EntryKind.FOREIGN_KEY, id) and has_validate)
        names = self._names(id) if checks_keys or sequences or may_overflow or self._keeps_texts(id) else None
        if self._converts(id):
            self._refuse_converted_parents(id)
        # The three conditions below follow the table in the module's docstring. A copy fills the indexes itself.
        passes = [TablePass(source, target, indexes, names=names, is_online=True)] if indexes and not copies else []
        if copies or unchecked_keys or may_overflow or self._is_stricter(id) or id in diff.constrained:
            passes.append(TablePass(source, target, indexes if copies else [], [], copies, names, sequences))
        validates = bool(validated) or self._validates_check(id)
        if not passes and (validates or not all(map(diff.old_id, diff.of_kind(EntryKind.INDEX, id)))):
            passes.append(TablePass(source, target, names=names, is_online=True))
        if passes:
            passes[-1].checks = [self._check(key_id, target) for key_id in unchecked_keys + validated]
            passes[-1].validates = validates
        return passes

    def _converts(self, id: str) -> bool:
        """Returns whether values of existing columns may change."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        has_using = any(" type " in words and _USING.search(words) for words in self._words)
        is_changed = any(number in new and _is_converted(column, new[number]) for number, column in old.items())
        return id in diff.copied and (has_using or is_changed)

    def _keeps_texts(self, id: str) -> bool:
        """Returns whether the change does nothing but turn columns into TEXT whose stored texts PostgreSQL may be
        unable to load (`may_be_unreadable`). That is how a user repairs them, so the pass must take the texts as they
        are.
        """
        (old, new) = self._diff.columns(id)
        diff = self._diff
        if old.keys() != new.keys() or len(diff.statements) > 1 or _USING.search(self._words[0]):
            return False
        pairs = [(column, new[number]) for number, column in old.items() if _is_converted(column, new[number])]
        return bool(pairs) and all(
            may_be_unreadable(diff.names.type(str(old_column.type))) and new_column.declared == "text"
            for old_column, new_column in pairs
        )

    def _is_stricter(self, id: str) -> bool:
        """Returns whether existing rows may violate a new CHECK or NOT NULL."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        old_checks = {check.id for check in diff.before[id].checks}
        # These columns cannot have NULL in an existing row: they were NOT NULL, or they are new and have a value for
        # older rows.
        were_filled = {
            number
            for number, column in new.items()
            if (old[number].not_null if number in old else column.before is not None)
        }
        is_required = any(column.not_null and number not in were_filled for number, column in new.items())
        return is_required or any(check.is_validated and check.id not in old_checks for check in diff.after[id].checks)

    def _validates_check(self, id: str) -> bool:
        """Returns whether a CHECK of the table was NOT VALID, and becomes valid."""
        valid = {check.id for check in self._diff.after[id].checks if check.is_validated}
        return any(not check.is_validated and check.id in valid for check in self._diff.before[id].checks)

    def _names(self, id: str) -> dict[int, str]:
        """Returns `TablePass.names` for a pass that runs the DDL first. Raises NotSupported if that would give wrong
        rows.
        """
        if id in self._diff.relabelled or (self._converts(id) and not self._keeps_texts(id)):
            raise NotSupported(f"changing a type {_TOGETHER}")
        (old, new) = self._diff.columns(id)
        diff = self._diff
        if id not in diff.copied:  # the entry knows the value of each new column in the existing rows
            table = diff.new[id]
            return {position: table.columns[position].name for position in table.loaded_columns}
        if new.keys() - old.keys() and any(map(_CHANGES_DEFAULT.search, self._words)):
            raise NotSupported(f"changing a default {_TOGETHER}")
        positions = zip(old, diff.old[id].visible, strict=True)
        keeps_generated = diff.old[id].calls_routine
        surviving = {position: new[number] for number, position in positions if number in new}
        return {
            position: column.name
            for position, column in surviving.items()
            if not column.is_generated or (keeps_generated and column.is_stored)
        }

    def _refuse_converted_parents(self, id: str) -> None:
        """Raises NotSupported if the change may alter values of this table to which a foreign key refers.

        Nothing checks the children again, so these values must stay as they are.
        """
        (old, new) = self._diff.columns(id)
        diff = self._diff
        computes = any(_USING.search(_PLAIN_CAST.sub("", words)) for words in self._words)
        for key in (diff.after[key_id] for key_id in self._valid_keys if key_id not in diff.before):
            for number in key.parent_numbers if str(key.tables[1]) == id else ():
                kinds = {diff.names.type(str(columns[number].type)) for columns in (old, new)}
                is_widened = kinds <= set(types.INTEGERS) and not new[number].is_generated
                is_lossless = is_widened or not _is_converted(old[number], new[number])
                if not is_lossless or computes:
                    message = f'converting a column that the foreign key "{key.short_name}" refers to: drop it first'
                    raise NotSupported(message)

    def _check(self, id: str, child: TableDef) -> ConstraintCheck:
        """Returns the check of the foreign key `id` for the rows of `child`, as yet without keys. Raises NotSupported.

        The parents are looked up in their table as it is before the change.
        """
        diff = self._diff
        parent = str(diff.after[id].tables[1])
        key = without_ddl(diff.new[id])
        assert isinstance(key.detail, ForeignKeyDef), "the entry is a foreign key"
        old = diff.old.get(parent)
        numbers = diff.after[id].parent_numbers
        positions = {} if old is None else dict(zip(diff.columns(parent)[0], old.visible, strict=True))
        if old is None or not set(numbers) <= positions.keys():
            raise NotSupported("a foreign key from an existing table to a new column: use separate statements")
        detail = msgspec.structs.replace(key.detail, parent_columns=tuple([positions[number] for number in numbers]))
        stored = IndexedTable(without_ddl(old), [without_ddl(index) for index in self._entries.indexes(old)])
        new_key = msgspec.structs.replace(key, detail=detail)
        return ConstraintCheck(
            ReadContext(0, self._shards), new_key, IndexedTable(child), stored, b"", CheckReason.NEW_KEY
        )


def _is_converted(old: PgColumn, new: PgColumn) -> bool:
    """Returns whether a column gets another type, nondeterministic collation or generating expression."""
    is_retyped = (old.declared, old.folded_by) != (new.declared, new.folded_by)
    return is_retyped or (new.is_generated and old.default_sql != new.default_sql)
