"""Runs the inline plan of a gathered statement, which needs no worker process (docs/architecture/8-sql.md).

*Invariant*: a method that returns None has left no writes behind, so PostgreSQL can evaluate the statement instead.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.core.txn.gateway.session import DONE
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.sequences import SequenceRanges, SequenceSource
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads, plan_check, with_grants
from nodes.gateway.execution.statements import Rows, decoded, try_inline
from nodes.postgres.evaluation import GatherResult
from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.reads import FragmentsByShard, ReadContext
from nodes.sql.inline import evaluation
from nodes.sql.inline.evaluation import NeedsPostgres, RowUpdate, Writes
from nodes.sql.inline.operators import SelectRun, bound_select
from nodes.sql.plan import BoundStatement, GatherStatement, InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.schema import DEFERRED, ForeignKeyDef, Fragment, ShardRows
from nodes.sql.sequences import after
from nodes.sql.time_budget import length_of
from nodes.storage.merge import merge
from txstore.errors import ErrorInfo, LockNotAvailable, SnapshotTooOld, StoreError, internal_error
from txstore.protocol.effects import NEXTVAL, Effect
from txstore.protocol.requests import Result

SAVEPOINT = "inline".ljust(64)  # no client can use so long a name
BUSY_MS = 100  # other one-shot requests release their locks sooner
# A SELECT that falls back has read rows in vain. After this many in a row, only every 16th run tries its operators.
MAX_FALLBACKS, RETRY_EVERY = 3, 16
UNIQUE_VIOLATION = "23505"
_VALUE_ERRORS = ("02", "0A", "22", "23", "53", "54")  # classes of SQLSTATEs; "02" is a guard's `expect_rows`


class InlineExecutor:
    def __init__(
        self, gateway: Services, context: ReadContext, bound: BoundStatement, gathered: GatherStatement
    ) -> None:
        self._gateway = gateway
        self._context = context
        self._bound = bound
        self._gathered = gathered
        self._inline_plan = None if bound.is_explained else gathered.plan.inline
        self._size = length_of(gathered.values)

    async def select(self, reads: ShardReads) -> GatherResult | None:
        selected = await self.select_rows(reads)
        return None if selected is None else self._result(selected, len(selected), [])

    async def select_rows(self, reads: ShardReads) -> list[rows.Row] | None:
        """Only PostgreSQL tells which rows of a snapshot FOR UPDATE has chosen."""
        inline = self._inline_plan
        if not isinstance(inline, InlineSelect) or reads.searches is not None or self._gathered.page is not None:
            return None
        if (operators := try_inline(self._size, partial(bound_select, self._gathered.plan, inline))) is None:
            return None
        run = SelectRun(inline, self._gathered, self._context)
        is_promising = operators.fallbacks < MAX_FALLBACKS or operators.fallbacks % RETRY_EVERY == 0
        if not is_promising or not await self._run_rounds(run, reads):
            operators.fallbacks += 1
            reads.start_over()
            return None
        operators.fallbacks = 0
        reads.row_count += run.row_count
        return run.result

    async def _run_rounds(self, run: SelectRun, reads: ShardReads) -> bool:
        """Returns whether the run has its result."""
        rounds = run.rounds()
        parts = try_inline(0, partial(next, rounds))
        try:
            while parts:
                answers = await reads.run(parts)
                parts = try_inline(0, partial(rounds.send, answers))
        except StoreError as error:  # an index may be younger than the snapshot
            if not (isinstance(error, SnapshotTooOld) or error.info.sqlstate.startswith(_VALUE_ERRORS)):
                raise
            return False
        return parts is not None

    def _result(self, returned: list[rows.Row], count: int, checks: list[ConstraintCheck]) -> GatherResult:
        result = _as_result(self._bound, ShardRows(returned, count))
        encoded = msgspec.Raw(msgspec.msgpack.encode(result))
        return GatherResult(encoded, count, checks=checks, effects=self._bound.effects)

    # -- writes in steps

    async def write(self, reads: ShardReads) -> GatherResult | None:
        """Writes the rows and their index entries. The caller runs or defers the result's `checks`."""
        access, inline = reads.access, self._inline_plan
        if not isinstance(access, LockingAccess) or not isinstance(inline, (InlineInsert, InlineUpdate)):
            return None
        if isinstance(inline, InlineUpdate) and reads.searches is not None:
            return None  # it would lock its key before it has seen the row
        for skips_conflicts in (False, True):  # most rows are new, and looking for conflicts takes a step
            try:
                with access.atomic(SAVEPOINT):
                    return await self._write_in_steps(inline, reads, skips_conflicts)
            except StoreError as error:
                if access.session.state == DONE or not self._needs_another_try(error):
                    raise
                reads.start_over()
                # An index does not tell whether the row of a duplicate is newer than a snapshot.
                if error.info.sqlstate != UNIQUE_VIOLATION or access.repeatable_ts:
                    break
        return None

    async def _write_in_steps(
        self, inline: InlineInsert | InlineUpdate, reads: ShardReads, skips_conflicts: bool
    ) -> GatherResult:
        if isinstance(inline, InlineInsert):
            sequences = self._gateway.sequences.source_for(reads.access)
            writes = await self._new_rows(inline, sequences, reads.deadline, self._gathered.lock_timeout_ms)
        else:
            writes = await self._update_row(inline, reads)
        if writes is not None and skips_conflicts:
            writes = await self._without_conflicts(writes, reads)
        if writes is None:
            raise NeedsPostgres("the event loop cannot evaluate it")
        for step in writes.steps:
            await reads.run(step)
        return self._result(writes.returned, len(writes.added), writes.checks)

    async def _without_conflicts(self, writes: Writes, reads: ShardReads) -> Writes | None:
        context, plan = self._context, self._gathered.plan
        if (plans := try_inline(self._size, partial(evaluation.conflict_reads, context, writes))) is None:
            return None
        found = await reads.fetch(plans)
        packed, size = [each.packed for each in found], sum([each.size for each in found])
        return try_inline(size, partial(evaluation.without_conflicts, context, plan, writes, packed))

    def _needs_another_try(self, error: StoreError) -> bool:
        """PostgreSQL's errors have more details, but it leaves it to the shards to refuse a duplicate."""
        if error.info.sqlstate == UNIQUE_VIOLATION:
            return self._gathered.plan.resolves_conflicts
        return isinstance(error, NeedsPostgres) or error.info.sqlstate.startswith(_VALUE_ERRORS)

    async def _new_rows(
        self, inline: InlineInsert, sequences: SequenceSource, deadline: int, lock_timeout_ms: int
    ) -> Writes | None:
        gateway, gathered = self._gateway, self._gathered
        limited = msgspec.structs.replace(gathered, lock_timeout_ms=lock_timeout_ms)
        ranges = SequenceRanges(sequences, limited, deadline, False)
        await ranges.begin(None, self._context)
        gathered.drawn = ranges.starts
        seed = gateway.statements.seed()
        writes = try_inline(self._size, partial(evaluation.insert, self._context, gathered, inline, seed))
        self._bound.effects = [] if writes is None else _drawn_values(gathered)
        return writes

    def _row_update(self, inline: InlineUpdate) -> RowUpdate | None:
        return try_inline(self._size, partial(RowUpdate, self._context, self._gathered, inline))

    async def _update_row(self, inline: InlineUpdate, reads: ShardReads) -> Writes | None:
        if (update := self._row_update(inline)) is None:
            return None
        found = (await reads.run({update.shard: update.with_versions()}))[update.shard]
        old, new = found[-2].rows, found[-1].rows
        return try_inline(sum(map(length_of, old + new)), partial(update.consequences, old, new))

    # -- writes in one round

    async def single_round(self, deadline: int) -> SingleRound | None:
        """Returns None if the statement needs steps, even as the only one of its transaction."""
        bound, inline = self._bound, self._inline_plan
        if isinstance(inline, InlineUpdate) and inline.tries_one_round:
            if (update := self._row_update(inline)) is None:
                return None
            return SingleRound(bound, {update.shard: update.if_only_row_changes(bound.expect_rows)}, None)
        if not isinstance(inline, InlineInsert) or self._gathered.plan.resolves_conflicts:
            return None
        try:  # the request has no id yet by which its client could cancel a long wait for a sequence
            writes = await self._new_rows(inline, self._gateway.sequences, deadline, BUSY_MS)
        except LockNotAvailable:
            return None
        if writes is None or len(writes.steps) != 1 or bound.expect_rows not in (-1, inline.count):
            return None
        parts = writes.steps[0]
        entries = [(id, version) for _, id, version in self._gathered.entries]
        next(iter(parts.values())).append(plan_check(entries, self._gathered.absent))
        found = SingleRound(bound, with_grants(parts, self._gathered.grants), writes)
        checks = sorted(writes.checks, key=lambda check: check.timing == DEFERRED)
        return found if all(found.add_check(each) for each in checks) else None


class SingleRound:
    """Holds the `parts` with which one attempt runs and commits an INSERT of these `writes`, or else an UPDATE."""

    def __init__(self, bound: BoundStatement, parts: FragmentsByShard, writes: Writes | None) -> None:
        self.parts = parts
        self._bound = bound
        self._writes = writes
        self._checks: list[tuple[ConstraintCheck, list[tuple[str, int]]]] = []  # with the places of their fragments

    def add_check(self, check: ConstraintCheck) -> bool:
        """Adds the read of the parents, which follows the writes. Returns False if it needs another round."""
        key = check.constraint.detail
        if not isinstance(key, ForeignKeyDef) or set(key.parent_columns) != set(check.parent.table.primary_key):
            return False
        step = check.run()
        if step is None or step[1].index is not None:
            return False
        places = []
        for shard, fragments in step[1].parts.items():
            part = self.parts.setdefault(shard, [])
            places += [(shard, len(part) + at) for at in range(len(fragments))]
            part += fragments
        self._checks.append((step[0], places))
        return True

    @property
    def needs_votes(self) -> bool:
        """A shard must not commit by itself before the gateway has seen the parents."""
        return len(self.parts) > 1 or bool(self._checks)

    def accesses(self) -> list[tuple[int, Fragment]]:
        """Returns the writes and the reads of parents, each with its shard's number, for the statistics."""
        fragments = [(int(shard[1:]), each) for shard, part in self.parts.items() for each in part]
        return fragments[-1:] if self._writes is None else fragments

    def lock_timeout_ms(self, wanted_ms: int) -> int:
        """While one shard waits for a lock, the prepared ones block snapshot reads. Steps wait without doing that."""
        return min(wanted_ms or BUSY_MS, BUSY_MS) if self.needs_votes else wanted_ms

    def needs_steps(self, error: ErrorInfo) -> bool:
        """Returns whether the attempt's error is not the statement's."""
        if error.sqlstate == LockNotAvailable.sqlstate:
            return self.needs_votes
        return self._writes is None and error.sqlstate.startswith(_VALUE_ERRORS)

    def result(self, found: Rows) -> Result:
        """Raises ConstraintViolation if a parent is missing."""
        writes = self._writes
        if writes is None:
            returned = decoded(found[next(iter(self.parts))])[-1]
        else:
            returned = ShardRows(writes.returned, len(writes.added))
            for check, places in self._checks:
                parents = [row[1] for shard, at in places for row in decoded(found[shard])[at].rows]
                _verify_parents(check, parents, writes.added)
        self._bound.row_count = returned.row_count
        result, gathered = _as_result(self._bound, returned), self._bound.gathered
        if gathered is not None and gathered.session:
            result.effects = self._bound.effects
        return result


def _drawn_values(gathered: GatherStatement) -> list[Effect]:
    """Returns the last value that an inline INSERT has taken from each sequence, in the order of its draws."""
    plan, found = gathered.plan, list[Effect]()
    draws = plan.inline.draws if isinstance(plan.inline, InlineInsert) else []
    for at in list(dict.fromkeys(draws[::-1]))[::-1]:
        sequence, count = plan.sequences[at]
        found.append(
            Effect(
                NEXTVAL,
                str(sequence.first_id or sequence.id),
                str(after(sequence, gathered.drawn[at], count).last_value),
            )
        )
    return found


def _as_result(bound: BoundStatement, returned: ShardRows) -> Result:
    try:
        return merge(bound, {0: returned})
    except StoreError:
        raise
    except Exception as error:  # a value that triggers a bug must not crash the node
        raise internal_error(error) from error


def _verify_parents(check: ConstraintCheck, parents: list[bytes], children: list[rows.Row]) -> None:
    """If a parent is missing, the check asks for its children, which are among the new rows."""
    if (step := msgspec.structs.replace(check, found=parents).run()) is not None:
        try:
            msgspec.structs.replace(step[0], found=[rows.pack(children)]).run()
        except StoreError as error:
            error.info.statement = -1 if check.timing == DEFERRED else 0
            raise
        raise StoreError("the check of a foreign key has not ended; nothing happened")
