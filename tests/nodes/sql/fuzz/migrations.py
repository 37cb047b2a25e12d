"""Runs a round of transactions that mix schema changes with writes, queries and savepoints.

Until such a transaction commits, other sessions must see the old tables. Snapshots and feeds last across it.
"""

from __future__ import annotations

from tests.nodes.sql.differential import REFUSED, QueryOutcome
from tests.nodes.sql.fuzz.rounds import DOCUMENTED, Round, TableStates
from tests.nodes.sql.fuzz.schemas import read_tables

STATEMENTS = 60


class MigrationRound(Round):
    NAME = "migrations"

    def _execute(self) -> None:
        self._set_up()
        while self.counts.total() < STATEMENTS:
            ts = self._now()
            before = self._table_states()
            self._apply("BEGIN")
            self._migrate()
            self._compare_from_outside(before)
            self._apply(self._rng.choice(("COMMIT", "COMMIT", "ROLLBACK")))
            self._read_again()
            self._compare_history(ts, before)
            self._write()

    def _migrate(self) -> None:
        rng = self._rng
        names = ["s0"]
        steps = (self._alter, self._add_column, self._create_or_drop, self._write, self._query)
        self._apply("SAVEPOINT s0")
        for step in range(1, rng.randint(3, 12)):
            if rng.random() < 0.7:
                names.append(f"s{step}")
                self._apply(f"SAVEPOINT s{step}")
            if not rng.choices(steps, (8, 1, 1, 6, 1))[0]() or rng.random() < 0.1:
                del names[max(1, len(names) - rng.choice((0, 0, 0, 1, 3))) :]
                self._apply(f"ROLLBACK TO {names[-1]}")
                self._read_again()

    def _alter(self) -> bool:
        """Prefers one table, so that changes build on each other."""
        tables = sorted(self._base_tables(), key=lambda each: each.id)
        return self._change_schema(self._schemas.change(*self._rng.choices(tables + tables[-1:] * 2, k=2)))

    def _add_column(self) -> bool:
        name = self._rng.choice(self._base_tables()).name
        column = f"c{1000 + len(self.script)}"
        is_added = self._change_schema(f"ALTER TABLE {name} ADD {column} INT DEFAULT {self._rng.randrange(5)}")
        return is_added and not self._apply(f"UPDATE {name} SET {column} = {column} + 1").error

    def _create_or_drop(self) -> bool:
        if len(tables := self._base_tables()) > 2:
            return self._change_schema(f"DROP TABLE {self._rng.choice(tables).name} CASCADE")
        return self._change_schema(*self._schemas.table())

    def _change_schema(self, sql: str, shard_by: str = "") -> bool:
        """Deferred checks come first, because PostgreSQL refuses more changes than the store while they are pending."""
        if self._apply("SET CONSTRAINTS ALL IMMEDIATE").error:
            return False
        self.script.append(sql + shard_by)
        ours = self._databases.ours.query(sql + shard_by)
        if ours.error != REFUSED or not DOCUMENTED.search(ours.message):
            theirs = self._databases.theirs.query(sql)._replace(row_count=0)
            self._compare_outcomes(sql, (), theirs, ours, is_ordered=False)
        if not ours.error:
            self._read_again()
        return self._count("change", ours)

    def _read_again(self) -> None:
        """Leaves out most comparisons within a transaction, because each is a step that could hide a fault."""
        old = self._tables
        self._tables = read_tables(self._databases.theirs)
        for table in self._base_tables():
            self._contents[table.name] = sorted(self._rows_of(table).rows, key=repr)
            if self._databases.ours.transaction is None or (table != old.get(table.name) and self._rng.random() < 0.4):
                self._compare_contents([table])
                self._search_indexes(table, 1)

    def _compare_from_outside(self, before: TableStates) -> None:
        for table, theirs in before.values():
            with self._checking("another session"):
                rows = list(map(list, self._databases.ours.client.query(sql := f"SELECT * FROM {table.name}")))
                self._compare_outcomes(sql, (), QueryOutcome(rows=theirs.rows), QueryOutcome(rows=rows), False)
