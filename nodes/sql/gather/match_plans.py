"""Plans the reads of a scan that needs only its first rows for each key (first_matches.py).

Each key gets a read of its own. The rows behind an index's first entries may fail the other conditions, so a key that
has found too few is read again, with more entries. These are computations like those in steps.py.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.sql.gather import costs, ordered_ranges, read_fragments, rows
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import ComputeValues, PlanRead
from nodes.sql.plans.gathered import EqualityFilter, FirstMatches
from nodes.sql.values import key_casts, types
from txstore.protocol.requests import Value

MAX_KEYS = 200  # more keys are read together, and whole
MAX_WANTED = 20_000  # so is a larger LIMIT
MIN_SAVED_ROWS = 8  # for each key; fewer are not worth a read of its own
KEY_BYTES = 400  # each key adds this to the `size` of a `PlanMatches`


class PlanMatches(msgspec.Struct, array_like=True, tag="plan matches"):
    """Computes the reads of the next try, each with its key, or None if the scan had better be read whole.

    `read` describes the whole scan. After the first try, `unfinished` has the keys whose reads were truncated, with
    their rows. A scan without keys has the one key None.
    """

    result_type: ClassVar[Any] = list[tuple[Any, ReadPlan]] | None

    read: PlanRead
    tries: int = 1
    unfinished: list[tuple[Any, PackedRows]] = []

    @property
    def size(self) -> int:
        pieces = [piece for _, packed in self.unfinished for piece in packed]
        return self.read.size + rows.cost(pieces) + KEY_BYTES * len(self.unfinished)

    @property
    def _first(self) -> FirstMatches:
        assert self.read.scan.first_matches is not None, "the scan needs only its first rows"
        return self.read.scan.first_matches

    def run(self, _: object = None) -> list[tuple[Value, ReadPlan]] | None:
        count, offset = ComputeValues(self._first.limit, self.read.values).run()
        wanted = (count or 0) + (offset or 0)
        # With too many parameters, a fragment leaves out some conditions.
        if not 0 < (count or 0) <= wanted <= MAX_WANTED or len(self.read.values) > read_fragments.MAX_VALUES // 2:
            return None
        if self.tries > 1:
            keys = [key for key, packed in self.unfinished if self._count(key, packed) < wanted]
        elif not (keys := self._keys()) or not self._is_worthwhile(keys, wanted):
            return None
        return [(key, self._read_of(key, wanted).run()) for key in keys]

    def _keys(self) -> list[Value]:
        """Returns the keys that the earlier scans allow, or [] if they are too many or not known."""
        read = self.read
        column = self._first.column
        if column < 0:
            return [None]
        allowed = [
            {
                types.comparable(equal.type, value): value
                for value in (key_casts.converted(values, equal.type) if equal.is_cast else values)
                if value is not None
            }
            for equal in read.scan.equal
            if equal.column == column and (values := read.values_of(equal)) is not None
        ]
        fewest = min(allowed, key=len, default={})
        return list(fewest.values()) if len(fewest) <= MAX_KEYS else []

    def _is_worthwhile(self, keys: list[Value], wanted: int) -> bool:
        """Returns whether a search by key can stop early, and saves enough rows that way."""
        read = self.read
        if self._first.column < 0:
            return True
        compared = read_fragments.compared_of(read.stored.table, self._first.column)
        row_filter = read.row_filter()
        if row_filter.is_empty or not costs.is_known(read.statistics):
            return False
        whole = costs.choose(read.stored, row_filter, read.statistics)[0]
        if whole.cost < len(keys) * costs.ENTRY_COST * (wanted + MIN_SAVED_ROWS):
            return False
        one = costs.choose(read.stored, self._read_of(keys[0], wanted).row_filter(), read.statistics)[0]
        is_by_key = compared in one.path.keys[: one.path.depth]
        return is_by_key and one.limit > 0 and len(keys) * (one.cost + costs.ENTRY_COST * MIN_SAVED_ROWS) < whole.cost

    def _read_of(self, key: Value, wanted: int) -> PlanRead:
        first = self._first
        scan = self.read.scan
        table = self.read.stored.table
        equal = [equality for equality in scan.equal if equality.source is None]
        if first.column >= 0:
            type = table.columns[first.column].type
            equal.insert(0, EqualityFilter(read_fragments.compared_of(table, first.column), type, first.column, [key]))
        # One more row shows whether the last one has ties.
        limit = (wanted + (not first.is_full_order)) * ordered_ranges.LIMIT_GROWTH ** (self.tries - 1)
        return replace(
            self.read,
            scan=replace(scan, equal=equal, is_complete=True),
            sources={},
            order=first.order,
            is_full_order=first.is_full_order,
            limit=limit,
            tries=self.tries,
        )

    def _count(self, key: Value, packed: PackedRows) -> int:
        """Returns how many of the rows have the key. An index on other columns also finds those of other keys."""
        table = self.read.stored.table
        column = self._first.column
        unpacked = rows.unpack(table, packed)
        if column < 0:
            return len(unpacked)
        type = table.columns[column].type
        return [types.comparable(type, row[column]) for row in unpacked].count(types.comparable(type, key))
