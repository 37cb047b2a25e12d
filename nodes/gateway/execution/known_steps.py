"""Runs a known statement within a READ COMMITTED transaction: a single write, or a read of the transaction's own rows.

A statement is *known* if a session has sent its text before, so that its plan is ready (known_statements.py).
`InteractiveTxn.run_known` starts the run.

*Invariant*: a run either has its whole result, or *declines*. It has then undone its writes and released its locks, and
the caller runs the statement in the general way, which restarts it or reports its error.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

from nodes.core.limits import bytes_of
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.inline_plans import finished_run
from nodes.gateway.execution.known_statements import KnownStatement
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import decoded, try_inline
from nodes.sql.fragments import ShardRows
from nodes.sql.gather.reads import ReadContext
from nodes.sql.inline.evaluation import NeedsPostgres
from nodes.sql.plan import BoundStatement, GatherStatement, PlanKind
from nodes.sql.sequences import after, distance
from nodes.sql.values.text_format import written_rows
from txstore.protocol.requests import Value


class StepRun:
    """One run of a known statement in a transaction.

    Afterwards `rows` has its rows as texts, or is None if it has declined.
    """

    def __init__(self, gateway: Services, user: int, known: KnownStatement, bound: BoundStatement, sql: str) -> None:
        self.known = known
        self.bound = bound
        self.sql = sql
        self.rows: list[list[Value]] | None = None
        self._gateway = gateway
        self._user = user

    async def run(self, access: LockingAccess, deadline: int) -> None:
        """Runs the statement as steps of `access`, until the tick `deadline`."""
        bound = self.bound
        searches = bound.kind != PlanKind.INSERT and not bound.reads_only  # it searches as in `Search.BY_KEY`
        access.allows_buffering = True
        access.session.lock_timeout_ms = 0
        has_succeeded = await access.try_statement(self._evaluate(access, deadline), probes=searches)
        self.known.declined = 0 if has_succeeded else self.known.declined + 1
        # Under READ COMMITTED, a search that has found no row keeps no lock either.
        if not has_succeeded or (searches and not bound.outcome.row_count):
            await access.release_statement(deadline)
        if not has_succeeded and bound.gathered is not None:
            await self._give_back(bound.gathered)

    async def _evaluate(self, access: LockingAccess, deadline: int) -> None:
        """Runs the only fragment or the inline plan, and sets `rows`. Any StoreError makes the run decline."""
        bound = self.bound
        if bound.gathered is None:
            ((number, fragment),) = bound.fragments.items()
            shard = f"s{number}"
            result = decoded((await access.run_on_latest({shard: [fragment]}, deadline))[shard])[0]
        else:
            result = await self._run_inline_plan(access, bound.gathered, deadline)
        bound.outcome.row_count = result.row_count
        bound.outcome.rows_read = result.scanned
        self.rows = try_inline(bytes_of(result), partial(written_rows, result.rows, self.known.writers))
        if self.rows is None:
            raise NeedsPostgres("the event loop cannot encode its rows")

    async def _run_inline_plan(self, access: LockingAccess, gathered: GatherStatement, deadline: int) -> ShardRows:
        """Runs the inline plan, and the checks of constraints that are due."""
        gateway = self._gateway
        reads = ShardReads(gateway.statements, access, self._user, deadline)
        reads.rely_on_plan(self.bound)
        context = ReadContext(0, gateway.host.shards, max_rows=gateway.host.constants.gather_rows)
        sequences = [sequence.id for sequence, _ in gathered.plan.sequences]
        with gateway.sequences.inherit_priority(sequences, access) if sequences else nullcontext():
            run = await finished_run(gateway, reads, context, self.bound, gathered)
        if run is None:
            raise NeedsPostgres("its inline plan has fallen back")
        await reads.validate_plan()
        if run.checks and (due := access.defer(run.checks, gathered)):
            await reads.check(due)
        reads.record()
        return ShardRows(run.result, run.row_count, reads.row_count)

    async def _give_back(self, gathered: GatherStatement) -> None:
        """Returns the values that the run has drawn to their sequences.

        The general way draws again, and an error should use up no more values than in PostgreSQL.
        """
        for (sequence, count), start in zip(gathered.plan.sequences, gathered.drawn, strict=False):
            taken = after(sequence, start, count)
            if distance(sequence, start, taken) == count:  # a sequence that has hit its limit has given out fewer
                await self._gateway.sequences.give_back(sequence, taken, count)
