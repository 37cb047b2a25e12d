"""Runs two-phase commit over several databases. The store keeps the decision (docs/architecture/12-other-databases.md).

    step                                                    a crash after it leaves         resolution
    1. the function runs, in a transaction of each database open transactions               PostgreSQL rolls them back
    2. PREPARE TRANSACTION in each that was written         parts without a decision        recovery rolls them back
    3. a transaction of the store inserts the decision      parts that are decided          recovery commits them
    4. COMMIT PREPARED in each of them                      a decision that nobody needs    recovery deletes it
    5. the functions of `transaction.on_commit` run         functions that have not run     lost, as with `atomic`

Databases that were only read commit before step 3. If only one database was written, it commits alone, and steps 2 to 4
do not take place.

*Invariants*: nothing is committed before step 3, and nothing is rolled back after it. If the outcome of step 3 is
unknown, the parts stay prepared, and recovery settles them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from threading import get_ident
from typing import Any, NamedTuple, Protocol

from django.db import DatabaseError, Error, connections, transaction

from txstore.atomic import commands, decisions, group_commit, recovery
from txstore.atomic.backend import BackendTables
from txstore.atomic.closing import Committed, committed
from txstore.atomic.databases import is_backend, is_within_test, refuse, sqlstate
from txstore.atomic.decisions import Decided, Part
from txstore.atomic.statements import new_label, watched
from txstore.client.django_settings import cluster
from txstore.errors import DID_NOT_HAPPEN, BadRequest, StoreError
from txstore.transactional import Scope, entered, follow, is_within, part_of

logger = logging.getLogger(__name__)

NO_PLACE = ("55000", "53200")  # max_prepared_transactions is 0, or its limit is reached
REFUSED = ("23", "25", "40", "42")  # after an error of these classes, a COMMIT of the backend certainly did not happen

_open: ContextVar[_Open | None] = ContextVar("txstore.atomic", default=None)


class Call:
    """One call of a function may take several attempts. They share a label, so a retry keeps its age in a deadlock."""

    def __init__(self) -> None:
        self.label = new_label()
        self.is_committed = False


class Share(Protocol):
    """A share is the store's own work in the transaction, besides keeping the decision."""

    @property
    def takes_part(self) -> bool: ...

    @property
    def key(self) -> str:
        """Returns the key that can fence the store's transaction, or "" if it has none."""

    def commit(self, parts: Sequence[Part]) -> Decided | None:
        """Commits with the decision for `parts`. Returns None if an earlier request under the same key has
        committed, so that these parts must be rolled back."""

    def forget(self) -> None:
        """Rolls back the store's work."""


class OwnTables:
    """This share holds the work done through `txstore.transactional.current()`."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    @property
    def takes_part(self) -> bool:
        return self._scope.has_begun

    @property
    def key(self) -> str:
        return self._scope.txn.id if self._scope.has_begun else ""

    def commit(self, parts: Sequence[Part]) -> Decided:
        if not self._scope.has_begun:
            return group_commit.decide(parts)
        txn = self._scope.txn
        if parts:
            txn.execute(*decisions.insert(parts))
        txn.commit()
        return Decided(txn.id)

    def forget(self) -> None:
        self._scope.forget()


class _Open(NamedTuple):
    """Describes a thread's outermost block. Another thread may inherit `_open`, but has its own connections."""

    aliases: Sequence[str]
    scope: Scope
    thread: int


def is_open() -> bool:
    return _outer() is not None


def _outer() -> _Open | None:
    """Returns this thread's open block. It checks the connection too, because an interrupt can leave `_open` stale."""
    found = _open.get()
    if found is None or found.thread != get_ident() or not connections[found.aliases[0]].in_atomic_block:
        return None
    return found


class _RolledBack(Exception):
    """Rolls back a block in all participants, although its code did not raise."""


@contextmanager
def block(
    aliases: Sequence[str], call: Call | None = None, savepoint: bool = True, durable: bool = False
) -> Iterator[None]:
    """Opens a transaction, or savepoints if this thread has one. `savepoint` and `durable` work as in `atomic`."""
    outer = _outer()
    if outer is not None:
        if durable:
            raise RuntimeError("A durable atomic block cannot be nested within another atomic block.")
        if missing := set(aliases) - set(outer.aliases):
            words = f"the outer distributed_atomic must name {', '.join(sorted(missing))}, too"
            raise RuntimeError(f"{words}; nothing was done")
        with _part(aliases, outer.scope, savepoint):
            yield
        return
    if is_within():
        words = "distributed_atomic within @transactional would commit even if the outer transaction rolls back"
        raise RuntimeError(f"{words}; nothing was done. Let distributed_atomic be the outer one")
    scope = Scope()
    token = _open.set(_Open(tuple(aliases), scope, get_ident()))
    try:
        if all(map(is_within_test, aliases)):
            with _within_test(aliases, scope):
                yield
        elif own := next(filter(is_backend, aliases), ""):
            with _with_backend(own, [alias for alias in aliases if alias != own], scope, call or Call()):
                yield
        else:
            with outermost(aliases, scope, OwnTables(scope), call or Call()):
                yield
    finally:
        _open.reset(token)
    follow(scope)


@contextmanager
def _part(aliases: Sequence[str], scope: Scope, savepoint: bool = True) -> Iterator[None]:
    """Runs a nested block. If one database must roll it back, as after a caught error, all do, including the store."""
    with suppress(_RolledBack), part_of(scope), ExitStack() as savepoints:
        for alias in aliases:
            savepoints.enter_context(transaction.atomic(alias, savepoint=savepoint))
        yield
        if any(transaction.get_rollback(alias) for alias in aliases):
            raise _RolledBack


@contextmanager
def _within_test(aliases: Sequence[str], scope: Scope) -> Iterator[None]:
    """Runs a block in Django's TestCase, where the databases cannot prepare. Only the store commits."""
    with _part(aliases, scope), entered(scope):
        yield
    if scope.has_begun:
        scope.txn.commit()


@contextmanager
def _with_backend(own: str, others: Sequence[str], scope: Scope, call: Call) -> Iterator[None]:
    """Runs a block in which the database `own` is the store itself."""
    share = BackendTables(own)
    try:
        if others:
            with outermost(others, scope, share, call), share.running(scope, others[0]):
                yield
            return
        with transaction.atomic(own), entered(scope):
            transaction.on_commit(lambda: setattr(call, "is_committed", True), own)
            yield
            share.refuse_second(scope)
            if transaction.get_rollback(own):
                scope.after.clear()
    finally:
        scope.forget()
        share.forget()  # after an unknown outcome, the connection must not stay in its transaction


@contextmanager
def outermost(aliases: Sequence[str], scope: Scope, share: Share, call: Call) -> Iterator[None]:
    """Runs the five steps in the module docstring."""
    for alias in aliases:
        refuse(alias, "distributed_atomic")
    recovery.watch()  # start it first, because the block may wait for rows that a dead process has locked
    parts = list[Part]()
    try:
        with ExitStack() as transactions:
            each = {alias: transactions.enter_context(ExitStack()) for alias in aliases}
            for alias in aliases:
                each[alias].enter_context(transaction.atomic(alias))
            with watched(aliases, call.label):
                with entered(scope):
                    yield
                is_undone = any(transaction.get_rollback(alias) for alias in aliases)
                written = [alias for alias in aliases if not is_undone and commands.has_written(connections[alias])]
            if is_undone:
                for alias in aliases:
                    transaction.set_rollback(True, alias)
                share.forget()
                scope.after.clear()
                return
            hooks = _taken_hooks(aliases)
            for alias in each.keys() - written:
                each[alias].close()  # readers commit first, so their failure still aborts all writes
            if len(written) + share.takes_part > 1:
                _prepare(written, share, parts)
    except BaseException:
        _finish(parts, decided=None)
        share.forget()
        raise
    if parts or share.takes_part:
        _decide(parts, share)
    call.is_committed = True
    _open.set(None)  # a hook may begin a new transaction, and must not join this one
    first = connections[aliases[0]]
    first.run_on_commit = hooks
    try:
        first.run_and_clear_commit_hooks()
    except StoreError as error:  # its outcome describes the hook's transaction and would mislead the caller
        raise RuntimeError(f"the transaction is committed; what was to follow failed: {error}") from error


def _prepare(aliases: Sequence[str], share: Share, parts: list[Part]) -> None:
    """Adds each part to `parts` before its PREPARE, so that the caller can roll it back whatever happens."""
    prefix = decisions.prefix(cluster())
    for alias in sorted(aliases):  # snapshot.py locks in the same order
        connection = connections[alias]
        parts.append(
            Part(prefix, share.key, decisions.new_row(), alias, commands.identity(connection), decisions.now())
        )
        try:
            commands.prepare(connection, parts[-1].name)
        except DatabaseError as error:
            if sqlstate(error) not in NO_PLACE:
                raise
            raise BadRequest(
                f"the database {alias} has no free slot for a prepared transaction; nothing happened. Set"
                " `max_prepared_transactions = 100` or more in its postgresql.conf, and restart it"
            ) from error


def _taken_hooks(aliases: Sequence[str]) -> list[Any]:
    """Removes and returns the `on_commit` hooks, which Django would run before all databases have committed."""
    hooks = []
    for alias in aliases:
        hooks += connections[alias].run_on_commit
        connections[alias].run_on_commit = []
    return hooks


def _decide(parts: Sequence[Part], share: Share) -> None:
    """Records the decision and finishes the parts (steps 3 and 4)."""
    try:
        decided = share.commit(parts)
    except (StoreError, DatabaseError) as error:
        if error.info.outcome == DID_NOT_HAPPEN if isinstance(error, StoreError) else sqlstate(error)[:2] in REFUSED:
            _finish(parts, decided=None)
            share.forget()
        raise
    _finish(parts, decided)


def _finish(parts: Sequence[Part], decided: Decided | None) -> None:
    """Commits the parts if they are decided, or else rolls them back. Recovery takes over where that fails."""
    verb = "COMMIT" if decided else "ROLLBACK"
    for part in parts:
        try:
            is_done = commands.finish(connections[part.alias], verb, part.name)
        except Error as error:
            logger.warning("recovery will do the %s of %s in %s: %s", verb, part.name, part.alias, error)
            connections[part.alias].close()
            continue
        if is_done and decided:
            committed.append(Committed(part.row, decided, part.alias, part.prepared, decisions.now()))
