"""Runs a statement with functions or triggers once, and finds out what that run depended on.

No plan tells in advance which rows such *code* will read. So a run is an evaluation (execution/evaluation.py) on the
rows that are known so far. Its plan gets its tables, scans and sequences from what PostgreSQL reports (recorder.py).
The gateway reads these scans, and repeats the run (nodes/gateway/execution/code.py).
A run *counts* if they find no new row, because it would have been the same on the whole database.

For example, a function that looks up an order and then its customer takes three runs. The first one finds no order, but
reports that scan. The second one has the order, and reports the scan for the customer. The third one counts.

A run may report *details*: each row that it writes, and the values of each execution of a nested statement. They narrow
the reads, but are costly for a *bulk* run, which has very many. A run may also start a sequence at an *arbitrary*
value, only to learn how many real values the gateway must take.

run.py makes one run, dependencies.py evaluates its reports, and discovery.py has what it passes on.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.external import EvaluateExternal, FileTables
from nodes.postgres.execution.memory_tables import MemoryTables
from nodes.postgres.execution.transaction import RunTransaction
from nodes.postgres.routines.discovery import (
    CodeResult,
    Discovery,
    ExecutionProfile,
    additions_of,
    immediate_keys,
    with_additions,
)
from nodes.postgres.routines.run import CodeRun
from nodes.postgres.worker import with_database
from nodes.sql import sequences
from nodes.sql.gather.nested import NestedPlanner
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.schema import EntryKind, SequenceState

STEADY_EXECUTIONS = 2  # after so many have found rows late, the next one is expected to


class EvaluateCode(msgspec.Struct, array_like=True, tag="code"):
    """A task that makes one run of a statement with code. Unless it `is_external`, the rows fit in memory, and only the
    `work` of `task` counts. That has the statement's original plan, which a worker keeps, and `additions` has what
    earlier runs have found. A first run also gets the `expected_rows` of its lookups, by the id of their table.
    """

    result_type: ClassVar[Any] = CodeResult

    task: EvaluateExternal
    additions: GatherPlan
    is_external: bool
    discovery: Discovery
    expected_rows: dict[int, PackedRows] = {}

    def run(self, evaluator: Evaluator) -> CodeResult:
        work = self.task.work
        return with_database(evaluator, work.catalog_ts, self._run, work.layer, work.gathered.plan.context, work.seed)

    def _run(self, database: EmbeddedDatabase) -> CodeResult:
        original = self.task.work.gathered.plan
        gathered = replace(self.task.work.gathered, plan=with_additions(original, self.additions))
        work = replace(self.task.work, gathered=gathered, plan_id=0)  # the id stands for the original
        discovery = replace(self.discovery, profile=None)
        if (profile := self.discovery.profile) is not None:
            discovery.late_finds = profile.late_finds
            discovery.earlier_lookups = profile.lookups
            work = _expecting(database, work, profile, self.expected_rows)
            keys = immediate_keys(work.gathered.plan, discovery)
            discovery.exact_keys = profile.exact_keys & {reference.key.name for reference in keys}
        row_bytes = sum([len(piece) for packed in work.rows for piece in packed])
        if discovery.first_bytes is None:
            discovery.first_bytes = row_bytes
        txn = RunTransaction(database, work)
        tables = FileTables(txn, self.task) if self.is_external else MemoryTables(txn)
        whole_tables = {at for at, names in enumerate(self.task.files) if names}
        expects_more_rows = profile is not None and profile.late_finds >= STEADY_EXECUTIONS and not self.expected_rows
        outcome = CodeRun(txn, discovery, self.is_external, expects_more_rows).discover(tables, whole_tables)
        if outcome.profile is not None and row_bytes > discovery.first_bytes:
            outcome.profile = replace(outcome.profile, late_finds=discovery.late_finds + 1)
        outcome.plan = additions_of(outcome.plan, original)
        return outcome


def _expecting(
    database: EmbeddedDatabase, work: EvaluateGathered, profile: ExecutionProfile, expected_rows: dict[int, PackedRows]
) -> EvaluateGathered:
    """Extends the task of a first run with the written tables and the sequences of the statement's profile, and with
    the `expected_rows`. These sequences start at arbitrary values.
    """
    catalog = database.entries
    plan = work.gathered.plan
    names = [*[plan.tables[at].table.name for at in plan.written], *profile.written]
    key = _expecting, tuple([stored.table.name for stored in plan.tables]), tuple(names), *expected_rows, plan.context
    expected = database.derived(key, lambda: _extended(database, plan, names, list(expected_rows)))
    drawn = [
        without_ddl(entry)
        for entry in map(catalog.table, profile.sequences)
        if entry and entry.kind == EntryKind.SEQUENCE
    ]
    drawn = [sequence for sequence in drawn if all(sequence.id != planned.id for planned, _ in plan.sequences)]
    plan = replace(
        plan,
        tables=plan.tables + expected.tables[len(plan.tables) :],
        written=expected.written,
        references=expected.references,
        shown_keys=expected.shown_keys,
        scans=[],
        rounds=[],
        sequences=plan.sequences + [(sequence, -1) for sequence in drawn],
    )
    tables = [stored.table for stored in plan.tables]
    used = [(entry.name, entry.id, entry.version) for entry in [*tables, *drawn]]
    gathered = replace(work.gathered, plan=plan, entries=list(dict.fromkeys(work.gathered.entries + used)))
    fraction = xxhash.xxh3_64_intdigest(work.seed) / 2**64
    starts = [SequenceState(sequences.arbitrary_value(sequence, fraction), False) for sequence in drawn]
    own_rows = work.rows + [[] for _ in plan.tables[len(work.rows) :]]
    all_rows = [packed + expected_rows.get(table.id, []) for table, packed in zip(tables, own_rows, strict=True)]
    locked = {lookup.table_id for lookup in profile.lookups if lookup.locks} & expected_rows.keys()
    marked = work.marked_tables + [at for at, table in enumerate(tables) if table.id in locked]
    return replace(work, gathered=gathered, rows=all_rows, marked_tables=marked, seq_states=work.seq_states + starts)


def _extended(database: EmbeddedDatabase, plan: GatherPlan, names: list[str], read_ids: list[int]) -> GatherPlan:
    """Returns a plan without a text, which has the tables of this one and of the `read_ids`, and writes those with
    these `names`.
    """
    catalog = database.entries
    planner = NestedPlanner(
        GatherPlan("", [], plan.tables, context=plan.context), catalog, database.entry_of, database.names
    )
    planner.write_to([entry for entry in map(catalog.table, names) if entry and entry.kind == EntryKind.TABLE])
    for table in filter(None, map(catalog.by_id.get, read_ids)):
        planner.add_unscanned(table)
    return planner.plan
