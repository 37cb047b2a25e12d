"""Makes random tables and schema changes. What they result in is read back from PostgreSQL's catalog."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.nodes.sql.differential import PostgresClient
from tests.nodes.sql.fuzz.values import ARRAY, INT, INTERVAL, JSONB, KIND_OF, KINDS, TEXT, Kind, literal

ACTIONS = ("CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION")
TIMINGS = ("", "", "", "", " DEFERRABLE", " DEFERRABLE INITIALLY DEFERRED")
NOT_DEFERRABLE = (JSONB, INTERVAL, ARRAY)  # the store refuses a deferrable key with these types

_COLUMNS = """SELECT relname, relkind = 'v', pg_class.oid, relfilenode,
    attname, format_type(atttypid, atttypmod), attnotnull, attgenerated <> '', attnum
    FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'v') AND attnum > 0 AND NOT attisdropped
    ORDER BY relname, attnum"""
_INDEXES = """SELECT indrelid::regclass, indexrelid::regclass, indisunique, indimmediate,
    array(SELECT pg_get_indexdef(indexrelid, n, false) FROM generate_series(1, indnkeyatts) AS n),
    coalesce(pg_get_expr(indpred, indrelid), ''), indisprimary
    FROM pg_index JOIN pg_class ON oid = indrelid WHERE relnamespace = 'public'::regnamespace ORDER BY indexrelid"""
_REFERENCES = """SELECT conrelid::regclass, confrelid::regclass, pg_get_constraintdef(oid), conname
    FROM pg_constraint WHERE contype = 'f' ORDER BY conname"""
NAME = re.compile(r"\bc\d+\b")


class Column(NamedTuple):
    name: str
    type: str
    not_null: bool = False
    is_generated: bool = False
    number: int = 0

    @property
    def kind(self) -> Kind:
        return KIND_OF.get(self.type) or (TEXT if self.type.startswith("character varying") else INT)


class Index(NamedTuple):
    name: str
    is_unique: bool
    is_immediate: bool
    keys: list[str]
    condition: str
    is_primary: bool


class ForeignKey(NamedTuple):
    name: str
    columns: list[str]
    parent: str
    parent_columns: list[str]


@dataclass
class Table:
    name: str
    is_view: bool = False
    id: int = 0
    filenode: int = 0  # PostgreSQL takes another one when it rewrites the rows
    columns: list[Column] = field(default_factory=list)
    indexes: list[Index] = field(default_factory=list)
    references: list[ForeignKey] = field(default_factory=list)

    def column(self, name: str) -> Column:
        return next(each for each in self.columns if each.name == name)

    def indexed(self, only_unique: bool = False) -> list[Column]:
        """Returns the columns that the indexes depend on, once for each of them."""
        texts = [f"{each.keys} {each.condition}" for each in self.indexes if each.is_unique or not only_unique]
        return [self.column(name) for text in texts for name in NAME.findall(text)]


def read_tables(postgres: PostgresClient) -> dict[str, Table]:
    tables: dict[str, Table] = {}
    for name, is_view, id, filenode, *column in postgres.query(_COLUMNS).rows:
        tables.setdefault(name, Table(name, is_view, id, filenode)).columns.append(Column(*column))
    for name, *index in postgres.query(_INDEXES).rows:
        tables[name].indexes.append(Index(*index))
    for child, parent, text, name in postgres.query(_REFERENCES).rows:
        child_columns, parent_columns = map(NAME.findall, text.split("REFERENCES"))
        tables[child].references.append(ForeignKey(name, child_columns, parent, parent_columns))
    return tables


class SchemaGenerator:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._names = 0

    def _name(self, letter: str) -> str:
        self._names += 1
        return f"{letter}{self._names}"

    def _some(self, columns: list[Column], limit: int = 2) -> list[Column]:
        return self._rng.sample(columns, min(len(columns), self._rng.choice((1, 1, 2, limit))))

    def _column(self) -> Column:
        return Column(self._name("c"), self._rng.choice(self._rng.choice(KINDS).types))

    def _definition(self, column: Column) -> str:
        default = f" DEFAULT {literal(self._rng.choice(column.kind.values))}" if self._rng.random() < 0.3 else ""
        return f"{column.name} {column.type}{default}{' NOT NULL' * (self._rng.random() < 0.15)}"

    def table(self) -> tuple[str, str]:
        """Returns CREATE TABLE, and the clause that only the store gets."""
        rng = self._rng
        columns = [Column(self._name("c"), rng.choice(INT.types)), *(self._column() for _ in range(rng.randint(2, 5)))]
        parts = list(map(self._definition, columns))
        shard_by = ""
        if rng.random() < 0.1:
            storage = rng.choice(("STORED", "STORED", "VIRTUAL")) if columns[0].type != "amount" else "STORED"
            parts.append(f"{self._name('c')} INT GENERATED ALWAYS AS ({columns[0].name} * 2) {storage}")
        if rng.random() < 0.8:
            key = rng.choice((columns[:1], columns[:2], columns[:2], self._some(columns, 3)))
            parts.append(f"PRIMARY KEY ({_names(key)})")
            if rng.random() < 0.5 and all(each.kind.is_key for each in key):
                shard_by = f" SHARD BY ({_names(self._some(key))})"
        return f"CREATE TABLE {self._name('t')} ({', '.join(parts)})", shard_by

    def index(self, table: Table) -> str:
        rng = self._rng
        columns = self._some([each for each in table.columns if not each.is_generated], 3)
        nulls = " NULLS NOT DISTINCT" * (rng.random() < 0.2)
        if rng.random() < 0.15:
            timing = "" if any(each.kind in NOT_DEFERRABLE for each in columns) else rng.choice(TIMINGS)
            return f"ALTER TABLE {table.name} ADD UNIQUE{nulls} ({_names(columns)}){timing}"
        keys = [
            f"({rng.choice(each.kind.exprs).format(each.name)})"
            if each.kind.exprs and rng.random() < 0.2
            else each.name
            for each in columns
        ]
        targets = ", ".join(key + rng.choice(("", "", "", " DESC", " NULLS FIRST")) for key in keys)
        condition = f" WHERE {self._condition(table)}" if rng.random() < 0.25 else ""
        return f"CREATE {'UNIQUE ' * (rng.random() < 0.25)}INDEX ON {table.name} ({targets}){nulls}{condition}"

    def _condition(self, table: Table) -> str:
        column = self._rng.choice([each for each in table.columns if not each.is_generated])
        value = literal(self._rng.choice(column.kind.values))
        return f"{column.name} {self._rng.choice(('IS NOT NULL', f'> {value}', f'<> {value}', f'<= {value}'))}"

    def foreign_key(self, child: Table, parent: Table) -> str:
        """Returns an index instead, if the child has no columns that fit a key of the parent."""
        rng = self._rng
        child_columns = [each for each in child.columns if not each.is_generated]
        keys = [each.keys for each in parent.indexes if each.is_unique and each.is_immediate and not each.condition]
        taken = {name for each in child.references if each.parent == parent.name for name in each.columns}
        # The order of two such keys matters (docs/reference/sql.md).
        child_columns = [each for each in child_columns if each.name not in taken]
        for key in rng.sample(keys, len(keys)):
            kinds = [parent.column(name).kind if NAME.fullmatch(name) else None for name in key]
            choices = [[each for each in child_columns if each.kind == kind] for kind in kinds]
            if all(choices) and len(set(columns := [rng.choice(each) for each in choices])) == len(key):
                timing = rng.choice(TIMINGS)
                match = " MATCH FULL" * (not timing and rng.random() < 0.2)  # the store never defers its test for NULL
                actions = f"ON DELETE {rng.choice(ACTIONS)} ON UPDATE {rng.choice(ACTIONS)}{timing}"
                target = f"{parent.name} ({', '.join(key)}){match} {actions}"
                return f"ALTER TABLE {child.name} ADD FOREIGN KEY ({_names(columns)}) REFERENCES {target}"
        return self.index(child)

    def view(self, query: str, width: int) -> str:
        return f"CREATE VIEW {self._name('v')} ({', '.join(self._name('c') for _ in range(width))}) AS {query}"

    def change(self, table: Table, other: Table) -> str:
        """Returns a change of a table that may have rows. The first column always stays."""
        rng = self._rng
        column = self._rng.choice(table.columns)
        alter = f"ALTER TABLE {table.name}"
        index = rng.choice([each.name for each in table.indexes] or ["absent"])
        return rng.choice(
            [
                lambda: self.index(table),
                lambda: self.index(table),
                lambda: self.foreign_key(table, other),
                lambda: f"DROP INDEX {index}",
                lambda: f"{alter} DROP CONSTRAINT {index} CASCADE",
                lambda: f"{alter} ADD PRIMARY KEY ({_names(self._some(table.columns))})",
                lambda: f"{alter} ADD {self._definition(self._column())}",
                lambda: f"{alter} DROP {rng.choice(table.columns[1:] or [Column('absent', '')]).name} CASCADE",
                lambda: f"{alter} RENAME {column.name} TO {self._name('c')}",
                lambda: f"{alter} RENAME TO {self._name('t')}",
                lambda: f"{alter} ALTER {column.name} TYPE {rng.choice(column.kind.types)}",
                lambda: f"{alter} ALTER {column.name} {rng.choice(('SET', 'DROP'))} NOT NULL",
                lambda: f"{alter} ALTER {column.name} SET DEFAULT {literal(rng.choice(column.kind.values))}",
                lambda: f"{alter} ADD CHECK ({self._condition(table)} OR {self._condition(table)})",
                lambda: f"TRUNCATE {table.name}{rng.choice(('', ' CASCADE'))}",
            ]
        )()


def _names(columns: list[Column]) -> str:
    return ", ".join(each.name for each in columns)
