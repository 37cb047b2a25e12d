"""Defines what the runs of code pass on: to the gateway, to the next run, and to the statement's next execution."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.routines import withholding
from nodes.postgres.routines.checkpoints import Recording
from nodes.postgres.routines.locking import TableLockRequest
from nodes.postgres.routines.lookups import ExpectedLookup
from nodes.postgres.routines.replay import ReplayFailure
from nodes.sql.gather.constraints import is_deferred
from nodes.sql.gather.nested import Lookup, is_read_whole
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plans.gathered import ForeignKeyRef, GatherPlan, Scan, TriggerEvent
from nodes.sql.schema import SequenceState


class ExecutionProfile(msgspec.Struct, array_like=True, frozen=True):
    """Names the tables that a statement has written, the sequences from which it has drawn, and its lookups. The first
    run of its next execution expects these, instead of only finding them. A wrong guess only costs time."""

    written: list[str]
    sequences: list[str]
    exact_keys: set[str]  # see `Discovery`
    draws: dict[int, int] = {}  # by sequence id, the values drawn per row of the statement; empty if code reads rows
    is_steady: bool = False  # the execution before had the same `draws`
    needs_only_own_rows: bool = False  # it has found all keys of `GatherPlan.own_scan`, and made no other scan
    late_finds: int = 0  # how many executions in a row have found rows after their first run
    lookups: list[ExpectedLookup] = []


class Discovery(msgspec.Struct, array_like=True):
    """Holds what the runs of one statement pass on to each other, besides its plan and its rows."""

    is_block: bool  # the statement is a DO
    modes: dict[str, bool]  # what SET CONSTRAINTS has said; see `is_deferred`
    events: list[TriggerEvent]  # if there are any, it fires these instead of running its text
    timeout_ms: int  # limits a run, because missing rows can make a loop endless
    may_write: bool
    failures: list[ReplayFailure]  # of the statement's earlier replays
    log_directory: str = ""  # for the files of its `Recording`
    has_own_rows: bool = False  # the gateway has read `GatherPlan.own_scan`
    known: set[bytes] = set()  # the hashes of the scans that were read
    exact_keys: set[str] = set()  # the foreign keys that PostgreSQL checks after each nested statement
    sets_constraints: bool = False  # see modes.py
    unlocked: dict[int, tuple[Scan, PackedRows]] = {}  # the rows of each table that SKIP LOCKED may choose
    probed: set[str] = set()  # see nested_privileges.py
    offers_all_rows: bool = False  # SKIP LOCKED gets all free rows to choose from, and not only enough for its LIMIT
    reads_whole_tables: bool = False  # too many runs have found new rows, so scans ignore their conditions
    is_replayed: bool = False  # the last run has changed the schema
    has_run_ddl: bool = False  # any run has changed it, so `_begin_sql` adds no CHECKs, which DDL would notice
    profile: ExecutionProfile | None = None  # for the first run
    drawn: set[int] = set()  # the ids of the sequences whose values are no longer arbitrary
    is_bulk: bool = False  # a run has written many rows, or run many statements
    needs_details: bool = False  # without the report of each row and each execution, more rows would be read
    has_overflowed: bool = False  # these reports were too many
    table_locks: dict[str, bool] = {}  # whether each `TableLockRequest.key` was granted
    # The messages of failed row locks, which the run raises in the nested statement with that `Scan.planning`. It is
    # None until the code may have to catch such an error.
    lock_errors: dict[int, str] | None = None
    is_guarded: bool = False  # see withholding.py
    passed_writes: dict[str, list[str]] = {}  # by the table's name, the digests of the writes that have stopped a run
    closed_lookups: dict[bytes, list[Lookup]] = {}  # see `NestedPlanner`; they are read if their hash is `known`
    has_previews: bool = False  # some rows are not locked yet, so the run asks again for those that conflict
    stops: int = 0  # the number of runs that have met a closed table or a sentinel
    first_bytes: int | None = None  # of the packed rows that the first run has had
    late_finds: int = 0  # of the profile with which the statement has begun
    earlier_lookups: list[ExpectedLookup] = []  # likewise
    seen_lookups: list[Scan] = []  # of all runs; see lookups.py

    def open_tables(self, plan: GatherPlan) -> set[str]:
        """Returns the names of the tables that are read whole, so that a guarded run may scan them."""
        return {stored.table.name for at, stored in enumerate(plan.tables) if is_read_whole(at, self.known)}

    def passes_all_writes(self, table: str) -> bool:
        """Returns whether so many writes of the table with this name have stopped a run that no further one does."""
        return len(self.passed_writes.get(table, ())) >= withholding.MAX_STOPS

    def exact_references(self, plan: GatherPlan) -> list[ForeignKeyRef]:
        return [reference for reference in plan.references if reference.key.name in self.exact_keys]

    def read_lookups(self) -> list[Lookup]:
        """Returns the lookups in closed tables whose rows the run has."""
        return [lookup for digest, group in self.closed_lookups.items() if digest in self.known for lookup in group]

    @property
    def omits_details(self) -> bool:
        """Returns whether PostgreSQL may reuse its plans, and need not report the rows that it writes."""
        return self.has_overflowed or (self.is_bulk and not self.needs_details)


class CodeResult(msgspec.Struct, array_like=True):
    """Holds the outcome of one run, and what the next one needs.

    `result` is that of the evaluation. `plan` and `entries` are extended by what the run has used, and only the
    `additions_of` that plan travel. The run `is_complete` if it has found out nothing that it should have known from
    its start (`_assumptions`). It counts if it is complete, and if neither the scans of `plan` nor its dependent reads
    find new rows.

    `chosen` has the reads that lock the rows which SKIP LOCKED has chosen. The statement `writes` if the run has tried
    to. It `writes_at_once` if already its first use of a table writes, so that no missing row can have caused that.
    `events` are the triggers that it has deferred, and `recording` has its steps if it has changed the schema
    (checkpoints.py).
    """

    result: GatherResult
    plan: GatherPlan
    entries: list[tuple[str, int, int]]
    discovery: Discovery
    is_complete: bool = True
    has_timed_out: bool = False
    writes: bool = False
    writes_at_once: bool = False
    chosen: list[ReadPlan] = []
    events: list[TriggerEvent] = []
    recording: Recording | None = None
    modes: dict[str, bool] = {}  # what SET CONSTRAINTS has said last in the code
    checks_constraints: bool = False  # that has made some immediate
    notices: list[dict[str, str]] = []
    profile: ExecutionProfile | None = None
    seq_starts: list[SequenceState] = []  # the states before the run
    lacks_changes: bool = False  # it could not count, so its tables were not compared
    table_lock: TableLockRequest | None = None  # the run has stopped at this LOCK TABLE
    refreshed: list[int] = []  # the positions of the tables that triggers have refreshed or truncated (refreshing.py)
    lock_timeout_ms: int = 0  # that the code has asked for
    may_catch_lock_errors: bool = False
    upserted: list[int] = []  # the positions of the tables whose rows ON CONFLICT DO UPDATE may have locked
    has_nested_scans: bool = False  # a statement other than the client's has read a table
    has_caught_error: bool = False  # an exception handler has run
    # These count the readings of the clock before each scan of `plan`, the first written row, and the first table.
    readings_before_scans: list[int] = []
    readings_before_writes: int | None = None
    readings_before_tables: int | None = None
    has_unrepeatable_values: bool = False  # the next run would draw others
    has_met_closed_table: bool = False  # it has stopped there, and so cannot count (withholding.py)
    # It has had rows that its caller may not read, and has gone on where it lacked others. So the keys that it has
    # looked for may be secrets which the real run would never use.
    may_have_secret_keys: bool = False
    withholding_keys: set[str] = set()  # the foreign keys whose error might have ended it, had PostgreSQL checked them


def additions_of(plan: GatherPlan, original: GatherPlan) -> GatherPlan:
    """Returns the plan that runs have extended, without the large parts that the statement's `original` plan has."""
    return replace(plan, sql="", parameters=[], own_scan=None, tables=plan.tables[len(original.tables) :])


def with_additions(original: GatherPlan, additions: GatherPlan) -> GatherPlan:
    """Undoes `additions_of`."""
    return replace(
        additions,
        sql=original.sql,
        parameters=original.parameters,
        own_scan=original.own_scan,
        tables=original.tables + additions.tables,
    )


def immediate_keys(plan: GatherPlan, discovery: Discovery) -> list[ForeignKeyRef]:
    """Returns the foreign keys that PostgreSQL may check after each nested statement."""
    return [
        reference
        for reference in plan.references
        if discovery.sets_constraints or not is_deferred(discovery.modes, reference.key.name, reference.detail.timing)
    ]
