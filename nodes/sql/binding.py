"""Binds a plan to its parameters and returns the shards' fragments. Every statement takes this hot path.

Binding checks the parameters, picks the shards and lists the locks; the plan has precomputed the rest. Start reading at
`Binder`, which prepare.py keeps for each plan. plans/ explains the *pool* of values and the *lock tree*.

*Invariants*: only `nodes.sql.keys` maps keys to slots. A key that contains NULL matches no row and is not locked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import chain, product
from typing import Any

from msgspec.structs import replace

from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.literals import SplitText, as_parameter, has_plain_form
from nodes.sql.locks import Lock, LockMode, RowLocks, WaitPolicy
from nodes.sql.plans.bound import BoundStatement, GatherStatement, MergePlan, PlanLabels
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import MAX_INSERTED_ROWS, InlineInsert
from nodes.sql.plans.kinds import (
    EXPLAIN_COLUMNS,
    ConstraintsPlan,
    DdlStatementPlan,
    ExplainPlan,
    MaintenancePlan,
    Plan,
    PlanKind,
    QueryPlan,
    StatementPlan,
)
from nodes.sql.plans.pushdown import InsertPlan, KeyRoute, SearchPlan, ShardSql
from nodes.sql.schema import BIGINT, BYTEA, CATALOG_TABLE, INT, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.time_budget import check_copies
from nodes.sql.values import types
from nodes.sql.values.functions import evaluate
from nodes.sql.values.text_format import fits_int, reader
from txstore.errors import BadRequest, ConstraintViolation, StoreError, TooLarge
from txstore.protocol.limits import MAX_PARAMETERS
from txstore.protocol.requests import Description, Params, TimeSettings, Value

IS_SEEN = "is_seen"  # an SQL function of the shards; see `version_conditions`
MAX_LOCKED_KEYS = 1_000  # a statement that names more keys locks a shorter key prefix, or the whole table, instead
MAX_KEY_COMBINATIONS = 100  # the same limit for combinations of several lists, where a short text can name many keys
MAX_KEY_BYTES = 2_000  # such a key fits in an index of PostgreSQL; a longer one only if it can be compressed
LONG_KEY = "long_key"  # marks the error after which an INSERT is planned again, for PostgreSQL to run it
_MAX = (1 << 63) - 1  # the largest LIMIT that the engine takes
_NATIVE_ARRAYS = frozenset([f"{name}[]" for name in types.NATIVE.values()])


@lru_cache(maxsize=2_048)
def column_list(table: TableDef) -> str:
    """Returns the engine's names of all columns, including hidden ones, separated by commas."""
    return ", ".join([column.sql for column in table.columns])


def version_conditions(ts: str) -> tuple[str, str]:
    """Returns the conditions that a snapshot sees a current version, and that it sees one in the history.

    `ts` is the SQL for its timestamp. A shard passes an earlier one if the table has rows of a large transaction that
    the snapshot must not see, and IS_SEEN then decides about the later changes (nodes/storage/sqlite/visibility.py).
    """
    has_begun = f"(_ts <= {ts} OR {IS_SEEN}(_ts))"
    return has_begun, f"_end > {ts} AND {has_begun} AND NOT {IS_SEEN}(_end)"


def snapshot_of(table: TableDef, ts_parameter: int) -> str:
    """Returns a subquery for the table as of the timestamp in parameter `?ts_parameter`."""
    columns = column_list(table)
    is_current, was_current = version_conditions(f"?{ts_parameter}")
    current = f"SELECT {columns} FROM {table.physical} WHERE {is_current}"
    history = f"SELECT {columns} FROM {table.physical}__history WHERE {was_current}"
    return f"({current} UNION ALL {history})"


class ParameterEncoder:
    """Checks a statement's parameters, and appends the times of the statement and of its transaction.

    `parameters` has their types, and `names` is as in `QueryPlan`. `encoders` convert Python values, and `readers`
    convert the texts that an SQL session sends.
    """

    __slots__ = ("encoders", "has_bytes", "names", "readers")

    def __init__(self, parameters: Sequence[str], names: list[str] | None, times: TimeSettings) -> None:
        self.encoders: list[Callable[[Value], Value]] = [types.encoder(name) for name in parameters]
        self.readers: list[Callable[[Value], Value]] = [reader(name, times) for name in parameters]
        self.names = names
        self.has_bytes = BYTEA in parameters

    def refuse_base64(self, params: Params) -> None:
        """Raises BadRequest if a BYTEA parameter is a string.

        The encoder would decode it as base64, which is right only for JSON requests. Call this for the others.
        """
        values = [params.get(name) for name in self.names or ()] if isinstance(params, dict) else params
        for encode, value in zip(self.encoders, values, strict=False):
            if encode is types.encoder(BYTEA) and type(value) is str:
                raise BadRequest("a parameter of type bytea takes bytes, not a text", sqlstate="22P02")

    def values(self, params: Params, now: int, statement_us: int, as_text: bool) -> list[Value]:
        """Returns the parameters in order and in the engine's form, followed by the two clocks (`CLOCKS`).

        `now` is the transaction's time and `statement_us` the statement's, in microseconds since 1970. With `as_text`,
        the parameters are PostgreSQL's texts. Raises BadRequest for an invalid value, with 42P02 for too few and 08P01
        for too many.
        """
        if self.names is not None:
            params = self._named(params)
        elif isinstance(params, dict):
            if params:
                raise BadRequest("the statement has no named parameters", sqlstate="42P02")
            params = []
        if len(params) != len(self.encoders):
            sqlstate = "42P02" if len(params) < len(self.encoders) else "08P01"
            raise BadRequest(f"{len(params)} parameters given, {len(self.encoders)} needed", sqlstate=sqlstate)
        encoders = self.readers if as_text else self.encoders
        values = [encoders[position](value) for position, value in enumerate(params)]
        values += [max(now, statement_us), now]
        return values

    def _named(self, params: Params) -> list[Value]:
        assert self.names is not None, "the statement has named parameters"
        if not isinstance(params, dict):
            raise BadRequest("the statement has named parameters: give an object", sqlstate="42P02")
        for name in self.names:
            if name not in params:
                raise BadRequest(f"the parameter :{name} is missing", sqlstate="42P02")
        return [params[name] for name in self.names]


# Maps each shard that a statement touches to the locks that it needs there.
LocksByShard = dict[int, list[Lock]]
Pushdown = tuple[dict[int, Fragment], MergePlan]  # as in `BoundStatement`


class KeyLocator:
    """Finds the shard of a key or a key prefix, and its path in the lock tree.

    `key_columns` lists column positions: the first `depth` columns of the primary key, and then the remaining columns
    of the shard key. The methods take values in this order.
    """

    __slots__ = ("encode_shard", "path", "shard_at", "shard_depth", "table")

    def __init__(self, table: TableDef, key_columns: Sequence[int], depth: int) -> None:
        self.table = table.id
        self.path = keys.path_encoder(tuple(table.columns[column].type for column in key_columns[:depth]))
        width = len(table.shard_by)
        # If the shard key is a prefix on the path, it need not be encoded again. Otherwise `shard_depth` is 0, and
        # `shard_at` says where its values are.
        self.shard_depth = width if width <= depth and table.shard_by == tuple(key_columns[:width]) else 0
        self.encode_shard = keys.encoder(tuple(table.columns[column].type for column in table.shard_by))
        self.shard_at = [key_columns.index(column) for column in table.shard_by if column in key_columns]

    def locate(self, values: Sequence[Value], shards: ShardMap) -> tuple[list[bytes], int]:
        """Returns the lock-tree path over the first `depth` values, and the number of the shard.

        The path has the encoding of each key prefix, shortest first: for the key (a, b), those of (a) and of (a, b).
        """
        path = self.path(values)
        if self.shard_depth:
            shard_key = path[self.shard_depth - 1]
        else:
            shard_key = self.encode_shard([values[position] for position in self.shard_at])
        return path, shards.shard_of(keys.slot_of(shard_key))

    def group(self, prefixes: Sequence[Any], shards: ShardMap) -> dict[int, tuple[list[Any], list[list[bytes]]]]:
        """Maps the number of each shard to those of the key prefixes that it has, and to their paths."""
        by_shard: dict[int, tuple[list[Any], list[list[bytes]]]] = {}
        for prefix in prefixes:
            path, shard = self.locate(prefix, shards)
            if shard not in by_shard:
                by_shard[shard] = [], []
            by_shard[shard][0].append(prefix)
            by_shard[shard][1].append(path)
        return by_shard

    def locks(self, table_lock: Lock, path: list[bytes], intention: LockMode, mode: LockMode) -> list[Lock]:
        """Returns `table_lock`, `intention` locks along the path, and a `mode` lock on its last node."""
        if len(path) == 1:
            return [table_lock, Lock(self.table, path[0], mode)]
        locks = [table_lock, *[Lock(self.table, key, intention) for key in path]]
        if path:
            locks[-1] = Lock(self.table, path[-1], mode)
        return locks


class KeyRouter:
    """Routes a statement over one table: finds the lock-tree nodes that its WHERE names, and their shards.

    A node is the table (`depth` 0), a prefix of `depth` primary key columns, or a full key. Its ancestors get intention
    locks. `key_columns` is as in `KeyLocator`; if it does not cover the shard key, the statement goes to every shard.
    """

    __slots__ = (
        "every_shard",
        "intention",
        "intention_lock",
        "is_narrow",
        "is_scan",
        "keys",
        "mode",
        "parts",
        "point",
        "single",
        "table",
    )

    def __init__(self, table: TableDef, route: KeyRoute) -> None:
        key_columns = route.key_columns
        depth = route.depth
        parts = route.parts
        intention = route.intention
        mode = route.mode
        self.point = depth == len(table.primary_key)  # `point` and `is_narrow` are as in `Fragment`
        self.is_scan = route.is_scan
        self.every_shard = not set(table.shard_by) <= set(key_columns)
        self.keys = KeyLocator(table, key_columns, depth)
        self.parts = [list(dict.fromkeys(part)) for part in parts]
        # Usually each column has one value. `single` then has their pool positions, and is None otherwise.
        self.single = [part[0] for part in parts] if all(len(part) == 1 for part in parts) else None
        self.is_narrow = depth > 0 and self.single is not None and not self.every_shard
        self.intention = intention
        self.mode = mode
        self.intention_lock = Lock(table.id, b"", intention)  # all that a statement takes if its key has a NULL
        # The table gets the full mode if the statement names no key prefix, and otherwise only the intention lock.
        self.table = self.intention_lock if depth else Lock(table.id, b"", mode)

    def targets(self, pool: Sequence[Value], shards: ShardMap) -> LocksByShard:
        """Returns the shards that the statement needs with these values, each with its locks.

        A statement that can match no row still goes to one shard. Raises BudgetExceeded or TooLarge if the keys are too
        long.
        """
        if self.single is not None:
            values: Sequence[Value] = [pool[position] for position in self.single]
            return {shards.live[0]: [self.intention_lock]} if None in values else self._targets(values, shards)
        locks_by_shard: dict[int, dict[bytes, Lock]] = {}
        combinations = list(product(*[_values_at(pool, part) for part in self.parts]))
        check_copies(chain.from_iterable(combinations))
        for values in combinations:
            if None not in values:
                for shard, locks in self._targets(values, shards).items():
                    locks_by_shard.setdefault(shard, {}).update([(lock.key, lock) for lock in locks])
        return {shard: list(locks.values()) for shard, locks in locks_by_shard.items()} or {
            shards.live[0]: [self.intention_lock]
        }

    def _targets(self, values: Sequence[Value], shards: ShardMap) -> LocksByShard:
        """Routes one combination of values of the named columns."""
        if self.every_shard:
            locks = self.keys.locks(self.table, self.keys.path(values), self.intention, self.mode)
            return dict.fromkeys(shards.live, locks)
        path, shard = self.keys.locate(values, shards)
        return {shard: self.keys.locks(self.table, path, self.intention, self.mode)}


def _values_at(pool: Sequence[Value], positions: list[int]) -> list[Value]:
    """Returns the values at these positions of the pool.

    A template has a whole IN list as one array parameter (literals.py). Then the result is that array.
    """
    first = pool[positions[0]]
    return first if isinstance(first, list) else [pool[position] for position in positions]


class FixedShardRouter:
    """Routes to a fixed shard: the system shard for catalog tables, or any shard for a SELECT without a table."""

    __slots__ = ("locks", "shard")
    point = False
    is_narrow = False
    is_scan = False

    def __init__(self, shard: int | None, locks: list[Lock]) -> None:
        self.shard = shard
        self.locks = locks

    def targets(self, pool: Sequence[Value], shards: ShardMap) -> LocksByShard:
        return {shards.live[0] if self.shard is None else self.shard: self.locks}


class SearchBinder:
    """Binds a SELECT, an UPDATE or a DELETE. All its shards get the same SQL."""

    def __init__(self, plan: QueryPlan, search: SearchPlan, merge: MergePlan) -> None:
        self._plan = plan
        self._search = search
        self._merge = merge
        self._writes = plan.kind != PlanKind.SELECT
        table = search.table
        self._tables = [] if table is None else [(table.id, table.version)]
        self.route: KeyRouter | FixedShardRouter = FixedShardRouter(None, [])
        if table is not None and search.route is not None:
            is_catalog = table.id == CATALOG_TABLE
            self.route = (
                FixedShardRouter(0, [Lock(table.id, b"", LockMode.S)]) if is_catalog else KeyRouter(table, search.route)
            )

    def bind(self, statement: int, values: list[Value], shards: ShardMap) -> Pushdown:
        """Binds the statement with the number `statement` to the `values` of its parameters and clocks."""
        search = self._search
        merge = self._merge
        pool = values + search.constants if search.constants else values
        targets = self.route.targets(pool, shards)
        texts = search.whole if len(targets) == 1 else search.partial
        limit = -1
        offset = 0
        if search.limit_positions is not None:
            limit, offset = _limit_and_offset(search.limit_positions, pool)
            values = [*values, limit, offset]
        # With `limit_positions`, the last two of the `values` are LIMIT and OFFSET.
        if len(targets) > 1 and search.merged.current:
            merge = MergePlan(merge.decode, search.merged.current, search.names, values[: search.merged.values])
            if search.limit_positions is not None:
                # Only the merge can skip rows. So each shard returns its first LIMIT + OFFSET ones.
                values = [*values[:-2], limit if limit < 0 else min(limit + offset, _MAX), 0]
        values = values[: texts.values]
        row_locks = search.locking
        # With SKIP LOCKED, the shard locks the free rows as it finds them. So only the lock on the table remains.
        if row_locks is not None and row_locks.wait == WaitPolicy.SKIP_LOCKED:
            row_locks = RowLocks(row_locks.mode, row_locks.wait, row_locks.keys, limit)
            targets = {shard: [lock for lock in locks if not lock.key] for shard, locks in targets.items()}
        fragments = {
            shard: self._fragment(statement, texts, values, locks, row_locks) for shard, locks in targets.items()
        }
        return fragments, merge

    def _fragment(
        self, statement: int, texts: ShardSql, values: list[Value], locks: list[Lock], row_locks: Any
    ) -> Fragment:
        sql = texts.current
        point = self.route.point
        # The three arguments after `texts.snapshot` are the defaults of `ddl`, `catalog` and `expect_rows`.
        fragment = Fragment(
            statement,
            sql,
            values,
            self._tables,
            locks,
            self._writes,
            texts.snapshot,
            None,
            -1,
            -1,
            point,
            row_locks,
            texts.condition,
        )
        fragment.is_narrow = self.route.is_narrow
        fragment.is_scan = self.route.is_scan
        fragment.keeps_rows = point and self._plan.kind == PlanKind.UPDATE
        return fragment


def _limit_and_offset(positions: tuple[int, int], pool: list[Value]) -> tuple[int, int]:
    """Returns (LIMIT or -1, OFFSET). Raises 2201W or 2201X for a negative value."""
    limit = pool[positions[0]] if positions[0] >= 0 else None
    offset = pool[positions[1]] if positions[1] >= 0 else None
    if offset is not None and offset < 0:
        raise BadRequest("OFFSET must not be negative", sqlstate="2201X")
    if limit is not None and limit < 0:
        raise BadRequest("LIMIT must not be negative", sqlstate="2201W")
    return -1 if limit is None else limit, offset or 0


class InsertBinder:
    """Binds an INSERT. RETURNING gives the rows in the order of VALUES."""

    def __init__(self, plan: QueryPlan, insert: InsertPlan, merge: MergePlan) -> None:
        self._plan = plan
        self._insert = insert
        self._merge = merge
        self._table = table = insert.table
        self._keys = KeyLocator(table, table.primary_key, len(table.primary_key))
        self._tables = [(table.id, table.version)]
        self._table_lock = Lock(table.id, b"", LockMode.IX)
        self._head = insert_head(table)

    def bind(self, statement: int, values: list[Value], shards: ShardMap) -> Pushdown:
        """Computes the complete rows, and returns a fragment for each shard that gets some of them.

        Raises ConstraintViolation for NULL in a key, and TooLarge with LONG_KEY if PostgreSQL must run the INSERT.
        """
        insert = self._insert
        width = len(self._table.columns)
        pool = values + insert.constants
        for computed in insert.computed:
            pool += evaluate(computed.current, values[: computed.values])
        check_copies([pool[position] for sources in insert.rows for position in sources])
        values_of: dict[int, list[Value]] = {}
        locks_of: dict[int, dict[bytes, Lock]] = {}
        order = []  # for each row of VALUES, its shard and its number among the rows of that shard
        for sources in insert.rows:
            row = [pool[position] for position in sources]
            path, shard = self._keys.locate(self._key_of(row), shards)
            if len(path[-1]) > MAX_KEY_BYTES:
                raise TooLarge("only PostgreSQL can judge a key of this length", detail={LONG_KEY: True})
            locks = self._keys.locks(self._table_lock, path, LockMode.IX, LockMode.X)
            locks_of.setdefault(shard, {}).update([(lock.key, lock) for lock in locks])
            order.append((shard, len(values_of.setdefault(shard, [])) // width))
            values_of[shard] += row
        fragments = {
            shard: self._fragment(statement, values, rows, list(locks_of[shard].values()))
            for shard, rows in values_of.items()
        }
        merge = self._merge if len(fragments) == 1 else MergePlan(self._merge.decode, order=order)
        return fragments, merge

    def _key_of(self, row: list[Value]) -> list[Value]:
        """Returns the row's primary key. Raises ConstraintViolation if it contains NULL."""
        table = self._table
        key = [row[position] for position in table.primary_key]
        if None in key:
            message = f'null value in column "{table.columns[table.primary_key[key.index(None)]].name}"'
            reason = f'{message} of relation "{table.local_name}" violates not-null constraint'
            raise ConstraintViolation(reason, sqlstate="23502")
        return key

    def _fragment(self, statement: int, values: list[Value], rows: list[Value], locks: list[Lock]) -> Fragment:
        """Returns the INSERT for one shard.

        `rows` holds the values of all its rows as one flat list. The parameters of RETURNING come before them.
        """
        returning = self._insert.returning
        width = len(self._table.columns)
        if len(rows) + returning.values > MAX_PARAMETERS:
            raise TooLarge(f"an INSERT of more than {MAX_PARAMETERS} values on one shard: split it")
        sql = self._head + placeholders(width, len(rows) // width, returning.values) + returning.current
        params = values[: returning.values] + rows
        fragment = Fragment(statement, sql, params, self._tables, locks, writes=True, point=True, keeps_rows=True)
        if self._insert.shows_key:
            fragment.shows_rows_from = returning.values
        return fragment


def insert_head(table: TableDef) -> str:
    """Returns the engine's INSERT of all columns, up to and including VALUES."""
    return f"INSERT INTO {table.physical} ({column_list(table)}) VALUES "


@lru_cache(maxsize=256)
def placeholders(width: int, rows: int, before: int) -> str:
    """Returns placeholders such as `(?1, ?2), (?3, ?4)`, numbered from `before + 1`."""
    groups = (
        ", ".join([f"?{before + row * width + position + 1}" for position in range(width)]) for row in range(rows)
    )
    return ", ".join([f"({group})" for group in groups])


def _with_row_count(plan: GatherPlan, inline_plan: InlineInsert, values: list[Value]) -> GatherPlan:
    """Returns the plan of an `INSERT … SELECT * FROM unnest($1, …)`, adapted to the length of the arrays in `values`.

    The length tells how many values the INSERT takes from each sequence, so that no trial run has to count them. The
    result lacks its `inline_plan` if only PostgreSQL can evaluate these arrays.
    """
    counts = {len(values[position]) if isinstance(values[position], list) else 0 for position in inline_plan.arrays}
    count = counts.pop()
    # PostgreSQL evaluates arrays that differ in length, are empty or no lists, or have several dimensions.
    if counts or not count or any(list in map(type, values[position]) for position in inline_plan.arrays):
        return replace(plan, inline_plan=None)
    sequences = plan.sequences_for(count, is_inline=True)
    return replace(plan, inline_plan=inline_plan if count <= MAX_INSERTED_ROWS else None, sequences=sequences)


def _is_checked_first(plan: QueryPlan) -> bool:
    """Returns whether a user shard checks the plan before the statement can show or change anything.

    Only then can the shards confirm the role's privileges too (`DataPlan.grants`), which saves asking `s0`.
    """
    if plan.catalog >= 0 or any(id == CATALOG_TABLE for _, id, _ in plan.entries):
        return False
    if (gathered := plan.gathered) is None:
        return plan.pushdown is not None and len(plan.entries) == 1
    return bool(gathered.tables) and not (gathered.runs_code or gathered.has_effects or gathered.sets_sequences)


def _has_integer_literals(plan: QueryPlan) -> bool:
    """Returns whether this is a template whose literals are all INT or BIGINT, without a cast that may fail.

    Any number that `fits_int` is then a valid value, so `Binder.literals_of` need not convert it.
    """
    if plan.template is None or plan.template.casts.current:
        return False
    return {INT, BIGINT}.issuperset(plan.parameters[-len(plan.template.literals) :])


class DataBinder:
    """Binds a plan that reads or writes rows. `unbound` has all of the result that no value changes."""

    def __init__(self, plan: QueryPlan | MaintenancePlan, unbound: BoundStatement) -> None:
        self._plan = plan
        self._unbound = unbound
        self._pushdown: SearchBinder | InsertBinder | None = None
        if isinstance(plan, QueryPlan) and isinstance(plan.pushdown, SearchPlan):
            self._pushdown = SearchBinder(plan, plan.pushdown, unbound.merge)
        elif isinstance(plan, QueryPlan) and isinstance(plan.pushdown, InsertPlan):
            self._pushdown = InsertBinder(plan, plan.pushdown, unbound.merge)

    def bind(self, statement: int, values: list[Value], shards: ShardMap, expect_rows: int) -> BoundStatement:
        plan = self._plan
        fragments: dict[int, Fragment] = {}
        merge = self._unbound.merge
        if self._pushdown is not None:
            fragments, merge = self._pushdown.bind(statement, values, shards)
            for fragment in fragments.values():
                fragment.absent = plan.absent
                # A single shard checks the count itself, because it may commit before the gateway sees the rows.
                if expect_rows >= 0 and len(fragments) == 1:
                    fragment.expect_rows = expect_rows
        gathered = None
        if (gather_plan := plan.gathered) is not None:
            if isinstance(inline_plan := gather_plan.inline_plan, InlineInsert) and inline_plan.arrays:
                gather_plan = _with_row_count(gather_plan, inline_plan, values)
            gathered = GatherStatement(gather_plan, values, plan.entries, absent=plan.absent)
        return replace(self._unbound, fragments=fragments, merge=merge, expect_rows=expect_rows, gathered=gathered)


def _unbound(plan: Plan) -> BoundStatement:
    """Returns the statement of a plan without all that depends on values, such as its fragments."""
    match plan:
        case QueryPlan():
            return replace(_unbound_data(plan), grants=plan.grants if _is_checked_first(plan) else [])
        case ExplainPlan():
            query = _unbound_data(plan.query)
            pushdown = plan.query.pushdown
            return replace(
                query,
                reads_only=query.reads_only or not plan.is_carried_out,
                is_explained=True,
                is_carried_out=plan.is_carried_out,
                explain_format=plan.format,
                searched_table=pushdown.table if isinstance(pushdown, SearchPlan) else None,
            )
        case MaintenancePlan():
            return _unbound_data(plan)
        case ConstraintsPlan():
            constraints = plan.constraints, plan.defers
            return replace(_labelled(plan, PlanKind.CONSTRAINTS), reads_only=True, constraints=constraints)
        case DdlStatementPlan():  # a schema change is planned only when it runs
            return _labelled(plan, PlanKind.DDL)


def _unbound_data(plan: QueryPlan | MaintenancePlan) -> BoundStatement:
    columns = plan.columns if isinstance(plan, QueryPlan) else ()
    return replace(
        _labelled(plan, plan.kind),
        merge=MergePlan(tuple([at for at, column in enumerate(columns) if types.decoder(column.type)])),
        columns=columns,
        reads_only=plan.kind in (PlanKind.SELECT, PlanKind.JUDGE_UNDO) and not plan.changed,
        catalog=plan.catalog,
        absent=plan.absent,
        granting_ids=tuple([id for _, id, _ in plan.grants]),
    )


def _labelled(plan: StatementPlan, kind: PlanKind) -> BoundStatement:
    """Returns a statement that has only what all types of plans have."""
    labels = PlanLabels(plan.generic_text, plan.namespace)
    if isinstance(plan, QueryPlan):
        labels = PlanLabels(plan.generic_text, plan.namespace, plan.outline, plan.wanted_indexes)
    return BoundStatement(kind, {}, MergePlan(), (), -1, text=plan.text, zone=plan.times.zone, labels=labels)


class Binder:
    """Holds a plan with all that binding can compute in advance. It converts the parameters, and leaves the rest to a
    `DataBinder`, if the plan uses rows.

    `base` is the plan, or that of an explained query. It has a `template` if literals have become its last parameters.
    """

    def __init__(self, plan: Plan) -> None:
        base = plan.query if isinstance(plan, ExplainPlan) else plan
        query = base if isinstance(base, QueryPlan) else None
        self.plan = plan
        self.base: StatementPlan = base
        self.template = None if query is None else query.template
        self.size = 0  # the memory that a cache of plans counts for it, in bytes
        self.valid_version = -1  # the catalog version for which the plan was last found valid
        self.arguments = ParameterEncoder(base.parameters, None if query is None else query.names, base.times)
        # A parameter of a type that the engine does not know may be an array, whose elements the gateway must count.
        self.has_lists = any(type_name not in types.NATIVE.values() for type_name in base.parameters)
        self._has_integer_literals = query is not None and _has_integer_literals(query)
        self._unbound = _unbound(plan)
        self._data = DataBinder(base, self._unbound) if isinstance(base, (QueryPlan, MaintenancePlan)) else None

    def bind(
        self,
        statement: int,
        params: Params,
        shards: ShardMap,
        expect_rows: int = -1,
        now: int = 0,
        as_text: bool = False,
        statement_us: int = 0,
    ) -> BoundStatement:
        """Returns the plan bound to `params`, as the statement with the number `statement` in its request.

        `now` is the transaction's time in microseconds since 1970, and `statement_us` the statement's. `expect_rows` is
        -1 unless the statement must have that row count. Raises BadRequest for missing or invalid parameters.
        """
        values = self.arguments.values(params, now, statement_us, as_text)
        if self._data is None:
            return replace(self._unbound, expect_rows=expect_rows)
        return self._data.bind(statement, values, shards, expect_rows)

    def literals_of(self, text: SplitText) -> list[str] | None:
        """Returns the last parameters of this template for a text of its shape, or None if it may not run with them.

        It may if PostgreSQL would certainly accept each value, and give it the same meaning. Otherwise the statement's
        own text must be analysed, which gives PostgreSQL's error (literals.py).
        """
        template = self.template
        assert template is not None, "only a template has literals"
        texts = text.values(template)
        if texts is None or (self._has_integer_literals and all(map(fits_int, texts))):
            return texts
        if not self._takes_literals(texts, template.casts):
            return None
        return list(map(as_parameter, self.base.parameters[-len(texts) :], texts, strict=False))

    def _takes_literals(self, texts: list[str], casts: ShardSql) -> bool:
        count = len(texts)
        if not all(map(has_plain_form, self.base.parameters[-count:], texts, strict=False)):
            return False
        try:
            values = [read(text) for read, text in zip(self.arguments.readers[-count:], texts, strict=True)]
            if casts.current:
                evaluate(
                    casts.current, [None if isinstance(value, list) else value for value in values[: casts.values]]
                )
        except StoreError:
            return False
        # The reader of an array raises no error for an invalid element, but returns the text instead of a list.
        pairs = zip(self.base.parameters[-count:], values, strict=True)
        return all(isinstance(value, list) for name, value in pairs if name in _NATIVE_ARRAYS)

    def describe(self) -> BoundStatement:
        """Returns a read that runs nothing, and only tells the types of the statement's parameters and columns.

        It waits for the newest catalog, because no shard checks its plan.
        """
        plan = self.base
        columns = plan.columns if isinstance(plan, QueryPlan) else ()
        if isinstance(self.plan, ExplainPlan):
            columns = EXPLAIN_COLUMNS[self.plan.format]
        parameters = plan.parameters[: -len(self.template.literals)] if self.template else plan.parameters
        description = Description(parameters, False, plan.type_ids, False, False)
        if isinstance(plan, (QueryPlan, MaintenancePlan)) and (gathered := plan.gathered) is not None:
            only_session = gathered.has_effects and not plan.entries
            uses_sequences = gathered.sets_sequences or bool(gathered.sequences)
            may_have_effects = gathered.runs_code or gathered.has_effects or uses_sequences
            description = Description(
                parameters, gathered.reads_catalogs, plan.type_ids, only_session, may_have_effects
            )
        return replace(
            BoundStatement(PlanKind.SELECT, {}, MergePlan(), columns, -1, reads_only=True, text=plan.text),
            labels=PlanLabels(plan.generic_text, plan.namespace),
            catalog=0,  # any value but -1 makes the gateway ask `s0`
            description=description,
        )
