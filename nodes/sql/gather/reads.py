"""Chooses how to find rows, by primary key, by an index or by a scan, and builds the fragments that read them.

Start reading at `find`, which takes a `RowFilter` and returns a `ReadPlan`. The gateway runs that plan, for a scan of a
gathered statement or for the check of a constraint.

A fragment returns one row: the number of rows that it found, these rows packed (rows.py), and the last one's key. It
locks what it searches, like any other statement (binding.py). It may return more rows than were asked for. With SKIP
LOCKED it returns one such row for each stored row that is not locked, and locks no range.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, product
from math import prod

import msgspec

from nodes.sql.binding import MAX_LOCKED_KEYS, KeyLocator, placeholders, snapshot_of
from nodes.sql.fragments import Fragment
from nodes.sql.gather import indexes, rows
from nodes.sql.locks import Lock, LockMode, RowLocks, WaitPolicy
from nodes.sql.plan import IndexedTable, SortKey
from nodes.sql.pushdown.expressions import joined, last_parameter
from nodes.sql.schema import CATALOG_TABLE, NUMERIC, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.time_budget import check_copies
from txstore.protocol.limits import MAX_MESSAGE_BYTES, MAX_ROW_BYTES
from txstore.protocol.requests import Value

MAX_VALUES = 10_000  # the most parameters for a fragment's keys; with its other conditions, three times as many
MAX_LOOKUP_KEYS = 50_000  # more keys are slower than a scan
MAX_ENTRIES = 5_000  # on one shard; an index that finds more rows is slower than a scan
LIMIT_GROWTH = 8  # the factor by which a LIMIT reads more, when its first rows were not enough
MAX_KEYS_ON_LOOP = 100  # the event loop of a shard tries to read this many itself

_PARAMETER = re.compile(r"\?([0-9]+)")

FragmentsByShard = dict[str, list[Fragment]]  # by the name of the shard, such as "s1"
Tuples = list[tuple[Value, ...]]


class ReadContext(msgspec.Struct, array_like=True, frozen=True):
    """Says for which statement rows are read, from which user shards, and how they are locked."""

    statement: int
    shards: ShardMap
    writes: bool = False
    wait: WaitPolicy = WaitPolicy.WAIT
    defers_locks: bool = False  # see `RowLocks`
    max_rows: int = 0  # a fragment without a limit stops after one more row than this, unless it is 0
    row_mode: LockMode = LockMode.NONE  # KS or NX, if a row needs less than S or X
    at_snapshot: bool = False  # a statement that locks other rows reads these without locks

    @property
    def mode(self) -> LockMode:
        """Returns the mode of a lock on a full key."""
        return self.row_mode or (LockMode.X if self.writes else LockMode.S)


class ReadPlan(msgspec.Struct, array_like=True):
    """Says how to read some rows of `table`.

    With an `index`, `parts` read its entries, and `fallback` scans the table if they are too many. If `limit` is not 0,
    each shard returns only its first ones in `order`. `access_path` names the way for EXPLAIN.
    """

    context: ReadContext
    table: TableDef
    parts: FragmentsByShard
    access_path: str
    index: TableDef | None = None
    fallback: ReadPlan | None = None
    limit: int = 0
    order: list[SortKey] = []
    is_full_order: bool = True  # see `TopN`
    projection: tuple[int, ...] = ()  # see `RowFilter`


@dataclass
class RowFilter:
    """Describes the wanted rows.

    - Each item of `equal` has some of the engine's expressions, and the tuples of comparable values that they may have.
      `a IN (1, 2)` is `(['"a"'], [(1,), (2,)])`.
    - The `conjuncts` hold, and take `params`; `ranges` repeats some of them as (expression, operator, value).
    - If `limit` is not 0, that many rows are enough, the first ones in `order`.
    - `after` maps shards to the key after which their rows begin.
    - For a page of a result, `last` has the values in `order` after which the rows begin, or is [] for the first page.
    - If `projection` has positions, the rows need just these columns and their keys.
    """

    equal: list[tuple[list[str], Tuples]] = field(default_factory=list)
    conjuncts: Sequence[str] = ()
    params: Sequence[Value] = ()
    ranges: Sequence[tuple[str, str, Value]] = ()
    order: Sequence[SortKey] = ()
    limit: int = 0
    is_full_order: bool = True
    after: dict[str, list[Value]] | None = None
    last: list[Value] | None = None
    projection: tuple[int, ...] = ()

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
        depth = next(
            (
                position
                for position, expression in enumerate(compared)
                if all(expression not in exprs for exprs, _ in self.equal)
            ),
            None,
        )
        for prefix in (compared[:count] for count in range(len(compared) if depth is None else depth, 0, -1)):
            choices = self._choices(prefix)
            list_lengths = [len(tuples) for _, tuples in choices if len(tuples) > 1]
            if prod(list_lengths) <= (MAX_LOOKUP_KEYS if len(list_lengths) < 2 else MAX_LOCKED_KEYS):
                names = [name for exprs, _ in choices for name in exprs]
                positions = [names.index(name) for name in prefix]
                combined = (sum(parts, ()) for parts in product(*[tuples for _, tuples in choices]))
                keys = [tuple([values[position] for position in positions]) for values in combined]
                check_copies(chain.from_iterable(keys))
                return keys
        return [()]

    def _choices(self, compared: Sequence[str]) -> list[tuple[list[str], Tuples]]:
        """Chooses for each of the expressions the equality with the fewest values, and returns these in the form of
        `equal`.
        """
        pending = set(compared)
        choices = []
        for exprs, tuples in sorted(self.equal, key=lambda equal: len(equal[1])):
            if positions := [position for position, name in enumerate(exprs) if name in pending]:
                distinct = list(dict.fromkeys(tuple([values[position] for position in positions]) for values in tuples))
                choices.append(([exprs[position] for position in positions], distinct))
                pending -= set(exprs)
        return choices


def find(context: ReadContext, stored: IndexedTable, row_filter: RowFilter) -> ReadPlan:
    """Returns the read of the wanted rows: by an index if `best_index` finds one, and otherwise by primary key or by a
    scan.
    """
    table = stored.table
    if not all(tuples for _, tuples in row_filter.equal):
        return ReadPlan(context, table, {}, "nothing can match")
    keys = row_filter.keys([table.columns[position].sql for position in table.primary_key])
    # Too many keys would need several fragments, so the shards scan instead.
    if row_filter.after is not None and len(keys) * len(keys[0]) > MAX_VALUES:
        keys = [()]  # a page is one fragment on each shard
    parts = read(context, table, keys, row_filter)
    access_path = "by key" if keys[0] else "scan"
    # The gateway cuts a read with an order down to its first `limit` rows. A page of a result may keep more (pages.py).
    order = list(row_filter.order) if row_filter.last is None else []
    direct = ReadPlan(context, table, parts, access_path, None, None, row_filter.limit, order, row_filter.is_full_order)
    if context.wait == WaitPolicy.SKIP_LOCKED or (index := best_index(stored, row_filter)) is None:
        return direct
    entries, index_filter = index_search(index, table, row_filter)
    parts = read(context, index, entries, index_filter)
    access_path = f"by index {index.local_name}"
    sort = list(index_filter.order)
    return ReadPlan(
        context,
        table,
        parts,
        access_path,
        index,
        direct,
        index_filter.limit,
        sort,
        row_filter.is_full_order,
        row_filter.projection,
    )


def best_index(stored: IndexedTable, row_filter: RowFilter) -> TableDef | None:
    """Returns the index that narrows the search most, or None if the primary key is at least as good."""
    table = stored.table
    best_so_far = None
    depth = len(row_filter.keys([table.columns[position].sql for position in table.primary_key])[0])
    # A rank says whether the search finds a single row, how many leading keys it fixes, and whether it also serves an
    # order or a range. The primary key sets the rank to beat.
    best_rank = (False, depth, depth > 0 or _follows_key(table, row_filter))
    for index in stored.indexes if depth < len(table.primary_key) else ():
        (entries, index_filter) = index_search(index, table, row_filter)
        detail = indexes.detail_of(index)
        is_single = len(entries[0]) == len(detail.keys) and detail.is_unique
        rank = (is_single, len(entries[0]), bool(index_filter.order or index_filter.conjuncts))
        if rank > best_rank and not index.job_id and _is_covering(index, row_filter.conjuncts):
            best_rank = rank
            best_so_far = index
    return best_so_far


def _is_covering(index: TableDef, conjuncts: Sequence[str]) -> bool:
    """Returns whether a partial index has all rows that satisfy the conjuncts."""
    detail = indexes.detail_of(index)
    return not detail.condition or (bool(detail.conjuncts) and set(detail.conjuncts) <= set(conjuncts))


def _follows_key(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the filter has an order or a range on the first column of the primary key."""
    first = table.primary_key[0]
    is_ordered = bool(row_filter.order) and row_filter.order[0].column == first
    return is_ordered or has_key_range(table, row_filter)


def has_key_range(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the filter has a range on the first column of the primary key."""
    first = table.columns[table.primary_key[0]].sql
    return first in [compared for compared, _, _ in row_filter.ranges]


def index_search(index: TableDef, table: TableDef, row_filter: RowFilter) -> tuple[Tuples, RowFilter]:
    """Translates a search of the table to one of the index. Returns the encoded key prefixes, and the filter for the
    entries.

    The filter has the ranges on the key that follows the prefixes, and the order if the index can give it.
    """
    keys = indexes.detail_of(index).keys
    prefixes = row_filter.keys([key.compared for key in keys])
    entries = [
        tuple([indexes.encode(key.type, value) for key, value in zip(keys, prefix, strict=False)])
        for prefix in prefixes
    ]
    depth = len(prefixes[0])
    conjuncts = []
    params = []
    for compared, operator, value in row_filter.ranges:
        if depth < len(keys) and compared == keys[depth].compared:
            params.append(indexes.encode(keys[depth].type, value))
            # NULL sorts after all values in an index, so the second condition keeps it out of a range with `>`.
            conjuncts += [f"k{depth} {operator} ?{len(params)}", f"k{depth} < x'{indexes.NULL.hex()}'"]
    later_columns = [key.column if key.compared else -1 for key in keys[depth:]]
    # An index has NULL after all values. So it gives only ASC NULLS LAST and DESC NULLS FIRST, unless there is no NULL.
    is_ordered = later_columns[: len(row_filter.order)] == [sort_key.column for sort_key in row_filter.order] and all(
        sort_key.is_descending == sort_key.nulls_first or table.columns[sort_key.column].not_null
        for sort_key in row_filter.order
    )
    is_unbounded = row_filter.after is None and row_filter.last is None
    if row_filter.limit and is_ordered and is_unbounded and row_filter.limit <= MAX_ENTRIES:
        order = [
            SortKey(depth + position, sort_key.is_descending, sort_key.is_descending)
            for position, sort_key in enumerate(row_filter.order)
        ]
        return entries, RowFilter([], conjuncts, params, order=order, limit=row_filter.limit)
    # One more entry shows that there are too many, and that the fallback must run.
    return entries, RowFilter([], conjuncts, params, limit=MAX_ENTRIES + 1)


def read(context: ReadContext, table: TableDef, keys: Tuples, row_filter: RowFilter) -> FragmentsByShard:
    """Returns fragments for the wanted rows whose keys begin with one of `keys`, which all have the same length."""
    depth = len(keys[0])
    locator = KeyLocator(table, table.primary_key[:depth], depth)
    search = _Search(context, table, keys, row_filter)
    by_shard: dict[int, Tuples] = {}
    if table.id == CATALOG_TABLE:
        by_shard[0] = keys
    elif set(table.shard_by) <= set(table.primary_key[:depth]):
        for key in keys:
            by_shard.setdefault(locator.locate(key, context.shards)[1], []).append(key)
    else:
        by_shard = dict.fromkeys(context.shards.live, keys)
    parts: FragmentsByShard = {}
    for shard, shard_keys in by_shard.items():
        name = f"s{shard}"
        locks = locks_of(context, table, locator, shard_keys)
        chunk_size = MAX_VALUES // max(depth, 1)
        if row_filter.after is None or name in row_filter.after:
            after = row_filter.after[name] if row_filter.after else []
            chunks = [shard_keys[start : start + chunk_size] for start in range(0, len(shard_keys), chunk_size)]
            parts[name] = [search.fragment(chunk, after, locks) for chunk in chunks]
    return parts


def locks_of(context: ReadContext, table: TableDef, locator: KeyLocator, keys: Tuples) -> list[Lock]:
    """Returns the locks for reading these keys or key prefixes.

    Without a prefix, or for too many, it locks the table.
    """
    intention, range_mode = (LockMode.IX, LockMode.SIX) if context.writes else (LockMode.IS, LockMode.S)
    if context.wait == WaitPolicy.SKIP_LOCKED:
        return [Lock(table.id, b"", intention)]
    if not keys[0] or len(keys) > MAX_LOCKED_KEYS:
        return [Lock(table.id, b"", range_mode)]
    mode = context.mode if len(keys[0]) == len(table.primary_key) else range_mode
    table_lock = Lock(table.id, b"", intention)
    return list(
        {
            lock.key: lock for key in keys for lock in locator.locks(table_lock, locator.path(key), intention, mode)
        }.values()
    )


class _Search:
    """Builds the fragments of one search. They differ only in their keys, which are the last values of the condition,
    so the rest of their text is built once."""

    def __init__(self, context: ReadContext, table: TableDef, keys: Tuples, row_filter: RowFilter) -> None:
        self._statement = context.statement
        self._table = table
        self._names = names = [table.columns[position].sql for position in table.primary_key]
        self._keyed = names[: len(keys[0])]
        key_values = min(len(keys) * len(self._keyed), MAX_VALUES)
        self._conjuncts, self._params = _condition(table, self._keyed, row_filter, 3 * MAX_VALUES - key_values)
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
                context.mode, WaitPolicy.SKIP_LOCKED, len(names), wanted, context.defers_locks, is_page
            )
        else:
            pack_sql = rows.pack_sql(table, row_filter.projection, row_filter.max_bytes(context.shards))
            last = "NULL" if row_filter.after is None else rows.last_key(table, "packed")
            packed = f"SELECT count(*) AS found, {pack_sql} AS packed FROM (SELECT * FROM "
            self._head = f"SELECT found, CAST(packed AS BLOB), {last} FROM ({packed}"
            limit = row_filter.limit or (context.max_rows and context.max_rows + 1)
            self._tail += f" LIMIT {limit}))" if limit else "))"
        # A search that stops early is cheap enough for the shard's event loop.
        self._is_page = row_filter.after is not None
        self._stops_early = self._row_locks is None and reads_first_keys(table, row_filter)
        is_bounded = bool(self._keyed) or has_key_range(table, row_filter)
        self._is_scan = not is_bounded and (self._is_page or not self._stops_early)
        self._texts: dict[tuple[int, bool], tuple[str, str, tuple[int, int]]] = {}

    def fragment(self, keys: Tuples, after: list[Value], locks: list[Lock]) -> Fragment:
        """Returns the fragment for these keys. It begins after the row with the key `after`, unless that is []."""
        params = self._params + [value for key in keys for value in key] + after + self._limits
        shape = (len(keys), bool(after))
        if shape not in self._texts:
            self._texts[shape] = self._text(len(keys), bool(after))
        sql, snapshot_sql, condition = self._texts[shape]
        is_narrow = bool(self._keyed) and len(params) <= MAX_KEYS_ON_LOOP
        return Fragment(
            self._statement,
            sql,
            params,
            [(self._table.id, self._table.version)],
            locks,
            writes=False,
            snapshot_sql=snapshot_sql,
            point=is_narrow and len(self._keyed) == len(self._names),
            rows=self._row_locks,
            condition=condition,
            is_narrow=is_narrow or self._stops_early,
            is_scan=self._is_scan,
        )

    def _text(self, key_count: int, is_resumed: bool) -> tuple[str, str, tuple[int, int]]:
        """Returns a fragment's `sql`, `snapshot_sql` and `condition`."""
        conjuncts = list(self._conjuncts)
        count = len(self._params)
        tail = self._tail
        if self._keyed:
            conjuncts.append(one_of(self._keyed, key_count, count))
            count += key_count * len(self._keyed)
        if is_resumed:
            conjuncts.append(f"({', '.join(self._names)}) > {placeholders(len(self._names), 1, count)}")
            count += len(self._names)
        if self._limits:
            tail += f" LIMIT ?{count + 1} OFFSET ?{count + 2}"
            count += len(self._limits)
        where = f" WHERE {joined('AND', conjuncts)}" if conjuncts else ""
        start = self._head + self._table.physical
        snapshot_sql = f"{self._head}{snapshot_of(self._table, count + 1)}{where}{tail}"
        return start + where + tail, snapshot_sql, (len(start), len(start) + len(where))


def reads_first_keys(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the engine can stop after a few rows at one end of the table or of a range of an index. Such a
    read is cheap enough for the shard's event loop.
    """
    if not row_filter.order or row_filter.order[0].column != table.primary_key[0] or row_filter.equal:
        return False
    return 0 < row_filter.limit <= MAX_KEYS_ON_LOOP and (table.is_stored_index or not row_filter.conjuncts)


def _condition(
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
        conjuncts.append(_keyset_condition(table, row_filter.order, row_filter.last, len(params)))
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
    nulls = ""
    if not table.columns[order.column].not_null:
        nulls = " NULLS FIRST" if order.nulls_first else " NULLS LAST"
    return compared_of(table, order.column) + (" DESC" if order.is_descending else "") + nulls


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
