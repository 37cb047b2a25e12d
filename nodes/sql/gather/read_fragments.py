"""Builds the fragments that read rows of a table or an index by their keys, or by a scan. Start reading at `read`.

A fragment returns one row: the number of rows that it found, these rows packed (rows.py), and the last one's key. It
locks what it searches, like any other statement (binding.py). It may return more rows than were asked for. With SKIP
LOCKED it returns one such row for each stored row that is not locked, and locks no range.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Sequence
from functools import lru_cache

from nodes.lru import LruCache
from nodes.sql.binding import MAX_LOCKED_KEYS, KeyLocator, placeholders
from nodes.sql.fragments import Fragment
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.access_paths import COLUMN_BYTES
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.ordered_ranges import Window
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.gather.search_sql import LEFT_OUT, MAX_TEXTS, SearchSql
from nodes.sql.locks import Lock, LockMode, RowLocks, WaitPolicy
from nodes.sql.plans.gathered import SortKey
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import CATALOG_TABLE, NUMERIC, TableDef
from txstore.protocol.requests import Value

MAX_VALUES = 10_000  # the most parameters for a fragment's keys; with its other conditions, three times as many
MAX_KEYS_ON_LOOP = 100  # the event loop of a shard tries to read this many itself
MAX_CACHED_TABLES = 2_048  # what follows from a definition is kept for so many tables and indexes
MAX_PADDED_VALUES = 1_024  # see `padded`
MAX_SEARCHES_BYTES = 8 << 20  # of the forms of search that a process keeps, with the definitions that they keep alive
SEARCH_BYTES = 4 << 10

_PARAMETER = re.compile(r"\?([0-9]+)")


def has_key_range(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the filter has a range on the first column of the primary key."""
    return key_expressions(table, None)[0] in [compared for compared, _, _ in row_filter.ranges]


def read(
    context: ReadContext, table: TableDef, keys: Tuples, row_filter: RowFilter, window: Window | None = None
) -> FragmentsByShard:
    """Returns fragments for the wanted rows whose keys begin with one of `keys`, which all have the same length.

    A `window` gives each shard its share of the filter's limit.
    """
    may_split = window is None and row_filter.after is None
    if len(keys) > MAX_LOCKED_KEYS and may_split and (context.writes or context.row_mode) and not context.at_snapshot:
        return in_locked_groups(context, table, keys, row_filter)
    return _search_for(context, table, len(keys[0]), row_filter).fragments(context, keys, row_filter, window)


def in_locked_groups(context: ReadContext, table: TableDef, keys: Tuples, row_filter: RowFilter) -> FragmentsByShard:
    """Works like `read`, but with so few keys in each fragment that it locks these, and not their table."""
    starts = range(0, len(keys), MAX_LOCKED_KEYS)
    return together([read(context, table, keys[start : start + MAX_LOCKED_KEYS], row_filter) for start in starts])


def route(context: ReadContext, table: TableDef, keys: Tuples) -> dict[str, tuple[Tuples, list[Lock]]]:
    """Maps each shard that may have rows with these key prefixes to its prefixes, and the locks for reading them."""
    locator, names_shard = _locator(table, len(keys[0]))
    if not names_shard:
        everywhere = keys, locks_of(context, table, [locator.path(key) for key in keys[: MAX_LOCKED_KEYS + 1]])
        return dict.fromkeys(["s0"] if table.id == CATALOG_TABLE else context.shards.names, everywhere)
    by_shard = locator.group(keys, context.shards)
    return {f"s{shard}": (own, locks_of(context, table, paths)) for shard, (own, paths) in by_shard.items()}


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _locator(table: TableDef, depth: int) -> tuple[KeyLocator, bool]:
    """Returns the locator of key prefixes with `depth` values, and whether such a prefix names a user shard."""
    prefix = table.primary_key[:depth]
    return KeyLocator(table, prefix, depth), table.id != CATALOG_TABLE and set(table.shard_by) <= set(prefix)


def padded(context: ReadContext, keys: Tuples) -> Tuples:
    """Repeats the last key until their number is one of 1, 2, 4, 8, 12, 16, 24, 32, 48 and so on.

    Each number gives another text, and SQLite takes longer to prepare that than to run it. FOR KEY SHARE keeps its
    keys, because it counts them (nodes/gateway/execution/row_marks.py).
    """
    count = len(keys)
    if count < 3 or count * len(keys[0]) > MAX_PADDED_VALUES or context.row_mode == LockMode.KS:
        return keys
    step = max(4, 1 << count.bit_length() >> 2)
    return keys + keys[-1:] * (-count % step)


def locks_of(context: ReadContext, table: TableDef, paths: list[list[bytes]]) -> list[Lock]:
    """Returns the locks for reading the keys or key prefixes with these `paths` (`KeyLocator.locate`).

    Without a prefix, or for too many, it locks the table.
    """
    intention, range_mode = (LockMode.IX, LockMode.SIX) if context.writes else (LockMode.IS, LockMode.S)
    if context.wait == WaitPolicy.SKIP_LOCKED:
        return [Lock(table.id, b"", intention)]
    if not paths[0] or len(paths) > MAX_LOCKED_KEYS:
        return [Lock(table.id, b"", range_mode, context.is_short)]
    mode = context.mode if len(paths[0]) == len(table.primary_key) else range_mode
    modes = {b"": intention} | {key: mode if key is path[-1] else intention for path in paths for key in path}
    return [
        Lock(table.id, key, needed, context.is_short and needed != intention, context.is_optional)
        for key, needed in modes.items()
    ]


class _Search:
    """Holds what the searches of one form share, whatever their values. Get it from `_search_for`.

    It leaves out conditions that would need too many parameters. That only reads more rows, which PostgreSQL filters.
    """

    def __init__(self, context: ReadContext, table: TableDef, depth: int, row_filter: RowFilter) -> None:
        self._table = table
        self._depth = depth
        names = key_expressions(table, None)
        keyed = names[:depth]
        conjuncts = [conjunct for conjunct in row_filter.conjuncts if last_parameter(conjunct) <= MAX_VALUES]
        # These are the positions of the equalities that the keys do not apply.
        self._listed = [
            position
            for position, (exprs, _) in enumerate(row_filter.equal)
            if not set(exprs) <= set(keyed) and last_parameter(",".join(exprs)) <= MAX_VALUES
        ]
        lists = [tuple(row_filter.equal[position][0]) for position in self._listed]
        conditions = " ".join([*conjuncts, *[expression for exprs in lists for expression in exprs]])
        named = set(_PARAMETER.findall(conditions))
        self._is_named = [str(number) in named for number in range(1, 1 + last_parameter(conditions))]
        value_count = len(self._is_named)
        if row_filter.last:
            # It comes first, so that SQLite searches by it, and not by a lower bound of the statement.
            conjuncts.insert(0, _keyset_condition(table, row_filter.order, row_filter.last, value_count))
            value_count += len(row_filter.last)
        is_page = row_filter.after is not None
        self._bounding: list[int] = []  # the positions of the ranges that end a walk along the keys
        bounds: list[str] = []
        for position, (compared, operator, _) in enumerate(row_filter.ranges):
            if is_page and compared in names and operator in ("<", "<="):
                value_count += 1
                self._bounding.append(position)
                bounds.append(f"{compared} {operator} ?{value_count}")
        order = ", ".join(names if is_page else [sort_key_sql(table, sort_key) for sort_key in row_filter.order])
        if context.wait == WaitPolicy.SKIP_LOCKED:
            head = f"SELECT 1, CAST(json_array({rows.pack_row_sql(table)}) AS BLOB), NULL, {', '.join(names)} FROM "
            tail = ""
        else:
            last = rows.last_key(table, "packed") if is_page else "NULL"
            packed = rows.pack_sql(table, row_filter.projection, row_filter.max_bytes(context.shards))
            head = f"SELECT found, CAST(packed AS BLOB), {last} FROM (SELECT count(*) AS found, {packed} AS packed"
            head += " FROM (SELECT * FROM "
            tail = f" LIMIT {context.max_rows + 1}))" if context.max_rows and not row_filter.limit else "))"
        self._has_limit = context.wait == WaitPolicy.SKIP_LOCKED or row_filter.limit > 0
        key_bounds = None if context.wait == WaitPolicy.SKIP_LOCKED else bounds
        lists.append(keyed)
        self._sql = SearchSql(table, head, conjuncts, value_count, lists, order, self._has_limit, tail, key_bounds)
        self.size = SEARCH_BYTES + COLUMN_BYTES * len(table.columns) + sum(map(len, row_filter.conjuncts))
        self.size += 2 * MAX_TEXTS * (len(head) + len(conditions)) + 8 * value_count
        # A search that stops early is cheap enough for the shard's event loop.
        waits = context.wait == WaitPolicy.WAIT
        self._stops_early = waits and reads_first_keys(table, row_filter)
        self._is_index_range = waits and not depth and reads_index_range(table, row_filter)
        self._is_scan = not (depth > 0 or has_key_range(table, row_filter)) and (is_page or not self._stops_early)

    def fragments(
        self, context: ReadContext, keys: Tuples, row_filter: RowFilter, window: Window | None
    ) -> FragmentsByShard:
        """Does the work of `read`."""
        table = self._table
        depth = self._depth
        values, lengths = self._values(row_filter, 3 * MAX_VALUES - min(len(keys) * depth, MAX_VALUES))
        row_locks = None if context.wait == WaitPolicy.WAIT else _row_locks(context, table, row_filter)
        chunk_size = MAX_VALUES // (depth or 1)
        parts: FragmentsByShard = {}
        for name, (shard_keys, locks) in route(context, table, keys).items():
            if row_filter.after is not None and name not in row_filter.after:
                continue
            after = row_filter.after[name] if row_filter.after else []
            skipped, count = (0, row_filter.limit) if window is None else window.share_of(name)
            limits: list[Value] = []
            if context.wait == WaitPolicy.SKIP_LOCKED:
                limits = [row_filter.limit or -1, 0]
            elif self._has_limit:
                limits = [count or (context.max_rows + 1 if context.max_rows else -1), skipped]
            parts[name] = []
            for start in range(0, len(shard_keys), chunk_size):
                chunk = shard_keys[start : start + chunk_size]
                has_few_keys = depth > 0 and len(values) + len(chunk) * depth + len(after) <= MAX_KEYS_ON_LOOP
                chunk = padded(context, chunk)
                resumed = after
                if len(chunk) == 1 and depth < len(after) and tuple(after[:depth]) == tuple(chunk[0]):
                    resumed = after[depth:]  # beside an equality, SQLite searches only by a bound on later columns
                text = self._sql.text((*lengths, len(chunk)), len(resumed))
                params = values + [value for key in chunk for value in key] + resumed + limits
                fragment = Fragment(context.statement, text.sql, params, [(table.id, table.version)], locks, False)
                fragment.snapshot_sql = text.snapshot_sql
                fragment.condition = text.condition
                fragment.point = has_few_keys and depth == len(table.primary_key)
                fragment.rows = row_locks
                fragment.is_narrow = has_few_keys or self._stops_early or (self._is_index_range and not skipped)
                fragment.is_scan = self._is_scan
                parts[name].append(fragment)
        return parts

    def _values(self, row_filter: RowFilter, max_values: int) -> tuple[list[Value], list[int]]:
        """Returns the parameters that precede the keys, and the lengths of the lists among them.

        Those that the SQL does not name become None, so that a long value which the statement writes is not sent with
        each read.
        """
        params = zip(row_filter.params, self._is_named, strict=False)
        values: list[Value] = [value if is_named else None for value, is_named in params]
        values += row_filter.last or []
        values += [row_filter.ranges[position][2] for position in self._bounding]
        lengths = []
        for position in self._listed:
            compared, tuples = row_filter.equal[position]
            if len(values) + len(compared) * len(tuples) <= max_values:
                values += [value for listed in tuples for value in listed]
                lengths.append(len(tuples))
            else:
                lengths.append(LEFT_OUT)
        return values, lengths


_searches = LruCache[Hashable, _Search](MAX_SEARCHES_BYTES)


def _search_for(context: ReadContext, table: TableDef, depth: int, row_filter: RowFilter) -> _Search:
    """Returns the search by key prefixes of `depth` values. Its `form` must have all that `_Search` is built from."""
    form = (
        table,
        depth,
        context.wait,
        context.max_rows,
        tuple(row_filter.conjuncts),
        tuple([tuple(exprs) for exprs, _ in row_filter.equal]),
        tuple([(compared, operator) for compared, operator, _ in row_filter.ranges]),
        tuple(row_filter.order),
        row_filter.limit > 0,
        row_filter.limit > MAX_KEYS_ON_LOOP,
        row_filter.after is None,
        tuple([value is None for value in row_filter.last or []]),
        row_filter.projection,
        row_filter.max_bytes(context.shards),
    )
    if (search := _searches.get(form)) is None:
        search = _Search(context, table, depth, row_filter)
        _searches.put(form, search, search.size)
    return search


def _row_locks(context: ReadContext, table: TableDef, row_filter: RowFilter) -> RowLocks:
    """Returns how a search with NOWAIT or SKIP LOCKED locks its rows."""
    if context.wait != WaitPolicy.SKIP_LOCKED:
        return RowLocks(context.mode, context.wait, 0)
    is_page = row_filter.after is not None  # its limit also counts the rows that are skipped
    wanted = -1 if is_page else row_filter.limit or -1
    width = len(table.primary_key)
    return RowLocks(context.mode, context.wait, width, wanted, context.defers_locks, is_page, is_short=context.is_short)


def reads_first_keys(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the engine can stop after a few rows at one end of the table or of a range of an index. Such a
    read is cheap enough for the shard's event loop.
    """
    if not row_filter.order or row_filter.order[0].column != table.primary_key[0] or row_filter.equal:
        return False
    return 0 < row_filter.limit <= MAX_KEYS_ON_LOOP and (table.is_stored_index or not row_filter.conjuncts)


def reads_index_range(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the filter bounds the first key of an index. Like a key prefix, that usually has few entries."""
    return table.is_stored_index and bool(row_filter.conjuncts) and not table.is_inverted


def _keyset_condition(table: TableDef, order: Sequence[SortKey], last: list[Value], before: int) -> str:
    """Returns the condition that a row comes after the values `last`, which follow `before` parameters."""
    compared = [compared_of(table, sort_key.column) for sort_key in order]
    if all(
        table.columns[sort_key.column].not_null and sort_key.is_descending == order[0].is_descending
        for sort_key in order
    ):
        return f"({', '.join(compared)}) {'<' if order[0].is_descending else '>'} {placeholders(len(order), 1, before)}"
    # A comparison of rows knows neither NULL nor mixed directions. So the first key that differs decides.
    cases = []
    for number, (sort_key, name, value) in enumerate(zip(order, compared, last, strict=True), before + 1):
        is_after = (
            f"coalesce({name} {'<' if sort_key.is_descending else '>'} ?{number}, {int(not sort_key.nulls_first)})"
        )
        cases.append(f"WHEN {name} IS NOT ?{number} THEN {int(sort_key.nulls_first) if value is None else is_after}")
    return f"CASE {' '.join(cases)} ELSE 0 END"


def compared_of(table: TableDef, position: int) -> str:
    """Returns the engine's expression by which a column is compared and sorted."""
    column = table.columns[position]
    return f"pg_numeric_key({column.sql})" if column.type == NUMERIC else column.sql


def sort_key_sql(table: TableDef, order: SortKey) -> str:
    """Returns one item of an ORDER BY in the engine's SQL."""
    compared = compared_of(table, order.column)
    has_nulls = not table.columns[order.column].not_null
    if table.is_stored_index and order.nulls_first != order.is_descending:
        compared = f"nullif({compared}, x'{indexes.NULL.hex()}')"
        has_nulls = True
    nulls = ""
    if has_nulls:
        nulls = " NULLS FIRST" if order.nulls_first else " NULLS LAST"
    return compared + (" DESC" if order.is_descending else "") + nulls


def by_keys(context: ReadContext, table: TableDef, keys: Tuples, projection: tuple[int, ...] = ()) -> FragmentsByShard:
    """Returns fragments for the rows with these keys or key prefixes."""
    return read(context, table, keys, RowFilter(projection=projection)) if keys else {}


def expect_keys(context: ReadContext, table: TableDef, keys: Tuples) -> FragmentsByShard:
    """Returns fragments that lock the rows with these full keys, and fail with ExpectationFailed unless all exist.

    The keys must differ from each other, and have at most MAX_VALUES values.
    """
    parts: FragmentsByShard = {}
    for shard, (shard_keys, locks) in route(context, table, keys).items():
        text = _key_search(table).text((len(shard_keys),))
        params = [value for key in shard_keys for value in key]
        fragment = Fragment(context.statement, text.sql, params, [(table.id, table.version)], locks, False)
        fragment.snapshot_sql = text.snapshot_sql
        fragment.condition = text.condition
        fragment.point = len(params) <= MAX_KEYS_ON_LOOP
        fragment.expect_rows = len(shard_keys)
        parts[shard] = [fragment]
    return parts


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _key_search(table: TableDef) -> SearchSql:
    return SearchSql(table, "SELECT 1 FROM ", [], 0, [key_expressions(table, None)], "", has_limit=False, tail="")


def together(rounds: Sequence[FragmentsByShard]) -> FragmentsByShard:
    """Returns one round in which each shard runs its fragments of all these, in order."""
    parts: FragmentsByShard = {}
    for fragments_by_shard in rounds:
        for shard, fragments in fragments_by_shard.items():
            parts.setdefault(shard, []).extend(fragments)
    return parts
