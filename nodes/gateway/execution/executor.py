"""Shows the whole life of a statement: plan, choose an evaluator, supply what it lacks, restart.

Take this statement in a READ COMMITTED transaction, where `customer_id` has an index:

    UPDATE orders SET data = data || '{"paid": true}' WHERE customer_id = 7

1. *Plan.* A `StatementRun` has the plan from its session, if that knows the text (known_statements.py). Otherwise it
   has the text bound to a cached or a new one (statements.py). `StatementRun.run` then chooses a way to search. The
   statement names no primary key, so `Searcher` reads a snapshot, and locks only the changed rows (isolation.py).
2. *Choose.* There are three evaluators, and `Executor` takes the first that can run it:

   | evaluator | takes | see |
   |---|---|---|
   | the shards | one table, and no index or foreign key; the statement is *direct* | `run_direct` |
   | the event loop | small joins and writes with the same expressions | inline_plans.py |
   | PostgreSQL | all others, on rows that the gateway has *gathered* | gathering.py; with functions, code.py |

   Only PostgreSQL knows `||` on JSON. So the gateway reads the customer's orders through the index (scans.py).
3. *Supply.* A worker runs the text on these rows. Had the update changed a key, it would ask for the rows that refer to
   it, and run again with them (supply_loop.py). Its changes are then written by key, and checked (state.py).
4. *Restart.* Another transaction has changed one of the orders meanwhile, so its shard refuses the write. The steps are
   undone, and `StatementRun._restart_in_txn` lets the statement run again in a new snapshot, with the locks it has.

A `StatementRun` reaches the shards in one of these ways:

| called by | method | the shards |
|---|---|---|
| a transaction | `run` | run steps, as above |
| a one-shot request that only reads | `run_alone` | read its snapshot (request_snapshot.py) |
| any other one-shot request | `run_alone` | get a single round with the commit (single_round.py), or else steps |
| a session, for a known read | `read_at_once` | read the latest rows; after a failure, it goes on in another way |

See docs/architecture/sql.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from nodes.core.limits import MAX_BYTES
from nodes.gateway.catalog.private import PrivateCatalog
from nodes.gateway.dispatch.reads import ReadMode
from nodes.gateway.execution import explain, isolation
from nodes.gateway.execution.access import (
    LockingAccess,
    ShardAccess,
    SnapshotAccess,
    across_splits,
)
from nodes.gateway.execution.code import CodeRunner, needs_only_own_rows
from nodes.gateway.execution.deferred_triggers import fire_triggers
from nodes.gateway.execution.effects import (
    add_sequence_effects,
    extended,
)
from nodes.gateway.execution.gathering import Gathering, on_cached_tables
from nodes.gateway.execution.index_aggregates import aggregate_behind_index
from nodes.gateway.execution.inline_plans import as_result, as_single_round, run_inline_plan
from nodes.gateway.execution.isolation import Search, SnapshotSearch
from nodes.gateway.execution.moving import clear_rows, move_rows, set_sequences
from nodes.gateway.execution.read_log import ReadLog
from nodes.gateway.execution.request_snapshot import RequestSnapshot
from nodes.gateway.execution.restoring import restore_rows
from nodes.gateway.execution.row_set import may_use_cache
from nodes.gateway.execution.scans import add_unions
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import OUT_OF_MEMORY, IndexUnusable, ShardReads
from nodes.gateway.execution.single_round import SingleRound
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.statements import Rows, are_direct, merge_on_loop, parts_of
from nodes.gateway.execution.undoing import judge_undo, undo_rows
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.gateway.failures.restarts import (
    Reason,
    Restart,
    in_pages,
    mark_as_writes,
    may_pass,
    reason_of,
    with_restarts,
)
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.routines.checkpoints import Recording
from nodes.postgres.routines.replay import ReplayFailure
from nodes.sql.fragments import ShardRows
from nodes.sql.interruptions import SelectLocks, SelectWrites, stopped_statement
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import Aggregation
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.run_state import RunState
from nodes.sql.schema import OnCommit
from nodes.workers.tasks import results_too_large
from txstore.errors import NotSupported, SnapshotTooOld, StoreError, TooLarge
from txstore.protocol.effects import Effect
from txstore.protocol.requests import Isolation, Result, Results, Statement
from txstore.protocol.workload import EvaluatedBy

MAX_REPLAY_FAILURES = 100  # each one repeats the statement
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode  # splits an encoded list without decoding its items

_MAINTENANCE: dict[PlanKind, Callable[[Execution], Awaitable[GatherResult]]] = {
    PlanKind.RESTORE: restore_rows,
    PlanKind.JUDGE_UNDO: judge_undo,
    PlanKind.UNDO: undo_rows,
    PlanKind.MOVE_ROWS: move_rows,
    PlanKind.CLEAR_ROWS: clear_rows,
    PlanKind.SET_SEQUENCES: set_sequences,
}

T = TypeVar("T")
Commit = Callable[[SingleRound | None], Awaitable[T]]  # makes one attempt with that round, or in steps
OnPlanned = Callable[[list[RunState]], None]
Replay = Callable[[Statement, Recording, int, int], Awaitable[list[Effect] | ReplayFailure]]  # see replay.py


class StatementRun:
    """Takes the `statements` of one call from their texts to their results, for `user` and until the tick `deadline`.

    It owns their plans, of which `states` has the latest, and their restarts. `reads_latest` is as in
    `StatementProcessor.plan`. The coroutines raise the StoreError for the client.

    A session may make it from a `known` plan alone, and `complete` it when it has the statement and its deadline.
    """

    def __init__(
        self,
        gateway: Services,
        statements: list[Statement],
        user: int,
        deadline: int,
        reads_latest: bool = False,
        known: RunState | None = None,
    ) -> None:
        self.statements = statements
        self.states: list[RunState] = [] if known is None else [known]
        self.now_us = 0  # the time that now() shows; outside a transaction, that of its latest plans
        self._is_planned = known is not None  # the next run can use `states`
        self._given = statements, self.states  # as they were before their first run in a transaction
        self._reads_latest = reads_latest
        self._gateway = gateway
        self._user = user
        self._deadline = deadline
        self._search: Search | None = None  # how the next run finds its rows in a transaction; None until it is chosen
        self._abandoned: list[Search] = []  # the ways that have failed
        self._outdated_snapshots = 0
        self._failure: Exception | None = None  # of `read_at_once`, until it leads to a restart or an error
        self._may_be_inline = True  # in a single round; an inline plan has only a request's first attempt for that
        self._takes_steps = False  # a shard has refused the single round of these plans

    # -- the first plans, which the first run makes unless it gets them in one of these ways

    def complete(self, statements: list[Statement], deadline: int) -> bool:
        """Gives a known plan its statement. Returns False if it cannot be used, so that a new run must plan it.

        The caller must read the latest rows, in the committed catalog.
        """
        self.statements = statements
        self._deadline = deadline
        self._reads_latest = True
        return self._gateway.statements.adopt(self.states[0], statements, self._user)

    async def plan(self, now_us: int, catalog: PrivateCatalog | None) -> None:
        """Plans the statements for a transaction, which has a private `catalog` if it has changed the schema."""
        bound_statements = await self._gateway.statements.plan(
            self.statements, now_us, self._user, self._deadline, 0, catalog, self._reads_latest
        )
        self.states = [RunState(bound) for bound in bound_statements]
        self._is_planned = True

    def for_attempt(self) -> StatementRun:
        """Returns a run with the same plans, for the steps of one attempt. These may go on after the next has begun."""
        steps = StatementRun(self._gateway, self.statements, self._user, self._deadline, self._reads_latest)
        steps.states = self.states
        steps._is_planned = True
        return steps

    # -- outside a transaction

    async def read_at_once(self, deadline: int) -> Result | None:
        """Makes the first run of a known query, which costs no request. So that run must be short: it ends at the tick
        `deadline`, needs no PostgreSQL, and has few rows.

        Returns None if it fails. The caller must then `complete` the statement, and run it in another way.
        """
        access = SnapshotAccess(self._gateway.reads, self._user)
        access.mode = ReadMode.LATEST
        executor = Executor(self._gateway, access, self._user, deadline)
        executor.may_use_postgres = False
        try:
            results = await executor.run(self.states)
        except (Restart, StalePlan, StoreError) as failure:
            self._failure = Restart(Reason.NOT_SHORT) if may_pass(failure) else failure
            return None
        result = results[0] if isinstance(results, list) else results  # a worker's results are encoded
        # A large read restarts, so that its session counts its memory, and the table cache learns of it.
        if isinstance(result, Result) and self.states[0].rows_read < self._gateway.host.constants.table_cache_rows:
            return result
        self._failure = Restart(Reason.NOT_SHORT)
        return None

    def run_alone(self, snapshot: RequestSnapshot, commit: Commit[T], is_retry: bool) -> Awaitable[Results | T]:
        """Runs the statements of a one-shot request at its snapshot, and returns one result for each.

        If they need locks, it returns the outcome of `commit`. `is_retry` says that the request has had an attempt.
        """
        self._may_be_inline = not (is_retry or snapshot.has_key)
        return with_restarts(partial(self._run_alone_once, snapshot, commit), partial(self._restart_alone, snapshot))

    async def _run_alone_once(self, snapshot: RequestSnapshot, commit: Commit[T]) -> Results | T:
        gateway = self._gateway
        if not (self._is_planned and self.now_us):
            self.now_us = gateway.host.clock_ms() * 1000
        if not self._is_planned:
            self.states = [RunState(bound) for bound in await snapshot.plan(self.statements, self.now_us)]
            self._is_planned = True
        if not snapshot.suffices_for(self.states):
            self._check_may_commit(snapshot)
            single = None if self._takes_steps or snapshot.has_conditions else await self._single_round()
            self._may_be_inline = False
            return await commit(single)
        first = self.states[0]
        if not snapshot.catalog_ts and explain.adapt_to_isolation(self.statements[0], first):
            raise Restart(Reason.TOO_LARGE)
        if len(self.statements) == 1 and snapshot.as_of is None and gateway.table_cache.replaces_pushdown(first.bound):
            await self._plan_for_cached_table(first.bound)
        access = snapshot.begin(self.states)
        if self._failure is not None:
            raise self._take_failure(self._failure)
        executor = Executor(gateway, access, self._user, self._deadline, snapshot.catalog_ts)
        try:
            results = await executor.run(self.states)
        except StoreError as error:
            snapshot.verify(self.states, error)
            raise
        snapshot.verify(self.states, None)
        return results

    def _check_may_commit(self, snapshot: RequestSnapshot) -> None:
        """Raises a StoreError if the request must not take the locks that its statements need."""
        refuse_locks_on_system_tables(self.states, self._user)
        if not snapshot.may_commit:
            gathered = self.states[0].bound.gathered
            may_write = gathered is not None and (gathered.plan.runs_code or bool(gathered.plan.sequences))
            seed = self.statements[0].random_seed
            raise SelectWrites(seed) if may_write else SelectLocks(seed)
        if (outage := self._gateway.host.disk_outage) is not None:
            raise StoreError.of(outage)

    async def _single_round(self) -> SingleRound | None:
        """Returns the round that runs the statements with their commit, or None if they need steps."""
        gateway = self._gateway
        states = self.states
        first = self.statements[0]
        bound = states[0].bound
        if bound.kind == PlanKind.DDL or (first.context.temp_schema and _empties_on_commit(gateway, states)):
            return None
        # Below SERIALIZABLE, a statement must search a snapshot instead of locking a range (isolation.py).
        is_nonserializable = first.isolation is not Isolation.SERIALIZABLE
        probes = False
        for state in states if is_nonserializable else ():
            if isolation.searches_by_key(state):
                probes = True
            elif isolation.has_pushed_search(state.bound):
                return None
        single: SingleRound | None = None
        if are_direct(states):
            single = SingleRound(parts_of(states), partial(gateway.statements.merge, states))
        elif bound.gathered is not None and len(states) == 1 and self._may_be_inline:
            single = await as_single_round(gateway, states[0], bound.gathered, self._deadline)
        if single is not None:
            single.lock_timeout_ms = first.lock_timeout_ms
            single.is_nonserializable = is_nonserializable
            single.probes = probes
        return single

    async def _plan_for_cached_table(self, pushed: BoundStatement) -> None:
        """Replaces a pushdown by a gathered plan, because only that can read this node's copy of its table."""
        planner = self._gateway.statements
        (bound,) = await planner.plan(in_pages(self.statements), self.now_us, self._user, self._deadline)
        if bound.entry_ids[:1] == pushed.entry_ids[:1]:  # its table is still the same
            self.states = [RunState(replace(bound, fragments=pushed.fragments))]  # they serve if the copy is lost

    # -- within a transaction

    def run(
        self, access: LockingAccess, now_us: int, on_planned: OnPlanned | None = None, replay: Replay | None = None
    ) -> Awaitable[Results]:
        """Runs the statements as steps of a transaction, and returns one result for each.

        `on_planned` gets each plan before it runs. Without `replay`, code may not change the schema.
        """
        first = self.statements[0]
        self.now_us = now_us
        access.note_locking(first)
        access.note_context(first.context)
        if first.fires_triggers:
            return self._run_triggers(access, first)
        self._given = self.statements, self.states
        searcher = Searcher(self._gateway, access, self._user, self._deadline)
        searcher.executor.running = first
        searcher.executor.may_replay = replay is not None and len(self.statements) == 1
        run_once = partial(self._run_once, searcher, on_planned, replay)
        return access.as_statement(run_once, self._deadline, partial(self._restart_in_txn, access))

    async def _run_once(self, searcher: Searcher, on_planned: OnPlanned | None, replay: Replay | None) -> Results:
        """Plans the statements if necessary, evaluates them in their way to search, and replays their code's DDL."""
        access = searcher.access
        executor = searcher.executor
        if not self._is_planned:
            await self.plan(self.now_us, access.catalog)
        search = self._search
        if search is None:
            if on_planned is not None:
                on_planned(self.states)
            executor.recorded = None
            self._outdated_snapshots = 0
            self._search = search = self._choose_search(access)
        if self._failure is not None:
            raise self._take_failure(self._failure)
        earlier_effects = access.effects
        results = await searcher.run(search, self.states)
        if replay is None or executor.recorded is None:
            return results
        first = self.statements[0]
        access.end_statement()  # the replay has statements of its own
        replayed = await replay(first, executor.recorded, self.now_us, self._deadline)
        if not isinstance(replayed, ReplayFailure):
            return [extended(results[0], [], replayed if first.session else [])]
        if len(executor.replay_failures) == MAX_REPLAY_FAILURES:
            raise TooLarge(f"stored rows refuse over {MAX_REPLAY_FAILURES} changes of this code: correct the rows")
        executor.replay_failures.append(replayed)
        access.effects = earlier_effects
        raise Restart(Reason.REPLAY_FAILED)

    def _choose_search(self, access: LockingAccess) -> Search:
        """Returns how the planned statements find their rows. Raises Restart if they need other plans for that."""
        first = self.statements[0]
        states = self.states
        if states[0].bound.is_explained and explain.adapt_to_isolation(first, states[0]):
            raise Restart(Reason.TOO_LARGE)
        expects_own_rows = partial(needs_only_own_rows, self._gateway, access)
        search = isolation.choose_search(first.isolation, states, self._abandoned, expects_own_rows)
        if search is not Search.IN_SNAPSHOT:
            return search
        # Only a gathered plan can search a snapshot, and the restart in pages makes one.
        if not first.in_pages and any(map(_lacks_gathered_plan, states)):
            raise Restart(Reason.TOO_LARGE)
        for state in states:
            if (gathered := state.bound.gathered) is not None:
                # The seed is fixed here, so that a run in a new snapshot gets the same random values.
                seed = gathered.random_seed.completed(self._gateway.statements.seed().hex())
                # The fragments would lock what they search.
                state.bound = replace(state.bound, fragments={}, gathered=replace(gathered, random_seed=seed))
        return search

    async def _run_triggers(self, access: LockingAccess, running: Statement) -> Results:
        return [await self.fire_triggers(access, running)]

    async def fire_triggers(self, access: LockingAccess, running: Statement | None) -> Result:
        """Fires all deferred triggers as one statement, with the session and the isolation level of `running`."""
        self._given = [], []
        try:
            fired: Result = await across_splits(self._gateway.host, partial(self._fire, access, running))
        except StalePlan:
            raise table_changed() from None
        return fired

    def _fire(self, access: LockingAccess, running: Statement | None) -> Awaitable[Result]:
        self._forget_runs()
        fire_once = partial(self._fire_once, Searcher(self._gateway, access, self._user, self._deadline), running)
        return access.as_statement(fire_once, self._deadline, partial(self._restart_in_txn, access))

    async def _fire_once(self, searcher: Searcher, running: Statement | None) -> Result:
        access = searcher.access
        fire = partial(fire_triggers, self._gateway, access, searcher.executor.new_reads, running, True)
        if running is None or running.isolation is Isolation.SERIALIZABLE or self._abandoned:
            self._search = Search.UNDER_LOCKS
            return await access.with_verified_errors(fire(), self._deadline)
        self._search = self._search or Search.IN_SNAPSHOT
        return await searcher.find_then_lock(self._search, fire, has_several_queries=True)

    # -- restarts: each of these methods makes the next run ready after a failure, or returns False if that is final

    async def _restart_alone(self, snapshot: RequestSnapshot, failure: Exception) -> bool:
        match reason_of(failure):
            case Reason.SNAPSHOT_TOO_OLD if snapshot.max_staleness_ms:
                snapshot.give_up_staleness()
            case Reason.NEEDS_STEPS:
                self._takes_steps = True
                return True
            case Reason.ABORTED:
                return True
            case Reason.NOT_SHORT:
                pass
            case Reason.WRITES if not snapshot.may_turn_into_write:
                return False
            case _:
                if not await self._change_plans(failure):
                    return False
        if isinstance(failure, TooLarge):
            snapshot.read_in_pages(self.statements)
        self._forget_plans()
        return True

    async def _restart_in_txn(self, access: LockingAccess, failure: Exception) -> bool:
        search = self._search
        may_renew_snapshot = search is Search.IN_SNAPSHOT and not access.repeatable_ts
        match reason_of(failure):
            case Reason.REPLAY_FAILED:
                access.note_locking(self.statements[0])
                access.begin_statement()
            case _ if not access.is_in_statement:  # a replay has failed, and nothing has undone it
                return False
            case Reason.GAVE_WAY | Reason.BUFFERED_ENTRIES:
                self._forget_runs()
                return await access.start_over(self._deadline, failure)
            case Reason.ROW_CHANGED if not may_renew_snapshot and search is not Search.UNDER_SHORT_LOCKS:
                return False
            case Reason.ROW_CHANGED if may_renew_snapshot and self._outdated_snapshots + 1 < isolation.MAX_SNAPSHOTS:
                self._outdated_snapshots += 1
                access.session.begin_run()
                return True  # it keeps its plans and its locks
            case Reason.ROW_CHANGED if may_renew_snapshot:
                await access.release_statement(self._deadline)
                self._search = Search.UNDER_SHORT_LOCKS
                return True
            case Reason.ROW_CHANGED | Reason.SEARCH_ABANDONED if search is not None:
                self._abandoned.append(search if search is Search.BY_KEY else Search.IN_SNAPSHOT)
                await access.release_statement(self._deadline)
                self._search = None
                self._is_planned = search is Search.BY_KEY  # a search of a snapshot has dropped the plans' fragments
                return True
            case Reason.NOT_SHORT:
                pass
            case Reason.TOO_LARGE if access.has_ended and isinstance(failure, TooLarge):
                return False
            case None if isinstance(failure, NotSupported) and stopped_statement(failure.info) is not None:
                # The session may now wait for an advisory lock, whose holder may need the rows that this has locked.
                await access.release_statement(self._deadline)
                return False
            case _:
                if not self.statements or not await self._change_plans(failure):  # deferred triggers have no plans
                    return False
        self._forget_plans()
        return True

    async def _change_plans(self, failure: Exception) -> bool:
        """Changes what the plans are made of: this node's catalog, or the statements."""
        if isinstance(failure, StalePlan):
            await self._gateway.statements.catch_up(failure.version, self._deadline)
        elif isinstance(failure, SelectWrites):
            self.statements = mark_as_writes([replace(statement) for statement in self.statements], failure)
        elif self.may_use_pages(failure):
            self.statements = in_pages(self.statements)
        else:
            return False
        return True

    def may_use_pages(self, failure: Exception) -> bool:
        """Returns whether PostgreSQL may succeed, page by page, with what was too large for the shards.

        That includes an UPDATE whose row is too large: in pages, it also empties the dropped columns, whose values
        still take room in the row.
        """
        if reason_of(failure) is not Reason.TOO_LARGE:
            return False
        if not isinstance(failure, TooLarge):
            return True
        has_search = self._is_planned and any(
            state.bound.kind in (PlanKind.SELECT, PlanKind.UPDATE, PlanKind.DELETE) and state.bound.fragments
            for state in self.states
        )
        is_too_large = failure.info.sqlstate in (TooLarge.sqlstate, OUT_OF_MEMORY)
        return is_too_large and has_search and not all(statement.in_pages for statement in self.statements)

    def _take_failure(self, failure: Exception) -> Exception:
        """Returns the failure of `read_at_once`, which stands for that of the present run."""
        self._failure = None
        return failure

    def _forget_plans(self) -> None:
        self._takes_steps = False
        self._is_planned = False
        self._search = None

    def _forget_runs(self) -> None:
        """Forgets all that earlier runs have found out."""
        self.statements, self.states = self._given
        self._is_planned = bool(self.states)
        self._search = None
        self._abandoned = []
        self._outdated_snapshots = 0


def _empties_on_commit(gateway: Services, states: list[RunState]) -> bool:
    """Returns whether the statements use a temporary table with ON COMMIT DELETE ROWS."""
    tables = [gateway.catalog.table_of(id) for state in states for id in state.bound.entry_ids]
    return any(table is not None and table.on_commit == OnCommit.DELETE_ROWS for table in tables)


class Searcher:
    """Runs planned statements once in the transaction `access`, in one of the ways to search (isolation.py)."""

    def __init__(self, gateway: Services, access: LockingAccess, user: int, deadline: int) -> None:
        self.access = access
        self.executor = Executor(gateway, access, user, deadline)
        self._gateway = gateway
        self._user = user
        self._deadline = deadline

    def run(self, search: Search, states: list[RunState]) -> Awaitable[Results]:
        first = states[0]
        match search:
            case Search.WITHOUT_LOCKS:
                return self._without_locks(states)
            case Search.BY_KEY:
                return self._by_key(states)
            case Search.IN_SNAPSHOT | Search.UNDER_SHORT_LOCKS:
                # Code that runs again in a new snapshot takes the values that it has already drawn under its locks.
                if first.drawn and first.bound.gathered is not None and len(states) == 1:
                    first.amend(unused=first.drawn)
                has_several_queries = len(states) > 1 or first.bound.constraints is not None
                return self.find_then_lock(search, partial(self.executor.run, states), has_several_queries)
            case _:
                return self._under_locks(states)

    async def _without_locks(self, queries: list[RunState]) -> Results:
        """Runs plain queries in a transaction below SERIALIZABLE."""
        locking = self.access
        # Its own rows are the same in every snapshot, and need no new lock.
        bound_queries = [query.bound for query in queries]
        if all(
            bound.is_direct and all(map(locking.own_rows.cover, bound.fragments.values())) for bound in bound_queries
        ):
            return await self.executor.run_direct(queries)
        access = SnapshotSearch(self._gateway.reads, locking, self._user, self._deadline).for_queries(bound_queries)
        try:
            return await Executor(self._gateway, access, self._user, self._deadline).run(queries)
        finally:
            locking.snapshot = None

    async def _by_key(self, states: list[RunState]) -> Results:
        work = partial(self._under_locks, states)
        self.executor.searches_by_key = True
        try:
            return await isolation.search_by_key(self.access, states[0], work, self._deadline)
        finally:
            self.executor.searches_by_key = False

    def _under_locks(self, states: list[RunState]) -> Awaitable[Results]:
        """Runs the statements so that they lock all that they search. If one fails, all their steps are undone."""
        if are_direct(states):  # a single step that fails undoes itself
            return self.executor.run_direct(states)
        return self._in_steps(states)

    async def _in_steps(self, states: list[RunState]) -> Results:
        access = self.access
        for state in states if access.repeatable_ts else ():
            if (gathered := state.bound.gathered) is not None:
                state.amend(plan=isolation.without_index_only_reads(gathered.plan))
        with access.atomic():
            return await access.with_verified_errors(self.executor.run(states), self._deadline)

    async def find_then_lock(self, way: Search, work: Callable[[], Awaitable[T]], has_several_queries: bool) -> T:
        """Runs `work` IN_SNAPSHOT or UNDER_SHORT_LOCKS, so that only the rows it changes or chooses stay locked."""
        search = SnapshotSearch(self._gateway.reads, self.access, self._user, self._deadline)
        searching = partial(self.executor.searching_in, work)
        if way is Search.IN_SNAPSHOT:
            running = search.run(searching, has_several_queries)
        else:
            running = search.run_under_short_locks(searching)
        return await self.access.with_verified_errors(running, self._deadline)


def _lacks_gathered_plan(state: RunState) -> bool:
    return state.bound.gathered is None and isolation.has_pushed_search(state.bound)


class Executor:
    """Evaluates planned statements once, through one `access` to the shards, for `user` and until the tick `deadline`.

    `catalog_ts` is as in `StatementProcessor.plan`.
    """

    def __init__(self, gateway: Services, access: ShardAccess, user: int, deadline: int, catalog_ts: int = 0) -> None:
        self.running: Statement | None = None  # deferred triggers see its session
        self.may_replay = False  # whether code may change the schema
        self.may_use_postgres = True  # otherwise a gathered statement must restart if its inline plan fails
        self.searches_by_key = False
        self.recorded: Recording | None = None  # the steps to take if it has done so (replay.py)
        self.replay_failures: list[ReplayFailure] = []  # of the statement's earlier replays
        self._gateway = gateway
        self._access = access
        self._user = user
        self._deadline = deadline
        self._catalog_ts = catalog_ts
        self._searches: ShardAccess | None = None  # while it searches IN_SNAPSHOT or UNDER_SHORT_LOCKS

    def run(self, states: list[RunState]) -> Awaitable[Results]:
        """Returns one result for each statement. Raises StalePlan or a StoreError."""
        return self.run_direct(states) if are_direct(states) else self._in_turn(states)

    async def _in_turn(self, states: list[RunState]) -> Results:
        self._access.expect_several_rounds()
        # If the batch runs again, its later statements must not reuse the values that they have drawn before, because
        # an earlier statement may call setval.
        for later in states[1:]:
            if later.bound.gathered is not None and later.bound.gathered.drawn:
                later.amend(drawn=[])
        results: list[Result | msgspec.Raw] = []
        size = 0
        # Neighbouring direct statements share a round. Every other statement runs alone.
        for is_direct, batch in groupby(states, lambda state: state.bound.is_direct):
            for group in [list(batch)] if is_direct else [[state] for state in batch]:
                number = len(results)
                try:
                    group_results = await (self.run_direct(group) if is_direct else self._indirect(number, group[0]))
                except StoreError as error:
                    error.info.statement = error.info.statement if len(group) > 1 else number
                    add_sequence_effects(error, states)
                    raise
                results += _split(group_results) if isinstance(group_results, msgspec.Raw) else group_results
                size += (
                    sum(len(msgspec.msgpack.encode(result)) for result in results[number:]) if len(states) > 1 else 0
                )
                if size > MAX_BYTES:
                    raise results_too_large()
        return results

    async def run_direct(self, states: list[RunState]) -> Results:
        """Runs direct statements in one round, and merges their rows."""
        rows = await self._run_fragments(states)
        results = merge_on_loop(states, rows)
        return results or await self._gateway.statements.merge_in_worker(states, rows, self._user, self._deadline)

    async def _run_fragments(self, states: list[RunState]) -> Rows:
        """Returns the shards' rows. It tells the table cache of a single SELECT, also of one that is explained."""
        rows = await self._access.run(parts_of(states), self._deadline)
        if len(states) == 1 and self._access.can_restart:
            self._gateway.table_cache.record_pushdown(states[0].bound, rows, self._user)
        return rows

    async def _indirect(self, number: int, state: RunState) -> Results:
        """Runs a statement that is not direct: a description, SET CONSTRAINTS, a gathered statement or EXPLAIN.

        `number` is its place in the request.
        """
        bound = state.bound
        if bound.description is not None:
            return [Result(list(bound.columns), description=bound.description)]
        reads = self.new_reads()
        reads.rely_on_plan(state)
        if bound.is_carried_out:
            return [await explain.carried_out(reads, state, partial(self._evaluate, reads, number))]
        reads.log = ReadLog() if bound.is_explained else None
        return await self._evaluate(reads, number, state)

    async def _evaluate(self, reads: ShardReads, number: int, state: RunState) -> Results:
        """Does the work of `_indirect` through `reads`."""
        bound = state.bound
        gathered = bound.gathered
        if bound.constraints is not None and (writer := self._access.writer) is not None:
            due = writer.set_constraints(*bound.constraints)
            fired = await fire_triggers(self._gateway, writer, self.new_reads, self.running, is_commit=False)
            await reads.check(due)
            return [fired]
        if gathered is not None and bound.fragments and gathered.plan.aggregation is not Aggregation.NONE:
            with suppress(SnapshotTooOld):  # an index may be younger than the snapshot
                if (results := await aggregate_behind_index(self._gateway, reads, number, state)) is not None:
                    return results
        if gathered is not None:
            # If its index is of no use, the statement's fragments run below, as those of a direct one.
            with suppress(IndexUnusable):
                result = await self._gathered(reads, number, state, gathered)
                reads.record(bound.caller.is_further_part)
                state.rows_read = reads.row_count
                return [await explain.gathered(self._gateway, reads, state, result) if bound.is_explained else result]
            state.evaluator = EvaluatedBy.SHARDS
            self._gateway.statistics.record_access(bound.fragments.items())
            for fragment in list(bound.fragments.values())[:1]:
                self._gateway.statistics.tables.record_fragment(fragment, 0)
        state.rows_by_table = None  # the shards run it, so all rows are of its only table
        state.matches_by_table = None
        if bound.is_explained:
            return [await explain.direct(self._gateway, reads, state, self._run_fragments)]
        return await self.run_direct([state]) if bound.fragments else [Result()]

    async def _gathered(
        self, reads: ShardReads, number: int, state: RunState, gathered: GatherStatement
    ) -> Result | msgspec.Raw:
        """Runs a gathered statement in the way of its kind. Its Result is encoded if a worker has made it."""
        state.evaluator = EvaluatedBy.POSTGRES  # unless its inline plan succeeds
        execution = Execution(self._gateway, reads, number, state, gathered, self._catalog_ts)
        if not gathered.plan.runs_code:
            evaluate = _MAINTENANCE.get(state.bound.kind) or partial(_evaluate_gathered, self.may_use_postgres)
            return await execution.complete(evaluate)
        code = CodeRunner(execution, [], self.replay_failures, self.searches_by_key)
        result = await code.run()
        if code.replay is not None and not self.may_replay:
            self._gateway.spool.delete(code.replay.directory)
            raise NotSupported("code that changes the schema beside other statements: send it alone")
        self.recorded = code.replay
        return result

    def new_reads(self) -> ShardReads:
        reads = ShardReads(self._gateway.statements, self._access, self._user, self._deadline)
        reads.searches = self._searches
        return reads

    async def searching_in(self, work: Callable[[], Awaitable[T]], searches: ShardAccess) -> T:
        """Runs `work` while the scans of its statements read through `searches`."""
        self._searches = searches
        try:
            return await work()
        finally:
            self._searches = None


async def _evaluate_gathered(may_use_postgres: bool, execution: Execution) -> GatherResult:
    """Evaluates a statement without code and writes its changes, in the first way that works: by its inline plan, or
    in PostgreSQL with its rows in memory, in the cached tables, or in temporary files.

    If the same text has been a large read before (table_cache.py), it tries the cached tables first. If its rows do
    not fit in memory, but the shards can run it, it raises IndexUnusable.
    """
    gateway = execution.gateway
    state = execution.state
    bound = execution.bound
    reads = execution.reads
    cache = gateway.table_cache
    is_cacheable = may_use_postgres and may_use_cache(execution)
    outcome = await on_cached_tables(execution) if is_cacheable and cache.was_large(bound.text) else None
    if outcome is not None:
        return outcome
    is_large = False
    try:
        run = await run_inline_plan(execution, await add_unions(execution))
        if run is not None:
            state.evaluator = EvaluatedBy.GATEWAY
            returned = ShardRows([] if bound.is_explained else run.result, run.row_count)
            execution.inline_result = as_result(bound, returned)
            execution.checks += run.checks
            is_large = reads.row_count >= gateway.host.constants.table_cache_rows
            return GatherResult(row_count=run.row_count, effects=state.effects)
        if not may_use_postgres:
            raise Restart(Reason.NOT_SHORT)
        gathering = Gathering(execution)
        outcome = await gathering.in_memory()
        if outcome is None and bound.fragments:
            raise IndexUnusable
        is_large = outcome is None or reads.row_count >= gateway.host.constants.table_cache_rows
        if outcome is None and is_cacheable and not cache.was_large(bound.text):
            outcome = await on_cached_tables(execution)
        if outcome is None:
            if is_cacheable:  # the try on the cached tables may have taken another snapshot
                await add_unions(execution)
            outcome = await gathering.in_files()
        return outcome
    finally:
        if is_large and is_cacheable:
            cache.record_large_read(bound.text, [stored.table for stored in execution.plan.tables], reads.user)
