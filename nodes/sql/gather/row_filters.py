"""Defines the `RowFilter`, which describes the wanted rows of one table, with the values of one execution."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import chain, product, takewhile
from math import prod

import msgspec

from nodes.sql.binding import MAX_LOCKED_KEYS
from nodes.sql.plans.gathered import EqualityFilter, Scan, SortKey
from nodes.sql.shard_map import ShardMap
from nodes.sql.time_budget import check_copies
from txstore.protocol.limits import MAX_MESSAGE_BYTES, MAX_ROW_BYTES
from txstore.protocol.requests import Value

MAX_LOOKUP_KEYS = 50_000  # more keys are slower than a scan

Tuples = list[tuple[Value, ...]]


class RowFilter(msgspec.Struct, array_like=True):
    """Describes the wanted rows.

    - Each item of `equal` has some of the engine's expressions, and the tuples of comparable values that they may have.
      `a IN (1, 2)` is `(['"a"'], [(1,), (2,)])`.
    - The `conjuncts` hold, and take `params`; `ranges` repeats some of them as (expression, operator, value).
      `patterns` has the fixed starts of texts that LIKE demands. `restated` and `is_complete` are as in `Scan`.
    - If `limit` is not 0, that many rows are enough, the first ones in `order`. The first `offset` of them may be left
      out. `tries` is 0 if the reader needs them all at once. Otherwise it reads again if it gets too few, and this is
      the number of its try.
    - It `is_locking` if the read locks what it searches.
    - `after` maps shards to the key after which their rows begin.
    - For a page of a result, `last` has the values in `order` after which the rows begin, or is [] for the first page.
    - If `projection` has positions, the rows need just these columns and their keys.
    """

    equal: list[tuple[list[str], Tuples]] = []
    conjuncts: Sequence[str] = ()
    params: Sequence[Value] = ()
    ranges: Sequence[tuple[str, str, Value]] = ()
    order: Sequence[SortKey] = ()
    limit: int = 0
    is_full_order: bool = True
    after: dict[str, list[Value]] | None = None
    last: list[Value] | None = None
    projection: tuple[int, ...] = ()
    patterns: Sequence[tuple[str, str]] = ()
    restated: Sequence[str] = ()
    is_complete: bool = True
    offset: int = 0
    tries: int = 0
    is_locking: bool = False

    @property
    def is_page(self) -> bool:
        return self.after is not None or self.last is not None

    @property
    def is_empty(self) -> bool:
        """Returns whether no row can match, because an equality has no value, or a range ends at NULL."""
        return not all(tuples for _, tuples in self.equal) or any(value is None for _, _, value in self.ranges)

    @property
    def other_conditions(self) -> list[str]:
        """Returns the conjuncts that are no equality or range. A further "" stands for those that the shards lack."""
        restated = set(self.restated)
        return [conjunct for conjunct in self.conjuncts if conjunct not in restated] + (
            [] if self.is_complete else [""]
        )

    def form(self) -> Hashable | None:
        """Returns all that its access paths depend on, or None if it has so many values that `keys` may omit some."""
        if prod([len(tuples) for _, tuples in self.equal]) > min(MAX_LOCKED_KEYS, MAX_LOOKUP_KEYS):
            return None
        return (
            tuple([tuple(exprs) for exprs, _ in self.equal]),
            tuple(self.conjuncts),
            tuple([bound[0] for bound in self.ranges]),
            tuple([pattern[0] for pattern in self.patterns]),
            tuple(self.restated),
            self.is_complete,
            tuple(self.order),
            self.is_full_order,
            self.limit > 0,
            self.tries > 0,
            self.is_page,
        )

    def add_range(self, compared: str, operator: str, value: Value) -> None:
        """Adds a range, together with the conjunct that states it."""
        self.params = [*self.params, value]
        conjunct = f"({compared} {operator} ?{len(self.params)})"
        self.conjuncts = [*self.conjuncts, conjunct]
        self.restated = [*self.restated, conjunct]
        self.ranges = [*self.ranges, (compared, operator, value)]

    def max_bytes(self, shards: ShardMap) -> int:
        """Returns how many bytes of rows one shard may return.

        For a page, the shards share the room of one largest row, and the gateway asks for fewer rows if a shard exceeds
        its share. Any other read, and a page that cannot become smaller, may fill a whole message.
        """
        can_shrink = self.limit > 1 if self.after is not None else self.last is not None and not self.projection
        return MAX_ROW_BYTES // max(len(shards.live), 2) if can_shrink else MAX_MESSAGE_BYTES

    def keys(self, compared: Sequence[str]) -> Tuples:
        """Returns the key prefixes to look up, for a key that consists of the expressions `compared`.

        It takes as many leading expressions as have equalities with few enough values. For the key (a, b, c), the
        condition `a = 1 AND b IN (2, 3)` gives [(1, 2), (1, 3)]. If not even the first one qualifies, the result is
        [()].
        """
        known = {expression for exprs, _ in self.equal for expression in exprs}
        prefix = list(takewhile(known.__contains__, compared))
        while prefix:
            choices = self._choices(prefix)
            list_lengths = [len(tuples) for _, tuples in choices if len(tuples) > 1]
            if prod(list_lengths) <= (MAX_LOOKUP_KEYS if len(list_lengths) < 2 else MAX_LOCKED_KEYS):
                names, combined = choices[0]
                for exprs, tuples in choices[1:]:
                    names = names + exprs
                    combined = [first + second for first, second in product(combined, tuples)]
                keys = _selected(combined, names, prefix)
                check_copies(chain.from_iterable(keys))
                return keys
            prefix.pop()
        return [()]

    def _choices(self, compared: Sequence[str]) -> list[tuple[list[str], Tuples]]:
        """Chooses for each of the expressions the equality with the fewest values, and returns these in the form of
        `equal`.
        """
        pending = set(compared)
        choices = []
        for exprs, tuples in sorted(self.equal, key=lambda equal: len(equal[1])):
            if names := [name for name in exprs if name in pending]:
                choices.append((names, list(dict.fromkeys(_selected(tuples, exprs, names)))))
                pending.difference_update(exprs)
        return choices


def _selected(tuples: Tuples, names: list[str], wanted: list[str]) -> Tuples:
    """Returns the `wanted` values of tuples whose values have these `names`."""
    if wanted == names:
        return tuples
    positions = [names.index(name) for name in wanted]
    return [tuple([values[position] for position in positions]) for values in tuples]


def shape_of(scan: Scan, equal: Sequence[EqualityFilter], order: list[SortKey] | None) -> RowFilter:
    """Returns the filter of a scan with placeholders for its values, which is enough to list its access paths.

    It has the equalities `equal`. If it has an `order`, its first rows are enough.
    """
    shape = RowFilter([([equality.compared], [(None,)]) for equality in equal], scan.conjuncts)
    shape.ranges = [(bound.compared, bound.operator, None) for bound in scan.ranges]
    shape.patterns = [(pattern.compared, "?") for pattern in scan.patterns]
    shape.restated = scan.restated
    shape.is_complete = scan.is_complete
    shape.order = order or []
    shape.limit = int(order is not None)
    shape.tries = int(scan.first_by is None)
    return shape
