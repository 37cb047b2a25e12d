"""Sends the rounds of an inline plan to the shards (nodes/sql/inline/).

An *inline plan* lets the gateway's event loop evaluate a small gathered statement itself, without a worker process and
PostgreSQL. executor.py tries it first. It *falls back* to PostgreSQL if it fails, takes too
long, or meets a value that only PostgreSQL can judge.

A write that is alone in its request may need only a single round (single_round.py). An INSERT then sends its rows,
their index entries and locking reads of their parents, whose shards refuse it if one is missing. An UPDATE by key goes
to its shard, which refuses it if a column of an index or of a foreign key would change.

*Invariant*: a function that returns None has left no writes behind, so PostgreSQL can evaluate the statement instead.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.sequences import SequenceRanges, SequenceSource
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads, plan_check, with_grants
from nodes.gateway.execution.single_round import BUSY_MS, SingleRound
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.statements import Rows, decoded, try_inline
from nodes.sql.fragments import ShardRows
from nodes.sql.gather import read_fragments
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.inline.evaluation import NeedsPostgres, PlanRun
from nodes.sql.inline.searches import SelectRun, search_operators
from nodes.sql.inline.writes import ChangeRun, InsertRun, UpdateRun
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.inline import InlineChange, InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.run_state import RunState
from nodes.sql.schema import SequenceState
from nodes.sql.sequences import after
from nodes.sql.time_budget import length_of
from nodes.storage.merge import merge
from txstore.errors import (
    UNIQUE_VIOLATION,
    ConstraintViolation,
    ExpectationFailed,
    LockNotAvailable,
    SnapshotTooOld,
    StoreError,
    internal_error,
)
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import Result, Results

SAVEPOINT = "inline plan".ljust(64)  # no client can use so long a name
# A search that falls back has read rows in vain. After this many in a row, only every 16th run tries its operators.
MAX_FALLBACKS = 3
RETRY_EVERY = 16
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
        drawn = await _draw(source, context, gathered, reads.deadline, gathered.lock_timeout_ms)
        execution.amend_for_restarts(drawn=drawn)
        gathered = execution.gathered
    execution.state.effects = _drawn_values(gathered)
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


async def as_single_round(
    gateway: Services, state: RunState, gathered: GatherStatement, deadline: int
) -> SingleRound | None:
    """Returns the round that runs the inline plan and commits, or None if the statement needs steps.

    For an INSERT, it first draws the values of its sequences. They stay in the `state`, so that steps can use them.
    """
    plan = None if state.bound.is_explained else gathered.plan.inline_plan
    context = ReadContext(0, gateway.host.shards)
    single: SingleRound | None = None
    if isinstance(plan, InlineUpdate) and plan.tries_one_round:
        update = try_inline(length_of(gathered.values), partial(UpdateRun, plan, gathered, context))
        single = None if update is None else _update_round(state, update)
    elif isinstance(plan, InlineInsert) and not gathered.plan.resolves_conflicts:
        if gathered.plan.sequences:
            try:  # the wait is short, because the request has no id yet by which its client could cancel it
                drawn = await _draw(gateway.sequences, context, gathered, deadline, BUSY_MS)
            except LockNotAvailable:
                return None
            gathered = state.amend(drawn=drawn)
        single = _insert_round(state, InsertRun(plan, gathered, context, gateway.statements.seed()))
    return single


def _update_round(state: RunState, update: UpdateRun) -> SingleRound:
    # The last fragment is the write itself. Those before it only guard it.
    fragments = update.if_only_row_changes(state.bound.expect_rows)

    async def results_of(answers: Rows, user: int, deadline: int) -> Results:
        return _results(state, decoded(answers[update.shard])[-1])

    single = SingleRound({update.shard: fragments}, results_of)
    single.fallback_errors = VALUE_ERRORS
    single.accesses = [(int(update.shard[1:]), fragments[-1])]
    return single


def _insert_round(state: RunState, insert: InsertRun) -> SingleRound | None:
    gathered = insert.gathered
    steps = try_inline(length_of(gathered.values), lambda: insert.steps(insert.evaluate()))
    if steps is None or len(steps) != 1 or state.bound.expect_rows not in (-1, insert.row_count):
        return None
    state.effects = _drawn_values(gathered)
    # One shard is enough to check that the plan is current.
    entries = [(id, version) for _, id, version in gathered.entries]
    next(iter(steps[0].values())).append(plan_check(entries, gathered.absent))
    parts = with_grants(steps[0], gathered.grants)
    for check in insert.checks:
        if (guards := check.as_guards()) is None:
            return None
        parts = read_fragments.together([parts, guards])

    async def results_of(answers: Rows, user: int, deadline: int) -> Results:
        return _results(state, ShardRows(insert.result, insert.row_count))

    single = SingleRound(parts, results_of)
    single.orders_errors = True
    single.fallback_errors = (ExpectationFailed.sqlstate,)  # steps find out which parent is missing
    # Prepared shards block snapshot reads while another one waits. And a duplicate must not wait for its parent.
    single.waits_briefly = len(parts) > 1 or bool(insert.checks)
    single.accesses = [(int(shard[1:]), fragment) for shard, fragments in parts.items() for fragment in fragments]
    return single


def _results(state: RunState, returned: ShardRows) -> Results:
    """Returns the results of a single round."""
    state.row_count = returned.row_count
    result = as_result(state.bound, returned)
    if state.bound.gathered is not None and state.bound.gathered.session:
        result.effects = state.effects
    return [result]


async def _draw(
    source: SequenceSource, context: ReadContext, gathered: GatherStatement, deadline: int, lock_timeout_ms: int
) -> list[SequenceState]:
    """Takes the values that an INSERT needs from its sequences, unless an earlier run has, and returns its `drawn`."""
    ranges = SequenceRanges(source, msgspec.structs.replace(gathered, lock_timeout_ms=lock_timeout_ms), deadline, False)
    await ranges.begin(None, context)
    return ranges.starts


def _drawn_values(gathered: GatherStatement) -> list[Effect]:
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
