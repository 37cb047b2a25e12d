"""Carries out what code has done that changes the schema (docs/architecture/sql.md#functions-and-triggers).

PostgreSQL has run the code, and rolled it back. Its transaction now takes the steps of the recording
(nodes/postgres/routines/checkpoints.py). It replays the DDL as if the client had sent it, which so gets the same locks,
backfills and checks of privileges. In between, it writes the rows and the sequences that the run has changed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from itertools import groupby

import msgspec
from msgspec.structs import replace

from nodes.gateway.execution.access import NO_OP, across_splits
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.moving import find_rows
from nodes.gateway.execution.shard_reads import ShardReads, TableScan
from nodes.gateway.execution.supply_loop import evaluate
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.moving import ClearRows
from nodes.postgres.routines.changed_rows import PlanChanges, SearchChanged, WriteChanges, other_object
from nodes.postgres.routines.checkpoints import ChangedModes, ChangedSequence, ChangedTable, Recording, Step
from nodes.postgres.routines.replay import Replayed, ReplayFailure
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.interruptions import STOPPED
from nodes.sql.locks import Lock, LockMode
from nodes.sql.moving import Matches, RowSearch
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.run_state import RunState
from nodes.sql.schema import EntryKind
from txstore.errors import BadRequest, ConstraintViolation, NotSupported
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import NO_SEED, Statement

MAX_GRANTS = 100  # so many GRANT statements share one schema change
# No client can use such long names.
_SAVEPOINT = "replay".ljust(64)
_ROWS_SAVEPOINT = "replayed rows".ljust(64)
# These are bad data, violated constraints and pending checks, which the code's run could not see.
_UNSEEN_ERRORS = ("22", "23", "55006")
# These details of an error refer to the replayed statement, and would be wrong for the one that the client sent.
_OF_OWN_TEXT = ("position", STOPPED)


class Replayer:
    """Takes the steps that the code of `statement` has recorded, in the transaction `txn`.

    `change` makes one schema change of the statements that it gets.
    """

    def __init__(
        self,
        txn: SchemaTxn,
        change: Callable[[list[Statement]], Awaitable[object]],
        statement: Statement,
        recording: Recording,
        now_us: int,
        deadline: int,
    ) -> None:
        assert recording.statement is not None, "the gateway has completed the recording"
        self._txn = txn
        self._change = change
        self._access = txn.access
        self._gateway = txn.gateway
        self._host = txn.gateway.host
        self._recording = recording
        self._gathered = recording.statement
        self._now_us = now_us
        self._deadline = deadline
        # Each DDL statement inherits the settings of the client's, but nothing that concerns its text.
        self._plain = replace(statement, params=[], expect_rows=-1, page=None, may_spool=False, drawn=None, writes=True)
        self._plain.random_seed = NO_SEED
        self._plain.lock_timeout_ms = recording.lock_timeout_ms or statement.lock_timeout_ms
        self._plain.is_internal = self._plain.appends_timestamp = False
        self._running: Replayed | None = None
        self._effects: list[Effect] = []
        self._failed_checks: list[tuple[list[ConstraintCheck], ConstraintViolation]] = []

    async def run(self) -> list[Effect] | ReplayFailure:
        """Returns the effects for the session that the code's own run has left out.

        After an error, the transaction must go back to a savepoint. If a handler of the code may catch that error, it
        undoes the steps and returns it instead.
        """
        try:
            return await self._run()
        except StalePlan:
            raise table_changed() from None
        finally:
            self._gateway.spool.delete(self._recording.directory)

    async def _run(self) -> list[Effect] | ReplayFailure:
        access = self._access
        recording = self._recording
        access.session.lock_timeout_ms = self._plain.lock_timeout_ms
        await across_splits(self._host, self._keep_definitions)
        if not await self._take_sequences():
            return ReplayFailure()
        try:
            with access.atomic(_SAVEPOINT) if recording.may_be_caught else nullcontext():
                await self._take_steps()
        except (BadRequest, ConstraintViolation) as error:
            info = error.info
            info.detail = {key: value for key, value in info.detail.items() if key not in _OF_OWN_TEXT}
            if self._running is None or not info.sqlstate.startswith(_UNSEEN_ERRORS) or not recording.may_be_caught:
                raise
            detail = {key: value for key, value in info.detail.items() if isinstance(value, str)}
            return ReplayFailure(self._running.record, info.sqlstate, info.message, detail, recording.drawn)
        if recording.events:
            access.defer_events(recording.events, self._gathered)
        return [Effect(EffectKind.CHANGED_SCHEMA, "", None), *access.keep_effects(self._gathered, self._effects)]

    async def _keep_definitions(self) -> None:
        """Keeps others from changing the written tables, whose rules the run has applied. One shard is enough."""
        plan = self._gathered.plan
        if tables := [plan.tables[at].table for at in plan.written]:
            fragment = replace(NO_OP, tables=[(table.id, table.version) for table in tables])
            fragment.locks = [Lock(table.id, b"", LockMode.IS) for table in tables]
            await self._access.run({self._host.shards.names[0]: [fragment]}, self._deadline)

    async def _take_sequences(self) -> bool:
        """Locks the sequences that the run has altered. Returns whether nobody has drawn from them meanwhile."""
        sequences = self._txn.sequences
        are_unchanged = True
        for sequence, start in self._recording.sequence_starts:
            await self._txn.lock_sequence(sequence, NO_OP, self._deadline)
            are_unchanged &= start == await sequences.take(sequence, 0, self._deadline, 0)
        return are_unchanged

    async def _take_steps(self) -> None:
        for _, group in groupby(self._recording.steps, _batch_kind):
            steps = list(group)
            if isinstance(steps[0], Replayed):
                for batch in _batches([step for step in steps if isinstance(step, Replayed)]):
                    await self._run_ddl(batch)
            elif isinstance(steps[0], ChangedModes):
                for sql in [step.sql for step in steps if isinstance(step, ChangedModes)]:
                    await self._as_statement(partial(self._set_constraints, sql))
            else:
                await self._as_statement(partial(self._write, steps))
        if self._failed_checks:
            await self._as_statement(self._check_again)

    async def _as_statement(self, work: Callable[[], Awaitable[None]]) -> None:
        access = self._access
        await access.flush(self._deadline)
        running = across_splits(self._host, partial(access.as_statement, work, self._deadline))
        await access.with_verified_errors(running, self._deadline)

    async def _run_ddl(self, batch: list[Replayed]) -> None:
        self._running = batch[0]
        statements = list(map(self._statement_of, batch))
        planned = await self._gateway.statements.plan(
            statements, self._now_us, self._txn.user, self._deadline, 0, self._access.catalog
        )
        refuse_locks_on_system_tables([RunState(bound) for bound in planned], self._txn.user)
        if any(bound.kind != PlanKind.DDL for bound in planned):
            raise NotSupported(f"this command in a function or a DO block ({batch[0].sql:.200}): send it by itself")
        await self._change(statements)
        self._running = None

    async def _set_constraints(self, sql: str) -> None:
        """Replays a SET CONSTRAINTS. The run has fired its triggers."""
        (bound,) = await self._gateway.statements.plan(
            [replace(self._plain, sql=sql)], self._now_us, self._txn.user, self._deadline, 0, self._access.catalog
        )
        assert bound.constraints is not None, "only our own function writes that text"
        with self._access.atomic(_ROWS_SAVEPOINT):
            await self._new_reads().check(self._access.set_constraints(*bound.constraints))

    def _statement_of(self, step: Replayed) -> Statement:
        statement = replace(self._plain, sql=step.sql, context=step.context, times=step.times)
        if step.settings:
            session = msgspec.json.decode(statement.session or "{}") | {"settings": step.settings}
            statement.session = msgspec.json.encode(session).decode()
        return statement

    async def _write(self, steps: list[Step]) -> None:
        """Writes the changes between two DDL statements, and checks their constraints."""
        reads = self._new_reads()
        checks: list[ConstraintCheck] = []
        with self._access.atomic(_ROWS_SAVEPOINT):
            for step in steps:
                if isinstance(step, ChangedTable):
                    checks += await self._write_rows(reads, step)
                elif isinstance(step, ChangedSequence):
                    await self._set_sequence(step)
            due = self._access.defer(checks, self._gathered)
            try:
                await reads.check(due)
            except ConstraintViolation as error:
                self._failed_checks.append((due, error))

    async def _check_again(self) -> None:
        """Repeats the checks that have failed, because DDL may have run in the middle of a write, as in a row trigger.

        If a later statement has mended a violation, the run itself has raised its error.
        """
        for checks, error in self._failed_checks:
            try:
                await self._new_reads().check(checks)
            except StalePlan:  # no DDL can change a table in the middle of its write
                raise error from None

    def _new_reads(self) -> ShardReads:
        return ShardReads(self._gateway.statements, self._access, self._txn.user, self._deadline)

    async def _write_rows(self, reads: ShardReads, changed: ChangedTable) -> list[ConstraintCheck]:
        """Writes the changes of one table, and returns the checks that must follow."""
        layer = self._access.layer
        roles = self._recording.roles
        gathered: GatherStatement = await reads.compute(PlanChanges(self._gathered, changed, roles, layer))
        stored = gathered.plan.tables[0]
        context = ReadContext(0, self._host.shards, max_rows=self._host.constants.gather_rows)
        for_update = replace(context, writes=True)
        scan = TableScan(reads, RowSearch(for_update, stored), context.max_rows)
        while changed.is_replaced and not scan.is_done:
            if present := (await scan.next_page()).packed:
                cleared: GatherResult = await evaluate(reads, ClearRows(context, gathered, present, layer))
                await reads.write(cleared.steps)
        checks: list[ConstraintCheck] = []
        insertions: list[str] = []
        for file in changed.files:
            matches: list[Matches] = []
            if stored.table.has_hidden_key and not changed.is_replaced:
                matches = await find_rows(reads, await reads.compute(SearchChanged(for_update, stored, file)))
            seed = self._gateway.statements.seed()
            task = WriteChanges(context, gathered, changed, file, roles, matches, seed, layer)
            outcome: GatherResult = await evaluate(reads, task)
            await reads.write(outcome.steps)
            checks += outcome.checks
            insertions += outcome.change_files
        for file in insertions:
            await reads.write((await reads.read_file(file, GatherResult)).steps)
        return checks

    async def _set_sequence(self, changed: ChangedSequence) -> None:
        """Sets a sequence that the transaction has created or locked."""
        sequence = self._txn.catalog.table(changed.name)
        if sequence is None or sequence.kind != EntryKind.SEQUENCE or sequence.id not in self._access.sequences:
            raise other_object(changed.name)
        await self._txn.sequences.set(sequence, changed.state, None, self._deadline, 0)
        if changed.state.is_called:
            kind = EffectKind.NEXTVAL if changed.is_last else EffectKind.SETVAL
            self._effects.append(Effect(kind, str(sequence.first_id or sequence.id), str(changed.state.last_value)))


def _batch_kind(step: Step) -> str:
    if isinstance(step, Replayed):
        return "ddl"
    return "modes" if isinstance(step, ChangedModes) else "writes"


def _batches(steps: list[Replayed]) -> list[list[Replayed]]:
    """Groups neighbouring GRANTs with the same context, and leaves every other step alone in its batch.

    Code that copies privileges has dozens of GRANTs for each table.
    """
    batches: list[list[Replayed]] = []
    for step in steps:
        last = batches[-1] if batches else []
        if 0 < len(last) < MAX_GRANTS and last[0].context == step.context and _is_grant(last[0]) and _is_grant(step):
            last.append(step)
        else:
            batches.append([step])
    return batches


def _is_grant(step: Replayed) -> bool:
    return step.sql[:5].lower() == "grant"
