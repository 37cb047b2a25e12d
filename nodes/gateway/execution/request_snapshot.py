"""Chooses the snapshot of a one-shot request that only reads, and the catalog that its plans must come from.

A request reads the latest rows, or the past: at the time `as_of`, or at one that `max_staleness_ms` allows. A read of
the past needs the definitions and the privileges of its own time. `StatementRun.run_alone` calls these methods for each
run (executor.py).
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.follower_reads import StalenessBound
from nodes.gateway.dispatch.reads import ReadMode
from nodes.gateway.execution.access import SnapshotAccess
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import StalePlan
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.privileges import ROLES_ENTRY
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from txstore.errors import UNDEFINED_TABLE, BadRequest, SnapshotTooOld, StoreError
from txstore.protocol.requests import PAGE_ROWS, PageRequest, Statement


class RequestSnapshot:
    """The snapshot of a request of `user`, until the tick `deadline`. It has the latest rows, unless the request's
    maker sets `as_of` or `max_staleness_ms`.

    `access` is that of the present run, or None while the request does not read a snapshot. `holds_locks` says that
    others may wait for its client.
    """

    def __init__(self, gateway: Services, user: int, deadline: int, holds_locks: bool) -> None:
        self.as_of: AsOf | None = None
        self.max_staleness_ms = 0
        self.session_token = 0  # it must have all commits up to this timestamp
        self.needs_ts = True  # False saves a round trip, but nobody may read at its timestamp again
        self.read_only: bool | None = None  # True refuses writes, and False makes even a query take locks
        self.may_commit = True  # otherwise a SELECT that turns out to write or lock fails
        self.has_key = False  # see `OneShotRequest.guard`
        self.has_conditions = False
        self.has_current_catalog = False  # see `StatementProcessor.plan`
        self.access: SnapshotAccess | None = None
        self.catalog_ts = 0  # of the plans, as in `StatementProcessor.plan`
        self.is_cancelled = False
        self._gateway = gateway
        self._user = user
        self._deadline = deadline
        self._holds_locks = holds_locks
        self._roles: TableDef | None = None  # their entry when a run in a past catalog began

    @property
    def ts(self) -> int:
        """Returns its timestamp, or 0 while that is unknown."""
        if self.as_of is not None:
            return self.as_of.ts
        return 0 if self.access is None else self.access.ts

    @property
    def reads_latest(self) -> bool:
        """Returns whether the shards will see the plans with the latest rows, so that they can confirm the grants."""
        return self.as_of is None and not self.max_staleness_ms and not self.has_key

    @property
    def may_turn_into_write(self) -> bool:
        return self.access is not None and self.may_commit and not self.read_only

    async def fix_time(self, as_of: AsOf) -> None:
        """Turns the request's `as_of` into a timestamp that the oracle has reached."""
        newest = await self._gateway.statements.wait_for(as_of, self._deadline)
        self.as_of = AsOf(ts=as_of.at(newest))
        self._gateway.snapshots.refuse_cancelled(self._user, self.as_of.ts)

    def plan(self, statements: list[Statement], now_us: int) -> Awaitable[list[BoundStatement]]:
        """Plans the statements in the catalog of its time."""
        self.catalog_ts = 0
        if self.as_of is not None:
            return self._plan_as_of(statements, now_us, self.as_of.ts)
        return self._gateway.statements.plan(
            statements, now_us, self._user, self._deadline, 0, None, self.reads_latest, self.has_current_catalog
        )

    async def _plan_as_of(self, statements: list[Statement], now_us: int, ts: int) -> list[BoundStatement]:
        """Plans in the catalog as of `ts`, and sets `catalog_ts` unless today's catalog will do.

        If this node's catalog is older than `ts`, the shards refuse the plans, as they do for any other read.
        """
        catalog = self._gateway.catalog
        plan = partial(self._gateway.statements.plan, statements, now_us, self._user, self._deadline)
        todays: list[BoundStatement] = []
        needs_whole_catalog = any(
            statement.is_described or not statement.context.search_path for statement in statements
        )
        # Today's plans are tried first, because they are cached. Their error is final only if the schema is the same.
        try:
            if not needs_whole_catalog or catalog.changed_at <= ts:
                todays = await plan()
        except StoreError as error:
            if error.info.retryable or catalog.changed_at <= ts:
                raise
        if not all(bound.reads_only for bound in todays):
            return todays  # `suffices_for` refuses a write, whether or not its table existed then
        if todays and not self._is_planned_after(todays, ts):
            # A plan that relies on the whole catalog still runs as of `ts`, because that may change during the run.
            self.catalog_ts = ts if any(bound.catalog >= 0 for bound in todays) else 0
            return todays
        self.catalog_ts = ts
        try:
            return await plan(ts)
        except BadRequest as error:
            if not todays or error.info.sqlstate != UNDEFINED_TABLE:
                _explain_denial(error, ts)
                raise
            message = f"{error} in the snapshot at {ts}, because it was created later; read at a later time"
            raise SnapshotTooOld(message, sqlstate=UNDEFINED_TABLE, statement=error.info.statement) from None

    def suffices_for(self, states: list[RunState]) -> bool:
        """Returns False if the request needs locks.

        Even one that only reads needs them if it has an idempotency key, or sets `read_only` to False. Raises a
        StoreError if the options of the request contradict its statements.
        """
        reads_only = not self.has_conditions and all(state.bound.reads_only for state in states)
        if self.read_only and not reads_only:
            raise read_only_error()
        if reads_only and self.read_only is not False and not self.has_key:
            return True
        if self.as_of is not None or self.max_staleness_ms:
            which = "as_of" if self.as_of is not None else "max_staleness_ms"
            message = "reads the past: every statement must be a SELECT, without read_only false and without a key"
            raise BadRequest(f"{which} {message}", sqlstate="25006")
        self.access = None
        return False

    def begin(self, states: list[RunState]) -> SnapshotAccess:
        """Returns the access for a run of these statements. Call `verify` afterwards."""
        gateway = self._gateway
        staleness = StalenessBound(self.max_staleness_ms, self.session_token) if self.max_staleness_ms else None
        self.access = access = SnapshotAccess(gateway.reads, self._user, self.as_of, staleness)
        if self._holds_locks:  # its waits may be part of a deadlock, so they need an id
            access.txn = gateway.attempts.new_txn_id(gateway.attempts.choose_coordinator(), self._user)
        access.is_single_statement = len(states) == 1
        if not (self.needs_ts or self.session_token or self.max_staleness_ms):
            access.mode = ReadMode.LATEST
        self._roles = gateway.catalog.table(ROLES_ENTRY) if self.catalog_ts else None
        return access

    def verify(self, states: list[RunState], error: StoreError | None) -> None:
        """Raises the reason for a restart if the plans of a run, which may have failed, did not fit its snapshot.

        A read with `max_staleness_ms` learns its timestamp only after it was planned. And all workers share the roles
        of the embedded PostgreSQL, so code may have used a membership that its past catalog did not withhold yet
        (nodes/sql/past_privileges.py).
        """
        catalog = self._gateway.catalog
        if not self.is_cancelled:
            bound_statements = [state.bound for state in states]
            if self.max_staleness_ms and self.ts and self._is_planned_after(bound_statements, self.ts):
                raise SnapshotTooOld(f"the schema has changed since {self.ts}")
            has_newer_roles = self._roles is not None and self._user != 0 and catalog.table(ROLES_ENTRY) != self._roles
            if has_newer_roles and any(bound.gathered and bound.gathered.plan.runs_code for bound in bound_statements):
                raise StalePlan(0)
        if error is not None and catalog.changed_at > self.catalog_ts > 0:
            _explain_denial(error, self.catalog_ts)

    def give_up_staleness(self) -> None:
        """Lets the next run take a fresh snapshot."""
        self.max_staleness_ms = 0
        self.read_only = True

    def read_in_pages(self, statements: list[Statement]) -> None:
        """Lets a session read a large result page by page from the snapshot, so that a dump needs no files."""
        first = statements[0]
        if self.access is not None and len(statements) == 1 and first.may_spool and first.page is None:
            first.page = PageRequest(PAGE_ROWS)
            self.read_only = True
            self.needs_ts = True

    def _is_planned_after(self, bound_statements: list[BoundStatement], ts: int) -> bool:
        """Returns whether the plans may rely on names, definitions or privileges that did not hold at `ts`.

        That is so if the schema has changed since, and a plan depends on the whole catalog (`bound.catalog`), on an
        entry that has changed, or on the absence of a name that existed then.
        """
        catalog = self._gateway.catalog
        return catalog.changed_at > ts and any(
            bound.catalog >= 0
            or catalog.has_changed([*bound.entry_ids, *bound.granting_ids], ts)
            or catalog.had_any(bound.absent, ts)
            for bound in bound_statements
        )


def read_only_error() -> BadRequest:
    return BadRequest("the transaction is read only, and a statement writes or locks rows", sqlstate="25006")


def _explain_denial(error: StoreError, ts: int) -> None:
    """Adds a hint to the error of a read at the past time `ts`, if that lacks a privilege."""
    if error.info.sqlstate == "42501":
        hint = f"A read of the past needs its privileges both today and at its time, which is {ts}."
        error.info.detail = {"hint": hint, **error.info.detail}
