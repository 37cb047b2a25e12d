"""Keeps a statement from failing over a *foreign row*, which only another scan of its table needs.

PostgreSQL sees the rows of all scans of a table in each of them. A foreign row never changes the result, because the
plan discards it. But before that it may cause an error that the whole database would not:

- It lacks its partners in a join, and so a divisor is zero, for instance.
- PostgreSQL reads a few loaded rows in full, whereas an index would have led it past that row in the whole table.

*Invariant*: an error is final only if neither can have caused it. Until then the statement runs again, with the missing
partners and with its indexes.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from msgspec.structs import replace

from nodes.gateway.execution.row_set import GatheredRows
from nodes.gateway.execution.scans import ScanReader
from nodes.gateway.execution.state import Execution
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import PlanRead
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import GatherPlan
from txstore.errors import ErrorInfo

# Partners may be foreign rows in turn. After so many tries, a scan reads all rows that its own filter lets pass.
MAX_NARROW_TRIES = 3
# These are classes of SQLSTATEs.
_DATA_EXCEPTION = "22"
_OF_ROWS = ("21", _DATA_EXCEPTION, "23", "P0")


class _Join(NamedTuple):
    """Holds the `read` of a scan that others restrict. `tables` has the position of the table of each of these, and
    `passing` those of the scans whose filters may pass foreign rows.
    """

    read: PlanRead
    tables: dict[int, int]
    passing: set[int]


class ForeignRows:
    """Decides what a statement needs after an error that a foreign row may have caused.

    Call `add_scans` whenever the execution's plan has new scans.
    """

    def __init__(self, execution: Execution, reader: ScanReader, rows: GatheredRows) -> None:
        self._execution = execution
        self._reader = reader
        self._rows = rows
        self._scan_counts = Counter[int]()  # by the position of their table
        self._joins: list[_Join] = []
        self._tries = 0

    def add_scans(self) -> None:
        plan = self._execution.plan
        for number in [number for numbers in plan.rounds for number in numbers]:
            scan = plan.scans[number]
            self._scan_counts[scan.table] += 1
            tables = {source: plan.scans[source].table for source, _ in scan.sources}
            if passing := {table for source, table in tables.items() if _may_pass_foreign_rows(plan, source)}:
                self._joins.append(_Join(self._reader.locate(number, {}), tables, passing))

    def use_indexes(self, error: ErrorInfo | None, work: EvaluateGathered) -> bool:
        """Lets the further runs of `work` avoid full scans, if that may prevent the error. Returns whether it may."""
        if error is None or not error.sqlstate.startswith(_DATA_EXCEPTION) or work.avoids_full_scans:
            return False
        work.avoids_full_scans = any(map(self._has_foreign_rows, self._scan_counts))
        return work.avoids_full_scans

    async def partner_reads(self, closed: set[int], hides_keys: bool = False) -> list[ReadPlan]:
        """Returns the reads for the partners that foreign rows may lack, other than in the `closed` tables.

        With `hides_keys`, their locks do not show which rows these are.
        """
        self._tries += 1
        rows = self._rows
        plans: list[ReadPlan] = []
        for read, tables, passing in self._joins:
            is_open = read.scan.table not in closed | rows.whole and read.scan.wait != WaitPolicy.SKIP_LOCKED
            if not is_open or not any(map(self._has_foreign_rows, passing)):
                continue
            sources = {
                source: (self._execution.plan.tables[table].table, list(rows.in_memory[table]))
                for source, table in tables.items()
                if not (rows.files[table] or hides_keys or self._tries > MAX_NARROW_TRIES)
            }
            plans.append(await self._execution.reads.compute(replace(read, sources=sources)))
        return plans

    def _has_foreign_rows(self, table: int) -> bool:
        return self._scan_counts[table] > 1 and bool(self._rows.in_memory[table] or self._rows.files[table])


def may_be_false(error: ErrorInfo | None) -> bool:
    """Returns whether an expression has raised the error. That of a table's constraint concerns a row of the result."""
    return error is not None and error.sqlstate.startswith(_OF_ROWS) and "table" not in error.detail


def _may_pass_foreign_rows(plan: GatherPlan, number: int) -> bool:
    """Returns whether PostgreSQL's own filter of the scan with this `number` passes more rows than are read for it."""
    scan = plan.scans[number]
    is_limited = scan.first_by is not None or scan.first_matches is not None or number in plan.limited_scans
    return is_limited or scan.is_narrowed or bool(scan.sources)
