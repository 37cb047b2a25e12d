"""Runs the statements of a request one after the other, on a snapshot or as steps of a transaction.

A statement is *direct* if the shards can run it themselves, so that the gateway only merges their rows. Any other one
is usually *gathered*: PostgreSQL evaluates it over rows from the shards (gathering.py, code.py). `Executor` has three
kinds of entry points:

- `run` runs planned statements once, through any kind of access (access.py).
- `run_with_locks` runs them in a transaction. It chooses how they find their rows (isolation.py), and restarts them.
- `check` and `check_and_prepare` do what must precede the commit: deferred triggers, constraints and conditions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from itertools import groupby
from typing import TypeVar

import msgspec

from nodes.core.limits import MAX_BYTES
from nodes.core.txn.gateway.session import SessionState
from nodes.core.txn.messages import is_concurrent_update
from nodes.gateway.dispatch.reads import ReadMode
from nodes.gateway.execution import explain, isolation
from nodes.gateway.execution.access import (
    LockingAccess,
    PreparingAccess,
    ShardAccess,
    SnapshotAccess,
    TxnSnapshotAccess,
    across_splits,
)
from nodes.gateway.execution.code import CodeRunner
from nodes.gateway.execution.effects import (
    add_sequence_effects,
    emptying_statements,
    extended,
    has_last_writes,
    notifying_statements,
)
from nodes.gateway.execution.gathering import run_gathered
from nodes.gateway.execution.index_aggregates import aggregate_behind_index
from nodes.gateway.execution.isolation import Search, SnapshotSearch
from nodes.gateway.execution.moving import clear_rows, move_rows, set_sequences
from nodes.gateway.execution.read_log import ReadLog
from nodes.gateway.execution.restoring import restore_rows
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import OUT_OF_MEMORY, IndexUnusable, ShardReads
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.statements import Rows, parts_of
from nodes.gateway.execution.undoing import judge_undo, undo_rows
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.gateway.failures.restarts import Reason, Restart, as_writes, in_pages, with_restarts
from nodes.postgres.execution.evaluation import GatherResult
from nodes.postgres.routines.replay import Replayed
from nodes.sql.databases import next_markers, require_database
from nodes.sql.interruptions import SelectWrites, stopped_statement
from nodes.sql.plan import CLOCKS, Aggregation, BoundStatement, GatherPlan, GatherStatement, MergePlan, PlanKind
from nodes.workers.tasks import results_too_large
from txstore.errors import Conflict, LockLost, NotSupported, SnapshotTooOld, StoreError, TooLarge
from txstore.protocol.effects import Effect
from txstore.protocol.requests import Isolation, Result, Results, Statement
from txstore.protocol.workload import EvaluatedBy

_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode  # splits an encoded list without decoding its items

_TRIGGERS_SAVEPOINT = "triggers".ljust(64)  # no client can use so long a name
_KEYS_SAVEPOINT = "keys".ljust(64)
MAX_FIRED_NOTICES = 1_000  # further notices of deferred triggers are dropped
_MAINTENANCE: dict[PlanKind, Callable[[Execution], Awaitable[GatherResult]]] = {
    PlanKind.RESTORE: restore_rows,
    PlanKind.JUDGE_UNDO: judge_undo,
    PlanKind.UNDO: undo_rows,
    PlanKind.MOVE_ROWS: move_rows,
    PlanKind.CLEAR_ROWS: clear_rows,
    PlanKind.SET_SEQUENCES: set_sequences,
}

T = TypeVar("T")
Replay = Callable[[Statement, list[Replayed], int, int], Awaitable[list[Effect]]]  # see replay.py


class _LockingRun:
    """Holds what changes between the runs of statements under locks. `bound_statements` is empty until they are
    planned."""

    def __init__(
        self, access: LockingAccess, statements: list[Statement], bound_statements: list[BoundStatement] | None
    ) -> None:
        self.access = access
        self.statements = statements
        self.bound_statements = bound_statements or []
        self.search = Search.UNDER_LOCKS  # how the current run finds its rows
        self.abandoned: list[Search] = []  # the ways that have failed

    def may_use_pages(self, failure: Exception) -> bool:
        """Returns whether the statements should run again as gathered ones, page by page, after a TOO_LARGE.

        A Restart with that reason asks for it. A StoreError leads to it only if pages can help, and the transaction is
        still alive.
        """
        if not isinstance(failure, StoreError):
            return True
        return (
            needs_pages(failure, self.statements, self.bound_statements)
            and self.access.session.state != SessionState.DONE
        )


class Executor:
    """Runs statements through one `access` to the shards, for `user` and until the tick `deadline`.

    `catalog_ts` is as in `StatementProcessor.plan`.
    """

    def __init__(self, gateway: Services, access: ShardAccess, user: int, deadline: int, catalog_ts: int = 0) -> None:
        self._gateway = gateway
        self._access = access
        self._user = user
        self._deadline = deadline
        self._catalog_ts = catalog_ts
        self._searches: TxnSnapshotAccess | None = None  # while it searches IN_SNAPSHOT
        self._running: Statement | None = None  # deferred triggers see its session
        self._may_replay = False  # whether code may change the schema
        self._recorded: list[Replayed] = []  # the statements to replay if it has done so (replay.py)

    async def run(self, bound_statements: list[BoundStatement]) -> Results:
        """Returns one result for each statement. Raises StalePlan or a StoreError."""
        if all(bound.is_direct for bound in bound_statements):
            return await self._direct(bound_statements)
        if isinstance(self._access, SnapshotAccess):
            self._access.mode = ReadMode.MULTI_ROUND
        # If the batch runs again, its later statements must not reuse the values that they have drawn before, because
        # an earlier statement may call setval.
        for later in bound_statements[1:]:
            if later.gathered is not None:
                later.gathered.drawn = []
        results: list[Result | msgspec.Raw] = []
        size = 0
        # Neighbouring direct statements share a round. Every other statement runs alone.
        for is_direct, batch in groupby(bound_statements, lambda bound: bound.is_direct):
            for group in [list(batch)] if is_direct else [[bound] for bound in batch]:
                number = len(results)
                try:
                    group_results = await (self._direct(group) if is_direct else self._indirect(number, group[0]))
                except StoreError as error:
                    error.info.statement = error.info.statement if len(group) > 1 else number
                    add_sequence_effects(error, bound_statements)
                    raise
                results += _split(group_results) if isinstance(group_results, msgspec.Raw) else group_results
                size += (
                    sum(len(msgspec.msgpack.encode(result)) for result in results[number:])
                    if len(bound_statements) > 1
                    else 0
                )
                if size > MAX_BYTES:
                    raise results_too_large()
        return results

    async def _direct(self, bound_statements: list[BoundStatement]) -> Results:
        """Runs direct statements in one round, and merges their rows."""
        return await self._gateway.statements.merge(
            bound_statements, await self._on_shards(bound_statements), self._user, self._deadline
        )

    async def _on_shards(self, bound_statements: list[BoundStatement]) -> Rows:
        """Runs the statements' fragments, and returns the shards' rows. It tells the table cache of a single SELECT."""
        rows = await self._access.run(parts_of(bound_statements), self._deadline)
        if len(bound_statements) == 1 and isinstance(self._access, SnapshotAccess) and self._access.can_restart:
            self._gateway.table_cache.record_pushdown(bound_statements[0], rows, self._user)
        return rows

    async def _indirect(self, number: int, bound: BoundStatement) -> Results:
        """Runs a statement that is not direct: a description, SET CONSTRAINTS, a gathered statement or EXPLAIN.

        `number` is its place in the request.
        """
        if bound.description is not None:
            return [Result(list(bound.columns), description=bound.description)]
        gathered = bound.gathered
        access = self._access
        reads = ShardReads(self._gateway.statements, access, self._user, self._deadline)
        reads.rely_on_plan(bound)
        reads.searches = self._searches
        reads.log = ReadLog() if bound.is_explained else None
        if bound.constraints is not None and isinstance(access, LockingAccess):
            due = access.set_constraints(*bound.constraints)
            fired = await self._fire_triggers(access, is_commit=False)
            await reads.check(due)
            return [fired]
        if gathered is not None and bound.fragments and gathered.plan.aggregation is not Aggregation.NONE:
            with suppress(SnapshotTooOld):  # an index may be younger than the snapshot
                if (results := await aggregate_behind_index(self._gateway, reads, number, bound)) is not None:
                    return results
        if gathered is not None:
            # If its index is of no use, the statement's fragments run below, as those of a direct one.
            with suppress(IndexUnusable):
                result = await self._gathered(reads, number, bound, gathered)
                reads.record(bound.is_further_part)
                bound.rows_read = reads.row_count
                return [await explain.gathered(self._gateway, reads, bound, result) if bound.is_explained else result]
            bound.evaluator = EvaluatedBy.SHARDS
            self._gateway.statistics.record_access(bound.fragments.items())
            for fragment in list(bound.fragments.values())[:1]:
                self._gateway.statistics.tables.record_fragment(fragment, 0)
        bound.rows_by_table = None  # the shards run it, so all rows are of its only table
        bound.matches_by_table = None
        if bound.is_explained:
            return [await explain.direct(self._gateway, reads, bound, self._on_shards)]
        return await self._direct([bound]) if bound.fragments else [Result()]

    async def _gathered(
        self, reads: ShardReads, number: int, bound: BoundStatement, gathered: GatherStatement
    ) -> msgspec.Raw:
        """Runs a gathered statement in the way of its kind, and returns its encoded Result."""
        bound.evaluator = EvaluatedBy.POSTGRES  # unless its inline plan succeeds
        execution = Execution(self._gateway, reads, number, bound, gathered, self._catalog_ts)
        if not gathered.plan.runs_code:
            return await execution.complete(_MAINTENANCE.get(bound.kind, run_gathered))
        code = CodeRunner(execution, [])
        result = await code.run()
        if code.replay and not self._may_replay:
            raise NotSupported("code that changes the schema beside other statements: send it alone")
        self._recorded = code.replay
        return result

    async def _fire_triggers(self, access: LockingAccess, is_commit: bool) -> Result:
        """Fires the deferred triggers that are due, and those that they add. Returns their notices and effects."""
        fired = Result()
        with access.atomic(_TRIGGERS_SAVEPOINT) if access.events else nullcontext():
            while (due := access.take_events(is_commit)) is not None:
                # The events fire as an empty statement with code, in the context of the last one that deferred some.
                last = due.statement
                plan = GatherPlan("", [], times=last.plan.times, context=last.plan.context, runs_code=True)
                gathered = GatherStatement(
                    plan, last.values[-CLOCKS:], [], session=last.session, statement_us=last.statement_us
                )
                if (running := self._running) is not None and running.session:
                    gathered.session = running.session
                    plan.times = running.times
                    path = running.context.search_path
                    temp_schema = running.context.temp_schema
                    plan.context = msgspec.structs.replace(plan.context, search_path=path, temp_schema=temp_schema)
                reads = ShardReads(self._gateway.statements, access, self._user, self._deadline)
                reads.searches = self._searches
                # The triggers of a temporary table may write to a database that a move has closed meanwhile.
                reads.absent = next_markers(require_database(self._gateway.catalog.table, plan.context.database))
                execution = Execution(
                    self._gateway, reads, 0, BoundStatement(PlanKind.CALL, {}, MergePlan(), (), -1), gathered, 0
                )
                result = msgspec.msgpack.decode(await CodeRunner(execution, due.events).run(), type=Result)
                fired.notices = (fired.notices + result.notices)[:MAX_FIRED_NOTICES]
                fired.effects += result.effects
        return fired

    async def _fire_all_triggers(self, access: LockingAccess) -> Result:
        """Fires all deferred triggers. Below SERIALIZABLE they search a snapshot, and lock ranges if that fails."""
        fire = partial(self._fire_triggers, access, True)
        if self._running is not None and self._running.isolation is not Isolation.SERIALIZABLE:
            try:
                return await self._in_snapshot(access, fire, has_several_queries=True)
            except Restart as restart:
                if restart.reason is not Reason.SEARCH_ABANDONED:
                    raise
            await access.release_statement(self._deadline)
        return await access.with_verified_errors(fire(), self._deadline)

    async def _fire_at_commit(self, access: LockingAccess) -> Result:
        """Fires all deferred triggers as one statement, and again after a deadlock or a split."""
        fire = partial(self._fire_all_triggers, access)
        try:
            return await across_splits(self._gateway.host, partial(access.as_statement, fire, self._deadline))
        except StalePlan:
            raise table_changed() from None

    async def run_with_locks(
        self,
        statements: list[Statement],
        now_us: int,
        on_planned: Callable[[list[BoundStatement]], None],
        bound_statements: list[BoundStatement] | None = None,
        replay: Replay | None = None,
    ) -> Results:
        """Runs statements in a transaction, and plans them again if a table has changed or a write needs pages.

        `now_us` is the time that now() shows. `on_planned` gets each plan before it runs. `bound_statements` is the
        first one, if the caller has it. Without `replay`, code may not change the schema. Raises the StoreError for the
        client.
        """
        access = self._access
        assert isinstance(access, LockingAccess), "only steps can be undone"
        access.session.lock_timeout_ms = statements[0].lock_timeout_ms
        access.note_context(statements[0].context)
        self._running = statements[0]
        self._may_replay = replay is not None and len(statements) == 1
        work = partial(self._plan_and_run, access, statements, now_us, on_planned, bound_statements)
        try:
            if statements[0].fires_triggers:
                return [await self._fire_at_commit(access)]
            results = await access.as_statement(work, self._deadline)
        except NotSupported as error:
            failure = error
        else:
            if replay is not None and self._recorded:
                effects = await replay(statements[0], self._recorded, now_us, self._deadline)
                return [extended(results[0], [], effects if statements[0].session else [])]
            return results
        # The session may now wait for an advisory lock, whose holder may need the rows that this statement has locked.
        if stopped_statement(failure.info) is not None:
            await access.release_statement(self._deadline)
        raise failure

    async def _plan_and_run(
        self,
        access: LockingAccess,
        statements: list[Statement],
        now_us: int,
        on_planned: Callable[[list[BoundStatement]], None],
        bound_statements: list[BoundStatement] | None,
    ) -> Results:
        run = _LockingRun(access, statements, bound_statements)
        return await with_restarts(
            partial(self._run_once, run, now_us, on_planned), partial(self._prepare_restart, run)
        )

    async def _run_once(
        self, run: _LockingRun, now_us: int, on_planned: Callable[[list[BoundStatement]], None]
    ) -> Results:
        """Plans the statements if necessary, chooses how they find their rows, and runs them."""
        access = run.access
        if not run.bound_statements:
            planner = self._gateway.statements
            run.bound_statements = await planner.plan(
                run.statements, now_us, self._user, self._deadline, 0, access.catalog
            )
        bound_statements = run.bound_statements
        on_planned(bound_statements)
        self._recorded = []
        if explain.adapt_to_isolation(run.statements[0], bound_statements[0]):
            raise Restart(Reason.TOO_LARGE)
        run.search = isolation.choose_search(run.statements[0].isolation, bound_statements, run.abandoned)
        if run.search is Search.UNDER_LOCKS:
            return await self._under_locks(access, bound_statements)
        if all(map(isolation.is_plain_query, bound_statements)):
            return await self._query(access, bound_statements)
        if run.search is Search.BY_KEY:
            return await self._by_key(access, bound_statements[0])
        # Only a gathered plan can search a snapshot, and the restart in pages makes one.
        if not run.statements[0].in_pages and any(map(_lacks_gathered_plan, bound_statements)):
            raise Restart(Reason.TOO_LARGE)
        return await self._search_snapshot(access, bound_statements)

    async def _prepare_restart(self, run: _LockingRun, reason: Reason, failure: Exception) -> bool:
        """Makes the next run ready, and returns whether there should be one (see `with_restarts`)."""
        if isinstance(failure, StalePlan):
            if failure.version >= 0:
                await self._gateway.statements.catch_up(failure.version, self._deadline)
        elif isinstance(failure, SelectWrites):
            run.statements = as_writes(run.statements, failure)
        elif reason is Reason.SEARCH_ABANDONED:
            run.abandoned.append(run.search)
            await run.access.release_statement(self._deadline)
        elif reason is Reason.TOO_LARGE and run.may_use_pages(failure):
            run.statements = in_pages(run.statements)
        else:
            return False
        run.bound_statements = []
        return True

    async def _under_locks(self, access: LockingAccess, bound_statements: list[BoundStatement]) -> Results:
        """Runs the statements so that they lock all that they search. If one fails, all their steps are undone."""
        if all(bound.is_direct for bound in bound_statements):  # a single step that fails undoes itself
            return await self._direct(bound_statements)
        for bound in bound_statements if access.repeatable_ts else ():
            if bound.gathered is not None:
                bound.gathered = isolation.without_index_only_reads(bound.gathered)
        with access.atomic():
            return await access.with_verified_errors(self.run(bound_statements), self._deadline)

    async def _by_key(self, access: LockingAccess, bound: BoundStatement) -> Results:
        """Runs a statement that names the keys of its rows, and keeps only the locks of rows that it uses.

        Take `UPDATE … WHERE id IN (1, 2) AND …`, which locks both keys before it sees the rows. If it changes both, it
        is done. If it changes none, it releases its locks. If it changes only one, it raises Restart, so that the next
        run searches a snapshot, and locks only that row.
        """
        key_count = isolation.named_keys(bound)
        access.session.probes = True
        try:
            with access.atomic(_KEYS_SAVEPOINT) if key_count > 1 else nullcontext():
                results = await self._under_locks(access, [bound])
                if 0 < bound.row_count < key_count:
                    raise Restart(Reason.SEARCH_ABANDONED)
        except Conflict as error:
            if is_concurrent_update(error.info):  # the snapshot may lack that row, or have one that does not match
                raise Restart(Reason.SEARCH_ABANDONED) from None
            raise
        finally:
            access.session.probes = False
        if key_count and not bound.row_count:
            await access.release_statement(self._deadline)
        return results

    async def _search_snapshot(self, access: LockingAccess, bound_statements: list[BoundStatement]) -> Results:
        """Runs statements that find their rows in a snapshot, and lock only those that they change or choose."""
        has_several_queries = len(bound_statements) > 1 or bound_statements[0].constraints is not None
        for bound in bound_statements:
            if (gathered := bound.gathered) is not None:
                bound.fragments = {}  # they would lock what they search
                has_several_queries |= gathered.plan.runs_code
                # The seed is fixed here, so that a run in a new snapshot gets the same random values.
                gathered.random_seed = gathered.random_seed.completed(self._gateway.statements.seed().hex())
        return await self._in_snapshot(
            access, partial(self._run_with_same_values, bound_statements), has_several_queries
        )

    async def _run_with_same_values(self, bound_statements: list[BoundStatement]) -> Results:
        """Works like `run`, but code that runs again in a new snapshot takes the values of sequences that it has
        already drawn under its locks.
        """
        first = bound_statements[0]
        if first.drawn and first.gathered is not None and len(bound_statements) == 1:
            first.gathered.unused = first.drawn
        return await self.run(bound_statements)

    async def _in_snapshot(
        self, access: LockingAccess, work: Callable[[], Awaitable[T]], has_several_queries: bool
    ) -> T:
        """Runs `work` with its searches in a snapshot, and again in a newer one if `SnapshotSearch` decides so."""
        search = SnapshotSearch(self._gateway.reads, access, self._user, self._deadline)
        running = search.run(partial(self._searching_in, work), has_several_queries)
        return await access.with_verified_errors(running, self._deadline)

    async def _searching_in(self, work: Callable[[], Awaitable[T]], searches: TxnSnapshotAccess) -> T:
        self._searches = searches
        try:
            return await work()
        finally:
            self._searches = None

    async def _query(self, locking: LockingAccess, bound_statements: list[BoundStatement]) -> Results:
        """Runs plain queries in a transaction below SERIALIZABLE, without new locks.

        A query that can meet no write of its transaction is an ordinary read, and may use the cached tables.
        """
        if all(
            bound.is_direct and all(map(locking.own_rows.cover, bound.fragments.values())) for bound in bound_statements
        ):
            return await self._direct(
                bound_statements
            )  # its own rows are the same in every snapshot, and need no new lock
        snapshot = SnapshotSearch(self._gateway.reads, locking, self._user, self._deadline).begin()
        access: ShardAccess = snapshot
        if any(map(locking.has_written_for, bound_statements)):
            access = TxnSnapshotAccess(snapshot, locking)
        elif not snapshot.ts:
            snapshot.is_single_statement = len(bound_statements) == 1
            snapshot.mode = ReadMode.LATEST
        try:
            return await Executor(self._gateway, access, self._user, self._deadline).run(bound_statements)
        finally:
            locking.snapshot = None

    async def check_and_prepare(self, conditions: list[Statement], now_us: int) -> None:
        """Works like `check`, but first tries to save a round: the reads of the deferred checks travel with the
        prepare.

        If that step meets a lock or a problem, it is taken back. The checks then run again in ordinary steps, which can
        wait and report errors (docs/architecture/transactions.md#interactive-transactions).
        """
        access = self._access
        assert isinstance(access, LockingAccess), "only writes are checked"
        preparing = PreparingAccess(access)
        reads = ShardReads(self._gateway.statements, preparing, self._user, self._deadline)
        only_checks = not conditions and not has_last_writes(self._gateway, access)
        with suppress(Restart, StalePlan, StoreError):
            if only_checks and await reads.pass_in_one_round(access.without_own_parents(access.deferred)):
                # If the checks have needed no round, the buffered index entries still travel with the prepare.
                if access.buffered and not preparing.has_run:
                    await preparing.run({}, self._deadline)
                return
        if preparing.has_run:
            await access.unprepare(self._deadline)
        await self.check(conditions, now_us)

    async def check(self, conditions: list[Statement], now_us: int) -> None:
        """Does all that must precede the commit, and raises a StoreError unless the transaction may commit.

        In this order, it writes the buffered index entries, fires the deferred triggers, checks the deferred
        constraints, makes the last writes (effects.py), and runs the `conditions`. A condition is a statement which
        verifies that the client still holds a named lock, whose name is its first parameter. If one fails, the error is
        LockLost.
        """
        access = self._access
        assert isinstance(access, LockingAccess), "only writes are checked"
        reads = ShardReads(self._gateway.statements, access, self._user, self._deadline)
        await access.flush(self._deadline)
        if access.events:
            fired = await self._fire_at_commit(access)
            access.notices = fired.notices
            access.fired_effects = fired.effects
        try:
            checking = partial(access.as_statement, partial(reads.check, access.deferred), self._deadline)
            await access.with_verified_errors(across_splits(self._gateway.host, checking), self._deadline)
        except StalePlan:  # the transaction's locks should have kept the tables from changing, so it cannot go on
            raise table_changed() from None
        notifying = await notifying_statements(self._gateway, access, self._deadline)
        for last_writes in filter(None, [emptying_statements(self._gateway, access), notifying]):
            await self.run_with_locks(last_writes, now_us, lambda bound_statements: None)
        try:
            if conditions:
                await self.run_with_locks(conditions, now_us, lambda bound_statements: None)
        except StoreError as error:
            failed = conditions[min(error.info.statement, len(conditions) - 1)]  # the error may be about none of them
            error.info.statement = -1
            lock_name = str(next(iter(failed.params), ""))
            raise LockLost.from_lease_check(error, lock_name) from None


def _lacks_gathered_plan(bound: BoundStatement) -> bool:
    return bound.gathered is None and isolation.has_pushed_search(bound)


def needs_pages(error: StoreError, statements: list[Statement], bound_statements: list[BoundStatement]) -> bool:
    """Returns whether the shards have refused a statement that may succeed if PostgreSQL runs it, page by page.

    That includes an UPDATE whose row is too large. In pages, it also empties the dropped columns, whose values still
    take room in the row.
    """
    has_search = any(
        bound.kind in (PlanKind.SELECT, PlanKind.UPDATE, PlanKind.DELETE) and bound.fragments
        for bound in bound_statements
    )
    is_too_large = error.info.sqlstate in (TooLarge.sqlstate, OUT_OF_MEMORY)
    return is_too_large and has_search and not all(statement.in_pages for statement in statements)
