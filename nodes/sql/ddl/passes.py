"""Plans the passes over existing rows that a schema change needs.

| what changes | the pass | writers meanwhile |
|---|---|---|
| a new index | adds its entries, each page in a transaction of its own | continue, and maintain the index |
| a new index without entries, such as GIN | checks that it could hold the rows | continue, and are checked too |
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
from nodes.sql.gather.constraints import NEW_KEY, ConstraintCheck
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.reads import ReadContext
from nodes.sql.plan import IndexedTable
from nodes.sql.pushdown.planner import may_exceed_page
from nodes.sql.schema import FOREIGN_KEY, INDEX, SEQUENCE, TABLE, ForeignKeyDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.values import types
from nodes.sql.values.types import may_be_unreadable
from txstore.errors import NotSupported
from txstore.protocol.lexer import words_of

# These match the `words_of` a statement.
_USING = re.compile(" using ")
_PLAIN_CAST = re.compile(r' alter (?:column )?("\w+"|\w+) type (\w+) using \1 :: \2( ,| ;|$)')
_VALIDATE = re.compile(" validate constraint ")
_CHANGES_DEFAULT = re.compile(r"(?<!on delete)(?<!on update) (set|drop) default\b")
_TOGETHER = "together with a new foreign key or sequence, or with VALIDATE CONSTRAINT: use separate requests"


class TablePass(msgspec.Struct, array_like=True):
    """Runs over the rows of `source`, which become those of `target`, and fills `indexes` and perhaps a copy.

    If `names` is None, PostgreSQL runs the DDL on the rows. Otherwise it runs the DDL first, because it would check
    foreign keys against missing rows, restart new `sequences`, not notice that rows outgrow its page, or fail to read
    values that become texts; `names` then says where the rows' values go.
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
    """`staged` maps the embedded database's ids to the entries that the passes write to."""

    def __init__(self, diff: SchemaDiff, entries: Catalog, staged: dict[str, TableDef], shards: ShardMap) -> None:
        self._words = [words_of(sql) for sql in diff.statements]
        self._diff = diff
        self._entries = entries
        self._staged = staged
        self._shards = shards
        self._valid_keys = [id for id in diff.of_kind(FOREIGN_KEY) if diff.after[id].is_validated]
        self._new_keys = [id for id in self._valid_keys if not diff.old_id(id)]

    def plan(self) -> list[TablePass]:
        """Returns the passes, beginning with those that let writers continue. Raises NotSupported."""
        diff = self._diff
        tables = filter(diff.may_have_rows, diff.of_kind(TABLE))
        return sorted((each for id in tables for each in self._passes_for(id)), key=lambda each: not each.is_online)

    def _passes_for(self, id: str) -> list[TablePass]:
        diff = self._diff
        copies = id in self._diff.copied
        source = without_ddl(diff.old[id])
        target = self._staged.get(id) or without_ddl(diff.new[id])
        staged = [self._staged[each] for each in diff.of_kind(INDEX, id) if each in self._staged]
        indexes = [each for each in staged if each.is_stored_index]
        valid_keys = [each for each in self._valid_keys if diff.owner(each) == id]
        keys = [each for each in valid_keys if each in self._new_keys or self._converts(id)]
        validated = [each for each in valid_keys if each in diff.before and not diff.before[each].is_validated]
        sequences = [without_ddl(diff.new[at]) for at in diff.of_kind(SEQUENCE) if copies and at not in diff.before]
        may_overflow = not copies and len(target.columns) > len(source.columns) and may_exceed_page(target)
        has_validate = any(map(_VALIDATE.search, self._words))
        checks_keys = self._new_keys or validated or (diff.of_kind(FOREIGN_KEY, id) and has_validate)
        names = self._names(id) if checks_keys or sequences or may_overflow or self._keeps_texts(id) else None
        if self._converts(id):
            self._refuse_converted_parents(id)
        found = [TablePass(source, target, indexes, names=names, is_online=True)] if indexes and not copies else []
        if copies or keys or may_overflow or self._is_stricter(id) or id in diff.constrained:
            found.append(TablePass(source, target, indexes if copies else [], [], copies, names, sequences))
        validates = bool(validated) or self._validates_check(id)
        if not found and (validates or not all(map(diff.old_id, diff.of_kind(INDEX, id)))):
            found.append(TablePass(source, target, names=names, is_online=True))
        if found:
            found[-1].checks = [self._check(each, target) for each in keys + validated]
            found[-1].validates = validates
        return found

    def _converts(self, id: str) -> bool:
        """Returns whether values of existing columns may change."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        has_using = any(" type " in words and _USING.search(words) for words in self._words)
        is_changed = any(number in new and _is_converted(each, new[number]) for number, each in old.items())
        return id in diff.copied and (has_using or is_changed)

    def _keeps_texts(self, id: str) -> bool:
        """Returns whether a change only makes TEXT of columns whose stored texts may be damaged, to repair them."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        if old.keys() != new.keys() or len(diff.statements) > 1 or _USING.search(self._words[0]):
            return False
        pairs = [(each, new[number]) for number, each in old.items() if _is_converted(each, new[number])]
        return bool(pairs) and all(
            may_be_unreadable(diff.names.type(str(was.type))) and now.declared == "text" for was, now in pairs
        )

    def _is_stricter(self, id: str) -> bool:
        """Returns whether existing rows may violate a new CHECK or NOT NULL."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        old_checks = {each.id for each in diff.before[id].checks}
        were_filled = {
            number
            for number, each in new.items()
            if (old[number].not_null if number in old else each.before is not None)
        }
        is_required = any(each.not_null and number not in were_filled for number, each in new.items())
        return is_required or any(each.is_validated and each.id not in old_checks for each in diff.after[id].checks)

    def _validates_check(self, id: str) -> bool:
        valid = {each.id for each in self._diff.after[id].checks if each.is_validated}
        return any(not each.is_validated and each.id in valid for each in self._diff.before[id].checks)

    def _names(self, id: str) -> dict[int, str]:
        if id in self._diff.relabelled or (self._converts(id) and not self._keeps_texts(id)):
            raise NotSupported(f"changing a type {_TOGETHER}")
        (old, new) = self._diff.columns(id)
        diff = self._diff
        if id not in diff.copied:  # the entry knows the value of each new column in the existing rows
            table = diff.new[id]
            return {at: table.columns[at].name for at in table.loaded_columns}
        if new.keys() - old.keys() and any(map(_CHANGES_DEFAULT.search, self._words)):
            raise NotSupported(f"changing a default {_TOGETHER}")
        positions = zip(old, diff.old[id].visible, strict=True)
        keeps_generated = diff.old[id].calls_routine
        kept = {at: new[number] for number, at in positions if number in new}
        return {
            at: column.name
            for at, column in kept.items()
            if not column.is_generated or (keeps_generated and column.is_stored)
        }

    def _refuse_converted_parents(self, id: str) -> None:
        """Nothing checks the children again, so the values that they refer to must stay as they are."""
        (old, new) = self._diff.columns(id)
        diff = self._diff
        computes = any(_USING.search(_PLAIN_CAST.sub("", words)) for words in self._words)
        for key in (diff.after[each] for each in self._valid_keys if each not in diff.before):
            for number in key.parent_numbers if str(key.tables[1]) == id else ():
                kinds = {diff.names.type(str(each[number].type)) for each in (old, new)}
                is_widened = kinds <= set(types.INTEGERS) and not new[number].is_generated
                is_lossless = is_widened or not _is_converted(old[number], new[number])
                if not is_lossless or computes:
                    message = f'converting a column that the foreign key "{key.short_name}" refers to: drop it first'
                    raise NotSupported(message)

    def _check(self, id: str, child: TableDef) -> ConstraintCheck:
        """The parents are looked up in their table as it is before the change."""
        diff = self._diff
        parent = str(diff.after[id].tables[1])
        key = without_ddl(diff.new[id])
        assert isinstance(key.detail, ForeignKeyDef), "the entry is a foreign key"
        old = diff.old.get(parent)
        numbers = diff.after[id].parent_numbers
        positions = {} if old is None else dict(zip(diff.columns(parent)[0], old.visible, strict=True))
        if old is None or not set(numbers) <= positions.keys():
            raise NotSupported("a foreign key from an existing table to a new column: use separate requests")
        detail = msgspec.structs.replace(key.detail, parent_columns=tuple([positions[number] for number in numbers]))
        stored = IndexedTable(without_ddl(old), [without_ddl(index) for index in self._entries.indexes(old)])
        new_key = msgspec.structs.replace(key, detail=detail)
        return ConstraintCheck(ReadContext(0, self._shards), new_key, IndexedTable(child), stored, b"", NEW_KEY)


def _is_converted(old: PgColumn, new: PgColumn) -> bool:
    is_retyped = (old.declared, old.folded_by) != (new.declared, new.folded_by)
    return is_retyped or (new.is_generated and old.default_sql != new.default_sql)
