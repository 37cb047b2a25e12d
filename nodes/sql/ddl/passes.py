"""Plans the passes over existing rows that a schema change needs.

| what changes | the pass | writers meanwhile |
|---|---|---|
| a new index | adds its entries, each page in a transaction of its own | continue, and maintain the index |
| a new index without entries, such as GIN | checks that it could hold the rows | continue, and are checked too |
| a new CHECK, NOT NULL or foreign key | checks the rows | wait |
| a column's type, the primary key, or a new column with computed values | copies the rows to a new table | wait |
| a new unique index that is deferrable or has hashed keys | also copies the rows, and compares them | wait |
"""

from __future__ import annotations

import re

import msgspec

from nodes.sql import types
from nodes.sql.catalog import Entries
from nodes.sql.ddl.comparison import Comparison
from nodes.sql.ddl.described import Column
from nodes.sql.ddl.older import may_be_unreadable
from nodes.sql.gather.constraints import NEW_KEY, Check
from nodes.sql.gather.planner import lean
from nodes.sql.gather.reads import Asker
from nodes.sql.plan import Stored
from nodes.sql.pushdown.statements import may_exceed_page
from nodes.sql.schema import FOREIGN_KEY, INDEX, SEQUENCE, TABLE, ForeignKey, TableDef
from txstore.errors import NotSupported

_USING = re.compile(r"\busing\b", re.I)
_CHANGES_DEFAULT = re.compile(r"\b(set|drop)\s+default\b", re.I)


class Pass(msgspec.Struct, array_like=True):
    """Runs over the rows of `source`, which become those of `target`, and fills `indexes` and perhaps a copy.

    If `names` is None, PostgreSQL runs the DDL on the rows. Otherwise it runs the DDL first, because it would check new
    foreign keys against missing rows, restart new `sequences`, not notice that rows outgrow its page, or fail to read
    values that become texts; `names` then says where the rows' values go.
    """

    source: TableDef
    target: TableDef
    indexes: list[TableDef] = []
    checks: list[Check] = []
    copies: bool = False
    names: dict[int, str] | None = None
    sequences: list[TableDef] = []
    is_online: bool = False  # writers continue


class Passes:
    """`staged` maps the mirror's ids to the entries that the passes write to."""

    def __init__(self, compared: Comparison, entries: Entries, staged: dict[str, TableDef], shards: int) -> None:
        self._compared, self._entries, self._staged, self._shards = compared, entries, staged, shards
        self._new_keys = [id for id in compared.of_kind(FOREIGN_KEY) if not compared.earlier(id)]

    def plan(self) -> list[Pass]:
        """Returns the passes, beginning with those that let writers continue. Raises NotSupported."""
        compared = self._compared
        tables = [] if compared.truncates else [id for id in compared.of_kind(TABLE) if id in compared.old]
        return sorted((each for id in tables for each in self._over(id)), key=lambda each: not each.is_online)

    def _over(self, id: str) -> list[Pass]:
        compared, copies = self._compared, id in self._compared.copied
        source, target = lean(compared.old[id]), self._staged.get(id) or lean(compared.new[id])
        staged = [self._staged[each] for each in compared.of_kind(INDEX, id) if each in self._staged]
        indexes = [each for each in staged if each.is_stored_index]
        keys = [each for each in compared.of_kind(FOREIGN_KEY, id) if each in self._new_keys or self._converts(id)]
        sequences = [
            lean(compared.new[at]) for at in compared.of_kind(SEQUENCE) if copies and at not in compared.before
        ]
        may_overflow = not copies and len(target.columns) > len(source.columns) and may_exceed_page(target)
        names = self._names(id) if self._new_keys or sequences or may_overflow or self._keeps_texts(id) else None
        if self._converts(id):
            self._refuse_converted_parents(id)
        found = [Pass(source, target, indexes, names=names, is_online=True)] if indexes and not copies else []
        if copies or keys or may_overflow or self._is_stricter(id):
            checks = [self._check(each, target) for each in keys]
            found.append(Pass(source, target, indexes if copies else [], checks, copies, names, sequences))
        if not found and not all(map(compared.earlier, compared.of_kind(INDEX, id))):
            found.append(Pass(source, target, names=names, is_online=True))
        return found

    def _converts(self, id: str) -> bool:
        """Returns whether values of existing columns may change."""
        (old, new), compared = self._compared.columns(id), self._compared
        has_using = any("type" in sql.lower() and _USING.search(sql) for sql in compared.statements)
        is_changed = any(number in new and _is_converted(each, new[number]) for number, each in old.items())
        return id in compared.copied and (has_using or is_changed)

    def _keeps_texts(self, id: str) -> bool:
        """Returns whether a change only makes TEXT of columns whose stored texts may be damaged, to repair them."""
        (old, new), compared = self._compared.columns(id), self._compared
        if old.keys() != new.keys() or len(compared.statements) > 1 or _USING.search(compared.statements[0]):
            return False
        pairs = [(each, new[number]) for number, each in old.items() if _is_converted(each, new[number])]
        return bool(pairs) and all(
            may_be_unreadable(compared.names.type(str(was.type))) and now.declared == "text" for was, now in pairs
        )

    def _is_stricter(self, id: str) -> bool:
        """Returns whether existing rows may violate a new CHECK or NOT NULL."""
        (old, new), compared = self._compared.columns(id), self._compared
        known = {each.id for each in compared.before[id].checks}
        were_filled = {
            number
            for number, each in new.items()
            if (old[number].not_null if number in old else each.before is not None)
        }
        is_required = any(each.not_null and number not in were_filled for number, each in new.items())
        return is_required or any(each.id not in known for each in compared.after[id].checks)

    def _names(self, id: str) -> dict[int, str]:
        if self._converts(id) and not self._keeps_texts(id):
            raise NotSupported("changing a type together with a new foreign key or sequence: use separate requests")
        (old, new), compared = self._compared.columns(id), self._compared
        if id not in compared.copied:  # the entry knows the value of each new column in the existing rows
            table = compared.new[id]
            return {at: table.columns[at].name for at in table.visible if not table.columns[at].is_generated}
        if new.keys() - old.keys() and any(map(_CHANGES_DEFAULT.search, compared.statements)):
            raise NotSupported("changing a default together with a new foreign key or sequence: use separate requests")
        places = zip(old, compared.old[id].visible, strict=True)
        return {at: new[number].name for number, at in places if number in new and not new[number].is_generated}

    def _refuse_converted_parents(self, id: str) -> None:
        """Nothing checks the children again, so the values that they refer to must stay as they are."""
        (old, new), compared = self._compared.columns(id), self._compared
        for key in (compared.after[each] for each in compared.of_kind(FOREIGN_KEY) if each not in compared.before):
            for number in key.parent_numbers if str(key.tables[1]) == id else ():
                kinds = {compared.names.type(str(each[number].type)) for each in (old, new)}
                is_widened = kinds <= set(types.INTEGERS) and not new[number].is_generated
                is_exact = is_widened or not _is_converted(old[number], new[number])
                if not is_exact or any(map(_USING.search, compared.statements)):
                    raise NotSupported(
                        f'converting a column that the foreign key "{key.word}" refers to: drop it first'
                    )

    def _check(self, id: str, child: TableDef) -> Check:
        """The parents are looked up in their table as it is before the change."""
        compared = self._compared
        parent, key = str(compared.after[id].tables[1]), lean(compared.new[id])
        assert isinstance(key.detail, ForeignKey), "the entry is a foreign key"
        old, numbers = compared.old.get(parent), compared.after[id].parent_numbers
        places = {} if old is None else dict(zip(compared.columns(parent)[0], old.visible, strict=True))
        if old is None or not set(numbers) <= places.keys():
            raise NotSupported("a foreign key from an existing table to a new column: use separate requests")
        detail = msgspec.structs.replace(key.detail, parent_columns=tuple([places[number] for number in numbers]))
        stored = Stored(lean(old), [lean(index) for index in self._entries.indexes(old)])
        return Check(
            Asker(0, self._shards), msgspec.structs.replace(key, detail=detail), Stored(child), stored, b"", NEW_KEY
        )


def _is_converted(old: Column, new: Column) -> bool:
    return old.declared != new.declared or (new.is_generated and old.default_sql != new.default_sql)
