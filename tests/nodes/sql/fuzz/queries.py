"""Makes random queries. None of them fails, and each has only one right result, whichever plan answers it."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from tests.nodes.sql.fuzz.schemas import NAME, Column, Table
from tests.nodes.sql.fuzz.values import ARRAY, COMPARABLE, INT, JSONB, NUMERIC, TEXT, Kind, literal

JOINS = ("JOIN", "JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN")
OPERATORS = ("=", "=", "=", "<", "<=", ">", ">=", "<>")
DIRECTIONS = ("", "", "", " DESC", " DESC", " NULLS FIRST", " DESC NULLS LAST")
SET_OPERATIONS = ("UNION", "UNION ALL", "UNION ALL", "INTERSECT", "INTERSECT ALL", "EXCEPT", "EXCEPT ALL")


class Item(NamedTuple):
    sql: str
    kind: Kind


class Source(NamedTuple):
    """`items` repeats the columns that have an index. `hints` are conditions that a key or an index can serve."""

    sql: str
    items: list[Item]
    hints: Sequence[str] = ()


class Query(NamedTuple):
    sql: str
    kinds: list[Kind]
    is_ordered: bool = False


class QueryGenerator:
    """Makes one statement. If it `has_parameters`, `finish` turns some of its values into parameters."""

    def __init__(self, rng: random.Random, tables: dict[str, Table], has_parameters: bool) -> None:
        self.rng = rng
        self.tables = list(tables.values())
        self._has_parameters = has_parameters
        self._values: list[Any] = []
        self._aliases = 0

    def chance(self, share: float) -> bool:
        return self.rng.random() < share

    def finish(self, sql: str) -> tuple[str, list[Any]]:
        numbers: dict[str, int] = {}
        sql = re.sub(r"@(\d+)", lambda found: f"${numbers.setdefault(found[1], len(numbers) + 1)}", sql)
        return sql, [self._values[int(at)] for at in numbers]

    # -- expressions

    def argument(self, value: Any) -> str:
        if not self._has_parameters or self.chance(0.3):
            return literal(value)
        self._values.append(value)
        return f"@{len(self._values) - 1}"

    def value(self, kind: Kind) -> str:
        return self.argument(None if self.chance(0.03) else self.rng.choice(kind.values))

    def constant(self, kind: Kind) -> Item:
        return Item(f"{self.value(kind)}::{kind.types[0]}", kind)

    def of_kind(self, items: list[Item], kind: Kind, mixes: bool = False) -> Item:
        """Returns a column of this kind, or else a constant. If it `mixes`, a comparable kind may serve too."""
        kinds = next((group for group in COMPARABLE if kind in group and mixes and self.chance(0.3)), (kind,))
        return self.rng.choice([each for each in items if each.kind in kinds] or [self.constant(kind)])

    def expression(self, items: list[Item], item: Item | None = None) -> Item:
        item = item or self.rng.choice(items)
        if self.chance(0.8):
            return item
        exprs = [*item.kind.exprs, "coalesce({0}, {1})", "nullif({0}, {1})", "CASE WHEN {2} THEN {0} ELSE {1} END"]
        other = self.constant(item.kind) if self.chance(0.5) else self.of_kind(items, item.kind)
        sql = self.rng.choice(exprs + ["{0} + {1}"] * (item.kind == INT))
        return Item(f"({sql.format(item.sql, other.sql, self._predicate(self.rng.choice(items)))})", item.kind)

    def _predicate(self, item: Item) -> str:
        sql = item.sql
        kind = item.kind
        no = "NOT " * self.chance(0.2)
        tests = [
            *[lambda: f"{sql} {self.rng.choice(OPERATORS)} {self.value(kind)}"] * 5,
            lambda: f"{self.value(kind)} {self.rng.choice(OPERATORS)} {sql}",
            lambda: f"{sql} {no}IN ({', '.join(self.value(kind) for _ in range(self.rng.choice((1, 2, 3, 5, 14))))})",
            lambda: f"{sql} {no}BETWEEN {self.value(kind)} AND {self.value(kind)}",
            lambda: f"{sql} IS {self.rng.choice(('', 'NOT '))}NULL",
            lambda: f"{sql} IS {no}DISTINCT FROM {self.value(kind)}",
            lambda: f"{sql} {self.rng.choice(OPERATORS)} {self.of_kind([], kind).sql}",
        ]
        if kind not in (ARRAY, JSONB):
            values = self.rng.choices([*kind.values, None], k=self.rng.randrange(6))
            tests += [
                lambda: f"{sql} {self.rng.choice(('= ANY', '= ANY', '<> ALL', '< ANY'))} ({self.argument(values)})"
            ]
        if kind == TEXT:
            tests += [lambda: f"{sql} {no}LIKE {self.argument(self.rng.choice(('a%', '%b', '_', 'A_')))}"]
        return self.rng.choice(tests)()

    def join_qual(self, one: list[Item], other: list[Item], sign: str = "=") -> str:
        kinds = {each.kind for each in other}
        left = self.rng.choice([each for each in one if each.kind in kinds or self.chance(0.1)] or one)
        operands = [
            self.expression(one, left).sql,
            self.expression(other, self.of_kind(other, left.kind, mixes=True)).sql,
        ]
        return f" {sign} ".join(self.rng.sample(operands, 2))

    def condition(self, source: Source, depth: int) -> str:
        items = source.items
        roll = self.rng.random()
        if roll < 0.25 and source.hints:
            return self.rng.choice(source.hints)
        if roll < 0.6:
            return self._predicate(self.expression(items))
        if roll < 0.66:
            return self.join_qual(items, items, self.rng.choice((*OPERATORS, "IS NOT DISTINCT FROM")))
        if roll < 0.76 or depth <= 0:
            no = "NOT " * self.chance(0.2)
            return f"{no}({self.condition(source, depth)} OR {self._predicate(self.expression(items))})"
        return self._sublink(items, depth - 1)

    def _sublink(self, items: list[Item], depth: int) -> str:
        no = "NOT " * self.chance(0.35)
        left = [self.expression(items) for _ in range(self.rng.choice((1, 1, 1, 2)))]
        outer = items if self.chance(0.4) else []
        roll = self.rng.random()
        if roll < 0.35:
            return f"{no}EXISTS ({self.query(depth, items).sql})"
        if roll < 0.8:
            keyword = f"{no}IN" if len(left) > 1 or self.chance(0.7) else self.rng.choice(("< ANY", "= ALL", ">= ALL"))
            inner = self.query(depth, outer, [each.kind for each in left])
            return f"({', '.join(each.sql for each in left)}) {keyword} ({inner.sql})"
        return f"{left[0].sql} {self.rng.choice(OPERATORS)} {self.scalar(depth, outer, left[0].kind).sql}"

    def scalar(self, depth: int, outer: list[Item], kind: Kind) -> Item:
        source = self.joined(depth, self.rng.choice((1, 1, 1, 2)))
        item = self.of_kind(source.items, kind)
        rest = f"FROM {source.sql}{self.where(source, depth, outer)}"
        if kind.has_min and self.chance(0.5):
            call = self.rng.choice(("min", "max", "count") if kind == INT else ("min", "max"))
            return Item(f"(SELECT {call}({item.sql}) {rest})", kind)
        return Item(f"(SELECT {item.sql} {rest} ORDER BY 1{self.rng.choice(DIRECTIONS)} LIMIT 1)", kind)

    def where(self, source: Source, depth: int, outer: Sequence[Item] = ()) -> str:
        parts = [self.condition(source, depth) for _ in range(self.rng.choice((0, 0, 1, 1, 1, 2)))]
        parts += [self.join_qual(source.items, list(outer), "=" if self.chance(0.85) else "<")] if outer else []
        return f" WHERE {' AND '.join(parts)}" if parts else ""

    # -- sources

    def alias(self) -> str:
        self._aliases += 1
        return f"a{self._aliases}"

    def table(self, table: Table) -> Source:
        alias = self.alias()
        hints = []
        items = [Item(f"{alias}.{each.name}", each.kind) for each in (*table.columns, *table.indexed())]
        for index in table.indexes:
            keys = [
                Item(NAME.sub(rf"{alias}.\g<0>", f"({key})"), table.column(NAME.findall(key)[0]).kind)
                for key in index.keys[: self.rng.randint(1, len(index.keys))]
            ]
            parts = [*(f"{key.sql} = {self.value(key.kind)}" for key in keys[:-1]), self._predicate(keys[-1])]
            parts += [NAME.sub(rf"{alias}.\g<0>", index.condition)] if index.condition and self.chance(0.8) else []
            hints.append(" AND ".join(parts))
        return Source(f"{table.name} AS {alias}", items, hints)

    def derived(self, query: Query, lateral: str = "") -> Source:
        alias = self.alias()
        names = [f"c{at}" for at in range(len(query.kinds))]
        items = [Item(f"{alias}.{name}", kind) for name, kind in zip(names, query.kinds, strict=True)]
        return Source(f"{lateral}({query.sql}) AS {alias} ({', '.join(names)})", items)

    def source(self, depth: int, outer: Sequence[Item] = ()) -> Source:
        if self.chance(0.04):
            kind = self.rng.choice(self.rng.choice(self.tables).columns).kind
            return self.derived(Query(f"VALUES {', '.join(f'({self.constant(kind).sql})' for _ in range(3))}", [kind]))
        if depth > 0 and self.chance(0.3):
            return self.derived(self.query(depth - 1, outer), "LATERAL " * bool(outer))
        return self.table(self.rng.choice(self.tables))

    def joined(self, depth: int, count: int) -> Source:
        if count == 1:
            return self.source(depth)
        keyword = self.rng.choice(JOINS)
        split = self.rng.randint(1, count - 1)
        left = self.joined(depth, split)
        is_lateral = keyword in ("JOIN", "LEFT JOIN") and self.chance(0.3)
        right = self.source(depth, left.items * is_lateral) if split == count - 1 else self.joined(depth, count - split)
        kinds = {each.kind for each in right.items}
        if keyword == "FULL JOIN" and kinds.isdisjoint(each.kind for each in left.items):
            keyword = "LEFT JOIN"  # PostgreSQL can plan a full join only with an equality between its sides
        both = Source("", left.items + right.items, [*left.hints, *right.hints])
        linked = [each for each in left.items if keyword != "FULL JOIN" or each.kind in kinds]
        parts = [self.join_qual(linked, right.items, "=" if keyword == "FULL JOIN" or self.chance(0.93) else "<")]
        parts += [self.join_qual(left.items, right.items)] if self.chance(0.15) else []
        parts += [self.condition(both, 0)] if self.chance(0.25) else []
        condition = "true" if right.sql.startswith("LATERAL") and self.chance(0.7) else " AND ".join(parts)
        return both._replace(sql=f"({left.sql} {keyword} {right.sql} ON {condition})")

    # -- queries

    def statement(self) -> Query:
        """The queries of WITH count as tables afterwards."""
        ctes = []
        for _ in range(self.rng.choice((0, 0, 0, 0, 0, 0, 1, 2))):
            query = self.query(1)
            name = self.alias()
            columns = [Column(f"c{at}", kind.types[0]) for at, kind in enumerate(query.kinds)]
            hint = self.rng.choice(("", "MATERIALIZED ", "NOT MATERIALIZED "))
            ctes.append(f"{name} ({', '.join(each.name for each in columns)}) AS {hint}({query.sql})")
            self.tables += [Table(name, columns=columns)] * 3
        query = self.query(self.rng.choice((0, 1, 1, 1, 2)), is_top=True)
        return query._replace(sql=f"WITH {', '.join(ctes)} {query.sql}") if ctes else query

    def query(self, depth: int, outer: Sequence[Item] = (), kinds: Sequence[Kind] = (), is_top: bool = False) -> Query:
        """Returns a query whose columns have these `kinds`, if there are any. It may refer to the `outer` columns."""
        if self.chance(0.08):
            left = self.query(depth - 1, outer, kinds)
            right = self.query(depth - 1, outer, left.kinds)
            query = Query(f"({left.sql}) {self.rng.choice(SET_OPERATIONS)} ({right.sql})", left.kinds)
            return self._ordered(query) if self.chance(0.3) else query
        source = self.joined(depth, self.rng.choice((1, 1, 2, 2, 2, 3) if is_top else (1, 1, 1, 2)))
        targets = self._targets(source, depth, kinds)
        rest = f"FROM {source.sql}{self.where(source, depth, outer)}"
        shape = self.rng.choice([self._plain] * 7 + [self._grouped] * 2 + [self._windowed, self._distinct])
        query = shape(source, targets, rest, not kinds)
        is_open = not query.is_ordered and self.chance(0.55 if is_top else 0.2)
        return self._ordered(query) if is_open else query

    def _targets(self, source: Source, depth: int, kinds: Sequence[Kind]) -> list[Item]:
        """Often takes all columns from one table, so that its first rows can answer ORDER BY … LIMIT."""
        if kinds:
            return [self.expression(source.items, self.of_kind(source.items, kind)) for kind in kinds]
        alias = self.rng.choice(source.items).sql.partition(".")[0] + "." if self.chance(0.4) else ""
        items = [each for each in source.items if each.sql.startswith(alias)]
        targets = [self.expression(items) for _ in range(self.rng.randint(1, 4))]
        return targets + ([self.scalar(depth - 1, source.items, INT)] if depth > 0 and self.chance(0.15) else [])

    def _plain(self, source: Source, targets: list[Item], rest: str, may_add: bool) -> Query:
        if may_add and self.chance(0.04):  # any rows will do, so only their number is certain
            return Query(f"SELECT 1 {rest}{self._limit()}", [INT], is_ordered=True)
        if may_add and self.chance(0.04):
            targets = [*targets, Item(f"generate_series(1, ({self.of_kind(source.items, INT).sql} % 3)::int)", INT)]
        return _select("", targets, rest)

    def _distinct(self, source: Source, targets: list[Item], rest: str, may_add: bool) -> Query:
        if self.chance(0.5):
            return _select("DISTINCT ", targets, rest)
        return self._ordered(_select("DISTINCT ON (1) ", targets, rest))

    def _aggregate(self, source: Source) -> Item:
        item = self.expression(source.items)
        number = self.of_kind(source.items, self.rng.choice((INT, INT, NUMERIC)))
        calls = [Item("count(*)", INT), Item(f"count({'DISTINCT ' * self.chance(0.4)}{item.sql})", INT)]
        calls += [Item(f"{self.rng.choice(('min', 'max'))}({item.sql})", item.kind)] * item.kind.has_min
        call = self.rng.choice([*calls, Item(f"sum({number.sql})", NUMERIC)])
        is_filtered = self.chance(0.1)
        return call._replace(sql=f"{call.sql} FILTER (WHERE {self.condition(source, 0)})") if is_filtered else call

    def _grouped(self, source: Source, targets: list[Item], rest: str, may_add: bool) -> Query:
        keys = [] if may_add and self.chance(0.25) else targets[:2] if may_add else targets
        ordinals = ", ".join(str(at + 1) for at in range(len(keys)))
        form = self.rng.choice(["{}"] * 6 + ["ROLLUP ({})", "CUBE ({})", "GROUPING SETS (({}), (1))"])
        if len({key.sql for key in keys}) < len(keys):
            form = "{}"  # PostgreSQL itself does not sort such sets by the second of two equal keys
        rest += f" GROUP BY {form.format(ordinals)}" if keys else ""
        rest += f" HAVING {self._predicate(self._aggregate(source))}" if self.chance(0.25) else ""
        return _select("", keys + [self._aggregate(source) for _ in range(self.rng.randint(1, 2) * may_add)], rest)

    def _windowed(self, source: Source, targets: list[Item], rest: str, may_add: bool) -> Query:
        partition = f"PARTITION BY {self.rng.choice(targets).sql} " * self.chance(0.6)
        window = f"{partition}ORDER BY {self.rng.choice(source.items).sql}{self.rng.choice(DIRECTIONS)}"
        call = self.rng.choice(("rank()", "dense_rank()", "count(*)", f"max({self.of_kind(source.items, INT).sql})"))
        return _select("", targets + [Item(f"{call} OVER ({window})", INT)] * may_add, rest)

    def _ordered(self, query: Query) -> Query:
        """Sorts by all columns, so that rows which tie are equal."""
        order = ", ".join(f"{at + 1}{self.rng.choice(DIRECTIONS)}" for at in range(len(query.kinds)))
        return Query(f"{query.sql} ORDER BY {order}{self._limit() if self.chance(0.85) else ''}", query.kinds, True)

    def _limit(self) -> str:
        limit = self.argument(self.rng.choice((1, 1, 1, 2, 2, 2, 3, 3, 5, 8, 0, None)))
        return f" LIMIT {limit}" + (f" OFFSET {self.argument(self.rng.randrange(4))}" if self.chance(0.25) else "")


def _select(keyword: str, targets: list[Item], rest: str) -> Query:
    return Query(f"SELECT {keyword}{', '.join(each.sql for each in targets)} {rest}", [each.kind for each in targets])
