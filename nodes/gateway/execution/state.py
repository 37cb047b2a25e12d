"""Holds what one execution of a gathered statement keeps over all its evaluations, and ends that execution.

Tables and scans are identified by their positions in the `GatherPlan`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec

from nodes.gateway.execution.effects import extended
from nodes.gateway.execution.row_marks import RowMarks
from nodes.gateway.execution.sequences import SequenceRanges
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import EarlierReads, ShardReads
from nodes.gateway.failures.restarts import may_pass, reason_of
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.run_state import RunState
from nodes.sql.schema import SequenceState
from txstore.errors import BadRequest, ConstraintViolation, ExpectationFailed, StoreError
from txstore.protocol.requests import Result


class Execution:
    """One execution of a gathered statement, whose rounds go through `reads`. A restart makes a new one.

    `number` is the statement's place in its request, and `catalog_ts` is as in `StatementProcessor.plan`.
    """

    def __init__(
        self,
        gateway: Services,
        reads: ShardReads,
        number: int,
        state: RunState,
        gathered: GatherStatement,
        catalog_ts: int,
    ) -> None:
        self.gateway = gateway
        self.reads = reads
        self.state = state
        self.bound = state.bound
        self.gathered = gathered
        self.catalog_ts = catalog_ts
        self.plan = gathered.plan  # with what this execution has added, such as the keys of a union of searches
        max_rows = gateway.host.constants.gather_rows if gathered.page is None else 0
        self.context = ReadContext(number, gateway.host.shards, max_rows=max_rows)
        self.ranges: SequenceRanges | None = None  # the values of sequences that the next run may use
        self.pending_setval: tuple[SequenceRanges, list[SequenceState | None]] | None = None  # see `_with_setval`
        self.spools: list[str] = []  # the directories that may hold the later pages of a large result
        self.checks: list[ConstraintCheck] = []  # the checks of constraints, which follow the writes
        self.inline_result: Result | None = None  # if the event loop has evaluated it
        if reads.access.takes_locks and reads.log is None:
            reads.earlier = EarlierReads()
        self.marks = RowMarks(reads)
        if reads.searches is not None or self.plan.resolves_conflicts:
            self.marks.note(self.plan)

    async def complete(self, evaluate: Callable[[Execution], Awaitable[GatherResult]]) -> Result | msgspec.Raw:
        """Lets `evaluate` run the statement and write its changes. Then it verifies the plan, the constraints and the
        expected number of rows, and returns the Result, which is encoded if a worker has made it.

        Raises StalePlan, IndexUnusable if the shards should run the statement themselves, or the error for the client.
        """
        try:
            outcome = await self._with_setval(evaluate)
            result = outcome.result if self.inline_result is None else self.inline_result
            access = self.reads.access
            if outcome.effects and not self.bound.is_explained:
                for_session = access.keep_effects(self.gathered, outcome.effects)
                if self.gathered.session:
                    result = extended(result, [], for_session)
            if outcome.spooled_pages and not self.bound.is_carried_out:  # EXPLAIN shows no rows
                access.keep_spool(self.spools[-1])
                self.gateway.spool.keep(self.spools.pop(), self.reads.user, outcome.spooled_pages)
            return result
        finally:
            for directory in self.spools:
                self.gateway.spool.delete(directory)

    async def _with_setval(self, evaluate: Callable[[Execution], Awaitable[GatherResult]]) -> GatherResult:
        """Works like `_verified`, and then stores what setval has done, unless the statement may run again.

        Nothing undoes setval, and a second one would hand out again the values that others have drawn in between. So it
        follows the writes, the checks and the comparison with the snapshot, each of which may cause a restart.
        """
        try:
            outcome = await self._verified(evaluate)
        except StoreError as error:
            if reason_of(error) is not None or may_pass(error):
                raise
            failure = error
        else:
            await self._store_setval(None)
            return outcome
        await self._store_setval(failure)
        raise failure

    async def _store_setval(self, failure: StoreError | None) -> None:
        if self.pending_setval is None:
            return
        ranges, ends = self.pending_setval
        if (searches := self.reads.snapshot_searches) is not None:
            await searches.settle(self.gateway.reads, self.reads.user, self.reads.deadline, failure)
        with self.inherit_priority():
            await ranges.store_setval(ends)

    async def _verified(self, evaluate: Callable[[Execution], Awaitable[GatherResult]]) -> GatherResult:
        bound = self.bound
        failure: StoreError | None = None
        try:
            with self.inherit_priority():
                outcome = await evaluate(self)
        except (BadRequest, ConstraintViolation) as error:
            failure = error
            outcome = GatherResult(error=error.info)
        await self.reads.validate_plan()  # an outdated plan may also have caused the error
        if outcome.error is not None:
            raise failure or StoreError.of(outcome.error)
        if due := self.reads.access.defer(self.checks, self.gathered):
            await self.reads.check(due)
        self.state.row_count = outcome.row_count
        has_wrong_count = bound.expect_rows >= 0 and bound.expect_rows != outcome.row_count
        if has_wrong_count and not bound.is_explained:
            raise ExpectationFailed.of_rows(bound.expect_rows, outcome.row_count)
        return outcome

    async def write(self, outcome: GatherResult) -> None:
        """Sends the steps that write an evaluation's changes, also from temporary files, and keeps their checks."""
        self.checks += await self.reads.write(outcome.steps, outcome.checks)
        for name in outcome.change_files:
            await self.write(await self.reads.read_file(name, GatherResult))

    def amend(self, **changes: Any) -> None:
        """Changes these fields of `gathered` for the rest of this execution."""
        self.gathered = msgspec.structs.replace(self.gathered, **changes)

    def amend_for_restarts(self, **changes: Any) -> None:
        """Changes these fields for this execution, and for all later ones of the statement."""
        self.amend(**changes)
        self.state.amend(**changes)

    def fix_seed(self, fresh: bytes) -> None:
        """Fills in the empty parts of the statement's random seed. A restart then gets the same random values."""
        seed = self.gathered.random_seed.completed(fresh.hex())
        if seed != self.gathered.random_seed:
            self.amend_for_restarts(random_seed=seed)

    def allow_files(self) -> None:
        """Prepares for runs that may use temporary files.

        From now on, the number of rows in memory has a limit even for one page of a result.
        """
        self.fix_seed(self.gateway.statements.seed())
        self.amend(page=None)
        self.context = msgspec.structs.replace(self.context, max_rows=self.gateway.host.constants.gather_rows)

    def inherit_priority(self) -> AbstractContextManager[None]:
        """Returns a context in which the statement's sequences have the priority of its transaction (sequences.py)."""
        ids = [sequence.id for sequence, _ in self.plan.sequences]
        if not ids or (writer := self.reads.access.writer) is None:
            return nullcontext()
        return self.gateway.sequences.inherit_priority(ids, writer)

    async def sequence_ranges(self) -> SequenceRanges:
        """Returns the values of sequences for the evaluation, and takes them if this is the first call.

        An evaluation that was given up leaves its values to the next one.
        """
        if self.ranges is not None:
            return self.ranges
        reads = self.reads
        sequences = self.gateway.sequences.source_for(reads.access)
        self.ranges = ranges = SequenceRanges(sequences, self.gathered, reads.deadline, self.bound.is_explained)
        if self.plan.runs_code:
            ranges.vary_starts(self.gateway.host.rng.random())
        await ranges.begin(reads if self.catalog_ts else None, self.context)
        return ranges
