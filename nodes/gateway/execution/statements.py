"""The gateway plans the statements of a request, and merges the rows of its shards into results.

The event loop binds known plans and merges few rows, in a few milliseconds at most. A worker process handles the rest,
and has PostgreSQL analyse every new text. So a known text costs microseconds, and never waits for PostgreSQL.

*Invariant*: an error such as "no such table" is reported only after this node's catalog has caught up with `s0`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import Raw, msgpack
from msgspec.structs import replace

from nodes.core.limits import MAX_BYTES, bytes_of
from nodes.core.replicated_log import TICK_MS
from nodes.core.work import Work
from nodes.gateway.authorization.authorizer import AccessLevel, Authorizer
from nodes.gateway.authorization.ownership import missing_right
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.catalog.private import PrivateCatalog
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.attempts import AttemptRegistry
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.host import GatewayHost
from nodes.gateway.statistics.collector import StatementStatistics
from nodes.gateway.statistics.totals import CumulativeCounters
from nodes.gateway.tasks import Deadlines, Future
from nodes.postgres.worker import PlanStatements
from nodes.sql.binding import LONG_KEY, Binder, KeyLocator
from nodes.sql.conversion import UNCONVERTED
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather.costs import StatisticsSource
from nodes.sql.gather.keyed_writes import written_keys
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import VALUE_BYTES
from nodes.sql.gather.row_filters import Tuples
from nodes.sql.inline.evaluation import FALLBACKS
from nodes.sql.inline.writes import UpdateRun
from nodes.sql.plans.bound import BoundStatement, PreparedRequest
from nodes.sql.plans.inline import InlineUpdate
from nodes.sql.plans.kinds import Plan, PlanKind
from nodes.sql.prepare import CatalogLookup, PlanCache, check_reserved_table, has_long_values, prepare, with_options
from nodes.sql.privileges import DENIED_WRITE
from nodes.sql.run_state import RunState
from nodes.sql.shard_map import ShardMap
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded, length_of
from nodes.storage.merge import results_of
from nodes.workers.tasks import MergeRows, decode_rows, results_too_large
from txstore.errors import ErrorInfo, SnapshotTooOld, StoreError, Unavailable, internal_error
from txstore.protocol import applications, ids
from txstore.protocol.limits import check_parameter_count
from txstore.protocol.requests import Results, Statement

MAX_PARAMETERS = 2_000  # the loop binds this many parameters per request; measured: 2 ms
MAX_CHARACTERS = 50_000  # the same for the texts, whose constants also have to be bound
MAX_COMPUTED = 8 << 10  # the loop runs work below this `size` itself; measured: 2 ms
MAX_MERGED_BYTES = 32 << 10  # the loop merges this many bytes of rows; measured: 2 ms
TIME_BUDGET_MS = 5.0  # the time that SQL functions get on the loop, before the work moves to a worker
CONVERSION_POLL_TICKS = 200 // TICK_MS

_encode = msgpack.Encoder().encode
_decode_plan = msgpack.Decoder(Plan).decode

Rows = Mapping[str, list[ShardRows] | Raw]
"""Maps each shard to the rows of its fragments. Rows of a snapshot stay encoded, because there may be many."""


class StatementProcessor:
    """Plans statements and merges their rows, and decides whether such work runs on the event loop or in a worker.

    `plans` is the node's cache of plans. Deadlines are ticks. The coroutines raise the StoreError that the client
    should get.
    """

    table_statistics: StatisticsSource  # the gateway sets it, because the sampling needs this object

    def __init__(
        self,
        host: GatewayHost,
        catalog: Catalog,
        rpc: RpcClient,
        reads: ReadRouter,
        attempts: AttemptRegistry,
        deadlines: Deadlines,
    ) -> None:
        self.plans = PlanCache()
        self.authorizer = Authorizer(catalog)
        totals = CumulativeCounters(host.node, catalog, host.clock_ms)
        self.statistics = StatementStatistics(
            host.node, host.boot, catalog.table_of, self.authorizer.role_name, host.clock_ms, totals
        )
        self._host = host
        self._catalog = catalog
        self._rpc = rpc
        self._reads = reads
        self._attempts = attempts
        self._deadlines = deadlines
        self._seeds = 0  # counts the calls of `seed`

    async def plan(
        self,
        statements: list[Statement],
        now_us: int,
        user: int,
        deadline: int,
        catalog_ts: int = 0,
        private: PrivateCatalog | None = None,
        reads_latest: bool = False,
        is_current: bool = False,
    ) -> list[BoundStatement]:
        """Returns the statements planned, and bound to their parameters. `now_us` is the time that now() shows.

        With `catalog_ts`, it uses the catalog as of that timestamp; 0 means today's. A transaction that has changed the
        schema passes its `private` one. If the caller `reads_latest` rows, their shards can confirm the role's
        privileges. Otherwise that takes a round to `s0`, unless this node's catalog `is_current`, because it has
        caught up since the client sent the statements.
        """
        level = self._access_level(statements, user)
        if level is None:  # a newer catalog may know the role
            await self._refresh_roles(statements, user, deadline)
            is_current = True
        statements = await self._completed(statements, deadline)
        while True:
            prepared = None if catalog_ts else self._bind_inline(statements, now_us, private)
            # A role that relies on GRANTs gets a new plan only from a current catalog, so that no REVOKE is missed.
            if prepared is None and (is_current or level != AccessLevel.GRANTED):
                prepared = await self._plan_in_worker(statements, now_us, user, deadline, catalog_ts, private)
            if prepared is not None and prepared.error is not None and LONG_KEY in prepared.error.detail:
                # Only PostgreSQL can validate a long key, so all statements with this text are gathered.
                sql = statements[prepared.error.statement].sql
                statements = [
                    replace(statement, in_pages=True) if statement.sql == sql else statement for statement in statements
                ]
            elif prepared is not None and prepared.error is not None and UNCONVERTED in prepared.error.detail:
                await self.wait_for_conversion(prepared.error, deadline, catalog_ts)
            elif prepared is not None and (
                is_current or _leave_to_shards(prepared, level, reads_latest and private is None)
            ):
                if is_current and reads_latest:
                    prepared.bound_statements = [_without_plan_check(bound) for bound in prepared.bound_statements]
                return self._permitted(statements, prepared, user)
            else:
                await self._refresh_roles(statements, user, deadline)
                is_current = True

    def adopt(self, known: RunState, statements: list[Statement], user: int) -> bool:
        """Works like `plan` for one statement whose plan is `known`. Returns False if it needs `plan` all the same.

        A known plan leaves the grants to the shards, so the caller must read the latest rows, in the committed catalog.
        """
        if self._access_level(statements, user) is None:
            return False
        known.bound = with_options(known.bound, statements[0])
        return True

    async def wait_for_conversion(self, error: ErrorInfo, deadline: int, catalog_ts: int = 0) -> None:
        """Pauses a statement that needs a definition of an earlier version (ddl/conversion.py), or raises its error."""
        if catalog_ts:
            message = f"the snapshot at {catalog_ts} has a definition that the upgrade has converted since"
            raise SnapshotTooOld(f"{message}; read at a later time", statement=error.statement)
        if self._host.now + 2 * CONVERSION_POLL_TICKS >= deadline:
            raise StoreError.of(error)
        await self._deadlines.until(self._host.now + CONVERSION_POLL_TICKS)

    async def _completed(self, statements: list[Statement], deadline: int) -> list[Statement]:
        """Returns the statements, with a fresh timestamp appended to the parameters of those that ask for one.

        If a statement asks for the page of a named shard, it also makes sure that this node knows that shard, which may
        come from a recent split.
        """
        needs_timestamp = False
        for statement in statements:
            needs_timestamp |= statement.appends_timestamp
            if statement.page is not None and statement.page.shard:
                await self._reads.find_shard(statement.page.shard, deadline)
        if not needs_timestamp:
            return statements
        await self._attempts.fetch_timestamp(deadline)
        return [_with_time(original, self._attempts.newest_ts) for original in statements]

    def _permitted(self, statements: list[Statement], prepared: PreparedRequest, user: int) -> list[BoundStatement]:
        """Returns the bound statements.

        Raises the error of their planning, or that of a missing right or a reserved table.
        """
        if prepared.error is not None:
            if (
                DENIED_WRITE in prepared.error.detail
                and applications.WRITE in statements[prepared.error.statement].lacks
            ):
                raise missing_right(applications.WRITE)
            raise StoreError.of(prepared.error)
        for number, bound in enumerate(prepared.bound_statements):
            check_reserved_table(bound.reserved_table, user)
            if statements[number].lacks:
                _check_rights(bound, statements[number].lacks)
            if bound.reads_only and len(bound.fragments) == 1:
                prepared.bound_statements[number] = self._spread(bound)
        return prepared.bound_statements

    def _spread(self, bound: BoundStatement) -> BoundStatement:
        """Moves a SELECT without a table, such as a pool's `SELECT 1`, to this gateway's `any_shard`.

        It is bound to the first shard, but any other will do.
        """
        ((shard, fragment),) = bound.fragments.items()
        if shard and not fragment.tables:
            return replace(bound, fragments={ids.group_code(self.any_shard()): fragment})
        return bound

    def _access_level(self, statements: list[Statement], user: int) -> AccessLevel | None:
        """Assigns the statements' roles. Returns their lowest access level, or None on an error."""
        try:
            return self.authorizer.assign_roles(statements, user)
        except StoreError:
            return None

    async def _refresh_roles(self, statements: list[Statement], user: int, deadline: int) -> None:
        await self.refresh_catalog(deadline)
        self.authorizer.assign_roles(statements, user)

    async def wait_for(self, time: AsOf, deadline: int) -> int:
        """Returns the newest timestamp once the oracle has reached that time, or at once if it is far in the future."""
        attempts = self._attempts
        if not 0 < time.ts <= attempts.newest_ts:
            await attempts.fetch_timestamp(deadline)
        while time.is_near_future(attempts.newest_ts):
            if self._host.now >= deadline:
                raise Unavailable(f"the oracle had not reached {time.ts} by the deadline; nothing was changed")
            await self._deadlines.until(self._host.now + 1)
            await attempts.fetch_timestamp(deadline)
        return attempts.newest_ts

    async def compute(self, work: Any, user: int, deadline: int) -> Any:
        """Runs work on the event loop if it has a small `size`, and in a worker process otherwise. Returns its result.

        Work that exceeds its time budget on the loop starts over in a worker.
        """
        if getattr(work, "size", MAX_COMPUTED) < MAX_COMPUTED:
            try:
                with LOOP_BUDGET.limited_to(TIME_BUDGET_MS):
                    return work.run()
            except BudgetExceeded:
                pass
            except StoreError:
                raise
            except Exception as error:  # a statement that triggers a bug must not crash the node
                raise internal_error(error) from error
        return await self.in_worker(work, user, deadline)

    @property
    def shards(self) -> ShardMap:
        return self._host.shards

    @property
    def reads(self) -> ReadRouter:
        return self._reads

    def any_shard(self) -> str:
        """Returns the shard for work that any shard could do. The gateways use different ones."""
        live = self._host.shards.live
        return f"s{live[(self._host.node - 1) % len(live)]}"

    def plan_ahead(self, statement: Statement, user: int) -> tuple[int, RunState | None]:
        """Binds the first statement of a transaction before that has begun, if its plan is cached.

        Returns `only_shard` or 0, and the bound statement if it may serve as a `known` plan.
        """
        statements = [replace(statement)]
        level = self._access_level(statements, user)
        prepared = None if level is None else self._bind_inline(statements, 0, None)
        if prepared is None or prepared.error is not None:
            return 0, None
        bound = prepared.bound_statements[0]
        state = RunState(bound)
        anchor = self.only_shard(state)
        # Without its times, it would get those of the transaction. A page may need a shard that is unknown here.
        is_complete = statement.statement_us and statement.page is None and bound.entry_ids
        if is_complete and _leave_to_shards(prepared, level, may_check_grants=True):
            with suppress(StoreError):  # `plan` raises it again, within the transaction
                state.bound = self._permitted(statements, prepared, user)[0]
                return anchor, state
        return anchor, None

    def only_shard(self, state: RunState) -> int:
        """Returns the number of the user shard to which all keys of the statement belong, or 0 if there is none."""
        shards = self._host.shards
        if len(shards.live) == 1:
            return shards.live[0]
        bound = state.bound
        if (gathered := bound.gathered) is not None and isinstance(plan := gathered.plan.inline_plan, InlineUpdate):
            update = try_inline(length_of(gathered.values), partial(UpdateRun, plan, gathered, ReadContext(0, shards)))
            return 0 if update is None else ids.group_code(update.shard)
        if gathered is not None and len(keys := keys_written_by(state)) == 1:
            table = gathered.plan.tables[gathered.plan.written[0]].table
            return KeyLocator(table, table.primary_key, len(table.primary_key)).locate(keys[0], shards)[1]
        return next(iter(bound.fragments)) if len(bound.fragments) == 1 else 0

    def clock_us(self) -> int:
        return self._host.env.clock_us()

    def seed(self) -> bytes:
        """Returns 14 bytes that no other call in the cluster returns: the time in milliseconds, the node, its boot and
        a counter.

        They make the hidden keys of new rows, seed random values, and name temporary directories and jobs.
        """
        host = self._host
        self._seeds = self._seeds + 1
        # The first two bytes of the time are always zero.
        return struct.pack(">QHHI", host.clock_ms(), host.node, host.boot & 0xFFFF, self._seeds & 0xFFFFFFFF)[2:]

    async def catch_up(self, version: int, deadline: int) -> None:
        """Waits until planning again makes sense, after a shard with that catalog version has refused a plan."""
        if version > self._catalog.version:
            arrived = self._deadlines.until(deadline, "fresh catalog", "s0")
            self._catalog.on_version(version, arrived.resolve)
            await arrived
        else:  # the shard may be the one that is behind, so it gets a tick
            await self._deadlines.until(self._host.now + 1)
            await self.refresh_catalog(deadline)

    async def merge(self, states: list[RunState], rows: Rows, user: int, deadline: int) -> Results:
        """Merges the shards' rows into one result for each statement, and counts them in its state."""
        return merge_on_loop(states, rows) or await self.merge_in_worker(states, rows, user, deadline)

    async def merge_in_worker(self, states: list[RunState], rows: Rows, user: int, deadline: int) -> Results:
        bound_statements = [state.bound for state in states]
        only_concatenates = not any(bound.merge.sql for bound in bound_statements)
        if only_concatenates and sum(map(_bytes_of, rows.values())) > 2 * MAX_BYTES:
            raise results_too_large()  # this saves the event loop from copying them for a worker
        encoded = {shard: part if isinstance(part, Raw) else Raw(_encode(part)) for shard, part in rows.items()}
        results: Results
        results, counts = await self.in_worker(MergeRows(bound_statements, encoded), user, deadline)
        for number, state in enumerate(states):
            state.row_count, state.rows_read = counts[number]
        return results

    def refresh_catalog(self, deadline: int) -> Future[None]:
        """Returns a future that ends when this node's catalog has everything that was committed before the call."""
        refreshed: Future[None] = Future()
        self._rpc.refresh_catalog(deadline, refreshed.resolve)
        return refreshed

    def in_worker(self, work: Work, user: int, deadline: int) -> Future[Any]:
        """Starts `work` in a worker process, and returns the future of its result. Cancelling that stops the work."""
        done: Future[Any] = Future()
        done.cancellers.append(self._host.work(work, user, deadline, done.resolve))
        return done

    async def _plan_in_worker(
        self,
        statements: list[Statement],
        now_us: int,
        user: int,
        deadline: int,
        catalog_ts: int,
        private: PrivateCatalog | None,
    ) -> PreparedRequest:
        """Has a worker plan and bind the statements, and caches the plans that it returns."""
        for number, statement in enumerate(statements):
            check_parameter_count(len(statement.params), number)
        work = PlanStatements(statements, self._host.shards, now_us, catalog_ts)
        plans, catalog = self._plans_for(private)
        if private is not None:
            work.layer = private.layer
        if not catalog_ts and _characters(statements) <= MAX_CHARACTERS:
            work.templates = [
                position for position, statement in enumerate(statements) if plans.wants_template(statement, catalog)
            ]
        begun_us = self.clock_us()
        prepared: PreparedRequest = await self.in_worker(work, user, deadline)
        prepared.unpack()
        self.statistics.record_planning(statements, prepared, user, (self.clock_us() - begun_us) / 1e6)
        for number, plan in prepared.plans.items():
            plans.put(statements[number], _decode_plan(plan))
        return prepared

    def _plans_for(self, private: PrivateCatalog | None) -> tuple[PlanCache, CatalogLookup]:
        if private is None:
            return self.plans, self._catalog
        return private.plans, private

    def _bind_inline(
        self, statements: Sequence[Statement], now_us: int, private: PrivateCatalog | None
    ) -> PreparedRequest | None:
        """Binds the statements on the event loop.

        Returns None if a plan is missing, or if binding takes too long for the loop.
        """
        if _characters(statements) > MAX_CHARACTERS:
            return None
        try:
            with LOOP_BUDGET.limited_to(TIME_BUDGET_MS):
                return self._bind_cached(statements, now_us, private)
        except Exception:  # mostly BudgetExceeded; a literal that triggers a bug must not crash the node either
            return None

    def _bind_cached(
        self, statements: Sequence[Statement], now_us: int, private: PrivateCatalog | None
    ) -> PreparedRequest | None:
        """Binds the statements to their cached plans or templates.

        Returns None if one has none, or has too many values.
        """
        plans, catalog = self._plans_for(private)
        planned: list[tuple[Statement, Binder]] = []
        parameters = 0
        for original in statements:
            cached = plans.find(original, catalog)
            if cached is None or has_long_values(cached[0]):
                return None
            planned.append(cached)
            statement, binder = cached
            parameters += len(statement.params) + (_elements(statement, binder) if binder.has_lists else 0)
            if parameters > MAX_PARAMETERS:
                return None
        return prepare(len(planned), planned.__getitem__, self._host.shards, now_us)


def _leave_to_shards(prepared: PreparedRequest, level: AccessLevel | None, may_check_grants: bool) -> bool:
    """Returns whether the outcome of planning can be used without first refreshing the catalog from `s0`.

    An error can if a newer catalog would not change it. Plans can if the shards will check all that they rely on. To
    that end, it attaches the role's grants to the plans that need them, provided that the shards `may_check_grants`.
    """
    if prepared.error is not None:
        return not prepared.may_be_stale
    for number, bound in enumerate(prepared.bound_statements):
        needs_grants = must_check_grants(level, bound)
        if bound.catalog >= 0 or (needs_grants and not (may_check_grants and bound.grants)):
            return False
        if needs_grants:
            prepared.bound_statements[number] = bound.with_grant_checks()
    return True


def _without_plan_check(bound: BoundStatement) -> BoundStatement:
    """Saves the round in which a shard would confirm a plan without entries, after `s0` has done that."""
    if (gathered := bound.gathered) is not None and not gathered.entries and not gathered.plan.runs_code:
        return replace(bound, absent=())
    return bound


def must_check_grants(level: AccessLevel | None, bound: BoundStatement) -> bool:
    """Returns whether a role with this access level may run the statement only because of GRANTs."""
    return level == AccessLevel.GRANTED or (level == AccessLevel.READS_ALL and not bound.reads_only)


def _characters(statements: Sequence[Statement]) -> int:
    return sum([len(statement.sql) for statement in statements])


def _elements(statement: Statement, binder: Binder) -> int:
    """Estimates the number of values within arrays and JSON, as one for every four encoded bytes.

    JSON that comes as text does not count, because binding does not look into it.
    """
    params = statement.params
    if statement.as_text and not isinstance(params, dict):
        params = [value for value, type in zip(params, binder.base.parameters, strict=False) if type.endswith("[]")]
    return len(_encode(params)) // 4


def merge_on_loop(states: list[RunState], rows: Rows) -> Results | None:
    """Does `StatementProcessor.merge` on the event loop. Returns None if the rows are too many, or take too long."""
    if sum(map(_bytes_of, rows.values())) > MAX_MERGED_BYTES:
        return None
    LOOP_BUDGET.begin(TIME_BUDGET_MS)
    try:
        return results_of(states, {shard: decoded(part) for shard, part in rows.items()})
    except BudgetExceeded:
        return None
    finally:
        LOOP_BUDGET.end()


def try_inline[T](size: int, evaluate: Callable[[], T]) -> T | None:
    """Evaluates a part of an inline plan over `size` bytes. Returns None if it fails or is too much for the loop."""
    if size > MAX_MERGED_BYTES:
        return None
    LOOP_BUDGET.begin(TIME_BUDGET_MS)
    try:
        return evaluate()
    except FALLBACKS:
        return None
    except Exception as error:  # a statement that triggers a bug must not crash the node
        raise internal_error(error) from error
    finally:
        LOOP_BUDGET.end()


def keys_written_by(state: RunState) -> Tuples:
    """Works like `written_keys` for any statement, and returns [] if the event loop cannot compute the keys.

    That depends on the time that they take, so its state keeps the first answer.
    """
    bound = state.bound
    gathered = bound.gathered
    if gathered is None or bound.kind not in (PlanKind.UPDATE, PlanKind.DELETE) or bound.is_explained:
        return []
    if state.written_keys is None:
        size = VALUE_BYTES * sum([len(value) for value in gathered.values if isinstance(value, list)])
        state.written_keys = try_inline(size + len(gathered.plan.sql), partial(written_keys, gathered)) or []
    return state.written_keys


def _bytes_of(rows: list[ShardRows] | Raw) -> int:
    return memoryview(rows).nbytes if isinstance(rows, Raw) else sum(map(bytes_of, rows))


def decoded(rows: list[ShardRows] | Raw) -> list[ShardRows]:
    """Returns one shard's answer as the rows of each fragment, whether or not it is still encoded."""
    return decode_rows(rows) if isinstance(rows, Raw) else rows


def are_direct(states: list[RunState]) -> bool:
    return all([state.bound.is_direct for state in states])  # noqa: C419


def parts_of(states: Sequence[RunState]) -> dict[str, list[Fragment]]:
    """Returns the fragments that each shard runs, in order."""
    parts: dict[str, list[Fragment]] = {}
    for state in states:
        for shard, fragment in state.bound.fragments.items():
            parts.setdefault(f"s{shard}", []).append(fragment)
    return parts


def _with_time(statement: Statement, ts: int) -> Statement:
    return replace(statement, params=[*statement.params, ts]) if statement.appends_timestamp else statement


def _check_rights(bound: BoundStatement, lacks: tuple[str, ...]) -> None:
    """Raises Forbidden if the statement needs a right that the application `lacks`."""
    if bound.kind == PlanKind.DDL:
        needed = applications.SCHEMA
    elif bound.reads_only:
        needed = applications.READ
    else:
        needed = applications.WRITE
    if needed in lacks:
        raise missing_right(needed)
