"""Makes random writes whose outcome does not depend on the order in which they meet their rows.

PostgreSQL checks a unique index after each row. So a column of such an index only gets a value that a second run would
not change again. Then two rows collide during the statement only if they also collide at its end.
"""

from __future__ import annotations

from typing import Any

from tests.nodes.sql.fuzz.queries import Item, QueryGenerator, Source
from tests.nodes.sql.fuzz.schemas import Column, Table
from tests.nodes.sql.fuzz.values import INT, NUMERIC

Contents = dict[str, list[list[Any]]]  # the rows of each table


class WriteGenerator:
    def __init__(self, gen: QueryGenerator, table: Table, contents: Contents) -> None:
        self._gen = gen
        self._rng = gen.rng
        self._table = table
        self._contents = contents
        self._columns = [each for each in table.columns if not each.is_generated]
        self._target = gen.table(table)
        self._into = f"INSERT INTO {self._target.sql} ({', '.join(each.name for each in self._columns)})"

    def statement(self) -> str:
        kinds = [self._insert] * 5 + [self._update] * 5 + [self._delete] * 2 + [self._merge] * 2
        sql = self._rng.choice(kinds)()
        gen = self._gen
        if gen.chance(0.5):
            return sql
        item = gen.expression(self._target.items)
        if gen.chance(0.85):
            versions = ", old.*, new.*" * gen.chance(0.15)
            return f"{sql} RETURNING {item.sql}, {self._target.sql.split()[-1]}.*{versions}"
        other = gen.source(0)
        join_qual = gen.join_qual([Item("written.c0", item.kind)], other.items)
        rest = f"FROM written LEFT JOIN {other.sql} ON {join_qual}"
        return f"WITH written (c0) AS ({sql} RETURNING {item.sql}) SELECT written.*, {other.items[0].sql} {rest}"

    def fill(self, count: int) -> str:
        return f"{self._into} {self._values(count)} ON CONFLICT DO NOTHING"

    def _values(self, count: int) -> str:
        return "VALUES " + ", ".join(f"({', '.join(self._row())})" for _ in range(count))

    def _row(self) -> list[str]:
        """Most rows have their parents."""
        gen = self._gen
        row = {each.name: self._value(each) for each in self._columns}
        for key in self._table.references:
            names = [each.name for table in gen.tables if table.name == key.parent for each in table.columns]
            parent = self._rng.choice(self._contents.get(key.parent) or [[None] * len(names)])
            for ref, parent_ref in zip(key.columns, key.parent_columns, strict=False) if gen.chance(0.995) else ():
                row[ref] = gen.argument(parent[names.index(parent_ref)])
        return list(row.values())

    def _value(self, column: Column) -> str:
        if not column.not_null and self._gen.chance(0.15):
            return self._rng.choice(("NULL", "NULL", "DEFAULT"))
        return self._gen.argument(self._rng.choice(column.kind.values))

    def _insert(self) -> str:
        if self._gen.chance(0.65):
            return f"{self._into} {self._values(self._rng.choice((1, 1, 2, 4)))}{self._on_conflict()}"
        source = self._gen.derived(self._gen.query(1, kinds=[each.kind for each in self._columns]))
        targets = ", ".join(each.sql for each in source.items)
        conflict = self._on_conflict()
        if conflict or len(self._contents[self._table.name]) > 40:
            return f"{self._into} SELECT {targets} FROM {source.sql} ORDER BY {targets} LIMIT 6{conflict}"
        other = self._gen.joined(0, self._rng.choice((1, 1, 2)))
        targets = ", ".join(self._gen.of_kind(other.items, each.kind).sql for each in self._columns)
        return f"{self._into} SELECT {targets} FROM {other.sql}{self._gen.where(other, 1)}"

    def _on_conflict(self) -> str:
        gen = self._gen
        unique = [each for each in self._table.indexes if each.is_unique]
        # If the clause covers a deferrable key and an immediate one, the outcome depends on their order.
        deferrable = [set(each.keys) for each in unique if not each.is_immediate]
        is_mixed = 0 < len(deferrable) < len(unique)
        keys = [each for each in unique if not is_mixed or set(each.keys) not in deferrable]
        if not keys or gen.chance(0.35):
            return " ON CONFLICT DO NOTHING" * (gen.chance(0.3) and not is_mixed)
        key = self._rng.choice(keys)
        head = f" ON CONFLICT ({', '.join(f'({each})' for each in key.keys)})"
        head += f" WHERE {key.condition}" if key.condition else ""
        if gen.chance(0.3):
            return f"{head} DO NOTHING"
        items = [*self._target.items, *(Item(f"excluded.{each.name}", each.kind) for each in self._columns)]
        condition = f" WHERE {gen.condition(Source('', items), 0)}" * gen.chance(0.3)
        return f"{head} DO UPDATE SET {self._assignments(items)}{condition}"

    def _assignments(self, items: list[Item]) -> str:
        gen = self._gen
        alias = self._target.sql.split()[-1]
        found = []
        constrained = {each.name for each in self._table.indexed(only_unique=True)}
        constrained |= {name for key in self._table.references for name in key.columns}
        for column in self._rng.sample(self._columns, min(len(self._columns), self._rng.choice((1, 1, 2)))):
            ref = f"{alias}.{column.name}"
            value = self._value(column)
            if column.name in constrained:
                if column.kind in (INT, NUMERIC) and gen.chance(0.6):
                    value = f"CASE WHEN {ref} < 10 THEN {ref} + 12 ELSE {ref} END"
            elif gen.chance(0.15):
                value = gen.scalar(0, items, column.kind).sql
            elif gen.chance(0.7):
                value = gen.expression(items, gen.of_kind(items, column.kind)).sql
            found.append(f"{column.name} = {value}")
        return ", ".join(found)

    def _join_source(self) -> tuple[Source, str]:
        """Returns a source and a condition by which each row of the target matches one of its rows at most."""
        gen = self._gen
        key = self._rng.choice(self._target.items)
        rows = gen.derived(gen.query(1, kinds=[key.kind, INT]))
        sql = f"SELECT {rows.items[0].sql}, max({rows.items[1].sql}) FROM {rows.sql} GROUP BY 1"
        source = gen.derived(gen.query(0, kinds=[key.kind, INT])._replace(sql=sql))
        return source, f"{key.sql} = {source.items[0].sql}"

    def _search(self, keyword: str, is_narrow: bool) -> str:
        gen = self._gen
        target = self._target
        narrow = [gen.condition(target, 1)] * is_narrow
        if gen.chance(0.3):
            other = gen.joined(1, self._rng.choice((1, 1, 2)))
            parts = [gen.join_qual(target.items, other.items), *narrow, *[gen.condition(other, 0)] * gen.chance(0.5)]
            return f" {keyword} {other.sql} WHERE {' AND '.join(parts)}"
        return f" WHERE {narrow[0]}" if narrow else gen.where(target, 1)

    def _update(self) -> str:
        target = self._target
        if self._gen.chance(0.15):
            source, join_qual = self._join_source()
            items = target.items + source.items
            return f"UPDATE {target.sql} SET {self._assignments(items)} FROM {source.sql} WHERE {join_qual}"
        return f"UPDATE {target.sql} SET {self._assignments(target.items)}{self._search('FROM', False)}"

    def _delete(self) -> str:
        return f"DELETE FROM {self._target.sql}{self._search('USING', True)}"

    def _merge(self) -> str:
        """A table with a unique index gets only one kind of action, because one could make room for another."""
        gen = self._gen
        target = self._target
        source, join_qual = self._join_source()
        both = Source("", target.items + source.items)
        values = [gen.of_kind(source.items, each.kind).sql for each in self._columns]
        actions = [
            f"MATCHED AND {gen.condition(both, 0)} THEN DELETE",
            f"MATCHED THEN UPDATE SET {self._assignments(both.items)}",
            f"NOT MATCHED THEN INSERT ({', '.join(each.name for each in self._columns)}) VALUES ({', '.join(values)})",
            f"NOT MATCHED BY SOURCE AND {gen.condition(target, 0)} THEN DELETE",
            f"NOT MATCHED BY SOURCE THEN UPDATE SET {self._assignments(target.items)}",
        ]
        count = 1 if self._table.indexed(only_unique=True) else self._rng.randint(1, 3)
        chosen = [actions[at] for at in sorted(self._rng.sample(range(len(actions)), count))]
        return f"MERGE INTO {target.sql} USING {source.sql} ON {join_qual} WHEN {' WHEN '.join(chosen)}"
