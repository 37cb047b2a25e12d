"""Checks the constraints that depend on rows which a statement has not gathered, after its changes were written.

A foreign key holds unless some child has a key that no parent has. So one check serves for new children and for lost
parents, and it is correct at any later time, such as at the commit. It locks what it looks for, like every read.
A parent only has to keep its key. So it usually gets a key-share lock (KS), and others may update its other columns
meanwhile. `_find_parents` has the exceptions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set
from enum import IntEnum
from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.sql.gather import duplicates, indexes, read_fragments, reads, rows
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.keys import encoder
from nodes.sql.locks import LockMode
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import ConstraintTiming, ForeignKeyDef, IndexDef, TableDef
from nodes.sql.values import foreign_keys, types
from txstore.errors import UNIQUE_VIOLATION, ConstraintViolation
from txstore.protocol.requests import Value

KEYS_PER_CHECK = 1_000
# To stay short on the event loop, `merge_check` merges at most this many bytes of keys, and looks only this far back.
MERGED_BYTES = 1_000
MERGE_WINDOW = 200

_decode_keys = msgspec.msgpack.Decoder(list[tuple[Any, ...]]).decode


class CheckReason(IntEnum):
    """Says why a foreign key is checked."""

    NEW_CHILDREN = 0  # a statement has added children
    REMOVED_PARENTS = 1  # a statement has removed parents
    NEW_KEY = 2  # the foreign key itself is new


class ConstraintCheck(msgspec.Struct, array_like=True, tag="check"):
    """Checks some `keys` of a foreign key or of a deferrable unique index, in steps.

    Each `run` gets the `read_rows` that the last one asked for, and returns the next step and what it needs, or
    None at the end. It raises ConstraintViolation. `keys` is encoded, because the event loop only passes it on.
    """

    result_type: ClassVar[Any]

    context: ReadContext
    constraint: TableDef
    child: IndexedTable
    parent: IndexedTable
    keys: bytes
    reason: CheckReason = CheckReason.NEW_CHILDREN
    step: int = 0
    read_rows: PackedRows = []
    is_recheck: bool = False
    database: str = ""
    shows_key: bool = True  # see `ForeignKeyRef`, and `GatherPlan.shown_keys`

    @property
    def needs_postgres(self) -> bool:
        """Returns whether it checks an exclusion constraint, or a unique index in which different values share keys.

        Only PostgreSQL can compare the rows that such a check has found (nodes/postgres/execution/exclusion.py).
        """
        detail = self.constraint.detail
        return isinstance(detail, IndexDef) and detail.is_unique and not detail.is_lossless

    @property
    def size(self) -> int:
        """Estimates the work of `run`, as in steps.py."""
        return 4 * len(self.keys) + sum(map(len, self.read_rows))

    @property
    def timing(self) -> ConstraintTiming:
        assert isinstance(self.constraint.detail, IndexDef | ForeignKeyDef), "only these are checked"
        return self.constraint.detail.timing

    def run(self, _: object = None) -> tuple[ConstraintCheck, ReadPlan] | None:
        """Runs one step. Returns the next one with the read that it needs, or None if the constraint holds.

        For a foreign key, step 0 asks for the parents with the keys. Step 1 asks for the children of those that are
        missing. Step 2 raises ConstraintViolation if there is such a child.
        """
        keys: Tuples = _decode_keys(self.keys)
        detail = self.constraint.detail
        if not isinstance(detail, ForeignKeyDef):
            return self._check_unique(keys)
        child, parent = sides_of(detail, self.child, self.parent)
        if self.step == 0:
            return self._next(keys, self._find_parents(parent, keys, detail.parent_columns))
        if self.step == 1:
            present = {parent.key_in(row) for row in rows.unpack(self.parent.table, self.read_rows)}
            missing = [key for key in keys if key not in present]
            if missing and not self.is_recheck and set(detail.parent_columns) != set(self.parent.table.primary_key):
                # Another transaction's change of the key may have reached the index and not yet the row. KS does not
                # wait for such an update, so the parents are read again under S, which does.
                return msgspec.structs.replace(self, step=0, is_recheck=True).run()
            if missing and self.reason == CheckReason.NEW_KEY:  # the caller has just read the children
                raise self.violation(missing[0])
            if not missing:
                return None
            limit = int(len(detail.columns) == 1)  # one child is enough
            children = child.find(self.context, missing, limit, detail.columns)
            children.finds_children = True
            return self._next(missing, children)
        for row in rows.unpack(self.child.table, self.read_rows):
            if child.key_in(row) in keys:
                raise self.violation([row[position] for position in detail.columns])
        return None

    def before_writes(self) -> ConstraintCheck:
        """Returns the check of a foreign key for rows that lack the statement's writes. The parents of new children
        must exist there, and removed parents must have no children.
        """
        if self.reason == CheckReason.REMOVED_PARENTS:
            return msgspec.structs.replace(self, step=1, is_recheck=True)
        return msgspec.structs.replace(self, reason=CheckReason.NEW_KEY)

    def holds_with(self, packed: PackedRows) -> bool:
        """Runs the step with these rows, and returns whether they prove that the constraint holds. Raises
        ConstraintViolation.
        """
        return msgspec.structs.replace(self, read_rows=packed).run() is None

    def as_guards(self) -> FragmentsByShard | None:
        """Returns fragments that lock the parents of new children, and that their shards refuse if one is missing.

        Returns None for any other check, and unless the foreign key names the parents by their primary key.
        """
        detail = self.constraint.detail
        if self.reason != CheckReason.NEW_CHILDREN or not isinstance(detail, ForeignKeyDef):
            return None
        compared = sides_of(detail, self.child, self.parent)[1].compared
        primary_key = key_expressions(self.parent.table, None)
        keys: Tuples = _decode_keys(self.keys)
        if sorted(compared) != sorted(primary_key) or len(keys) * len(compared) > read_fragments.MAX_VALUES:
            return None
        positions = [compared.index(expression) for expression in primary_key]
        context = msgspec.structs.replace(self.context, row_mode=LockMode.KS)
        ordered = [tuple([key[position] for position in positions]) for key in keys]
        return read_fragments.expect_keys(context, self.parent.table, ordered)

    def _find_parents(self, parent: ForeignKeySide, keys: Tuples, columns: tuple[int, ...]) -> ReadPlan:
        """Returns the read of the parents with these keys, under the weakest lock that keeps these keys as they are.

        KS keeps only the primary key. Any other key needs the locks on its own unique index, or else S.
        """
        read_plan = parent.find(msgspec.structs.replace(self.context, row_mode=LockMode.KS), keys, projection=columns)
        protected_columns = set(self.parent.table.primary_key)
        if read_plan.index is not None:
            index = indexes.detail_of(read_plan.index)
            is_exact = index.is_unique and index.is_lossless and index.timing == ConstraintTiming.IMMEDIATE
            is_exact = is_exact and all(key.compared in parent.compared for key in index.keys)
            protected_columns = {key.column for key in index.keys if is_exact}
        if protected_columns == set(columns) and not self.is_recheck:
            return read_plan
        return parent.find(self.context, keys, projection=columns)

    def _next(self, keys: Tuples, read_plan: ReadPlan) -> tuple[ConstraintCheck, ReadPlan]:
        return msgspec.structs.replace(
            self, keys=msgspec.msgpack.encode(keys), step=self.step + 1, read_rows=[]
        ), read_plan

    def _check_unique(self, keys: Tuples) -> tuple[ConstraintCheck, ReadPlan] | None:
        """Does `run` for a deferrable index: it asks for the entries with the keys, and then looks for duplicates.

        If it `needs_postgres`, it only asks for the rows, which the caller has PostgreSQL compare.
        """
        index = self.constraint
        if self.needs_postgres:
            parts = read_fragments.by_keys(self.context, index, keys)
            access_path = f"by index {index.name}"
            return self._next(keys, ReadPlan(self.context, self.child.table, parts, access_path, index))
        if self.step == 0:
            return self._next(
                keys, ReadPlan(self.context, index, read_fragments.by_keys(self.context, index, keys), "by key")
            )
        width = len(indexes.detail_of(index).keys)
        for key, count in Counter(tuple(entry[:width]) for entry in rows.unpack(index, self.read_rows)).items():
            if count > 1:
                message = f'duplicate key value violates unique constraint "{index.short_name}"'
                shown = duplicates.detail_of(index, key) if self.shows_key else {}
                raise ConstraintViolation(
                    message, sqlstate=UNIQUE_VIOLATION, detail=self._detail(self.child.table) | shown
                )
        return None

    def violation(self, values: Sequence[Value]) -> ConstraintViolation:
        """Returns PostgreSQL's error for a child with these values, which has no parent."""
        key = self.constraint.detail
        child = self.child.table
        parent = self.parent.table
        assert isinstance(key, ForeignKeyDef), "only a foreign key has children"
        table, columns = (
            (parent, key.parent_columns) if self.reason == CheckReason.REMOVED_PARENTS else (child, key.columns)
        )
        printers = [types.printer(child.columns[position].type) for position in key.columns]
        shown = ["null" if value is None else show(value) for show, value in zip(printers, values, strict=True)]
        named = f"Key ({', '.join([table.columns[position].name for position in columns])})=({', '.join(shown)})"
        named = named if self.shows_key else "Key"
        message = f'on table "{table.short_name or table.name}"'
        message += f' violates foreign key constraint "{self.constraint.short_name}"'
        if self.reason == CheckReason.REMOVED_PARENTS:
            message = f'update or delete {message} on table "{child.short_name}"'
            more = f'is still referenced from table "{child.short_name}"'
        else:
            message = f"insert or update {message}"
            more = f'is not present in table "{parent.short_name or parent.name}"'
        return ConstraintViolation(
            message, sqlstate="23503", detail={**self._detail(child), "more": f"{named} {more}."}
        )

    def _detail(self, table: TableDef) -> dict[str, str]:
        return {"table": table.local_name, "constraint": self.constraint.short_name}

    def without(self, parents: Set[bytes]) -> list[ConstraintCheck]:
        """Returns what is left to check if the `parents` certainly exist until the commit. These are the encoded
        primary keys of rows that the transaction holds itself.
        """
        key = self.constraint.detail
        table = self.parent.table
        if not parents or not isinstance(key, ForeignKeyDef) or len(self.keys) > MERGED_BYTES:
            return [self]
        columns = [table.columns[position] for position in table.primary_key]
        if sides_of(key, self.child, self.parent)[1].compared != [column.sql for column in columns]:
            return [self]
        encode = encoder(tuple([column.type for column in columns]))
        return self.with_keys([values for values in _decode_keys(self.keys) if encode(values) not in parents])

    def with_keys(self, keys: Tuples) -> list[ConstraintCheck]:
        """Returns checks like this one that cover the keys together."""
        chunks = [keys[start : start + KEYS_PER_CHECK] for start in range(0, len(keys), KEYS_PER_CHECK)]
        return [msgspec.structs.replace(self, keys=msgspec.msgpack.encode(chunk)) for chunk in chunks]


ConstraintCheck.result_type = tuple[ConstraintCheck, ReadPlan] | None


def is_deferred(modes: dict[str, bool], name: str, timing: ConstraintTiming) -> bool:
    """Returns whether the constraint with this name and `timing` is checked at the commit.

    `modes` says whether SET CONSTRAINTS has deferred the constraint with a name; "" stands for all.
    """
    return timing != ConstraintTiming.IMMEDIATE and modes.get(name, modes.get("", timing == ConstraintTiming.DEFERRED))


def merge_check(checks: list[ConstraintCheck], new: ConstraintCheck) -> list[ConstraintCheck]:
    """Returns the checks with one more. A recent one of the same constraint takes its keys if both have few, so that
    many small statements need only few reads."""
    for position in reversed(range(len(checks))[-MERGE_WINDOW:]):
        old = checks[position]
        if (old.constraint.id, old.reason, old.shows_key) == (new.constraint.id, new.reason, new.shows_key):
            if len(old.keys) + len(new.keys) > MERGED_BYTES:
                break
            keys = dict.fromkeys([*_decode_keys(old.keys), *_decode_keys(new.keys)])
            return [*checks[:position], *new.with_keys(list(keys)), *checks[position + 1 :]]
    return [*checks, new]


class ForeignKeySide(NamedTuple):
    """Describes the child or the parent of a foreign key.

    Each of its `columns` is a position, and the type or the folding by which it is compared, which is the parent's.
    """

    stored: IndexedTable
    columns: list[tuple[int, str]]

    def key_in(self, row: Row) -> tuple[Value, ...]:
        """Returns the values of a row in the form in which both sides are compared."""
        columns = self.stored.table.columns
        return tuple(
            [foreign_keys.key(columns[position].type, parent, row[position]) for position, parent in self.columns]
        )

    @property
    def compared(self) -> list[str]:
        """Returns the engine's SQL for each value of `key_in`."""
        columns = self.stored.table.columns
        return [
            foreign_keys.compared(columns[position].sql, columns[position].type, parent)
            for position, parent in self.columns
        ]

    def find(self, context: ReadContext, keys: Tuples, limit: int = 0, projection: tuple[int, ...] = ()) -> ReadPlan:
        """Returns the read of the rows on this side that have one of the keys."""
        return reads.find(context, self.stored, RowFilter([(self.compared, keys)], limit=limit, projection=projection))


def sides_of(key: ForeignKeyDef, child: IndexedTable, parent: IndexedTable) -> tuple[ForeignKeySide, ForeignKeySide]:
    """Returns the child's side and the parent's side of a foreign key."""
    compared_as = key.compared_as or tuple([parent.table.columns[position].type for position in key.parent_columns])
    child_columns, parent_columns = (
        list(zip(columns, compared_as, strict=True)) for columns in (key.columns, key.parent_columns)
    )
    return ForeignKeySide(child, child_columns), ForeignKeySide(parent, parent_columns)
