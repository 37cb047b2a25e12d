"""Runs two-phase commit over several databases. The store keeps the decision.

    step                                                    a crash after it leaves         resolution
    1. the function runs, in a transaction of each database open transactions               PostgreSQL rolls them back
    2. PREPARE TRANSACTION in each that takes part          branches without a decision     recovery rolls them back
    3. a transaction of the store inserts the decision      branches that are decided       recovery commits them
    4. COMMIT PREPARED in each of them                      a decision that nobody needs    recovery deletes it
    5. the other databases commit, and `on_commit` runs     notifications, unrun functions  lost, as with `atomic`

A *branch* is the part of the transaction in one database. The *decision* has a row for each branch (decisions.py), and
*recovery* finishes what a dead process has left (recovery.py). A database *takes part* if the transaction has written
or explicitly locked something there. If only one does, and the store has no work of its own, or if nothing was written
at all, steps 2 to 4 are left out. The other databases commit last, so that an abort also undoes their NOTIFY or SET.

Whoever gets a lock next must see all that was written under it. So the branches commit in the order of their explicit
locks (`commands.Locks`), and among equals the one that was used first commits last. If there are such locks, each
branch names its predecessor, and recovery keeps that order too. No order suits every lock, so a block also waits for
the former holders of its locks (barrier.py).

*Invariants*: no prepared branch is committed before step 3, and none is rolled back once step 3 has committed. If the
outcome of step 3 is unknown, the branches stay prepared, and recovery settles them.
See docs/architecture/features.md#other-databases.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from itertools import pairwise
from threading import get_ident
from typing import Any, NamedTuple, Protocol

from django.db import DatabaseError, Error, connections, transaction

from txstore.atomic import commands, decisions, group_commit, recovery
from txstore.atomic.backend import BackendBranch
from txstore.atomic.barrier import ReadBarrier
from txstore.atomic.commands import Effects
from txstore.atomic.databases import check_can_participate, is_backend, is_within_test, sqlstate
from txstore.atomic.decisions import Branch, DecisionRef
from txstore.atomic.recovery import CommittedBranch, cleanup_queue
from txstore.atomic.statements import new_label, track_statements
from txstore.conf import library_cluster
from txstore.errors import BadRequest, StoreError, TxnOutcome
from txstore.protocol.requests import Statement
from txstore.transactions import TxnScope, activate, in_transaction, nested_block, run_commit_hooks

logger = logging.getLogger(__name__)

NO_FREE_SLOT = ("55000", "53200")  # max_prepared_transactions is 0, or its limit is reached
# After an error of these sqlstate classes, a COMMIT through `txstore.backend` certainly did not happen. They are: a
# violated constraint, an invalid transaction state, a rollback, and a syntax or access error.
DEFINITE_FAILURES = ("23", "25", "40", "42")

_open: ContextVar[_OpenBlock | None] = ContextVar("txstore.atomic", default=None)


class RetryState:
    """Holds what the attempts of one call of a function share, and what decides about a further attempt.

    All attempts have the same `label` (see statements.py), so a retry keeps its age in a deadlock.
    """

    def __init__(self) -> None:
        self.label = new_label()
        self.is_committed = False
        self.is_disconnected = False  # the last attempt has lost its connection before COMMIT


class StoreBranch(Protocol):
    """The interface of the store's own work in a distributed transaction. Its commit also writes the decision."""

    @property
    def participates(self) -> bool:
        """Returns whether the store has work or locks of its own, on which the decision depends."""

    @property
    def key(self) -> str:
        """Returns the id or idempotency key of the store's transaction, or "" if it has none.

        It becomes part of each branch's name, so that recovery can *fence* that transaction: abort it unless it has
        committed.
        """

    def commit(self, branches: Sequence[Branch]) -> DecisionRef | None:
        """Commits the store's work together with the decision for `branches`, and says which transaction did so.

        Returns None if an earlier request under the same idempotency key has committed. These branches would repeat its
        work, so they must be rolled back.
        """

    def rollback(self) -> None:
        """Rolls back the store's work."""

    def close(self) -> None:
        """Ends a transaction of the store that had no work to commit. The databases have committed by then."""


class ClientBranch:
    """The `StoreBranch` for work that is done through `txstore.transactions.current_transaction()`."""

    def __init__(self, scope: TxnScope) -> None:
        self._scope = scope

    @property
    def participates(self) -> bool:
        return self._scope.has_begun

    @property
    def key(self) -> str:
        return self._scope.txn.id if self._scope.has_begun else ""

    def commit(self, branches: Sequence[Branch]) -> DecisionRef:
        if not self._scope.has_begun:
            return group_commit.decide(branches)
        txn = self._scope.txn
        if branches:
            # `is_internal` lets the statement write the reserved table of decisions.
            txn.submit([Statement(*decisions.insert(branches), is_internal=True)])
        txn.commit()
        return DecisionRef(txn.id)

    def rollback(self) -> None:
        self._scope.rollback()

    def close(self) -> None:
        """Does nothing, because any transaction that has begun counts as work."""


class _OpenBlock(NamedTuple):
    """Describes a thread's outermost block. Another thread may inherit `_open`, but has its own connections."""

    aliases: Sequence[str]
    scope: TxnScope
    thread: int


def is_open() -> bool:
    """Returns whether this thread is within a `distributed_atomic` block."""
    return _outer() is not None


def _outer() -> _OpenBlock | None:
    """Returns this thread's open block. It checks the connection too, because an interrupt can leave `_open` stale."""
    outer = _open.get()
    if outer is None or outer.thread != get_ident() or not connections[outer.aliases[0]].in_atomic_block:
        return None
    return outer


class _RolledBack(Exception):
    """Rolls back a block in all participants, although its code did not raise."""


@contextmanager
def block(
    aliases: Sequence[str], retry: RetryState | None = None, savepoint: bool = True, durable: bool = False
) -> Iterator[None]:
    """Runs a `distributed_atomic` block: opens a transaction, or savepoints if this thread already has one.

    `savepoint` and `durable` work as in Django's `atomic`. A caller that retries the block passes its `retry` state.
    """
    outer = _outer()
    if outer is not None:
        if durable:
            raise RuntimeError("A durable atomic block cannot be nested within another atomic block.")
        if missing := set(aliases) - set(outer.aliases):
            message = f"the outer distributed_atomic must name {', '.join(sorted(missing))}, too"
            raise RuntimeError(f"{message}; nothing was done")
        with _nested(aliases, outer.scope, savepoint):
            yield
        return
    if in_transaction():
        message = "distributed_atomic within @transactional would commit even if the outer transaction rolls back"
        raise RuntimeError(f"{message}; nothing was done. Let distributed_atomic be the outer one")
    scope = TxnScope()
    token = _open.set(_OpenBlock(tuple(aliases), scope, get_ident()))
    try:
        if all(map(is_within_test, aliases)):
            with _within_test(aliases, scope):
                yield
        elif backend_alias := next(filter(is_backend, aliases), ""):
            others = [alias for alias in aliases if alias != backend_alias]
            with _with_backend(backend_alias, others, scope, retry or RetryState()):
                yield
        else:
            with two_phase_commit(aliases, scope, ClientBranch(scope), retry or RetryState(), asks_sessions=True):
                yield
    finally:
        _open.reset(token)
    run_commit_hooks(scope)


@contextmanager
def _nested(aliases: Sequence[str], scope: TxnScope, savepoint: bool = True) -> Iterator[None]:
    """Runs a nested block. If one database must roll it back, as after a caught error, all do, including the store."""
    with suppress(_RolledBack), nested_block(scope), ExitStack() as savepoints:
        for alias in aliases:
            savepoints.enter_context(transaction.atomic(alias, savepoint=savepoint))
        yield
        if any(transaction.get_rollback(alias) for alias in aliases):
            raise _RolledBack


@contextmanager
def _within_test(aliases: Sequence[str], scope: TxnScope) -> Iterator[None]:
    """Runs a block in Django's TestCase, where the databases cannot prepare. Only the store commits."""
    with _nested(aliases, scope), activate(scope):
        yield
    if scope.has_begun:
        scope.txn.commit()


@contextmanager
def _with_backend(backend_alias: str, others: Sequence[str], scope: TxnScope, retry: RetryState) -> Iterator[None]:
    """Runs a block in which the database `backend_alias` is the store itself."""
    store = BackendBranch(backend_alias)
    try:
        if others:
            with (
                two_phase_commit(others, scope, store, retry, asks_sessions=True) as barrier,
                store.running(scope, others[0]),
                barrier.watching([backend_alias]),
            ):
                yield
            return
        # The store is the only database, so its ordinary transaction is enough.
        with transaction.atomic(backend_alias), activate(scope):
            transaction.on_commit(lambda: setattr(retry, "is_committed", True), backend_alias)
            yield
            store.check_single_transaction(scope)
            if transaction.get_rollback(backend_alias):
                scope.commit_hooks.clear()
    finally:
        scope.rollback()
        store.rollback()  # after an unknown outcome, the connection must not stay in its transaction


@contextmanager
def two_phase_commit(
    aliases: Sequence[str], scope: TxnScope, store: StoreBranch, retry: RetryState, asks_sessions: bool = False
) -> Iterator[ReadBarrier]:
    """Runs the five steps in the module docstring. The body of the `with` statement is step 1.

    `aliases` are the PostgreSQL databases, and `store` is the store's own part. `asks_sessions` says that the thread
    may hold locks on any of its connections (sessions.py).
    """
    # This comes before the check, which connects. A new session holds no lock, and need not be asked.
    barrier = ReadBarrier(aliases, scope, retry.label, asks_sessions)
    for alias in aliases:
        check_can_participate(alias, "distributed_atomic")
    recovery.watch()  # start it first, because the block may wait for rows that a dead process has locked
    branches = list[Branch]()
    is_deciding = False
    try:
        with ExitStack() as transactions:
            # Each database gets its own stack, so that its atomic block can end before the others.
            stacks = {alias: transactions.enter_context(ExitStack()) for alias in aliases}
            for alias in aliases:
                stacks[alias].enter_context(transaction.atomic(alias))
            with track_statements(aliases, retry.label) as tracker:
                with activate(scope), barrier.watching(aliases):
                    yield barrier
                # If Django has marked one database for rollback, as after a caught error, all roll back.
                if any(transaction.get_rollback(alias) for alias in aliases):
                    _mark_for_rollback(aliases)
                    store.rollback()
                    scope.commit_hooks.clear()
                    return
                effects = _in_commit_order([*tracker.used, *aliases], store)
            hooks = _take_hooks(aliases)
            _prepare(_to_prepare(effects, store), store, barrier, branches)
            is_deciding = True
            if branches or store.participates:
                if not _decide(branches, store):
                    _mark_for_rollback(aliases)  # a repeated request must not notify again
                retry.is_committed = True
            _commit_unprepared([*(stacks[alias].close for alias in effects), store.close], retry)
    except BaseException:
        if not is_deciding:
            _finish(branches, decision=None)
            store.rollback()
        raise
    barrier.note_unlocked(effects)
    _open.set(None)  # a hook may begin a new transaction, and must not join this one
    # Step 5: Django runs the hooks of all databases as if they belonged to the first.
    first = connections[aliases[0]]
    first.run_on_commit = hooks
    try:
        first.run_and_clear_commit_hooks()
    except StoreError as error:  # its outcome describes the hook's transaction and would mislead the caller
        raise RuntimeError(f"the transaction is committed; what was to follow failed: {error}") from error


def _in_commit_order(aliases: Sequence[str], store: StoreBranch) -> dict[str, Effects]:
    """Checks the deferred constraints. Returns the effects in each database that was used, in the order of the commits.

    `aliases` are in the order of their first use, and may be repeated.
    """
    used = [alias for alias in reversed(dict.fromkeys(aliases)) if commands.is_used(connections[alias])]
    if len(used) == 1 and not store.participates:  # it simply commits, whatever it has done
        commands.check_constraints(connections[used[0]])
        return {used[0]: Effects()}
    effects = {alias: commands.effects(connections[alias]) for alias in used}
    return dict(sorted(effects.items(), key=lambda item: (not item[1].has_written, item[1].locks)))


def _to_prepare(effects: Mapping[str, Effects], store: StoreBranch) -> dict[str, Effects]:
    """Returns the databases that need two-phase commit. The store counts as a writer if it has work of its own."""
    taking_part = {alias: done for alias, done in effects.items() if done.has_written or done.locks}
    is_written = store.participates or any(done.has_written for done in effects.values())
    return taking_part if is_written and len(taking_part) + store.participates > 1 else {}


def _prepare(effects: Mapping[str, Effects], store: StoreBranch, barrier: ReadBarrier, branches: list[Branch]) -> None:
    """Prepares the transaction in each of these databases (step 2). Raises BadRequest if one has no free slot.

    It adds each branch to `branches` before its PREPARE, so that the caller can roll it back whatever happens. In the
    end they have the order of `effects`.
    """
    if not effects:
        return
    prefix = decisions.prefix(library_cluster())
    order = list(effects)
    rows = {alias: decisions.new_row(decisions.user(library_cluster())) for alias in order}
    is_ordered = any(done.locks for done in effects.values())
    after = {alias: rows[before][1] for before, alias in pairwise(order) if is_ordered}
    sibling_keys = barrier.sibling_keys(
        {alias: commands.with_xid(connections[alias], done) for alias, done in effects.items()}
    )
    for alias in sorted(order):  # snapshot.py locks in the same order
        connection = connections[alias]
        database = effects[alias].database
        branches.append(Branch(prefix, store.key, rows[alias], alias, database, decisions.now(), after.get(alias)))
        try:
            commands.prepare(connection, branches[-1].name, sibling_keys[alias])
        except DatabaseError as error:
            if sqlstate(error) not in NO_FREE_SLOT:
                raise
            raise BadRequest(
                f"the database {alias} has no free slot for a prepared transaction; nothing happened. Set"
                " `max_prepared_transactions = 100` or more in its postgresql.conf, and restart it"
            ) from error
    branches.sort(key=lambda branch: order.index(branch.alias))


def _commit_unprepared(commits: Sequence[Callable[[], None]], retry: RetryState) -> None:
    """Ends the transactions that are still open. Only the first can have written, and only if there is no decision.

    Once anything has committed, a failure is only logged, because the caller would take it for an abort.
    """
    for commit in commits:
        try:
            commit()
        except Error as error:
            if not retry.is_committed:
                raise
            logger.warning("the transaction is committed, but a database that it has not written failed: %s", error)
        retry.is_committed = True


def _mark_for_rollback(aliases: Sequence[str]) -> None:
    for alias in aliases:
        if connections[alias].in_atomic_block:
            transaction.set_rollback(True, alias)


def _take_hooks(aliases: Sequence[str]) -> list[Any]:
    """Removes and returns the `on_commit` hooks, which Django would run before all databases have committed."""
    hooks = []
    for alias in aliases:
        hooks += connections[alias].run_on_commit
        connections[alias].run_on_commit = []
    return hooks


def _decide(branches: Sequence[Branch], store: StoreBranch) -> DecisionRef | None:
    """Records the decision and finishes the branches (steps 3 and 4). Returns the result of the store's `commit`."""
    try:
        decision = store.commit(branches)
    except (StoreError, DatabaseError) as error:
        if isinstance(error, StoreError):
            did_not_happen = error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
        else:
            did_not_happen = sqlstate(error)[:2] in DEFINITE_FAILURES
        # After an unknown outcome, the branches stay prepared, and recovery settles them.
        if did_not_happen:
            _finish(branches, decision=None)
            store.rollback()
        raise
    _finish(branches, decision)
    return decision


def _finish(branches: Sequence[Branch], decision: DecisionRef | None) -> None:
    """Commits the branches if they are decided, or else rolls them back. Recovery takes over where that fails."""
    command = "COMMIT" if decision else "ROLLBACK"
    has_failed = False
    for branch in branches:
        if has_failed and decision and branch.after is not None:
            return  # its locks must stay until recovery has committed its predecessor
        try:
            is_done = commands.finish(connections[branch.alias], command, branch.name)
        except Error as error:
            logger.warning("recovery will do the %s of %s in %s: %s", command, branch.name, branch.alias, error)
            connections[branch.alias].close()
            has_failed = True
            continue
        if is_done and decision:
            cleanup_queue.append(CommittedBranch(branch.row, decision, branch.alias, branch.prepared, decisions.now()))
