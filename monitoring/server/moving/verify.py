"""Compares the tables of a snapshot of the source with those of the store at a timestamp.

Both sides give PostgreSQL's texts, so no collation and no equality of a type is involved. The hash of a row's key
chooses its *bucket*. A first pass adds up the hashes of each bucket's rows, which does not depend on their order. If
the sums of the two sides differ, a second pass collects the rows of a few such buckets, to name them.

*Invariant*: memory holds the sums of one table, and only summaries of the rows in those few buckets.
"""

from __future__ import annotations

import hashlib
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from monitoring.server.backups import dump, schema
from monitoring.server.backups.terminal import one_line
from monitoring.server.moving import reading
from monitoring.server.moving.changes import Table
from monitoring.server.moving.columns import source_columns
from monitoring.server.moving.errors import MoveError, SchemaChanged, is_transient
from monitoring.server.moving.source import views
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.snapshots import SnapshotOutdated, copy_rows
from txstore.client import Cluster
from txstore.errors import BadRequest
from txstore.protocol.quoting import quote_literal
from txstore.wording import counted

BUCKETS = 1 << 16
MAX_NAMED_ROWS = 20  # for each table
MAX_NAMED_COLUMNS = 8  # for each row
SHOWN_CHARACTERS = 60  # of a value
SHOW_EVERY_ROWS = 1_000

Show = Callable[[str, int], object]  # gets the name of a step, and the number of rows that it has handled
Values = list[str | None]


class Side(Enum):
    """Names the two sides of a comparison."""

    SOURCE = "the source"
    STORE = "the store"


@dataclass
class TableComparison:
    """The result for one table.

    At least `differing_rows` differ, and `differences` describes some. If the table could not be compared, `obstacle`
    says why.
    """

    table: str
    source_rows: int = 0
    store_rows: int = 0
    differing_rows: int = 0
    differences: list[str] = field(default_factory=list)
    obstacle: str = ""
    is_outdated: bool = False  # a newer snapshot would remove the obstacle

    @property
    def is_equal(self) -> bool:
        return not self.differing_rows and not self.obstacle

    def lines(self) -> list[str]:
        if self.obstacle:
            return [f"{self.table}: not compared, because {self.obstacle}"]
        if self.is_equal:
            return [f"{self.table}: equal, {counted(self.source_rows, 'row')}"]
        counts = f"{counted(self.source_rows, 'row')} at the source and {self.store_rows:,} in the store"
        lines = [f"{self.table}: DIFFERENT, {counts}", *(f"  {difference}" for difference in self.differences)]
        if (others := self.differing_rows - len(self.differences)) > 0:
            lines.append(f"  and at least {counted(others, 'other row')}")
        return lines


@dataclass
class Comparison:
    """The result for all tables, and the differences of the `schema`, which include the values of sequences."""

    tables: list[TableComparison]
    schema: list[str] = field(default_factory=list)

    @property
    def is_equal(self) -> bool:
        return all(table.is_equal for table in self.tables) and not self.schema

    def lines(self) -> list[str]:
        """Returns the report for the terminal. The tables that need attention come last, before the verdict."""
        tables = sorted(self.tables, key=lambda table: not table.is_equal)
        lines = [line for table in tables for line in table.lines()]
        lines.append(f"The schema: {'DIFFERENT' if self.schema else 'equal'}")
        lines += [f"  {difference}" for difference in self.schema]
        return [*map(one_line, lines), self._verdict()]

    def _verdict(self) -> str:
        total = counted(len(self.tables), "table")
        if self.is_equal:
            return f"Both sides are equal: {total}, {counted(sum(table.source_rows for table in self.tables), 'row')}."
        findings = []
        if different := sum(table.differing_rows > 0 for table in self.tables):
            findings.append(f"The two sides differ in {different:,} of {total}.")
        if left_out := sum(bool(table.obstacle) for table in self.tables):
            findings.append(f"{left_out:,} of {total} could not be compared.")
        if self.schema:
            findings.append(f"The schemas have {counted(len(self.schema), 'difference')}.")
        return " ".join(findings)


def compare(
    snapshot: Connection, cluster: Cluster, database: str, ts: int, tables: list[Table], show: Show
) -> Comparison:
    """Compares all columns of the `tables`, including the generated ones. `show` may raise an error to cancel that.

    Raises a MoveError or a StoreError if a side cannot be read. The `snapshot` is of no use after an error.
    """
    results = []
    with source_errors(), reading.holding(cluster, ts):
        at_source = source_columns(snapshot, tables)
        definitions = dump.read_definitions(cluster, 0, ts)[1]
        in_store = reading.user_objects(definitions, schema.TABLE, reading.namespace(cluster, database))
        for table in tables:
            name = (table.schema, table.name)
            columns = [column.name for column in at_source.get(name, [])]
            if (definition := in_store.pop(name, None)) is None:
                results.append(TableComparison(str(table), obstacle="the store lacks it"))
            elif {column.name for column in definition.columns} != set(columns):
                results.append(TableComparison(str(table), obstacle="the two sides have different columns"))
            else:
                whole = replace(table, columns=tuple(columns))
                results.append(_Comparer(partial(copy_rows, snapshot), cluster, database, ts, whole, show).run())
    results += [TableComparison(".".join(name), obstacle="only the store has it") for name in sorted(in_store)]
    return Comparison(results)


def compare_view(
    snapshot: Connection, cluster: Cluster, database: str, ts: int, view: Table, show: Show
) -> TableComparison:
    """Works like `compare`, for one materialized view that is populated at the source."""
    try:
        with source_errors(), reading.holding(cluster, ts):
            return _Comparer(partial(views.read_rows, snapshot), cluster, database, ts, view, show).run()
    except BadRequest as error:  # the store lacks the view, a column, or the rows
        return TableComparison(str(view), obstacle=f"the store reports: {error.info.message}")
    except MoveError as error:
        if is_transient(error):
            raise
        return TableComparison(str(view), obstacle=str(error))


class _Summary(NamedTuple):
    """Stands for a value of any length: `text` is for people, and `digest` for comparing."""

    text: str
    digest: int


_SummedRow = tuple[_Summary, ...]


class _Comparer:
    """Compares the columns of one table, which `read_source` reads at the source."""

    def __init__(
        self,
        read_source: Callable[[Table], Generator[Values]],
        cluster: Cluster,
        database: str,
        ts: int,
        table: Table,
        show: Show,
    ) -> None:
        self._read_source = read_source
        self._cluster = cluster
        self._database = database
        self._ts = ts
        self._table = table
        self._columns = table.columns
        self._show = show
        self._key = [table.columns.index(column) for column in table.key or table.columns]

    def run(self) -> TableComparison:
        name = str(self._table)
        try:
            source_rows, source_sums = self._add_up(Side.SOURCE)
            store_rows, store_sums = self._add_up(Side.STORE)
            buckets = sorted({bucket for bucket, _ in source_sums.items() ^ store_sums.items()})
            differences = self._differences(set(buckets[:MAX_NAMED_ROWS])) if buckets else []
        except SnapshotOutdated, SchemaChanged:  # after the cutover, the mover may have altered the table
            obstacle = "the source has truncated or rewritten it meanwhile: verify again"
            return TableComparison(name, obstacle=obstacle, is_outdated=True)
        differing_rows = len(differences) + len(buckets[MAX_NAMED_ROWS:])
        return TableComparison(name, source_rows, store_rows, differing_rows, differences[:MAX_NAMED_ROWS])

    def _rows(self, side: Side, activity: str) -> Iterator[tuple[int, Values]]:
        """Yields the rows of one side, each after its bucket."""
        step = one_line(f"{activity} {self._table} in {side.value}")
        self._show(step, 0)
        rows = self._read_source(self._table) if side is Side.SOURCE else self._store_rows()
        with closing(rows):
            for count, row in enumerate(rows, 1):
                yield zlib.crc32(msgspec.msgpack.encode([row[position] for position in self._key])) % BUCKETS, row
                if count % SHOW_EVERY_ROWS == 0:
                    self._show(step, count)

    def _store_rows(self) -> Generator[Values]:
        name = (self._table.schema, self._table.name)
        yield from reading.read_rows(self._cluster, self._database, name, self._columns, self._ts)

    def _add_up(self, side: Side) -> tuple[int, dict[int, int]]:
        """Returns the number of rows, and the sum of their hashes by bucket."""
        count = 0
        sums: dict[int, int] = defaultdict(int)
        for bucket, row in self._rows(side, "comparing"):
            count += 1
            sums[bucket] += _digest(row)
        return count, sums

    def _differences(self, buckets: set[int]) -> list[str]:
        """Describes the rows that differ within these buckets."""
        at_source = self._summaries(Side.SOURCE, buckets)
        in_store = self._summaries(Side.STORE, buckets)
        if not self._table.key:
            return sorted(
                f"{self._label(row)}: the source has it {counted(at_source[row], 'time')}, "
                f"and the store {counted(in_store[row], 'time')}"
                for row in at_source.keys() | in_store.keys()
                if at_source[row] != in_store[row]
            )
        source_rows = {self._key_of(row): row for row in at_source - in_store}
        store_rows = {self._key_of(row): row for row in in_store - at_source}
        differences = [
            f"{self._label(row)}: the source lacks it" for key, row in store_rows.items() if key not in source_rows
        ]
        for key, row in source_rows.items():
            finding = self._differing_columns(row, store_rows[key]) if key in store_rows else "the store lacks it"
            differences.append(f"{self._label(row)}: {finding}")
        return sorted(differences)

    def _summaries(self, side: Side, buckets: set[int]) -> Counter[_SummedRow]:
        rows = self._rows(side, "finding the differences of")
        return Counter(tuple(map(_summary, row)) for bucket, row in rows if bucket in buckets)

    def _key_of(self, row: _SummedRow) -> _SummedRow:
        return tuple(row[position] for position in self._key)

    def _label(self, row: _SummedRow) -> str:
        return f"({_listed([f'{self._columns[position]} = {row[position].text}' for position in self._key], ', ')})"

    def _differing_columns(self, source_row: _SummedRow, store_row: _SummedRow) -> str:
        findings = [
            f"{column} is {at_source.text} at the source and {in_store.text} in the store"
            for column, at_source, in_store in zip(self._columns, source_row, store_row, strict=True)
            if at_source != in_store
        ]
        return _listed(findings, "; ")


def _digest(values: Iterable[str | None]) -> int:
    return int.from_bytes(hashlib.blake2b(msgspec.msgpack.encode(values), digest_size=16).digest())


def _summary(value: str | None) -> _Summary:
    if value is None:
        return _Summary("NULL", 0)
    text = quote_literal(value[:SHOWN_CHARACTERS])
    if len(value) > SHOWN_CHARACTERS:
        text += f"… ({len(value):,} characters)"
    return _Summary(text, _digest([value]))


def _listed(parts: list[str], separator: str) -> str:
    return separator.join(parts if len(parts) <= MAX_NAMED_COLUMNS else [*parts[:MAX_NAMED_COLUMNS], "…"])
