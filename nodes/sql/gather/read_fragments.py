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
from nodes.sql.binding import MAX_LOCKED_KEYS, KeyLocator, column_list, placeholders, snapshot_of, version_conditions
from nodes.sql.fragments import Fragment
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.ordered_ranges import Window
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.locks import Lock, LockMode, RowLocks, WaitPolicy
from nodes.sql.plans.gathered import SortKey
from nodes.sql.pushdown.expressions import joined, last_parameter
from nodes.sql.schema import CATALOG_TABLE, NUMERIC, TableDef
from txstore.protocol.requests import Value

MAX_VALUES = 10_000  # the most parameters for a fragment's keys; with its other conditions, three times as many
MAX_KEYS_ON_LOOP = 100  # the event loop of a shard tries to read this many itself
MAX_CACHED_TABLES = 2_048  # what follows from a definition is kept for so many tables and indexes
MAX_PADDED_VALUES = 1_024  # see `padded`
MAX_TEXTS_BYTES = 4 << 20  # of the fragments' texts that a process keeps

_texts = LruCache[Hashable, tuple[str, str, tuple[int, int]]](MAX_TEXTS_BYTES)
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
    search = _Search(context, table, keys, row_filter)
    chunk_size = MAX_VALUES // max(len(keys[0]), 1)
    parts: FragmentsByShard = {}
    for name, (shard_keys, locks) in route(context, table, keys).items():
        if row_filter.after is None or name in row_filter.after:
            after = row_filter.after[name] if row_filter.after else []
            chunks = [shard_keys[start : start + chunk_size] for start in range(0, len(shard_keys), chunk_size)]
            share = (0, row_filter.limit) if window is None else window.share_of(name)
            parts[name] = [search.fragment(chunk, after, locks, share) for chunk in chunks]
    return parts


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


@lru_cache(maxsize=MAX_CACHED_TABLES)
def _packing_head(table: TableDef, projection: tuple[int, ...], max_bytes: int, is_page: bool) -> str:
    """Returns the SQL of a fragment that packs all its rows together, up to the name of its table."""
    last = rows.last_key(table, "packed") if is_page else "NULL"
    packed = f"SELECT count(*) AS found, {rows.pack_sql(table, projection, max_bytes)} AS packed FROM (SELECT * FROM "
    return f"SELECT found, CAST(packed AS BLOB), {last} FROM ({packed}"


class _Search:
    """Builds the fragments of one search. They differ only in their keys, which are the last values of the condition.
    Their texts have no values, so all searches of the same form share them."""

    def __init__(self, context: ReadContext, table: TableDef, keys: Tuples, row_filter: RowFilter) -> None:
        self._context = context
        self._table = table
        self._names = names = key_expressions(table, None)
        self._keyed = list(names[: len(keys[0])])
        key_values = min(len(keys) * len(self._keyed), MAX_VALUES)
        self._conjuncts, self._params = residual_sql(table, self._keyed, row_filter, 3 * MAX_VALUES - key_values)
        self._key_bounds: list[str] = []  # these repeat the conjuncts that end a walk along the keys
        for compared, operator, value in row_filter.ranges if row_filter.after is not None else ():
            if compared in names and operator in ("<", "<="):
                self._params.append(value)
                self._key_bounds.append(f"{compared} {operator} ?{len(self._params)}")
        order = ", ".join(
            [sort_key_sql(table, sort_key) for sort_key in row_filter.order] if row_filter.after is None else names
        )
        self._tail = f" ORDER BY {order}" if order else ""
        self._limits: list[Value] = []  # the last two parameters with SKIP LOCKED: LIMIT and OFFSET
        self._row_locks = None if context.wait == WaitPolicy.WAIT else RowLocks(context.mode, context.wait, 0)
        if context.wait == WaitPolicy.SKIP_LOCKED:
            packed = f"CAST(json_array({rows.pack_row_sql(table)}) AS BLOB)"
            self._head = f"SELECT 1, {packed}, NULL, {', '.join(names)} FROM "
            self._limits = [row_filter.limit or -1, 0]
            is_page = row_filter.after is not None  # its limit also counts the rows that are skipped
            wanted = -1 if is_page else row_filter.limit or -1
            self._row_locks = RowLocks(
                context.mode,
                WaitPolicy.SKIP_LOCKED,
                len(names),
                wanted,
                context.defers_locks,
                is_page,
                is_short=context.is_short,
            )
        else:
            max_bytes = row_filter.max_bytes(context.shards)
            self._head = _packing_head(table, row_filter.projection, max_bytes, row_filter.after is not None)
        self._max_rows = context.max_rows and context.max_rows + 1
        # A search that stops early is cheap enough for the shard's event loop.
        self._is_page = row_filter.after is not None
        self._stops_early = self._row_locks is None and reads_first_keys(table, row_filter)
        is_bounded = bool(self._keyed) or has_key_range(table, row_filter)
        self._is_index_range = self._row_locks is None and not self._keyed and reads_index_range(table, row_filter)
        self._is_scan = not is_bounded and (self._is_page or not self._stops_early)
        conditions = tuple(self._conjuncts + self._key_bounds), len(self._params), len(self._keyed)
        self._form = table, self._head, conditions, self._tail, self._max_rows

    def fragment(self, keys: Tuples, after: list[Value], locks: list[Lock], share: tuple[int, int]) -> Fragment:
        """Returns the fragment for these keys. It begins after the row with the key `after`, unless that is [].

        `share` has the numbers of rows that it skips and returns, where (0, 0) stands for all.
        """
        depth = len(self._keyed)
        if len(keys) == 1 and depth < len(after) and tuple(after[:depth]) == tuple(keys[0]):
            after = after[depth:]  # beside an equality, SQLite searches only by a bound on the following columns
        value_count = len(self._params) + len(keys) * len(self._keyed) + len(after) + len(self._limits)
        keys = padded(self._context, keys)
        params = self._params + [value for key in keys for value in key] + after + self._limits
        form = (self._form, len(keys), len(after), share)
        if (text := _texts.get(form)) is None:
            text = self._text(len(keys), len(after), share)
            _texts.put(form, text, 2 * (len(text[0]) + len(text[1])))
        sql, snapshot_sql, condition = text
        is_narrow = bool(self._keyed) and value_count <= MAX_KEYS_ON_LOOP
        return Fragment(
            self._context.statement,
            sql,
            params,
            [(self._table.id, self._table.version)],
            locks,
            writes=False,
            snapshot_sql=snapshot_sql,
            point=is_narrow and len(self._keyed) == len(self._names),
            rows=self._row_locks,
            condition=condition,
            is_narrow=is_narrow or self._stops_early or (self._is_index_range and not share[0]),
            is_scan=self._is_scan,
        )

    def _text(self, key_count: int, after_count: int, share: tuple[int, int]) -> tuple[str, str, tuple[int, int]]:
        """Returns a fragment's `sql`, `snapshot_sql` and `condition`. It resumes after a key, of which it has the last
        `after_count` values.
        """
        of_keys: list[str] = []
        resumed: list[str] = []
        count = len(self._params)
        tail = self._tail
        if self._keyed:
            of_keys.append(one_of(self._keyed, key_count, count))
            count += key_count * len(self._keyed)
        if after_count:
            resumed.append(f"({', '.join(self._names[-after_count:])}) > {placeholders(after_count, 1, count)}")
            count += after_count
        # Of two lower bounds, SQLite searches by the first. With the statement's own, each page would start over.
        conjuncts = resumed + self._conjuncts + of_keys
        if self._limits:
            tail += f" LIMIT ?{count + 1} OFFSET ?{count + 2}"
            count += len(self._limits)
        else:
            skipped, limit = share
            tail += f" LIMIT {limit or self._max_rows}" if limit or self._max_rows else ""
            tail += f" OFFSET {skipped}))" if skipped else "))"
        where = f" WHERE {joined('AND', conjuncts)}" if conjuncts else ""
        start = self._head + self._table.physical
        if resumed and not self._limits:
            source = _snapshot_in_order(self._table, resumed + self._key_bounds + of_keys, count + 1)
            # These rows come in order. With another ORDER BY, SQLite would sometimes read and sort them all.
            snapshot_sql = f"{self._head}{source}{where}{tail.removeprefix(self._tail)}"
        else:
            snapshot_sql = f"{self._head}{snapshot_of(self._table, count + 1)}{where}{tail}"
        return start + where + tail, snapshot_sql, (len(start), len(start) + len(where))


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


def residual_sql(
    table: TableDef, keyed: list[str], row_filter: RowFilter, max_values: int
) -> tuple[list[str], list[Value]]:
    """Returns the conditions besides those on the `keyed` columns, and their parameters.

    It leaves out conditions that would need too many parameters. That only reads more rows, which PostgreSQL filters.
    """
    conjuncts = [conjunct for conjunct in row_filter.conjuncts if last_parameter(conjunct) <= MAX_VALUES]
    others = [(exprs, tuples) for exprs, tuples in row_filter.equal if not set(exprs) <= set(keyed)]
    others = [(exprs, tuples) for exprs, tuples in others if last_parameter(",".join(exprs)) <= MAX_VALUES]
    params = _used_values(
        " ".join([*conjuncts, *[expression for exprs, _ in others for expression in exprs]]), row_filter.params
    )
    for compared, tuples in others:
        if len(params) + len(compared) * len(tuples) <= max_values:
            conjuncts.append(one_of(compared, len(tuples), len(params)))
            params += [value for values in tuples for value in values]
    if row_filter.last:
        # It comes first, so that SQLite searches by it, and not by a lower bound of the statement.
        conjuncts.insert(0, _keyset_condition(table, row_filter.order, row_filter.last, len(params)))
        params += row_filter.last
    return conjuncts, params


def _used_values(sql: str, params: Sequence[Value]) -> list[Value]:
    """Returns the parameters for `sql`. Those that it does not name become None, so that a long value which the
    statement writes is not sent with each read.
    """
    if "?" not in sql:
        return []
    named = set(_PARAMETER.findall(sql))
    numbered = enumerate(params[: last_parameter(sql)], 1)
    return [value if str(number) in named else None for number, value in numbered]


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


def one_of(compared: Sequence[str], count: int, before: int) -> str:
    """Returns the condition that the expressions equal one of `count` tuples, which follow `before` parameters."""
    values_sql = placeholders(len(compared), count, before)
    if count == 1:
        return f"({', '.join(compared)}) = {values_sql}"
    if len(compared) == 1:
        return f"{compared[0]} IN ({values_sql})"
    return f"({', '.join(compared)}) IN (VALUES {values_sql})"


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


def together(rounds: Sequence[FragmentsByShard]) -> FragmentsByShard:
    """Returns one round in which each shard runs its fragments of all these, in order."""
    parts: FragmentsByShard = {}
    for fragments_by_shard in rounds:
        for shard, fragments in fragments_by_shard.items():
            parts.setdefault(shard, []).extend(fragments)
    return parts
