"""Sends the rounds of an inline plan to the shards (nodes/sql/inline/).

An *inline plan* lets the gateway's event loop evaluate a small gathered statement itself, without a worker process and
PostgreSQL. executor.py tries it first. It *falls back* to PostgreSQL if it fails, takes too
long, or meets a value that only PostgreSQL can judge.

*Invariant*: a function that returns None has left no writes behind, so PostgreSQL can evaluate the statement instead.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.sequences import SequenceRanges, SequenceSource
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.statements import try_inline
from nodes.sql.fragments import ShardRows
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.inline.evaluation import NeedsPostgres, PlanRun
from nodes.sql.inline.searches import SelectRun, search_operators
from nodes.sql.inline.writes import ChangeRun, InsertRun, UpdateRun
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.inline import InlineChange, InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.schema import SequenceState
from nodes.sql.sequences import after
from nodes.sql.time_budget import length_of
from nodes.storage.merge import merge
from txstore.errors import ConstraintViolation, SnapshotTooOld, StoreError, internal_error
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import Result

SAVEPOINT = "inline plan".ljust(64)  # no client can use so long a name
# A search that falls back has read rows in vain. After this many in a row, only every 16th run tries its operators.
MAX_FALLBACKS = 3
RETRY_EVERY = 16
UNIQUE_VIOLATION = "23505"
# After an error in one of these classes of SQLSTATEs, PostgreSQL evaluates the statement: no data (a guard's
# `expect_rows`), not supported, bad data, a violated constraint, lack of resources, and an exceeded limit.
VALUE_ERRORS = ("02", "0A", "22", "23", "53", "54")


async def run_inline_plan(execution: Execution, gathered: GatherStatement) -> PlanRun | None:
    """Runs the statement by its inline plan, and returns the finished run. Returns None if it has none, or if that
    falls back. The caller runs or defers the run's `checks`.
    """
    reads = execution.reads
    context = execution.context
    plan = None if gathered.page is not None else gathered.plan.inline_plan
    if execution.bound.is_explained and not isinstance(plan, InlineSelect):  # it must not write, so it only searches
        plan = plan.search if isinstance(plan, InlineChange) else None
    # Two kinds of plan do not suit a statement that searches a snapshot before it locks (isolation.py). An inline
    # SELECT cannot tell which rows FOR UPDATE has chosen, and an UPDATE by key would lock a row that the snapshot may
    # lack.
    in_snapshot = reads.searches is not None
    run: PlanRun | None = None
    if isinstance(plan, InlineSelect) and not in_snapshot:
        run = await _search(reads, plan, SelectRun(plan, gathered, context))
    elif isinstance(plan, InlineInsert) and (writer := reads.access.writer) is not None:
        run = await _insert(execution, writer, plan)
    elif isinstance(plan, InlineUpdate) and not in_snapshot:
        update = try_inline(length_of(gathered.values), partial(UpdateRun, plan, gathered, context))
        run = None if update is None else await _try_run(reads, update)
    elif isinstance(plan, InlineChange):
        context = msgspec.structs.replace(context, at_snapshot=in_snapshot)
        run = await _search(reads, plan.search, ChangeRun(plan, gathered, context))
    return run


async def _search(reads: ShardReads, search: InlineSelect, run: PlanRun) -> PlanRun | None:
    """Runs a plan that searches rows, unless its latest runs have all fallen back. Returns None after a fallback."""
    if (operators := try_inline(0, partial(search_operators, run.gathered.plan, search))) is None:
        return None
    operators.estimator = reads.estimator
    is_promising = operators.fallbacks < MAX_FALLBACKS or operators.fallbacks % RETRY_EVERY == 0
    finished = await _try_run(reads, run) if is_promising else None
    if finished is not None:
        operators.fallbacks = 0
    elif not reads.estimator.has_guessed:  # otherwise the statistics may soon show it a better path
        operators.fallbacks += 1
    return finished


async def _insert(execution: Execution, access: LockingAccess, plan: InlineInsert) -> PlanRun | None:
    """Draws the values of the sequences, and runs an inline INSERT. Returns None after a fallback.

    With ON CONFLICT DO NOTHING, the first run assumes that all rows are new. Only if it meets a duplicate does a second
    run look for the conflicts first, which takes one more step.
    """
    gateway = execution.gateway
    reads = execution.reads
    context = execution.context
    gathered = execution.gathered
    if gathered.plan.sequences:
        source = gateway.sequences.source_for(access)
        drawn = await draw(source, context, gathered, reads.deadline, gathered.lock_timeout_ms)
        execution.state.amend(drawn=drawn)
        execution.amend(drawn=drawn)
        gathered = execution.gathered
    execution.state.effects = drawn_values(gathered)
    for skips_conflicts in (False, True):
        run = InsertRun(plan, gathered, context, gateway.statements.seed())
        run.skips_conflicts = skips_conflicts
        run.preferred_shards = access.preferred_shards
        run.may_buffer = access.may_buffer
        try:
            if await _try_run(reads, run) is None:
                break
        except ConstraintViolation:
            if not gathered.plan.resolves_conflicts:
                raise
            reads.start_over()
            if not context.statement:  # otherwise the earlier statements of its batch need their locks
                access.session.begin_run()
            # Under REPEATABLE READ, a duplicate that is newer than the snapshot is an error. An index entry does not
            # show that, so PostgreSQL takes over.
            if access.repeatable_ts:
                break
        else:
            access.buffered = access.buffered + run.buffered
            return run
    execution.state.effects = []
    return None


async def _try_run(reads: ShardReads, run: PlanRun) -> PlanRun | None:
    """Sends the rounds of `run` until it has its result. Returns None if PostgreSQL should evaluate the statement.

    That is also so after most errors about values, because PostgreSQL's have more details. A duplicate key is raised at
    once, because PostgreSQL too would leave it to the shards to refuse that.
    """
    access = reads.access
    try:
        with access.atomic(SAVEPOINT):
            rounds = run.rounds()
            parts = try_inline(length_of(run.gathered.values), partial(next, rounds))
            # The generator yields {} when it is finished, and `try_inline` returns None if it fails.
            while parts:
                # Only writes follow, whose answers it does not need. But a skipped row must not lock its parent.
                if run.checks and reads.log is None and not run.gathered.plan.resolves_conflicts:
                    run.checks = await reads.write_and_check(parts, run.checks)
                    parts = try_inline(0, partial(rounds.send, {}))
                    continue
                begun_us = 0 if reads.log is None else reads.statements.clock_us()
                answers = await reads.run(parts, run.is_searching and run.context.at_snapshot)
                if reads.log is not None:
                    reads.log.add_round(
                        run.gathered.plan, parts, answers, reads.statements.clock_us() - begun_us, run.estimated_rows
                    )
                for shard, fragments in parts.items() if reads.rows_by_table else ():
                    for fragment, answer in zip(fragments, answers[shard], strict=False):
                        if fragment.tables:
                            reads.count_matches(fragment.tables[0][0], len(answer.rows))
                parts = try_inline(0, partial(rounds.send, answers))
            if parts is None:
                raise NeedsPostgres("the event loop cannot evaluate it")
    except StoreError as error:
        sqlstate = error.info.sqlstate
        # SnapshotTooOld may only mean that an index is younger than the snapshot. The general way then scans the table.
        may_succeed = isinstance(error, (NeedsPostgres, SnapshotTooOld)) or sqlstate.startswith(VALUE_ERRORS)
        if access.has_ended or sqlstate == UNIQUE_VIOLATION or not may_succeed:
            raise
        reads.start_over()
        return None
    reads.row_count += run.scanned_rows
    return run


async def draw(
    source: SequenceSource, context: ReadContext, gathered: GatherStatement, deadline: int, lock_timeout_ms: int
) -> list[SequenceState]:
    """Takes the values that an INSERT needs from its sequences, unless an earlier run has, and returns its `drawn`."""
    ranges = SequenceRanges(source, msgspec.structs.replace(gathered, lock_timeout_ms=lock_timeout_ms), deadline, False)
    await ranges.begin(None, context)
    return ranges.starts


def drawn_values(gathered: GatherStatement) -> list[Effect]:
    """Returns the last value that an inline INSERT has taken from each sequence, in the order of its draws."""
    plan = gathered.plan
    effects = list[Effect]()
    draws = plan.inline_plan.draws if isinstance(plan.inline_plan, InlineInsert) else []
    # Each sequence appears once, at the place of its last draw: [0, 1, 0] becomes [1, 0].
    for position in list(dict.fromkeys(draws[::-1]))[::-1]:
        sequence, count = plan.sequences[position]
        last_value = after(sequence, gathered.drawn[position], count).last_value
        effects.append(Effect(EffectKind.NEXTVAL, str(sequence.first_id or sequence.id), str(last_value)))
    return effects


def as_result(bound: BoundStatement, returned: ShardRows) -> Result:
    """Turns the rows of an inline plan into the client's Result, as if one shard had returned them."""
    try:
        return merge(bound, {0: returned})
    except StoreError:
        raise
    except Exception as error:  # a value that triggers a bug must not crash the node
        raise internal_error(error) from error
