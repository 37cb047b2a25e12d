"""Estimates how many rows a search finds, from the statistics of a table (docs/architecture/sql.md#estimates).

Statistics describe *expressions* in the engine's SQL, such as the column `"state"`, as `EqualityFilter.compared` and
`IndexKey.compared` name them. Values are in their comparable form (`types.comparable`). As in PostgreSQL's pg_stats,
there are the most common values with their frequencies, the number of distinct values, and a histogram. The leading
keys of an index are also described together. Otherwise, conditions count as independent of each other.

A *selectivity* is the fraction of the table's rows that satisfy a condition.

*Invariant*: an estimate may be wrong by any factor, so it may only choose between reads that give the same answer.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import lru_cache
from itertools import repeat
from typing import Any

import msgspec

from nodes.sql.gather.indexes import detail_of
from nodes.sql.schema import TableDef

# These stand in for statistics that are missing.
DEFAULT_ROWS = 10_000
DEFAULT_EQUAL = 0.005  # the selectivity of an equality
DEFAULT_FURTHER_EQUAL = 0.2  # that of each further one, which often depends on the first
DEFAULT_BOUND = 0.3  # that of each end of a range
DEFAULT_PARTIAL = 0.1  # that of the condition of a partial index

MAX_EXAMINED_KEYS = 200  # a longer list of keys is judged by this many of them

Key = tuple[Any, ...]  # the values of some expressions
Range = tuple[str, str, Any]  # an expression, one of `<`, `<=`, `>` and `>=`, and a value


class Frequencies(msgspec.Struct, array_like=True, frozen=True):
    """Holds the selectivities of equalities on a list of expressions.

    `common` has those of the most common keys, and `rare` that of any other key. `average` is for an unknown key.
    """

    average: float
    rare: float
    common: dict[tuple[Any, ...], float] = {}


class Histogram(msgspec.Struct, array_like=True, frozen=True):
    """Holds values of an expression in ascending order, with equally many rows between any two neighbours.

    `nulls` is the selectivity of IS NULL.
    """

    nulls: float
    bounds: list[Any] = []

    def fraction_below(self, value: Any, is_included: bool) -> float:
        """Returns the fraction of the values that are less than `value`, or equal to it if it `is_included`.

        Raises TypeError if they cannot be compared with it, as numbers with the text 'NaN'.
        """
        bounds = self.bounds
        position = bisect_right(bounds, value) if is_included else bisect_left(bounds, value)
        if position in (0, len(bounds)):
            return position / len(bounds)
        low = bounds[position - 1]
        high = bounds[position]
        within = 0.5 if isinstance(value, (str, bytes)) else (value - low) / (high - low)
        # Next to an infinite bound, that is not a number.
        return float((position - 1 + (within if 0 <= within <= 1 else 0.5)) / (len(bounds) - 1))


class TableStatistics(msgspec.Struct, array_like=True, frozen=True):
    """Describes the rows of one table, as a sample has shown them. Its methods fall back on defaults for what it lacks.

    Each new sample on a node gets a higher `generation`, and 0 says that there is none. `partial_indexes` has the
    selectivities of the conditions of partial indexes, by their ids.
    """

    generation: int = 0
    rows: int = DEFAULT_ROWS
    frequencies: dict[tuple[str, ...], Frequencies] = {}
    histograms: dict[str, Histogram] = {}
    partial_indexes: dict[int, float] = {}

    # -- numbers of rows

    def search_rows(
        self, table: TableDef, index: TableDef | None, prefixes: Sequence[Key], ranges: Sequence[Range] = ()
    ) -> float:
        """Returns how many rows a search of the index finds, or one of the primary key if `index` is None.

        The rows begin with one of the `prefixes`, which have equal lengths; [()] stands for all rows. Of the `ranges`,
        only those on the next key count.
        """
        if not prefixes:
            return 0.0
        keys = key_expressions(table, index)
        depth = len(prefixes[0])
        selectivity = self.equal_selectivity(keys[:depth], prefixes) * self.index_selectivity(index)
        if depth < len(keys):
            return self.rows * selectivity * self.range_selectivity(keys[depth], ranges)
        return min(self.rows * selectivity, float(len(prefixes))) if _is_unique(index) else self.rows * selectivity

    def rows_per_prefix(self, table: TableDef, index: TableDef | None, depth: int) -> float:
        """Returns how many rows have the same first `depth` keys of the index or the primary key, on average."""
        keys = key_expressions(table, index)
        rows = self.rows * self.average_selectivity(keys[:depth]) * self.index_selectivity(index)
        return min(rows, 1.0) if depth == len(keys) and _is_unique(index) else rows

    # -- selectivities

    def equal_selectivity(self, expressions: tuple[str, ...], keys: Sequence[Key]) -> float:
        """Returns the selectivity of the condition that the expressions equal one of the distinct `keys`."""
        if not expressions or not keys:
            return float(bool(keys))
        examined = keys[:: 1 + len(keys) // MAX_EXAMINED_KEYS]
        known = self.frequencies.get(expressions)
        if known is not None and len(expressions) == 1 and (None,) not in examined:
            total = sum(map(known.common.get, examined, repeat(known.rare)))
        else:
            total = sum([self._key_selectivity(expressions, key) for key in examined])
        return min(1.0, total * len(keys) / len(examined))

    def _key_selectivity(self, expressions: tuple[str, ...], key: Key) -> float:
        known = self.frequencies.get(expressions)
        if known is not None and None in key:  # a placeholder for the values of a join, which may be common ones
            return known.average
        if known is not None and key in known.common:
            return known.common[key]
        if len(expressions) == 1:
            return DEFAULT_EQUAL if known is None else known.rare
        leading = self._key_selectivity(expressions[:-1], key[:-1])
        is_last_known = expressions[-1:] in self.frequencies
        last = self._key_selectivity(expressions[-1:], key[-1:]) if is_last_known else DEFAULT_FURTHER_EQUAL
        # A key is never more common than one of its parts.
        return leading * last if known is None else min(known.rare, leading, last)

    def average_selectivity(self, expressions: tuple[str, ...]) -> float:
        """Returns the selectivity of the condition that the expressions equal one key, whose values are not known."""
        if not expressions:
            return 1.0
        if (known := self.frequencies.get(expressions)) is not None:
            return known.average
        if len(expressions) == 1:
            return DEFAULT_EQUAL
        last = self.frequencies.get(expressions[-1:])
        return self.average_selectivity(expressions[:-1]) * (DEFAULT_FURTHER_EQUAL if last is None else last.average)

    def range_selectivity(self, expression: str, ranges: Sequence[Range]) -> float:
        """Returns the selectivity of those of the `ranges` that are on this expression."""
        ends = [(operator, value) for compared, operator, value in ranges if compared == expression]
        if not ends:
            return 1.0
        if any(value is None for _, value in ends):
            return 0.0
        default = DEFAULT_BOUND ** len({operator[0] for operator, _ in ends})
        histogram = self.histograms.get(expression)
        if histogram is None or not histogram.bounds:
            return default * (1.0 if histogram is None else 1 - histogram.nulls)
        low = 0.0
        high = 1.0
        try:
            for operator, value in ends:
                if operator[0] == ">":
                    low = max(low, histogram.fraction_below(value, operator == ">"))
                else:
                    high = min(high, histogram.fraction_below(value, operator == "<="))
        except TypeError:
            return default
        # A range between two bounds, or beyond the last one, may still have a value that the sample lacks.
        known = self.frequencies.get((expression,))
        return max(0.0 if known is None else known.rare, (high - low) * (1 - histogram.nulls))

    def null_selectivity(self, expression: str) -> float:
        """Returns the selectivity of IS NULL."""
        histogram = self.histograms.get(expression)
        return DEFAULT_EQUAL if histogram is None else histogram.nulls

    def index_selectivity(self, index: TableDef | None) -> float:
        """Returns the fraction of the rows that have an entry in the index, which is 1 unless it is partial."""
        if index is None or not detail_of(index).condition:
            return 1.0
        return self.partial_indexes.get(index.id, DEFAULT_PARTIAL)

    def without_values(self) -> TableStatistics:
        """Returns only the number of rows, which every role of the database may know."""
        return TableStatistics(self.generation, self.rows)


UNKNOWN = TableStatistics()


@lru_cache(maxsize=4096)
def key_expressions(table: TableDef, index: TableDef | None) -> tuple[str, ...]:
    """Returns the expressions of the keys of the index, or of the primary key if `index` is None."""
    if index is None:
        return tuple([table.columns[position].sql for position in table.primary_key])
    return tuple([key.compared for key in detail_of(index).keys])


def _is_unique(index: TableDef | None) -> bool:
    return index is None or detail_of(index).is_unique
