"""Runs one round: a random schema with rows, and then random statements on PostgreSQL and on the store.

The node has tiny limits, so that a few dozen rows are enough to cut results, to need several pages and fragments, and
to make an index useless. After each write, the round compares the tables and searches their indexes.

Each schema change happens beside open snapshots and unread change feeds. At the end, copies made from the feeds must
equal PostgreSQL's tables, and so must a restored backup.
"""

from __future__ import annotations

import random
import re
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from monitoring.server.backups.archive import Archive, BackupError
from tests.nodes.sql import reloading
from tests.nodes.sql.differential import REFUSED, DatabasePair, QueryOutcome, difference
from tests.nodes.sql.fuzz.feeds import FeedCopy
from tests.nodes.sql.fuzz.queries import QueryGenerator
from tests.nodes.sql.fuzz.schemas import SchemaGenerator, Table, read_tables
from tests.nodes.sql.fuzz.values import TYPES
from tests.nodes.sql.fuzz.writes import Contents, WriteGenerator
from tests.support.backups import restore_from, start_log
from txstore.errors import StoreError

STATEMENTS = 150  # in each round, without those that set it up or check it
MAX_ROWS = 3_000  # a larger result is not compared
OPEN_SNAPSHOTS = 3  # of each table
HISTORY_KEPT_MS = 600_000  # snapshots and feeds last for a round
TINY_LIMITS = (
    "nodes.sql.gather.ordered_ranges:LIMIT_GROWTH=3",  # it comes before the modules that import it
    "nodes.gateway.execution.gathering:PAGE_ROWS=2",
    "nodes.sql.gather.ordered_ranges:DEVIATIONS=0",
    "nodes.sql.gather.reads:MAX_WINDOW_FACTOR=3",
    "nodes.gateway.execution.ddl.backfills:PAGE_ROWS=6",
    "nodes.gateway.execution.statements:MAX_COMPUTED=1000",
    "nodes.sql.gather.costs:MAX_ENTRIES=8",
    "nodes.sql.gather.row_filters:MAX_LOOKUP_KEYS=20",
    "nodes.sql.gather.reads:MAX_VALUES=8",
    "nodes.sql.gather.constraints:KEYS_PER_CHECK=5",
    "nodes.sql.gather.changes:FRAGMENT_ROWS=3",
    "nodes.sql.gather.changes:STEP_ROWS=12",
    "nodes.storage.sqlite.versions:PAGE_ROWS=7",
    "nodes.storage.sqlite.versions:PAGE_BYTES=2000",
)
# The store refuses these changes on purpose, though PostgreSQL accepts them.
DOCUMENTED = re.compile("converting a column that the foreign key|a deferrable constraint over")
DOCUMENTED_FOR_ARRAYS = "whose types PostgreSQL cannot compare"

_DECIMAL = re.compile(r"-?\d+\.\d+")

TableStates = dict[int, tuple[Table, QueryOutcome]]  # definitions and rows, by id


class MismatchError(AssertionError):
    """The store's answer is not PostgreSQL's."""


class Round:
    """`counts` tallies the random statements by kind and outcome. `script` lists all that may have changed anything."""

    NAME = "queries"

    def __init__(self, databases: DatabasePair, seed: int) -> None:
        self.counts = Counter[str]()
        self.script: list[str] = []
        self._databases = databases
        self._seed = seed
        self._rng = random.Random(seed)
        self._schemas = SchemaGenerator(self._rng)
        self._tables: dict[str, Table] = {}
        self._contents: Contents = {}
        self._copies: dict[int, FeedCopy] = {}  # by the ids of the tables
        self._snapshots: dict[int, list[tuple[int, str, QueryOutcome]]] = {}

    def run(self) -> None:
        """Raises MismatchError."""
        self._databases.clear()
        with tempfile.TemporaryDirectory() as folder:
            _, log = start_log(self._databases.ours.client, archive := Archive(folder))
            self._execute()
            self._compare_all()
            for table in self._base_tables():
                self._compare_feed(table, table)
                self._compare_snapshots(table)
            log.extend()
            self._compare_backup(archive)
        if faults := reloading.find_faults(self._databases.ours.sql_server(), self._databases.theirs.address):
            raise self._mismatch("\n".join(map(": ".join, faults.items())))

    def _execute(self) -> None:
        self._set_up()
        while self.counts.total() < STATEMENTS:
            self._rng.choices((self._query, self._write, self._transaction, self._change), (76, 19, 3, 2))[0]()

    def _compare_all(self) -> None:
        self._compare_contents(self._base_tables())
        for table in self._base_tables():
            self._search_indexes(table, 4)

    def _base_tables(self) -> list[Table]:
        return [each for each in self._tables.values() if not each.is_view]

    def _gen(self) -> QueryGenerator:
        return QueryGenerator(self._rng, self._tables, has_parameters=self._rng.random() < 0.4)

    def _set_up(self) -> None:
        rng = self._rng
        schemas = self._schemas
        for sql in TYPES:
            self._define(sql)
        for _ in range(rng.randint(2, 4)):
            self._define(*schemas.table())
        for _ in range(rng.randint(1, 7)):
            self._define(schemas.index(rng.choice(self._base_tables())))
        for _ in range(rng.randrange(5)):
            self._define(
                schemas.foreign_key(*sorted(rng.choices(self._base_tables(), k=2), key=self._base_tables().index)[::-1])
            )
        for table in self._base_tables() * 2:
            self._fill(table)
        if rng.random() < 0.3:
            query = QueryGenerator(rng, self._tables, has_parameters=False).query(1)
            self._define(schemas.view(query.sql, len(query.kinds)))

    def _fill(self, table: Table) -> None:
        gen = QueryGenerator(self._rng, self._tables, has_parameters=False)
        sql = WriteGenerator(gen, table, self._contents).fill(self._rng.choice((4, 15, 25)))
        if not all(index.is_immediate for index in table.indexes):  # ON CONFLICT refuses such an index
            sql = WriteGenerator(gen, table, self._contents).fill(3).removesuffix(" ON CONFLICT DO NOTHING")
        self._apply(sql)
        self._compare_contents([table])

    # -- random statements

    def _query(self) -> bool:
        gen = self._gen()
        query = gen.statement()
        sql, params = gen.finish(query.sql)
        theirs = self._databases.theirs.query(sql, params)
        # An empty result shows little.
        is_uninformative = not theirs.error and not theirs.rows and self._rng.random() < 0.75
        if is_uninformative or theirs.row_count > MAX_ROWS:
            return True
        self._compare_outcomes(sql, params, theirs, self._databases.ours.query(sql, params), query.is_ordered)
        return self._count("query", theirs)

    def _write(self) -> bool:
        gen = self._gen()
        table = self._rng.choice(self._base_tables())
        if len(self._contents[table.name]) < 4 and self._databases.ours.transaction is None:
            self._fill(table)
        elif len(self._contents[table.name]) > 80:
            self._apply(f"DELETE FROM {table.name} WHERE {table.columns[0].name} % 7 IS DISTINCT FROM 0")
        answer = self._apply(*gen.finish(self._write_sql(gen, table)))
        if not answer.error or self._databases.ours.transaction is None:
            is_parent = any(key.parent == table.name for each in self._base_tables() for key in each.references)
            self._compare_contents(self._base_tables() if is_parent else [table])
            self._search_indexes(table, int(answer.row_count > 0))
        return self._count("write", answer)

    def _write_sql(self, gen: QueryGenerator, table: Table) -> str:
        return WriteGenerator(gen, table, self._contents).statement()

    def _change(self) -> None:
        self._count("change", self._define(self._schemas.change(*self._rng.choices(self._base_tables(), k=2))))
        self._compare_contents(self._base_tables())

    def _transaction(self) -> None:
        rng = self._rng
        names = ["s0"]
        self._apply("BEGIN")
        self._apply("SAVEPOINT s0")
        for step in range(1, rng.randint(3, 9)):
            if rng.random() < 0.3:
                names.append(f"s{step}")
                self._apply(f"SAVEPOINT s{step}")
            succeeded = rng.choices((self._query, self._write, self._set_constraints), (3, 6, 1))[0]()
            if not succeeded or rng.random() < 0.15:
                del names[rng.randint(1, len(names)) :]
                self._apply(f"ROLLBACK TO {names[-1]}")
                self._compare_contents(self._base_tables())
        self._apply(rng.choice(("COMMIT", "COMMIT", "COMMIT", "ROLLBACK")))
        self._compare_contents(self._base_tables())

    def _set_constraints(self) -> bool:
        return not self._apply(f"SET CONSTRAINTS ALL {self._rng.choice(('DEFERRED', 'IMMEDIATE'))}").error

    def _count(self, kind: str, answer: QueryOutcome) -> bool:
        self.counts[f"{kind} {'failing' if answer.error else 'with rows' if answer.row_count else 'without rows'}"] += 1
        return not answer.error

    # -- comparisons

    def _define(self, sql: str, shard_by: str = "") -> QueryOutcome:
        ts = self._now()
        before = self._table_states()
        ours = self._databases.ours.query(sql + shard_by)
        is_documented = DOCUMENTED.search(ours.message) or ("[]" in sql and DOCUMENTED_FOR_ARRAYS in ours.message)
        if ours.error != REFUSED or not is_documented:
            self.script.append(sql + shard_by)
            self._compare_outcomes(
                sql, (), self._databases.theirs.query(sql)._replace(row_count=0), ours, is_ordered=False
            )
            self._tables = read_tables(self._databases.theirs)
        self._compare_history(ts, before)
        return ours

    def _table_states(self) -> TableStates:
        return {table.id: (table, self._rows_of(table)) for table in self._base_tables()}

    def _compare_history(self, ts: int, before: TableStates) -> None:
        """Checks the snapshots and feeds of the tables whose definitions have changed since `ts`."""
        for table in self._base_tables():
            old, rows = before.get(table.id, (None, QueryOutcome()))
            if old not in (None, table):
                self._snapshots.setdefault(table.id, []).append((ts, f"SELECT * FROM {old.name}", rows))
                self._compare_snapshots(table)
                self._compare_feed(old, table)
            if old != table:
                self._start_feed(table)

    def _now(self) -> int:
        return self._databases.ours.client.query("SELECT count(*) FROM txstore_tables").session_token

    def _rows_of(self, table: Table) -> QueryOutcome:
        return self._databases.theirs.query(f"SELECT * FROM {table.name}")

    def _compare_snapshots(self, table: Table) -> None:
        for ts, sql, theirs in self._snapshots.get(table.id, [])[-OPEN_SNAPSHOTS:]:
            with self._checking("an open snapshot"):
                rows = list(map(list, self._databases.ours.client.query(sql, as_of=ts)))
                self._compare_outcomes(
                    sql, (), QueryOutcome(rows=theirs.rows), QueryOutcome(rows=rows), is_ordered=False
                )

    def _start_feed(self, table: Table) -> None:
        names = [each.name for each in table.columns]
        key = [names.index(name) for index in table.indexes if index.is_primary for name in index.keys]
        self._copies[table.id] = FeedCopy(self._databases.ours.client, table.name, self._rows_of(table).rows, key)

    def _compare_feed(self, old: Table, new: Table) -> None:
        """The table was `old` when its copy began. This compares the columns that it has kept since."""
        names = {(each.number, each.type): each.name for each in new.columns}
        kept = {at: name for at, each in enumerate(old.columns) if (name := names.get((each.number, each.type)))}
        sql = f"SELECT {', '.join(kept.values())} FROM {new.name}"
        if not any(index.is_primary for index in new.indexes):
            self._copies[old.id].drop_key()
        with self._checking("a copy from the feed"):
            ours = QueryOutcome(rows=self._copies[old.id].rows_at(self._now(), new.name, kept))
            self._compare_outcomes(
                sql, (), QueryOutcome(rows=self._databases.theirs.query(sql).rows), ours, is_ordered=False
            )

    def _compare_backup(self, archive: Archive) -> None:
        """The archive gets the whole round through its log, so each schema change and each value has to pass that."""
        store = self._databases.ours
        with self._checking("a restored backup"):
            store.clear()
            restore_from(store.client, archive)
            self._compare_all()

    @contextmanager
    def _checking(self, what: str) -> Iterator[None]:
        try:
            yield
        except MismatchError as error:
            raise MismatchError(f"{what}: {error}") from None
        except (StoreError, BackupError, ValueError) as error:
            raise self._mismatch(f"{what}: {error!r}") from error

    def _mismatch(self, message: str) -> MismatchError:
        replay = f'make sql-random SEED={self._seed} COUNT=1 ARGS="--trace --only {self.NAME}"'
        return MismatchError(f"{shortened(message)}\n  replay: {replay}")

    def _apply(self, sql: str, params: Sequence[Any] = ()) -> QueryOutcome:
        self.script.append(f"{sql} -- {params}" if params else sql)
        theirs, ours = self._databases.query(sql, params)
        self._compare_outcomes(sql, params, theirs, ours, is_ordered=False)
        return theirs

    def _check(self, sql: str, params: Sequence[Any] = ()) -> QueryOutcome:
        theirs, ours = self._databases.query(sql, params)
        assert not theirs.error, f"{sql}: {theirs}"
        self._compare_outcomes(sql, params, theirs, ours, is_ordered=False)
        return theirs

    def _compare_contents(self, tables: list[Table]) -> None:
        for table in tables:
            self._contents[table.name] = sorted(self._check(f"SELECT * FROM {table.name}").rows, key=repr)

    def _search_indexes(self, table: Table, count: int) -> None:
        """Looks up `count` values that the first key of each index has."""
        for index in table.indexes if count else ():
            rest = f"FROM {table.name} WHERE {index.condition or 'true'}"
            values = self._databases.theirs.query(f"SELECT DISTINCT {index.keys[0]} {rest} ORDER BY 1").rows
            for value in self._rng.sample(values, min(count, len(values))):
                self._check(f"SELECT * {rest} AND ({index.keys[0]}) = $1", value)

    def _compare_outcomes(
        self, sql: str, params: Sequence[Any], theirs: QueryOutcome, ours: QueryOutcome, is_ordered: bool
    ) -> None:
        """A statement that breaks several rules may report any of them."""
        if {theirs.error[:2], ours.error[:2]} <= {"21", "22", "23", "54"}:
            return
        one, other = (each._replace(rows=by_value(list(each.rows))) for each in (theirs, ours))
        if diff := difference(one, other, is_ordered):
            raise self._mismatch(f"{sql} -- {params}{diff}")


def shortened(text: str) -> str:
    return re.sub(r"\w{100,}", lambda found: f"{found[0][:8]}…({len(found[0])})", text)


def by_value(value: Any) -> Any:
    """Gives equal values the same form, because a group or a tie may show any of them."""
    if isinstance(value, list):
        return list(map(by_value, value))
    if isinstance(value, dict):
        return {name: by_value(each) for name, each in value.items()}
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, str) and _DECIMAL.fullmatch(value):
        return value.rstrip("0").rstrip(".")
    return "1 day" if value == "24:00:00" else value
