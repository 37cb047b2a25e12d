"""Plans SELECT over one table, on one shard or several (docs/architecture/8-sql.md).

A query has three forms. *Whole* runs when one database has all its rows. Otherwise each shard runs *partial*, and the
gateway runs *merged* over their rows. Groups that cannot span shards are computed on the shards; other groups come as
partial groups and are grouped again. Without pushdown, partial fetches the table and merged is the whole query.

*Invariants*: all forms give the same rows. Hidden columns carry sort keys and never leave the merge.
"""

from __future__ import annotations

from typing import NamedTuple

from sqlglot import exp

from nodes.requests import Column, Params, Value
from nodes.sql.binding import Arguments, OneShard, Route, Targets, decoded, last_parameter, route, without_quoted
from nodes.sql.bound import Bound, Merge
from nodes.sql.locking import Locking
from nodes.sql.parse import Parsed
from nodes.sql.query import Bounds, Query
from nodes.sql.schema import SKIP_LOCKED, Fragment, Lock, RowLocks, TableDef
from nodes.sql.targets import columns_of, user_columns
from nodes.sql.typed import Typed, collated, quote
from nodes.sql.writes import arguments, place_of

GATHERED = "gathered"
_MAX = (1 << 63) - 1


class Form(NamedTuple):
    """Holds a query's SQL before and after its FROM clause."""

    head: str
    tail: str

    def over(self, source: str) -> str:
        return f"{self.head} FROM {source}{self.tail}" if source else self.head + self.tail


class Texts(NamedTuple):
    """Holds a query's SQL for current rows and for a snapshot, and the position of its WHERE (see `Fragment`)."""

    current: str
    snapshot: str
    condition: tuple[int, int]


class SelectPlan:
    """Unless `bounds` is None, LIMIT and OFFSET are two more parameters after the statement's own."""

    kind = "select"

    def __init__(self, table: TableDef | None, columns: tuple[Column, ...], arguments: Arguments, route: Route) -> None:
        self.reads_only = True
        self.table = table
        self.columns = columns
        self.arguments = arguments
        self.route = route
        self.constants: list[Value] = []
        self.bounds: Bounds | None = None
        self.whole = self.partial = Texts("", "", (0, 0))
        self.whole_values = self.partial_values = self.merged_values = 0
        self.merged = ""
        self.names: tuple[str, ...] = ()
        self.tables = [] if table is None else [(table.id, table.version)]
        self.decode = decoded(columns)
        self.simple_merge = Merge(self.decode)
        self.locking: Locking | None = None
        self.keys = 0  # how many key columns are appended to each row, so that the shard can lock it

    def bind(self, statement_number: int, params: Params, shards: int, expect_rows: int = -1, now: int = 0) -> Bound:
        values = self.arguments.values(params, now)
        pool = values + self.constants if self.constants else values
        targets = self.route.targets(pool, shards)
        limit, offset = (0, 0) if self.bounds is None else self.bounds.values(pool)
        merge, texts = self.simple_merge, self.whole
        shard_values = values if self.bounds is None else [*values, limit, offset]
        if len(targets) == 1:
            if len(shard_values) != self.whole_values:
                shard_values = shard_values[: self.whole_values]
        else:
            texts = self.partial
            if self.merged:
                merge = Merge(self.decode, self.merged, self.names, shard_values[: self.merged_values])
            if self.bounds is not None:
                shard_values = [*values, limit if limit < 0 else min(limit + offset, _MAX), 0]
            shard_values = shard_values[: self.partial_values]
        point = self.route.point
        if self.locking is not None:
            fragments = self._locking_fragments(statement_number, texts, shard_values, targets, self.locking)
            return Bound("select", fragments, merge, self.columns, expect_rows)
        fragments = {
            shard: Fragment(
                statement_number,
                texts.current,
                shard_values,
                self.tables,
                locks,
                writes=False,
                snapshot_sql=texts.snapshot,
                point=point,
                condition=texts.condition,
            )
            for shard, locks in targets.items()
        }
        return Bound("select", fragments, merge, self.columns, expect_rows)

    def _locking_fragments(
        self, statement_number: int, texts: Texts, values: list[Value], targets: Targets, locking: Locking
    ) -> dict[int, Fragment]:
        """Returns fragments without a snapshot form. With SKIP LOCKED, the shard itself finds the free rows."""
        is_skipping = locking.wait == SKIP_LOCKED
        limit = values[-2] if is_skipping and self.bounds is not None else -1
        rows = RowLocks(locking.mode, locking.wait, self.keys, limit)
        if is_skipping:
            targets = {shard: [lock for lock in locks if not lock.key] for shard, locks in targets.items()}
        return {
            shard: Fragment(
                statement_number,
                texts.current,
                values,
                self.tables,
                locks,
                writes=False,
                point=self.route.point,
                rows=rows,
                condition=texts.condition,
            )
            for shard, locks in targets.items()
        }


def snapshot_source(table: TableDef, ts_parameter: int) -> str:
    """Returns a subquery for the table as of the timestamp in parameter `?ts_parameter`."""
    columns, ts = user_columns(table), f"?{ts_parameter}"
    current = f"SELECT {columns} FROM {table.physical} WHERE _ts <= {ts}"
    history = f"SELECT {columns} FROM {table.physical}__history WHERE _ts <= {ts} AND _end > {ts}"
    return f"({current} UNION ALL {history})"


class _Forms:
    """Generates the SQL of a query's forms."""

    def __init__(self, query: Query) -> None:
        self.query = query
        count = query.parameters.total
        self.limits = f" LIMIT ?{count + 1} OFFSET ?{count + 2}" if query.bounds is not None else ""
        self.select = "SELECT DISTINCT " if query.is_distinct else "SELECT "
        self.grouped = query.grouped() if query.aggregated else None
        self.keys = ""  # the key columns that a locking SELECT appends to its result list

    def _texts(self, items: list[Typed]) -> list[str]:
        """Adds collations under DISTINCT, which compares the listed values."""
        return [collated(item) if self.query.is_distinct else item.sql for item in items]

    def _listed(self, items: list[Typed], aggregates: list[Typed]) -> str:
        texts = self._texts(items)
        if self.query.aggregated and not self.query.is_grouped:
            texts = _one_group(texts, aggregates)
        return ", ".join(texts)

    def _group(self, keys: list[str]) -> str:
        return f" GROUP BY {', '.join(keys) or 'NULL'}" if self.query.is_grouped else ""

    def _over_rows(self) -> str:
        """Returns WHERE, GROUP BY and HAVING as they apply to the table's rows."""
        query = self.query
        return query.condition + self._group([collated(key) for key in query.keys]) + query.having

    def whole(self) -> Form:
        query = self.query
        listed = self._listed([output.item for output in query.outputs], query.aggregates)
        by = _by([(sort.place, sort.item, sort.way) for sort in query.order])
        return Form(self.select + listed + self.keys, self._over_rows() + by + self.limits)

    def partial(self) -> tuple[Form, str, list[str]]:
        """Returns the partial form, the merged SQL ("" to concatenate), and the names of the partial columns."""
        if self.grouped is not None and not self.query.groups_are_local:
            return self._partial_groups()
        query = self.query
        hidden = [sort.item for sort in query.order if sort.place < 0]
        items = [output.item for output in query.outputs] + hidden
        names = [f"c{i}" for i in range(len(items))]
        places = iter(range(len(query.outputs), len(items)))
        order = [(sort.place if sort.place >= 0 else next(places), sort.item, sort.way) for sort in query.order]
        tail = (_by(order) if query.bounds else "") + self.limits
        form = Form(self.select + ", ".join(self._texts(items)) + self.keys, self._over_rows() + tail)
        if not order and not query.bounds and not query.is_distinct:
            return form, "", names
        gathered = [Typed(item.type, name) for name, item in zip(names, items, strict=True)]
        listed = ", ".join(self._texts(gathered[: len(query.outputs)]))
        by = _by([(-1, gathered[place], way) for place, _, way in order])
        return form, f"{self.select}{listed} FROM {GATHERED}{by}{self.limits}", names

    def _partial_groups(self) -> tuple[Form, str, list[str]]:
        query, grouped = self.query, self.grouped
        assert grouped is not None, "the query has groups"
        keys = [key.sql for key in query.keys]
        partials = grouped.partials or ["count(*)"]
        names = [f"{kind}{i}" for kind, some in zip("kdc", (keys, grouped.distinct, partials), strict=True)
                 for i in range(len(some))]  # fmt: skip
        places = [str(i + 1) for i in range(len(keys) + len(grouped.distinct))]
        grouping = [*_collated(query.keys, places), *places[len(keys) :]]
        group = f" GROUP BY {', '.join(grouping)}" if grouping else self._group([])
        form = Form("SELECT " + ", ".join([*keys, *grouped.distinct, *partials]), query.condition + group)
        listed = self._listed(grouped.outputs, grouped.aggregates)
        tail = self._group(_collated(query.keys, names)) + grouped.having + _by(grouped.order) + self.limits
        return form, f"{self.select}{listed} FROM {GATHERED}{tail}", names


def _collated(keys: list[Typed], names: list[str]) -> list[str]:
    """Returns the leading `names`, one per group key, each with the collation that its key needs."""
    return [collated(Typed(key.type, name)) for key, name in zip(keys, names, strict=False)]


def _by(order: list[tuple[int, Typed, str]]) -> str:
    """Returns ORDER BY. It refers to result columns by number, and to other expressions by their SQL."""
    items = [(collated(item if place < 0 else Typed(item.type, str(place + 1))), way) for place, item, way in order]
    return " ORDER BY " + ", ".join(text + way for text, way in items) if items else ""


def _one_group(texts: list[str], aggregates: list[Typed]) -> list[str]:
    """Makes sure that the result list gives one row, even if constant folding removed all its aggregates."""
    listed = without_quoted(", ".join(texts))
    if any(without_quoted(item.sql) in listed for item in aggregates):
        return texts
    return [f"CASE WHEN count(*) >= 0 THEN {texts[0]} END", *texts[1:]]


def plan_select(
    parsed: Parsed, node: exp.Select, table: TableDef | None, name: str, system: bool, pushdown: bool
) -> SelectPlan:
    """A `system` table exists only on `s0`. Without `pushdown`, the gateway fetches the table and runs the query."""
    query = Query(parsed, node, table, name)
    forms = _Forms(query)
    way = _route(query, system)
    plan = SelectPlan(table, columns_of(query.outputs), arguments(parsed, query.parameters), way)
    plan.constants, plan.bounds = query.pool.constants, query.bounds
    if query.locking is not None and table is not None:
        plan.locking, plan.reads_only = query.locking, False
        # The plan locks a full key in advance. The shard locks other rows as it finds them.
        if query.locking.wait == SKIP_LOCKED or (query.locking.mode == "X" and not way.point):
            plan.keys = len(table.primary_key)
            forms.keys = "".join(f", {quote(table.columns[i].name)}" for i in table.primary_key)
        pushdown = True
    whole = forms.whole()
    plan.whole_values = last_parameter(whole.over(""))
    plan.whole = _texts(whole, table, plan.whole_values, query.condition)
    if table is None or isinstance(plan.route, OneShard):
        return plan
    form, plan.merged, names = forms.partial()
    if not pushdown:
        form, plan.merged = Form("SELECT " + user_columns(table), ""), whole.over(GATHERED)
        names = [column.name for column in table.columns]
    plan.names = tuple(names)
    plan.partial_values, plan.merged_values = last_parameter(form.over("")), last_parameter(plan.merged)
    plan.partial = _texts(form, table, plan.partial_values, query.condition)
    return plan


def _texts(form: Form, table: TableDef | None, parameters: int, condition: str) -> Texts:
    if table is None:
        return Texts(form.over(""), form.over(""), (0, 0))
    current = form.over(table.physical)
    return Texts(current, form.over(snapshot_source(table, parameters + 1)), place_of(condition, current))


def _route(query: Query, system: bool) -> Route:
    if query.table is None:
        return OneShard(1, [])
    if system:
        return OneShard(0, [Lock(query.table.id, b"", "S")])
    locking = query.locking
    writes = locking is not None and locking.mode == "X"
    skips = locking is not None and locking.wait == SKIP_LOCKED
    return route(query.table, query.equalities, query.pool, writes, skips=skips)
