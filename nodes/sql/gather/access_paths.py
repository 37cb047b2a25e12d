"""Lists the ways in which the rows of a filter can be found: in the table itself, or through one of its indexes.

An *access path* describes what a key can do for a filter: which of its leading expressions have values, whether a range
bounds the next one, and which part of the order it gives. That depends only on the form of the filter. costs.py chooses
among the paths by the values, and reads.py or an inline plan reads the rows.

*Invariant*: every path that `is_usable` finds all rows of the filter, so the choice never changes an answer.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from msgspec.structs import replace

from nodes.lru import LruCache
from nodes.sql.gather import indexes
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.plans.gathered import IndexedTable, SortKey
from nodes.sql.schema import TableDef
from nodes.sql.values.engine_literals import literal
from txstore.protocol.requests import Value

MAX_CACHED_BYTES = 8 << 20  # of the paths that a process keeps, with the definitions that they keep alive
PATH_BYTES = 2 << 10
COLUMN_BYTES = 200

# These match the engine's SQL for simple conditions on a column (pushdown/expressions.py).
_COLUMN = r'("(?:[^"]|"")+")'
_LITERAL = r"'(?:[^']|'')*'|\d+"
_TEST = re.compile(rf"{_COLUMN}|\(NOT {_COLUMN}\)|\({_COLUMN} IS (NULL|0|1)\)")
_NOT_NULL = re.compile(rf"\({_COLUMN} IS NOT NULL\)")
_LIST = re.compile(rf"\({_COLUMN} (?:= ({_LITERAL})|IN \(((?:{_LITERAL})(?:, (?:{_LITERAL}))*)\))\)")
_MAX_TEST_CHARACTERS = 200
_NULL_KEY = f"x'{indexes.NULL.hex()}'"


@dataclass
class AccessPath:
    """Describes a search of `index`, or of the table itself if that is None. `keys` are the expressions of its key.

    - The first `depth` keys have values. Those in `tested` get them from a condition such as `x IS NULL` or `NOT x`.
    - It `is_unique` if each combination of these values has at most one row.
    - It `is_bounded` if a range, a pattern or IS NOT NULL restricts the next key.
    - `order` is as much of the filter's order as it can sort by, in the columns of the index if it has one. It
      `is_ordered` if it finds its rows in that order, so that it can stop after the first ones.
    - It applies the equalities of the expressions in `served`, and the conditions in `applied`. A boolean expression
      can be in either, with different meanings. It `is_exact` if it finds no other rows than the wanted ones.
    - A partial index serves only if the expressions in `allowed` have no other values than these literals.
    """

    index: TableDef | None
    keys: tuple[str, ...]
    depth: int = 0
    tested: dict[str, Value] = field(default_factory=dict)
    is_unique: bool = False
    is_bounded: bool = False
    order: list[SortKey] = field(default_factory=list)
    is_full_order: bool = True
    is_ordered: bool = False
    served: set[str] = field(default_factory=set)
    applied: set[str] = field(default_factory=set)
    is_exact: bool = False
    allowed: dict[str, frozenset[str]] = field(default_factory=dict)

    @property
    def is_partial(self) -> bool:
        return self.index is not None and bool(indexes.detail_of(self.index).condition)

    def prefixes(self, row_filter: RowFilter) -> Tuples:
        """Returns the combinations of comparable values for its first `depth` keys."""
        return _with_tests(row_filter, self.tested).keys(self.keys[: self.depth]) if self.depth else [()]

    def is_usable(self, row_filter: RowFilter) -> bool:
        """Returns whether the values of the filter satisfy the condition of a partial index."""
        return all(
            any(
                exprs == [compared] and all(literal(values[0]) in literals for values in tuples)
                for exprs, tuples in row_filter.equal
            )
            for compared, literals in self.allowed.items()
        )

    def may_stop(self, row_filter: RowFilter) -> bool:
        """Returns whether it may leave out all but its first rows.

        Those of an index may fail the other conditions, or end within a tie. That suits only a reader who tries again.
        """
        if not row_filter.limit or row_filter.is_page or (row_filter.order and not self.order):
            return False
        return row_filter.tries > 0 or (self.is_exact and (self.index is None or self.is_full_order))


_by_form = LruCache[Hashable, list[AccessPath]](MAX_CACHED_BYTES)


def candidates(stored: IndexedTable, row_filter: RowFilter) -> Sequence[AccessPath]:
    """Returns the path through the table itself, followed by those through the indexes that can spare it a scan.
    Filters of the same form share them, so nobody may change them.

    An inverted index is no path, but adds an equality on the primary key to the filter (token_searches.py).
    """
    if (form := row_filter.form()) is None:
        return _find_paths(stored, row_filter)
    key = (stored.table, tuple(stored.indexes), form)
    if (paths := _by_form.get(key)) is None:
        paths = _find_paths(stored, row_filter)
        definitions = COLUMN_BYTES * sum([len(table.columns) for table in (stored.table, *stored.indexes)])
        _by_form.put(key, paths, definitions + sum(map(len, row_filter.conjuncts)) + PATH_BYTES * len(paths))
    return paths


def _find_paths(stored: IndexedTable, row_filter: RowFilter) -> list[AccessPath]:
    direct = table_path(stored.table, row_filter)
    paths = [direct]
    for index in _mentioned_indexes(stored, row_filter):
        if (path := index_path(index, stored.table, row_filter)) is None:
            continue
        has_other_keys = not direct.served.issuperset(path.keys[: path.depth])
        gives_order = bool(path.order) and path.is_ordered and path.may_stop(row_filter)
        if has_other_keys or path.is_bounded or path.is_partial or gives_order:
            paths.append(path)
    return paths


def _mentioned_indexes(stored: IndexedTable, row_filter: RowFilter) -> list[TableDef]:
    """Returns the indexes that may give a path: the partial ones, and those whose first key occurs in the filter."""
    compared = {expression for exprs, _ in row_filter.equal for expression in exprs}
    compared.update([bound[0] for bound in [*row_filter.ranges, *row_filter.patterns]])
    sorted_by = [sort_key.column for sort_key in row_filter.order[:1]]
    conditions = " ".join(row_filter.conjuncts)
    mentioned = []
    for index in stored.indexes:
        if index.job_id or index.is_inverted:
            continue
        detail = indexes.detail_of(index)
        first = detail.keys[0]
        is_tested = first.column >= 0 and stored.table.columns[first.column].sql in conditions
        if detail.condition or first.compared in compared or first.column in sorted_by or is_tested:
            mentioned.append(index)
    return mentioned


def table_path(table: TableDef, row_filter: RowFilter) -> AccessPath:
    """Returns the path by the primary key, which is a scan if the filter says nothing about its first column."""
    keys = key_expressions(table, None)
    depth = len(row_filter.keys(keys)[0])
    path = AccessPath(None, keys, depth, is_unique=depth == len(keys), served=set(keys[:depth]))
    if depth < len(keys) and any(compared == keys[depth] for compared, _, _ in row_filter.ranges):
        path.is_bounded = True
    path.order = list(row_filter.order)
    path.is_full_order = row_filter.is_full_order
    path.is_ordered = not path.order or path.order[0].column in table.primary_key[:1] + table.primary_key[depth:][:1]
    path.is_exact = row_filter.is_complete  # the shards apply all conditions that they have
    return path


def index_path(index: TableDef, table: TableDef, row_filter: RowFilter) -> AccessPath | None:
    """Returns the path through an index, or None if that is partial and may lack some of the rows."""
    detail = indexes.detail_of(index)
    path = AccessPath(index, key_expressions(table, index))
    if detail.condition and not (
        detail.conjuncts and all(_implies(row_filter, part, path) for part in detail.conjuncts)
    ):
        return None
    columns = [table.columns[key.column].sql if key.column >= 0 and key.compared else "" for key in detail.keys]
    tests = {test[0]: (test[1], part) for part in row_filter.conjuncts if (test := tested_column(part))}
    path.tested = {path.keys[position]: tests[name][0] for position, name in enumerate(columns) if name in tests}
    path.depth = depth = len(_with_tests(row_filter, path.tested).keys(path.keys)[0])
    path.tested = {compared: value for compared, value in path.tested.items() if compared in path.keys[:depth]}
    path.is_unique = detail.is_unique and depth == len(path.keys) and None not in path.tested.values()
    path.served.update(path.keys[:depth])
    path.applied.update([tests[name][1] for name in columns[:depth] if name in tests])
    if depth < len(path.keys):
        not_null = f"({columns[depth]} IS NOT NULL)"
        bounded = [bound[0] for bound in [*row_filter.ranges, *row_filter.patterns]]
        path.is_bounded = path.keys[depth] in bounded or not_null in row_filter.conjuncts
        path.applied.add(not_null)
    _add_order(path, index, table, row_filter)
    path.is_exact = detail.is_lossless and _serves_all(path, row_filter)
    return path


def _serves_all(path: AccessPath, row_filter: RowFilter) -> bool:
    """Returns whether the search of an index applies every condition. It takes only one equality for each key."""
    compared = [*[expression for exprs, _ in row_filter.equal for expression in exprs], *path.tested]
    return (
        row_filter.is_complete
        and len(set(compared)) == len(compared)
        and path.served.issuperset(compared)
        and path.applied.issuperset(row_filter.other_conditions)
        and all(expression in path.keys[path.depth :][:1] for expression, _, _ in row_filter.ranges)
    )


def _with_tests(row_filter: RowFilter, tested: dict[str, Value]) -> RowFilter:
    """Returns the filter with the tests as equalities. An index can look up NULL like any other value."""
    if not tested:
        return row_filter
    return RowFilter([*row_filter.equal, *[([compared], [(value,)]) for compared, value in tested.items()]])


def not_null_column(condition: str) -> str:
    """Returns the column of a condition `x IS NOT NULL`, or else ""."""
    match = _NOT_NULL.fullmatch(condition) if len(condition) <= _MAX_TEST_CHARACTERS else None
    return "" if match is None else match[1]


def tested_column(condition: str) -> tuple[str, Value] | None:
    """Returns the column and its only possible value, for a condition such as `x IS NULL`, `x` or `NOT x`."""
    match = _TEST.fullmatch(condition) if len(condition) <= _MAX_TEST_CHARACTERS else None
    if match is None:
        return None
    true, false, column, value = match.groups()
    if column is None:
        return (true, 1) if true else (false, 0)
    return column, None if value == "NULL" else int(value)


@lru_cache(maxsize=256)
def _allowed_literals(condition: str) -> tuple[str, frozenset[str]] | None:
    """Returns the column and the literals of its possible values, for a condition such as `x = 1` or `x IN (1, 2)`."""
    if (match := _LIST.fullmatch(condition)) is not None:
        return match[1], frozenset(re.findall(_LITERAL, match[2] or match[3]))
    test = tested_column(condition)
    return None if test is None or test[1] is None else (test[0], frozenset([literal(test[1])]))


def _implies(row_filter: RowFilter, condition: str, path: AccessPath) -> bool:
    """Returns whether the filter may imply one condition of a partial index, and notes in `path` what that takes."""
    listed = _allowed_literals(condition)
    is_stated = condition in row_filter.conjuncts
    compared = [exprs[0] for exprs, _ in row_filter.equal if len(exprs) == 1]
    if is_stated:
        path.applied.add(condition)
    elif listed is not None and listed[0] in compared and listed[0] not in path.allowed:
        path.allowed[listed[0]] = listed[1]
    else:
        compared += [bound[0] for bound in [*row_filter.ranges, *row_filter.patterns]]
        return any(condition == f"({expression} IS NOT NULL)" for expression in compared)
    # A stated test, such as `NOT x`, says nothing about an equality `x = $1` beside it.
    is_beside_equality = is_stated and (test := tested_column(condition)) is not None and test[0] in compared
    if listed is not None and (is_stated or len(listed[1]) == 1) and not is_beside_equality:
        path.served.add(listed[0])
    return True


def _add_order(path: AccessPath, index: TableDef, table: TableDef, row_filter: RowFilter) -> None:
    """Translates as much of the order as an entry has columns for: its keys, and the primary key of its row."""
    detail = indexes.detail_of(index)
    tie = len(detail.keys)
    positions = {column: tie + 1 + number for number, column in enumerate(table.primary_key)}
    positions |= {key.column: number for number, key in enumerate(detail.keys) if key.compared}
    order = list(row_filter.order)
    while order and order[0].column in positions:
        sort_key = order[0]
        position = positions[sort_key.column]
        is_row_key = [(key.column, key.is_descending) for key in order[: len(table.primary_key)]] == [
            (column, sort_key.is_descending) for column in table.primary_key
        ]
        if position > tie and is_row_key and not detail.is_unique:
            position = tie  # it has the whole primary key, and the entries are stored in its order
        has_nulls = not table.columns[sort_key.column].not_null and position < tie
        has_nulls = has_nulls and not (position == path.depth and path.is_bounded)
        # An index has NULL after all values, which is ASC NULLS LAST or DESC NULLS FIRST.
        nulls_first = sort_key.nulls_first if has_nulls else sort_key.is_descending
        path.order.append(SortKey(position, sort_key.is_descending, nulls_first))
        order = [] if position == tie else order[1:]
    path.is_full_order = not order and row_filter.is_full_order
    path.is_ordered = not row_filter.order or (bool(path.order) and path.order[0].column in (0, path.depth))


# -- the conditions on the entries of an index


def encoded_prefixes(path: AccessPath, prefixes: Tuples) -> Tuples:
    """Returns the prefixes as the path's index stores them."""
    assert path.index is not None, "only an index encodes its keys"
    keys = indexes.detail_of(path.index).keys
    return [
        tuple([indexes.encode(key.type, value) for key, value in zip(keys, prefix, strict=False)])
        for prefix in prefixes
    ]


def entry_filters(path: AccessPath, row_filter: RowFilter, is_limited: bool) -> list[RowFilter]:
    """Returns the filters that together find the entries after the path's prefixes. They have its order if the read
    `is_limited`.

    There are two of them if that order wants NULL at the other end than the index has it. Each range is then read in
    the order of the index, so that the shards need not sort it.
    """
    key = f"k{path.depth}"
    bounds = entry_bounds(path, row_filter)
    conjuncts = [f"{key} {operator} ?{number}" for number, (operator, _) in enumerate(bounds, 1)]
    # NULL sorts last, so a range needs an end. It must not get a second one, at which SQLite might stop instead.
    if path.is_bounded and not any(operator.startswith("<") for operator, _ in bounds):
        conjuncts.append(f"{key} < {_NULL_KEY}")
    order = list(path.order) if is_limited else []
    entry_filter = RowFilter([], conjuncts, [value for _, value in bounds], order=order)
    if not order or order[0].column != path.depth or order[0].nulls_first == order[0].is_descending:
        return [entry_filter]
    order[0] = SortKey(path.depth, order[0].is_descending, order[0].is_descending)
    return [replace(entry_filter, conjuncts=[f"{key} {operator} {_NULL_KEY}"]) for operator in "<="]


def entry_bounds(path: AccessPath, row_filter: RowFilter) -> Sequence[tuple[str, Value]]:
    """Returns the operators and the encoded values that bound the key after the path's prefixes."""
    if path.index is None or not path.is_bounded:
        return ()
    key = indexes.detail_of(path.index).keys[path.depth]
    bounds: list[tuple[str, Value]] = []
    for compared, operator, value in row_filter.ranges:
        if compared == key.compared:
            bounds.append((operator, indexes.encode(key.type, value)))
    for compared, start in row_filter.patterns:
        if compared == key.compared:
            # An index sorts texts by their bytes under every collation, and UTF-8 has no byte 255.
            bounds += [(">=", indexes.VALUE + start.encode()), ("<", indexes.VALUE + start.encode() + b"\xff")]
    return bounds
