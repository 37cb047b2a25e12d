"""Makes statements over skewed tables with several indexes, which a node can read in many ways.

The tables are those of an issue tracker. One tenant has most rows, one state is rare, and many values are tied or NULL.
The *shape* of a statement and its values come from different generators, so that one plan meets common and rare values.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

ISSUES = 1_500
PEOPLE = 150
TENANTS = 12
STATES = ("closed", "open", "stuck")
SCHEMA = (
    "CREATE TABLE tenants (id int PRIMARY KEY, plan int NOT NULL, name text UNIQUE)",
    "CREATE TABLE people (id int PRIMARY KEY, tenant int NOT NULL, name text, boss int)",
    """CREATE TABLE issues (id bigint PRIMARY KEY, tenant int NOT NULL, owner int, state text NOT NULL, rank int,
        day date NOT NULL, price numeric, name text, tags int[])""",
    "CREATE TABLE notes (issue bigint, id int, owner int, rank int, PRIMARY KEY (issue, id))",
)
INDEXES = (
    "people (tenant)", "people (lower(name))", "people (boss, id)", "issues (tenant)", "issues (tenant, state, day)",
    "issues (owner)", "issues (state)", "issues (day)", "issues (rank DESC, day)", "issues (tenant, rank)",
    "issues (price)", "issues (name)", "issues (owner, day) WHERE state = 'open'", "issues USING gin (tags)",
    "notes (owner, rank)", "notes (rank)",
)  # fmt: skip
# Each column names the domain of its values.
COLUMNS = {
    "tenants": {"id": "tenant", "plan": "rank", "name": "name"},
    "people": {"id": "person", "tenant": "tenant", "name": "name", "boss": "person"},
    "issues": {
        "id": "issue", "tenant": "tenant", "owner": "person", "state": "state", "rank": "rank", "day": "day",
        "price": "price", "name": "name",
    },
    "notes": {"issue": "issue", "id": "rank", "owner": "person", "rank": "rank"},
}  # fmt: skip
TYPES = {"state": "text", "day": "date", "price": "numeric", "name": "text"}  # of the domains that are no integers
RANGES = ("<", "<=", ">", ">=")
KEYS = {"tenants": ("id",), "people": ("id",), "issues": ("id",), "notes": ("issue", "id")}
REFERENCES = (
    ("people", "tenant", "tenants"), ("people", "boss", "people"), ("issues", "tenant", "tenants"),
    ("issues", "owner", "people"), ("notes", "issue", "issues"), ("notes", "owner", "people"),
    ("issues", "owner", "issues"),
)  # fmt: skip
# Each table has the tables that it can be joined with, as (own column, table, that table's column).
JOINS = {
    table: [(column, parent, "id") for child, column, parent in REFERENCES if child == table]
    + [("id", child, column) for child, column, parent in REFERENCES if parent == table]
    for table in COLUMNS
}
# This makes the common values rare, and rare ones common.
INVERSION = (
    """UPDATE issues SET tenant = CASE tenant WHEN 1 THEN 2 WHEN 2 THEN 1 ELSE tenant END,
        state = CASE state WHEN 'closed' THEN 'stuck' WHEN 'stuck' THEN 'closed' ELSE state END,
        owner = CASE WHEN id % 4 > 0 THEN 7 ELSE owner END, day = date '2024-03-01' - (id % 3)::int""",
    "UPDATE people SET tenant = 3 WHERE id % 10 > 0",
    "DELETE FROM notes WHERE issue % 8 > 0",
)


def rows_sql(seed: int) -> list[str]:
    """Returns the statements that fill the tables."""

    def draw(name: str, count: int) -> str:
        return f"(('x' || substr(md5(n || '{name}{seed}'), 1, 7))::bit(28)::int % {count})"

    def skewed(name: str, count: int) -> str:
        return f"CASE WHEN {draw(name, 10)} < 8 THEN 1 ELSE {draw(name + '2', count)} + 1 END"

    rank = f"nullif({draw('rank', 6)}, 0)"
    owner = f"CASE WHEN {draw('null', 5)} > 0 THEN {draw('owner', PEOPLE)} + 1 END"
    name = f"CASE {draw('case', 9)} WHEN 0 THEN NULL WHEN 1 THEN 'N' ELSE 'n' END || {draw('name', 60)}"
    state = f"CASE WHEN {draw('state', 100)} = 0 THEN 'stuck' WHEN {draw('open', 8)} = 0 THEN 'open' ELSE 'closed' END"
    return [
        f"INSERT INTO tenants SELECT n, n % 3, 'n' || n FROM generate_series(1, {TENANTS}) AS n",
        f"""INSERT INTO people SELECT n, {skewed("tenant", TENANTS)}, {name}, nullif(n / 10, 0)
            FROM generate_series(1, {PEOPLE}) AS n""",
        f"""INSERT INTO issues SELECT n, {skewed("tenant", TENANTS)}, {owner}, {state}, {rank},
            date '2024-01-01' + n * 60 / {ISSUES} + {draw("day", 3)}, nullif({draw("price", 200)}, 0) / 4.0, {name},
            ARRAY[{draw("tag", 3)}, {draw("other", 60)}] FROM generate_series(1, {ISSUES}) AS n""",
        f"""INSERT INTO notes SELECT CASE WHEN n % 10 = 0 THEN 1 ELSE {draw("issue", ISSUES)} + 1 END, n, {owner},
            {rank} FROM generate_series(1, {ISSUES}) AS n""",
    ]


class Statement(NamedTuple):
    sql: str
    params: list[str]
    is_ordered: bool = False


class Source(NamedTuple):
    table: str
    alias: str


class SkewedGenerator:
    """Makes one statement. The same `shape` gives the same text, except for the values, which come from `values`."""

    def __init__(self, shape: int, values: random.Random) -> None:
        self._rng = random.Random(shape)
        self._values = values
        self._params: list[str] = []
        self._has_parameters = self._chance(0.4)
        self._aliases = 0

    def query(self) -> Statement:
        if self._chance(0.05):
            return self._walk()
        sources, body = self._from_where()
        kinds: list[Callable[[list[Source], str], Statement]] = [self._rows, self._page, self._tied_page, self._count]
        return self._rng.choices(kinds, (2, 4, 2, 3))[0](sources, body)

    def write(self) -> Statement:
        """Returns a write of a few rows. It changes no unique column, so it cannot fail."""
        source = self._source(self._rng.choice(("issues", "issues", "people", "notes")))
        table, alias = source
        returning = f"RETURNING {', '.join(KEYS[table])}"
        if self._chance(0.25):
            others = [self._value(domain) for domain in list(COLUMNS[table].values())[1:]]
            values = ", ".join([str(self._values.randrange(2 * ISSUES)), *others])
            sql = f"INSERT INTO {table} ({', '.join(COLUMNS[table])}) VALUES ({values}) ON CONFLICT DO NOTHING"
            return Statement(f"{sql} {returning}", self._params)
        where = f"WHERE {self._condition([source])} AND {alias}.{KEYS[table][0]} % 7 = {self._values.randrange(7)}"
        if self._chance(0.25):
            return Statement(f"DELETE FROM {table} AS {alias} {where} {returning}", self._params)
        columns = self._rng.sample([name for name in COLUMNS[table] if name not in KEYS[table]], 2)
        changes = ", ".join([f"{name} = {self._value(COLUMNS[table][name])}" for name in columns])
        return Statement(f"UPDATE {table} AS {alias} SET {changes} {where} {returning}", self._params)

    # -- results

    def _rows(self, sources: list[Source], body: str) -> Statement:
        columns = [self._column(self._rng.choice(sources))[0] for _ in range(self._rng.randint(1, 3))]
        return Statement(f"SELECT {'DISTINCT ' * self._chance(0.2)}{', '.join(columns)} {body}", self._params)

    def _page(self, sources: list[Source], body: str) -> Statement:
        """The keys of all tables end the order, so it has no ties."""
        keys = [f"{alias}.{name}" for table, alias in sources for name in KEYS[table]]
        direction = self._rng.choice(("", " DESC"))
        order = [*self._order(sources, self._rng.choice((0, 1, 1, 2))).values(), *[key + direction for key in keys]]
        shown = ", ".join([f"{sources[0].alias}.*", *keys] if self._chance(0.8) else [self._column(sources[-1])[0]])
        if self._chance(0.25):
            shown += f", {self._subquery(sources[0], 1)}"
        return Statement(f"SELECT {shown} {body} ORDER BY {', '.join(order)}{self._limit()}", self._params, True)

    def _tied_page(self, sources: list[Source], body: str) -> Statement:
        """It shows only the columns of its order, so that tied rows look alike."""
        order = self._order(sources, self._rng.randint(1, 2))
        shown = "DISTINCT " * self._chance(0.15) + ", ".join(order)
        sql = f"SELECT {shown} {body} ORDER BY {', '.join(order.values())}{self._limit()}"
        return Statement(sql, self._params, True)

    def _walk(self) -> Statement:
        """Returns a recursive query that goes from issue to issue, by their owners or their ranks."""
        first, following = self._source("issues"), self._source("issues")
        own, joined = self._rng.sample(("id", self._rng.choice(("owner", "rank"))), 2)
        start = f"SELECT id, {own} AS next FROM {' AS '.join(first)} WHERE {self._condition([first])}"
        step = f"SELECT id, {own} FROM (SELECT next FROM walk) AS last JOIN {' AS '.join(following)} ON {joined} = next"
        where = f" WHERE {self._condition([following])}" if self._chance(0.5) else ""
        return Statement(f"WITH RECURSIVE walk AS ({start} UNION {step}{where}) SELECT * FROM walk", self._params)

    def _count(self, sources: list[Source], body: str) -> Statement:
        column = self._column(self._rng.choice(sources))[0]
        forms = (
            f"SELECT count(*) {body}",
            f"SELECT count(*) {body}",
            f"SELECT count({column}), count(DISTINCT {column}) {body}",
            f"SELECT min({column}), max({column}) {body}",
            f"SELECT {self._rng.choice(('min', 'max'))}({column}) {body}",
            f"SELECT {column}, count(*) {body} GROUP BY 1",
            f"SELECT EXISTS (SELECT {body})",
            f"SELECT 1 {body} LIMIT 1",
            f"SELECT count(*) FROM (SELECT 1 {body} LIMIT 30) AS limited",
        )
        return Statement(self._rng.choice(forms), self._params)

    def _order(self, sources: list[Source], count: int) -> dict[str, str]:
        """Returns the items of an ORDER BY, by their columns."""
        order = {}
        for _ in range(count):
            column = self._column(sources[0] if self._chance(0.8) else self._rng.choice(sources))[0]
            nulls = self._rng.choice(("", "", "", " NULLS FIRST", " NULLS LAST"))
            order[column] = column + self._rng.choice(("", " DESC")) + nulls
        return order

    def _limit(self) -> str:
        offset = f" OFFSET {self._values.choice((0, 1, 20, 100))}" if self._chance(0.4) else ""
        return f" LIMIT {self._values.choice((1, 3, 10, 25, 100))}{offset}"

    # -- tables and conditions

    def _from_where(self) -> tuple[list[Source], str]:
        rng = self._rng
        sources = [self._source(rng.choices(list(COLUMNS), (1, 3, 10, 3))[0])]
        sql = f"FROM {' AS '.join(sources[0])}"
        for _ in range(rng.choice((0, 0, 0, 1, 1, 2))):
            # Only the first join may lead to children, or there would be too many rows.
            joins = [(left, *join) for left in sources for join in JOINS[left.table]]
            left, column, table, other = rng.choice([join for join in joins if join[3] == "id" or len(sources) == 1])
            sources.append(right := self._source(table))
            extra = f" AND {self._comparison(right)}" if self._chance(0.15) else ""
            kind = rng.choices(("JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"), (10, 8, 1, 1))[0]
            sql += f" {kind} {' AS '.join(right)} ON {right.alias}.{other} = {left.alias}.{column}{extra}"
        conditions = [self._condition(sources) for _ in range(rng.choice((0, 1, 1, 1, 2, 2, 2, 3)))]
        return sources, f"{sql} WHERE {' AND '.join(conditions)}" if conditions else sql

    def _condition(self, sources: list[Source], depth: int = 0) -> str:
        rng = self._rng
        kind = rng.choices(("comparison", "or", "and", "subquery"), (6, 2 * (depth < 1), depth, 1.5 * (depth < 2)))[0]
        if kind == "comparison" or depth > 2:
            return self._comparison(rng.choice(sources))
        if kind == "subquery":
            return self._subquery(rng.choice(sources), depth)
        parts = [self._condition(sources, depth + 1) for _ in range(rng.choice((2, 2, 3)))]
        return f"({f' {kind.upper()} '.join(parts)})"

    def _subquery(self, outer: Source, depth: int) -> str:
        column, table, other = self._rng.choice(JOINS[outer.table])
        inner = self._source(table)
        left = f"{outer.alias}.{column}"
        right = f"{inner.alias}.{other}"
        body = f"FROM {' AS '.join(inner)} WHERE {self._condition([inner], depth + 2)}"
        operator = self._rng.choice(RANGES)
        forms = (
            f"{left} IN (SELECT {right} {body})",
            f"{left} IN (SELECT {right} {body})",
            f"{left} NOT IN (SELECT {right} {body})",
            f"{left} IN (SELECT {right} {body} ORDER BY 1 DESC LIMIT 5)",
            f"{left} = (SELECT max({right}) {body})",
            f"{left} {operator} (SELECT {right} {body} ORDER BY 1 LIMIT 1)",
            f"{'NOT ' * self._chance(0.3)}EXISTS (SELECT {body} AND {right} {operator} {left})",
            f"EXISTS (SELECT {body} AND {right} = {left})",
            f"EXISTS (SELECT {body} AND {right} = {left})",
            f"NOT EXISTS (SELECT {body} AND {right} = {left})",
            f"(SELECT count(*) {body} AND {right} = {left}) < 2",
        )
        return self._rng.choice(forms)

    def _comparison(self, source: Source) -> str:
        rng = self._rng
        if source.table == "issues" and self._chance(0.08):
            tags = ",".join([str(self._values.randrange(count)) for count in rng.sample((3, 60), rng.randint(1, 2))])
            return f"{source.alias}.tags {rng.choice(('@>', '&&'))} {self._argument(f'{{{tags}}}')}"
        column, domain = self._column(source)
        column = f"lower({column})" if domain == "name" and self._chance(0.3) else column
        kinds = {"=": 10, "in": 3, "any": 1, "range": 4, "between": 2, "null": 1.5, "<>": 0.5, "row": 1.5, "list": 1.5}
        match rng.choices(list(kinds), list(kinds.values()))[0]:
            case "row":
                other, other_domain = self._column(source)
                return f"({column}, {other}) {rng.choice(RANGES)} ({self._value(domain)}, {self._value(other_domain)})"
            case "list":
                values = [f"{self._value(domain)}::{TYPES.get(domain, 'int')}" for _ in range(3)]
                listed = rng.choice((f"(VALUES ({'), ('.join(values)}))", f"unnest(ARRAY[{', '.join(values)}])"))
                return f"{'NOT ' * self._chance(0.2)}EXISTS (SELECT FROM {listed} AS v (x) WHERE v.x = {column})"
            case "in":
                return f"{column} IN ({', '.join([self._value(domain) for _ in range(rng.randint(2, 5))])})"
            case "any":
                elements = ",".join([self._text(domain) for _ in range(self._values.choice((0, 2, 30)))])
                return f"{column} = ANY({self._argument(f'{{{elements}}}')})"
            case "range":
                return f"{column} {rng.choice(RANGES)} {self._value(domain)}"
            case "between":
                return f"{column} BETWEEN {self._value(domain)} AND {self._value(domain)}"
            case "null":
                return f"{column} IS {rng.choice(('NULL', 'NULL', 'NOT NULL'))}"
            case operator:
                return f"{column} {operator} {self._value(domain)}"

    def _source(self, table: str) -> Source:
        self._aliases += 1
        return Source(table, f"t{self._aliases}")

    def _column(self, source: Source) -> tuple[str, str]:
        """Returns a column and its domain."""
        name, domain = self._rng.choice(list(COLUMNS[source.table].items()))
        return f"{source.alias}.{name}", domain

    # -- values

    def _value(self, domain: str) -> str:
        text = self._text(domain)
        return self._argument(text, is_number=text.replace(".", "").isdigit())

    def _argument(self, text: str, is_number: bool = False) -> str:
        if not self._has_parameters:
            return text if is_number else f"'{text}'"
        self._params.append(text)
        return f"${len(self._params)}"

    def _text(self, domain: str) -> str:
        """Returns a value, which is often one that the tables have or had most of."""
        rng = self._values
        choices = {
            "tenant": (1, 1, 2, 3, rng.randint(0, TENANTS)),
            "person": (7, rng.randint(1, 15), rng.randint(0, PEOPLE)),
            "issue": (1, 8 * rng.randint(0, ISSUES // 8), rng.randint(0, ISSUES)),
            "state": STATES,
            "rank": range(7),
            "day": ("2024-03-01", "2024-02-28", f"2024-0{rng.randint(1, 2)}-{rng.randint(10, 28)}"),
            "price": (rng.randrange(200) / 4,),
            "name": (f"n{rng.randrange(60)}",),
        }
        return str(rng.choice(choices[domain]))

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability
