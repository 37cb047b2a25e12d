"""Runs a round about what is stored: every type as a key and as a default, long values, and every kind of index.

Many types have no order or no equality, so the statements are simple. Each table has a key `k` and a value `v` of one
type, and the integers `n` and `m`. The types depend on the seed, so that any CYCLE rounds in a row have them all.
"""

from __future__ import annotations

import math

from tests.nodes.sql.fuzz.all_types import LONG, SAMPLES, USER_TYPES, Type
from tests.nodes.sql.fuzz.rounds import Round
from tests.nodes.sql.fuzz.values import TYPES

CYCLE = math.ceil(len(SAMPLES) / 3)
STEPS = 12  # for each table
LONG_SHARE = 0.3
METHODS = ("btree", "hash", "gin", "gist", "spgist", "brin")
CLOCKS = ("now()", "current_date", "localtimestamp", "statement_timestamp()", "clock_timestamp()")
LARGE_BYTES = (1_500_000, 3_000_000, 4_500_000, 7_500_000)  # of each half of a large row

# These expressions let a method index a column of any type, if its text is immutable.
_EXPRESSIONS = {"gin": "ARRAY[{}::text]", "gist": "point(n, length({}::text))"}


class StorageRound(Round):
    NAME = "storage"

    def _execute(self) -> None:
        rng = self._rng
        names = list(SAMPLES)[self._seed % CYCLE :: CYCLE]
        for sql in (*TYPES, *USER_TYPES):
            self._define(sql)
        types = [*map(Type, names), Type(rng.choice(names), is_array=True), Type(rng.choice(list(LONG)))]
        for at, type in enumerate(types):
            if self._databases.theirs.query(f"SELECT {Type(type.element).value(rng)}").error == "0A000":
                continue  # not every build has XML
            self._create(table := f"t{at}", type)
            weights = (1, 0, 0, 0) if self._fails_late(type) else (3, 1, 1, 1)
            for _ in range(STEPS):
                rng.choices((self._write_rows, self._search, self._index, self._alter), weights)[0](table, type)
            self._compare_contents(self._base_tables())
        self._check_with_clock()
        if self._seed % 8 == 3:
            self._grow_row()

    def _fails_late(self, type: Type) -> bool:
        """PostgreSQL accepts comparisons and indexes of any array, and fails only when it compares two elements."""
        return type.is_array and bool(self._databases.theirs.query(f"SELECT NULL::{type} ORDER BY 1").error)

    def _create(self, table: str, type: Type) -> None:
        rng = self._rng
        columns = f"k {type}, n INT, m INT DEFAULT 0"
        key = rng.choice(("k", "k", "k, n"))
        if self._fails_late(type) or self._define(f"CREATE TABLE {table} ({columns}, PRIMARY KEY ({key}))").error:
            self._define(f"CREATE TABLE {table} ({columns}{rng.choice(('', ', PRIMARY KEY (n)'))})")
        self._apply(f"INSERT INTO {table} VALUES {self._rows(type, 4)} ON CONFLICT DO NOTHING")
        for _ in range(3 * (type.element in LONG)):
            self._count("write", self._apply(f"INSERT INTO {table} VALUES ({type.value(rng, 1)}, 9)"))
        self._count("change", self._define(f"ALTER TABLE {table} ADD v {type} DEFAULT {type.value(rng, LONG_SHARE)}"))
        self._compare_contents([self._tables[table]])

    def _rows(self, type: Type, count: int) -> str:
        keys = dict.fromkeys(type.value(self._rng) for _ in range(count))
        return ", ".join(f"({key}, {n})" for key, n in zip(keys, self._rng.sample(range(6), count), strict=False))

    def _write_rows(self, table: str, type: Type) -> None:
        rng = self._rng
        one = type.value(rng, LONG_SHARE)
        other = type.value(rng, LONG_SHARE)
        n = rng.randrange(6)
        rows = f"INSERT INTO {table} (k, n) VALUES {self._rows(type, 5)} ON CONFLICT"
        search = f"n > {n}" if self._fails_late(type) else f"k = {one}"
        writes = (
            *[f"INSERT INTO {table} (k, n, v) VALUES ({one}, {n}, {rng.choice((other, other, 'NULL'))})"] * 2,
            *[f"{rows} ON CONSTRAINT {table}_pkey DO UPDATE SET m = excluded.n + 10"] * 2,
            f"{rows} DO NOTHING",
            f"UPDATE {table} SET v = {rng.choice((one, one, 'k', 'DEFAULT'))} WHERE n >= {n} RETURNING *",
            f"UPDATE {table} SET k = {one} WHERE n = {n}",
            f"UPDATE {table} SET m = m + 1",
            f"DELETE FROM {table} WHERE {rng.choice((f'n = {n}', search))}",
        )
        self._count("write", self._apply(rng.choice(writes)))
        self._compare_contents([self._tables[table]])

    def _search(self, table: str, type: Type) -> None:
        column = self._rng.choice("kv")
        sign = self._rng.choice(("=", "=", "<", ">="))
        queries = (
            f"SELECT * FROM {table} WHERE {column} {sign} {type.value(self._rng, LONG_SHARE)}",
            f"SELECT a.n, b.* FROM {table} AS a JOIN {table} AS b ON a.v = b.{column} WHERE a.n < 3",
        )
        self._count("query", self._apply(self._rng.choice(queries)))

    def _index(self, table: str, type: Type) -> None:
        """Tries the column itself and expressions, until the method takes one."""
        rng = self._rng
        method = self._rng.choice(("btree", *METHODS))
        column = self._rng.choice("kvv")
        keys = [column, f"(coalesce({column}, k))", f"({_EXPRESSIONS.get(method, 'lower({}::text)').format(column)})"]
        unique = "UNIQUE " * (method == "btree" and rng.random() < 0.3)
        rest = " INCLUDE (v)" * (method in ("btree", "gist", "spgist") and rng.random() < 0.3)
        rest += " WHERE n > 1" * (rng.random() < 0.25)
        for key in rng.sample(keys, len(keys)):
            if self._count("change", self._define(f"CREATE {unique}INDEX ON {table} USING {method} ({key}){rest}")):
                return

    def _alter(self, table: str, type: Type) -> None:
        rng = self._rng
        alter = f"ALTER TABLE {table}"
        new = f"c{len(self.script)}"
        value = type.value(rng, LONG_SHARE)
        changes = (
            [f"{alter} ADD {new} {type} {rng.choice(('UNIQUE', f'NOT NULL DEFAULT {value}'))}"],
            [f"{alter} ALTER v SET DEFAULT {value}"],
            [f"{alter} DROP v, ADD v {type} DEFAULT {value}"],
            [f"{alter} RENAME m TO {new}", f"{alter} ADD m INT DEFAULT 7"],
            [f"{alter} ALTER m TYPE BIGINT USING m * 2"],
            [f"{alter} ADD {new} {type} REFERENCES {table} (k) ON UPDATE CASCADE", f"UPDATE {table} SET {new} = k"],
            [f"{alter} ADD CHECK (length(v::text) < 5000)"],
            [f"TRUNCATE {table}", f"INSERT INTO {table} (k, n) VALUES {self._rows(type, 4)} ON CONFLICT DO NOTHING"],
        )
        for sql in rng.choice(changes):
            self._count("change", self._apply(sql) if sql.startswith(("INSERT", "UPDATE")) else self._define(sql))

    def _check_with_clock(self) -> None:
        """A CHECK validates a row only when it is written."""
        rng = self._rng
        clock = self._rng.choice(CLOCKS)
        self._define(f"CREATE TABLE dated (n INT UNIQUE, at DATE CHECK (coalesce(at < {clock}, false)))")
        self._apply("INSERT INTO dated SELECT n, make_date(2000 + n, 1, 1) FROM generate_series(0, 5) AS n")
        for write in ("UPDATE dated SET at = at + 1", "UPDATE dated SET n = n + 11", "DELETE FROM dated"):
            self._count("write", self._apply(f"{write} WHERE n = {rng.randrange(6)} RETURNING *"))

    def _grow_row(self) -> None:
        half = f"repeat('x', {self._rng.choice(LARGE_BYTES)})"
        self._define("CREATE TABLE large (k SERIAL PRIMARY KEY, n INT UNIQUE, one TEXT, other TEXT)")
        self._apply(f"INSERT INTO large VALUES (1, 1, {half})")
        for assignment in ("other = one", "n = 2"):
            self._count("write", self._apply(f"UPDATE large SET {assignment}"))

    def _compare_all(self) -> None:
        """The texts show what a client's values hide, such as the digits of a number in JSON."""
        self._compare_contents(self._base_tables())
        for table in self._base_tables():
            self._check(f"SELECT n, md5(t::text) FROM {table.name} AS t")
            for index in table.indexes:
                rest = f"FROM {table.name} WHERE {index.condition or 'true'}"
                key = index.keys[0]
                listing = f"SELECT DISTINCT format('%L::%s', {key}, format_type(pg_typeof({key}), -1)) {rest}"
                for (value,) in self._databases.theirs.query(f"{listing} ORDER BY 1 LIMIT 2").rows:
                    self._apply(f"SELECT n {rest} AND {key} = {value}")
