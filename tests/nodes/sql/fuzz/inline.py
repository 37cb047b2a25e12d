"""Runs a round with the shapes that the event loop evaluates itself: joins of tables, VALUES, updates and deletes."""

from __future__ import annotations

from tests.nodes.sql.fuzz.queries import Query, QueryGenerator
from tests.nodes.sql.fuzz.rounds import STATEMENTS, Round
from tests.nodes.sql.fuzz.schemas import Table
from tests.nodes.sql.fuzz.writes import WriteGenerator


class JoinGenerator(QueryGenerator):
    def statement(self) -> Query:
        return self.query(0, is_top=True)


class RowWriteGenerator(WriteGenerator):
    def statement(self) -> str:
        gen = self._gen
        key = [name for each in self._table.indexes if each.is_primary for name in each.keys]
        if gen.chance(0.3):
            return self._searching()
        if key and self._contents[self._table.name] and gen.chance(0.6):
            return self._save(key)
        may_skip = all(each.is_immediate for each in self._table.indexes) and gen.chance(0.2)
        tail = " ON CONFLICT DO NOTHING" * may_skip + " RETURNING *" * gen.chance(0.5)
        return f"{self._into} {self._values(self._rng.choice((1, 1, 1, 3)))}{tail}"

    def _searching(self) -> str:
        """It finds the rows that have some of a column's values."""
        gen = self._gen
        at = self._rng.randrange(len(self._table.columns))
        rows = self._rng.choices(self._contents[self._table.name] or [[None] * (at + 1)], k=self._rng.randint(1, 3))
        where = f"WHERE {self._table.columns[at].name} IN ({', '.join([gen.argument(row[at]) for row in rows])})"
        update = f"UPDATE {self._target.sql} SET {self._assignments(self._target.items)}" if gen.chance(0.5) else ""
        return f"{update or f'DELETE FROM {self._target.sql}'} {where}" + " RETURNING *" * gen.chance(0.5)

    def _save(self, key: list[str]) -> str:
        """Most columns keep their values."""
        gen = self._gen
        row = self._rng.choice(self._contents[self._table.name])
        old = {each.name: gen.argument(value) for each, value in zip(self._table.columns, row, strict=True)}
        new = {each.name: value for each, value in zip(self._columns, self._row(), strict=True) if each.name not in key}
        sets = ", ".join(f"{name} = {value if gen.chance(0.3) else old[name]}" for name, value in new.items())
        sets = sets if sets and gen.chance(0.7) else self._assignments(self._target.items)
        return f"UPDATE {self._target.sql} SET {sets} WHERE {' AND '.join(f'{name} = {old[name]}' for name in key)}"


class InlineRound(Round):
    NAME = "inline"

    def _execute(self) -> None:
        self._set_up()
        while self.counts.total() < STATEMENTS:
            self._rng.choices((self._query, self._write, self._transaction, self._change), (55, 40, 4, 1))[0]()

    def _gen(self) -> QueryGenerator:
        return JoinGenerator(self._rng, self._tables, has_parameters=self._rng.random() < 0.7)

    def _write_sql(self, gen: QueryGenerator, table: Table) -> str:
        return RowWriteGenerator(gen, table, self._contents).statement()
