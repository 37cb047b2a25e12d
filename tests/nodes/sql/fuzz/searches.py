"""Runs a round with the shapes that restrict scans: OR, subqueries, casts of keys, first rows and counts.

Its tables have only numbers and their texts, with many indexes, so that most conditions can be searched.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.nodes.sql.fuzz.queries import DIRECTIONS, Item, Query, QueryGenerator, Source
from tests.nodes.sql.fuzz.rounds import STATEMENTS, Round
from tests.nodes.sql.fuzz.schemas import Table
from tests.nodes.sql.fuzz.values import INT, TEXT

NUMBERS = ("c1", "c2", "c3", "c4")  # c2 is NOT NULL, and the column c5 has texts of numbers
KEYS = ("c1", "c1", "c1", "c1, c2")
INDEXES = ("(c2)", "(c3)", "(c4)", "(c5)", "(c2, c3)", "(c3, c4)", "(c4, c1)", "(c3) WHERE c4 IS NULL")
FORMS = ("{}::text", "{}::text", "{}::text", "'0' || abs({})", "' ' || {}")  # each can be cast to a number
# With these, unions and reads of first rows seem cheaper than any other way.
EAGER_LIMITS = (
    "nodes.sql.gather.union_choice:ROUND_COST=-5000",
    "nodes.sql.gather.union_choice:MIN_TABLE_ROWS=0",
    "nodes.sql.gather.match_plans:MIN_SAVED_ROWS=-1000",
)


class SearchGenerator(QueryGenerator):
    def statement(self) -> Query:
        if self.chance(0.3):
            return super().statement()
        source = self.joined(0, self.rng.choice((1, 1, 1, 2, 2, 3)))
        parts = [self.condition(source, 1) for _ in range(self.rng.choice((1, 1, 2)))]
        rest = f"FROM {source.sql} WHERE {' AND '.join(parts)}"
        return self.rng.choice((self._page, self._page, self._page, self._summary, self._exists))(source, rest)

    def _page(self, source: Source, rest: str) -> Query:
        alias = self._alias_in(source.items)
        names = list(dict.fromkeys([self.rng.choice(NUMBERS), "c1", "c2"]))
        shown = [f"{alias}.{name}" for name in names]
        form = self.rng.choice(("plain", "plain", "scalar", "distinct", "grouped"))
        if form == "scalar":
            shown.append(self._first_value(source.items))
        if form == "grouped":
            rest += f" GROUP BY {', '.join(shown)}"
            shown.append(f"count({self._number(source.items)})")
        query = Query(f"SELECT {'DISTINCT ' * (form == 'distinct')}{', '.join(shown)} {rest}", [INT] * len(shown))
        return self._ordered(query) if self.chance(0.6) else query

    def _summary(self, source: Source, rest: str) -> Query:
        number = self._number(source.items)
        calls = ("count(*)", "count(*)", f"sum({number})", f"count(*) FILTER (WHERE {number} > 3)")
        if self.chance(0.3):
            return Query(f"SELECT {number}, {self.rng.choice(calls)} {rest} GROUP BY 1", [INT, INT])
        return Query(f"SELECT {self.rng.choice(calls)} {rest}", [INT])

    def _exists(self, source: Source, rest: str) -> Query:
        limited = f"SELECT 1 {rest}{self._limit()}"
        forms = (limited, f"SELECT count(*) FROM ({limited}) AS limited", f"SELECT EXISTS (SELECT {rest})")
        return Query(self.rng.choice(forms), [INT])

    def condition(self, source: Source, depth: int) -> str:
        roll = self.rng.random()
        if roll < 0.1:
            return super().condition(source, depth)
        if roll < 0.6:
            branches = [self._branch(source, depth) for _ in range(self.rng.choice((2, 2, 3)))]
            return f"({' OR '.join(branches)})"
        return self._branch(source, depth)

    def _branch(self, source: Source, depth: int) -> str:
        roll = self.rng.random()
        if roll < 0.15:
            return f"({self._branch(source, depth)} AND {self.condition(source, 0)})"
        if roll < 0.45 and depth > 0:
            return self._keyed_subquery(source.items, depth - 1)
        if roll < 0.6 and source.hints:
            return f"({self.rng.choice(source.hints)})"
        number = self._number(source.items)
        return self._predicate(Item(number, INT)) if self.chance(0.4) else f"{number} = {self.value(INT)}"

    def join_qual(self, one: list[Item], other: list[Item], sign: str = "=") -> str:
        texts = [each.sql for each in one if each.sql.endswith(".c5") and each.kind == TEXT]
        if texts and self.chance(0.15):
            form = self.rng.choice(("{0} = {1}::varchar", "{1}::varchar(50) = {0}", "{0}::int = {1}"))
            return form.format(self.rng.choice(texts), self._number(other))
        if self.chance(0.1):
            return super().join_qual(one, other, sign)
        return f"{self._number(one)} {sign} {self._number(other)}"

    def _keyed_subquery(self, outer: list[Item], depth: int) -> str:
        no = "NOT " * self.chance(0.25)
        roll = self.rng.random()
        if roll < 0.3:
            return f"{no}EXISTS (SELECT 1 {self._subquery_rest(outer, depth)[1]}{' LIMIT 1' * self.chance(0.5)})"
        if roll < 0.45:
            return f"{self._number(outer)} = {self._first_value(outer)}"
        selects = []
        for _ in range(self.rng.choice((1, 1, 1, 2))):
            source, rest = self._subquery_rest(outer if self.chance(0.15) else [], depth)
            tail = self.rng.choice(
                ("", "", "", " GROUP BY 1", " GROUP BY 1 HAVING count(*) > 1", " ORDER BY 1 LIMIT 3")
            )
            selects.append(f"(SELECT {self._number(source.items)} {rest}{tail})")
        return f"{self._number(outer)} {no}IN ({self.rng.choice((' UNION ', ' UNION ALL ', ' EXCEPT ')).join(selects)})"

    def _first_value(self, outer: list[Item]) -> str:
        source, rest = self._subquery_rest(outer, 0)
        number = self._number(source.items)
        if self.chance(0.3):
            return f"(SELECT {self.rng.choice(('min', 'max'))}({number}) {rest})"
        order = f"{self._number(source.items)}{self.rng.choice(DIRECTIONS)}, 1"
        return f"(SELECT {number} {rest} ORDER BY {order} LIMIT 1{' OFFSET 1' * self.chance(0.2)})"

    def _subquery_rest(self, outer: Sequence[Item], depth: int) -> tuple[Source, str]:
        source = self.joined(0, self.rng.choice((1, 1, 1, 1, 2)))
        return source, f"FROM {source.sql}{self.where(source, depth, outer)}"

    def _number(self, items: list[Item]) -> str:
        return self.of_kind(items, INT).sql

    def _alias_in(self, items: list[Item]) -> str:
        return self.rng.choice(items).sql.partition(".")[0]

    def source(self, depth: int, outer: Sequence[Item] = ()) -> Source:
        return super().source(depth, outer) if depth > 0 else self.table(self.rng.choice(self.tables))


class SearchRound(Round):
    NAME = "searches"

    def _execute(self) -> None:
        self._set_up()
        while self.counts.total() < STATEMENTS:
            self._rng.choices((self._query, self._write, self._transaction), (92, 6, 2))[0]()

    def _set_up(self) -> None:
        rng = self._rng
        for name in ("t1", "t2", "t3"):
            columns = "c1 INT, c2 INT NOT NULL, c3 INT, c4 BIGINT, c5 TEXT"
            self._define(f"CREATE TABLE {name} ({columns}, PRIMARY KEY ({rng.choice(KEYS)}))")
            for index in rng.sample(INDEXES, rng.randint(3, 6)):
                self._define(f"CREATE INDEX ON {name} {index}")
        for table in self._base_tables():
            self._fill(table)
        if rng.random() < 0.7:
            with self._databases.ours.sql_server().connect() as session:
                session.execute("ANALYZE")

    def _fill(self, table: Table) -> None:
        rng = self._rng
        values = INT.values[: rng.choice((4, 15))]
        rows = []
        for key in rng.sample(range(-1, 45), 35):
            nullable = [rng.choice([*values, "NULL"]) for _ in range(2)]
            text = rng.choice(FORMS).format(f"({rng.choice(values)})")
            rows.append(f"({key}, {rng.choice(values)}, {nullable[0]}, {nullable[1]}, {text})")
        self._apply(f"INSERT INTO {table.name} VALUES {', '.join(rows)} ON CONFLICT DO NOTHING")
        self._compare_contents([table])

    def _gen(self) -> QueryGenerator:
        return SearchGenerator(self._rng, self._tables, has_parameters=self._rng.random() < 0.3)

    def _write_sql(self, gen: QueryGenerator, table: Table) -> str:
        target = gen.table(table)
        where = f"WHERE {gen.condition(target, 1)} AND c1 % 3 = {self._rng.randrange(3)} RETURNING c1"
        if gen.chance(0.25):
            return f"DELETE FROM {target.sql} {where}"
        return f"UPDATE {target.sql} SET c3 = {gen.value(INT)}, c4 = c3 {where}"
