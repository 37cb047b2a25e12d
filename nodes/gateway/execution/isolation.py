"""Decides how a statement of a transaction finds its rows (docs/architecture/transactions.md#isolation-levels).

Under SERIALIZABLE, a statement locks all that it searches. Below that level, a plain query takes no locks, and any
other statement locks only the rows that it changes or returns. Each of its ways to search falls back to the next:

    BY_KEY ── a key names no row ──> IN_SNAPSHOT ── too many conflicts ──> UNDER_SHORT_LOCKS ──> UNDER_LOCKS

Only code that changes the schema needs the last one, because its run cannot tell which rows it has locked. REPEATABLE
READ skips the third.

If a row has changed since the snapshot, REPEATABLE READ fails. READ COMMITTED keeps its locks, and runs the statement
again in a new snapshot. That differs from PostgreSQL, which evaluates only that row again, and so does not see the rest
of the other commit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from enum import Enum, auto
from typing import TypeVar

from msgspec.structs import replace

from nodes.core.txn.messages import is_concurrent_update
from nodes.gateway.dispatch.reads import ReadMode, ReadRouter
from nodes.gateway.execution.access import (
    LockingAccess,
    ShardAccess,
    ShortLockAccess,
    SnapshotAccess,
    TxnSnapshotAccess,
)
from nodes.gateway.execution.statements import keys_written_by
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.sql.fragments import Fragment
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import InlineInsert, InlineUpdate
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import Aggregation
from nodes.sql.run_state import RunState
from txstore.errors import BadRequest, Conflict, ConstraintViolation, StoreError
from txstore.protocol.requests import Isolation, Results

MAX_SNAPSHOTS = 16  # after this many outdated ones a statement locks its ranges, so that it cannot starve
_SAVEPOINT = "snapshot".ljust(64)  # no client can use so long a name
_KEYS_SAVEPOINT = "keys".ljust(64)

T = TypeVar("T")


class Search(Enum):
    """The way in which a statement finds its rows."""

    WITHOUT_LOCKS = auto()  # it only reads a snapshot
    BY_KEY = auto()  # it locks the keys that it names, and gives back those whose rows it does not need
    IN_SNAPSHOT = auto()  # it reads without locks, and then locks the rows that it has chosen
    UNDER_SHORT_LOCKS = auto()  # likewise, but it holds off the writers of all that it searches until it ends
    UNDER_LOCKS = auto()  # it locks all that it searches


def choose_search(
    level: Isolation,
    states: list[RunState],
    abandoned: list[Search],
    needs_only_own_rows: Callable[[BoundStatement], bool],
) -> Search:
    """Returns the way for the next run of the statements, given those that have been `abandoned`.

    `needs_only_own_rows` tells whether a statement with code is expected to use only the rows whose keys it names.
    """
    first = states[0].bound
    is_paged = first.gathered is not None and first.gathered.page is not None
    # The pages of a result are separate calls, which fit together only under locks.
    if level is Isolation.SERIALIZABLE or is_paged or Search.IN_SNAPSHOT in abandoned:
        return Search.UNDER_LOCKS
    if all([is_plain_query(state.bound) for state in states]):  # noqa: C419
        return Search.WITHOUT_LOCKS
    if len(states) == 1 and _only_adds_rows(first):
        return Search.UNDER_LOCKS
    if len(states) == 1 and not abandoned and (searches_by_key(states[0]) or needs_only_own_rows(first)):
        return Search.BY_KEY
    return Search.IN_SNAPSHOT


def _only_adds_rows(bound: BoundStatement) -> bool:
    """Returns whether the statement is an INSERT that searches nothing."""
    if bound.kind != PlanKind.INSERT or bound.is_explained:
        return False
    gathered = bound.gathered
    return gathered is None or (
        isinstance(gathered.plan.inline_plan, InlineInsert) and not gathered.plan.resolves_conflicts
    )


def is_plain_query(bound: BoundStatement) -> bool:
    """Returns whether a snapshot is all that the statement needs.

    One with a sequence also needs the priority of its transaction.
    """
    uses_sequences = bound.gathered is not None and bool(bound.gathered.plan.sequences)
    return bound.reads_only and bound.constraints is None and not uses_sequences


def searches_by_key(state: RunState) -> bool:
    """Returns whether the statement searches rows, but locks no range."""
    bound = state.bound
    if bound.gathered is not None:
        return isinstance(bound.gathered.plan.inline_plan, InlineUpdate) or bool(keys_written_by(state))
    return has_pushed_search(bound) and all(map(_locks_only_rows, bound.fragments.values()))


def _locks_only_rows(fragment: Fragment) -> bool:
    """Returns whether the fragment locks only single rows, and no more strongly than PostgreSQL would.

    FOR KEY SHARE does not qualify, because a search of a snapshot can do with a weaker lock.
    """
    if fragment.rows is None:
        return fragment.point
    return fragment.rows.wait == WaitPolicy.SKIP_LOCKED or (fragment.point and not fragment.rows.is_key_share)


def has_pushed_search(bound: BoundStatement) -> bool:
    """Returns whether the statement has fragments with which the shards search a table themselves (a *pushdown*)."""
    first = next(iter(bound.fragments.values()), None)  # all have the same tables
    return bound.kind != PlanKind.INSERT and first is not None and bool(first.tables)


def locks_pushed_range(state: RunState) -> bool:
    """Returns whether the statement's fragments would lock more than single rows."""
    return has_pushed_search(state.bound) and not searches_by_key(state)


def named_keys(state: RunState) -> int:
    """Returns the number of keys that a search by key locks before it sees their rows."""
    bound = state.bound
    if bound.gathered is not None:
        return 1 if isinstance(bound.gathered.plan.inline_plan, InlineUpdate) else len(keys_written_by(state))
    return sum([not lock.is_intention for fragment in bound.fragments.values() for lock in fragment.locks])


def without_index_only_reads(plan: GatherPlan) -> GatherPlan:
    """Returns a plan that neither counts nor skips index entries without reading their rows.

    REPEATABLE READ needs that UNDER_LOCKS, because only the row of an entry shows that it is newer than the snapshot.
    """
    if plan.aggregation is Aggregation.OF_KEYS:
        plan = replace(plan, aggregation=Aggregation.OF_ROWS)
    if plan.top_n is not None and plan.top_n.may_skip:
        plan = replace(plan, top_n=replace(plan.top_n, offset_parameter=-1, offset_start=-1))
    return plan


async def search_by_key(
    access: LockingAccess, state: RunState, work: Callable[[], Awaitable[Results]], deadline: int
) -> Results:
    """Runs `work` for a statement that names the keys of its rows, and keeps only the locks of rows that it uses.

    Take `UPDATE … WHERE id IN (1, 2) AND …`, which locks both keys before it sees the rows. If it changes both, it
    is done. If it changes none, it releases its locks. If it changes only one, it raises Restart, so that the next
    run searches a snapshot, and locks only that row. A statement with code decides that itself (code.py), because its
    triggers may rely on a row that it does not change.
    """
    key_count = named_keys(state)
    access.session.probes = True
    try:
        with access.atomic(_KEYS_SAVEPOINT) if key_count > 1 else nullcontext():
            results = await work()
            if 0 < state.row_count < key_count:
                raise Restart(Reason.SEARCH_ABANDONED)
    except Conflict as error:
        if is_concurrent_update(error.info):  # the snapshot may lack that row, or have one that does not match
            raise Restart(Reason.SEARCH_ABANDONED) from None
        raise
    finally:
        access.session.probes = False
    if key_count and not state.row_count:
        await access.release_statement(deadline)
    return results


class SnapshotSearch:
    """Gives a snapshot to work that searches WITHOUT_LOCKS or IN_SNAPSHOT for the transaction `access`."""

    def __init__(self, reads: ReadRouter, access: LockingAccess, user: int, deadline: int) -> None:
        self._reads = reads
        self._access = access
        self._user = user
        self._deadline = deadline

    def begin(self) -> SnapshotAccess:
        """Returns the snapshot of the statement. Under READ COMMITTED, its first read chooses the timestamp."""
        snapshot = SnapshotAccess(self._reads, self._user)
        snapshot.txn = self._access.session.txn  # its waits may be part of a deadlock
        snapshot.ts = self._access.repeatable_ts
        self._access.snapshot = snapshot
        return snapshot

    def for_queries(self, queries: list[BoundStatement]) -> ShardAccess:
        """Returns the access for plain queries. Afterwards, the caller must reset the transaction's `snapshot`.

        A query that can meet no write of its transaction is an ordinary read, and may use the cached tables.
        """
        snapshot = self.begin()
        if any(map(self._access.has_written_for, queries)):
            return TxnSnapshotAccess(snapshot, self._access)
        if not snapshot.ts:
            snapshot.is_single_statement = len(queries) == 1
            snapshot.mode = ReadMode.LATEST
        return snapshot

    async def run(self, work: Callable[[TxnSnapshotAccess], Awaitable[T]], has_several_queries: bool) -> T:
        """Runs `work` once in a new snapshot, or in that of REPEATABLE READ. If it fails, its steps are undone.

        It fails with `concurrent_update` if a row that it locks has changed since then. `has_several_queries` is True
        for several statements, and code that reads tables sets that itself (see `_refreshed`).
        """
        access = self._access
        searches = TxnSnapshotAccess(self.begin(), access)
        searches.expect_several_rounds()
        searches.is_shared = has_several_queries
        try:
            with access.atomic(_SAVEPOINT):
                if access.repeatable_ts:
                    return await work(searches)
                return await self._refreshed(work(searches), searches)
        finally:
            access.snapshot = None

    async def run_under_short_locks(self, work: Callable[[ShardAccess], Awaitable[T]]) -> T:
        """Works like `run`, but no row that `work` has searched can change before its statement ends."""
        with self._access.atomic(_SAVEPOINT):
            return await work(ShortLockAccess(self._access))

    async def _refreshed(self, work: Awaitable[T], searches: TxnSnapshotAccess) -> T:
        """Runs `work`, and then checks that the searches of several queries would still find the same rows. It also
        does that before it raises an error that may follow from them.

        In PostgreSQL, each query of a function has a new snapshot. So code may lock an account, and then sum up its
        transfers, expecting to see those of the lock's last holder. Here all queries share one snapshot, which is right
        only if nothing that they have read has changed by the time they have their locks.
        """
        try:
            result = await work
        except (BadRequest, ConstraintViolation) as error:
            failure: StoreError = error
        else:
            await searches.settle(self._reads, self._user, self._deadline, None)
            return result
        await searches.settle(self._reads, self._user, self._deadline, failure)
        raise failure
