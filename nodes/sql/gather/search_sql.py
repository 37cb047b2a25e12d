"""Builds the SQL of a search on a shard, for read_fragments.py and for the inline plans.

A text has no values, so all searches of the same form share it. Its parameters are, in this order: those of its
conditions, the values of its lists, the key after which it resumes, and LIMIT and OFFSET.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nodes.sql.binding import column_list, placeholders, snapshot_of, version_conditions
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.pushdown.expressions import joined
from nodes.sql.schema import TableDef

MAX_TEXTS = 8  # the SQL depends on the lengths of the lists, and a search keeps this many variants
MAX_KEPT_VALUES = 500  # with longer lists it keeps no text, whose building then costs less than routing its keys
LEFT_OUT = -1  # as the length of a list, which then restricts nothing


class SearchText(NamedTuple):
    """Holds the fields of a `Fragment` with the same names."""

    sql: str
    snapshot_sql: str
    condition: tuple[int, int]


class SearchSql:
    """One form of search: `head`, the table, the conditions, the `order`, a LIMIT if it `has_limit`, and `tail`.

    The `conjuncts` take `value_count` parameters. Each item of `lists` has expressions that must equal one of some
    tuples, such as the first columns of the key, which come last. With `key_bounds`, which repeat the conjuncts that
    end a walk along the keys, a resumed search merges a snapshot's versions in the order of their keys.
    """

    def __init__(
        self,
        table: TableDef,
        head: str,
        conjuncts: Sequence[str],
        value_count: int,
        lists: Sequence[Sequence[str]],
        order: str,
        has_limit: bool,
        tail: str,
        key_bounds: list[str] | None = None,
    ) -> None:
        self._table = table
        self._head = head
        self._conjuncts = list(conjuncts)
        self._value_count = value_count
        self._lists = lists
        self._order = f" ORDER BY {order}" if order else ""
        self._has_limit = has_limit
        self._tail = tail
        self._key_bounds = key_bounds
        self._texts: dict[tuple[tuple[int, ...], int], SearchText] = {}

    def text(self, lengths: tuple[int, ...], after_count: int = 0) -> SearchText:
        """Returns the text for lists of these `lengths`. It resumes after a key, of which it has the last `after_count`
        values.
        """
        if (text := self._texts.get((lengths, after_count))) is None:
            text = self._build(lengths, after_count)
            value_counts = [length * len(compared) for compared, length in zip(self._lists, lengths, strict=True)]
            if sum(value_counts) <= MAX_KEPT_VALUES:
                if len(self._texts) >= MAX_TEXTS:
                    self._texts.clear()
                self._texts[lengths, after_count] = text
        return text

    def _build(self, lengths: tuple[int, ...], after_count: int) -> SearchText:
        table = self._table
        conjuncts = list(self._conjuncts)
        count = self._value_count
        for compared, length in zip(self._lists, lengths, strict=True):
            if compared and length != LEFT_OUT:
                conjuncts.append(one_of(compared, length, count))
                count += length * len(compared)
        of_keys = conjuncts[-1:] if self._lists[-1] else []
        resumed: list[str] = []
        if after_count:
            names = key_expressions(table, None)[-after_count:]
            resumed.append(f"({', '.join(names)}) > {placeholders(after_count, 1, count)}")
            count += after_count
        # Of two lower bounds, SQLite searches by the first. With the statement's own, each page would start over.
        conjuncts = resumed + conjuncts
        where = f" WHERE {joined('AND', conjuncts)}" if conjuncts else ""
        rest = ""
        if self._has_limit:
            rest += f" LIMIT ?{count + 1} OFFSET ?{count + 2}"
            count += 2
        rest += self._tail
        start = self._head + table.physical
        if resumed and self._key_bounds is not None:
            source = _snapshot_in_order(table, resumed + self._key_bounds + of_keys, count + 1)
            # These rows come in order. With another ORDER BY, SQLite would sometimes read and sort them all.
            snapshot_sql = self._head + source + where + rest
        else:
            snapshot_sql = self._head + snapshot_of(table, count + 1) + where + self._order + rest
        return SearchText(start + where + self._order + rest, snapshot_sql, (len(start), len(start) + len(where)))


def _snapshot_in_order(table: TableDef, bounds: list[str], ts_parameter: int) -> str:
    """Works like `snapshot_of` for the keys within the `bounds`, but merges the versions before it filters them.

    Otherwise SQLite looks for the next wanted row both in the table and in its history. One of the two often has none,
    and then each page would read all the rest of it.
    """
    columns = column_list(table)
    keys = ", ".join(key_expressions(table, None))
    within = " AND ".join(bounds)
    current = f"SELECT _ts, NULL AS _end, {columns} FROM {table.physical} WHERE {within}"
    history = f"SELECT _ts, _end, {columns} FROM {table.physical}__history WHERE {within}"
    has_begun, was_current = version_conditions(f"?{ts_parameter}")
    versions = f"{current} UNION ALL {history} ORDER BY {keys} LIMIT -1"  # the LIMIT keeps other conditions outside
    return f"(SELECT {columns} FROM ({versions}) WHERE {has_begun} AND (_end IS NULL OR {was_current}))"


def one_of(compared: Sequence[str], count: int, before: int) -> str:
    """Returns the condition that the expressions equal one of `count` tuples, which follow `before` parameters."""
    values_sql = placeholders(len(compared), count, before)
    if count == 1:
        return f"({', '.join(compared)}) = {values_sql}"
    if len(compared) == 1:
        return f"{compared[0]} IN ({values_sql})"
    return f"({', '.join(compared)}) IN (VALUES {values_sql})"
