"""Runs a function or a block in an interactive transaction.

    @transactional                          # or @transactional(timeout=3.0)
    def take_back(order_id):
        txn = current()
        …

The transaction commits when the function returns, and rolls back when it raises. After a conflict or the loss of its
node, the function runs again until the time is up (`Cluster.run`). A nested call joins the outer transaction behind a
savepoint, and only the outermost function is retried. A block, `with transactional() as txn:`, nests in the same way,
but raises a conflict instead of retrying.

*Invariants*: the work of a nested function that raised is never committed. If it cannot be undone, the outermost
function fails. A commit with an unknown outcome is looked up, and never blindly repeated.
*Left out*: coroutine functions, which use `txstore.client.aio`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import ParamSpec, TypeVar, overload

from txstore.client import Lock, Transaction
from txstore.client.blocks import Blocks
from txstore.client.django_settings import cluster
from txstore.errors import StoreError

logger = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

SAVEPOINT = "joined_{}"  # numbered by nesting depth


class Scope:
    """Holds the transaction of this thread or task. If none is given, one begins at the first use of `txn`, and the
    creator of the scope must end it."""

    def __init__(self, txn: Transaction | None = None) -> None:
        self._txn = txn
        self.depth = 0
        self.after: list[Callable[[], object]] = []  # these run after the commit
        self.rollback_error: BaseException | None = None  # the error that prevented a rollback to a savepoint

    @property
    def has_begun(self) -> bool:
        return self._txn is not None

    @property
    def txn(self) -> Transaction:
        if self._txn is None:
            txn = cluster().transaction(fence=fences.get())
            txn.begin()
            self._txn = txn
        return self._txn

    def forget(self) -> None:
        """Rolls everything back. A failure is harmless, because the node rolls an idle transaction back itself."""
        txn, self._txn = self._txn, None
        if txn is not None:
            with suppress(StoreError):
                txn.rollback()


_scope: ContextVar[Scope | None] = ContextVar("txstore.transactional", default=None)
fences: ContextVar[tuple[Lock, ...]] = ContextVar("txstore.fences", default=())
"""Holds the locks of the enclosing `locked` functions, which fence every transaction that begins within them."""


def current() -> Transaction:
    """Returns the current transaction. Raises RuntimeError outside of a decorated function or block."""
    return _here("current").txn


def on_commit(then: Callable[[], object]) -> None:
    """Calls `then()` after the outermost transaction commits, unless the current part is rolled back. Use it for mails,
    tasks and other effects that cannot be undone. Raises RuntimeError outside of a transaction."""
    _here("on_commit").after.append(then)


def is_within() -> bool:
    """Returns whether the caller runs in a transaction of the store."""
    return _scope.get() is not None


def _here(name: str) -> Scope:
    scope = _scope.get()
    if scope is None:
        raise RuntimeError(f"{name}() is for code within @transactional, or a `with transactional()` block")
    return scope


@overload
def transactional(function: Callable[P, T], /) -> Callable[P, T]: ...


@overload
def transactional(function: None = None, /, *, timeout: float | None = None) -> Transactional: ...


def transactional(
    function: Callable[P, T] | None = None, /, *, timeout: float | None = None
) -> Callable[P, T] | Transactional:
    """Works as a decorator, with or without arguments, and as a context manager. `timeout` is in seconds, and covers
    all runs of a function together, or each call in a block. It defaults to the client's. A nested use gets the
    time-out of the outermost one."""
    made = Transactional(timeout)
    return made if function is None else made(function)


class Transactional(Blocks[Transaction]):
    """`transactional(timeout=…)` returns this object."""

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout

    def _call(self, function: Callable[[], T]) -> T:
        if (scope := _scope.get()) is not None:
            with _joined(scope):
                return function()
        return _run(function, self._timeout)

    def _begin(self) -> AbstractContextManager[Transaction]:
        scope = _scope.get()
        return _begun(self._timeout) if scope is None else _joined(scope)


def _run(function: Callable[[], T], timeout: float | None) -> T:
    """Runs the function in a new transaction, and retries it after retryable errors."""
    scope: Scope | None = None

    def once(txn: Transaction) -> T:
        nonlocal scope
        scope = Scope(txn)
        with entered(scope):
            return function()

    found = cluster().run(once, timeout=timeout, fence=fences.get())
    assert scope is not None, "what was committed has run"
    follow(scope)
    return found


@contextmanager
def _begun(timeout: float | None) -> Iterator[Transaction]:
    """Runs a block in a new transaction."""
    with cluster().transaction(timeout, fence=fences.get()) as txn:
        scope = Scope(txn)
        with entered(scope):
            yield txn
    follow(scope)


@contextmanager
def entered(scope: Scope) -> Iterator[None]:
    token = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(token)
    if scope.rollback_error is not None:
        raise scope.rollback_error


@contextmanager
def _joined(scope: Scope) -> Iterator[Transaction]:
    """Runs a nested block behind a savepoint, and rolls back to it after an exception."""
    name, registered = SAVEPOINT.format(scope.depth + 1), len(scope.after)
    scope.txn.savepoint(name)  # stays outside `try`, which could roll back to an older savepoint of this name
    scope.depth += 1
    try:
        yield scope.txn
    except BaseException:
        del scope.after[registered:]
        _undo(scope, name)
        raise
    finally:
        scope.depth -= 1


@contextmanager
def part_of(scope: Scope) -> Iterator[None]:
    """Undoes the block's work in the store if it raises. No transaction begins unless the block uses the store."""
    if scope.has_begun:
        with _joined(scope):
            yield
        return
    registered = len(scope.after)
    try:
        yield
    except BaseException:
        del scope.after[registered:]
        scope.forget()
        raise


def _undo(scope: Scope, name: str) -> None:
    """Rolls back to the savepoint. If that fails, the original exception propagates and the scope cannot commit."""
    try:
        scope.txn.rollback_to(name)
    except StoreError as error:
        scope.rollback_error = scope.rollback_error or error


def follow(scope: Scope) -> None:
    """Runs all `on_commit` functions, and then raises the first failure. It wraps a StoreError in a RuntimeError,
    because "did not happen" must not be mistaken for the outcome of the committed transaction."""
    failures = []
    for then in scope.after:
        try:
            then()
        except Exception as error:
            failures.append(error)
    for another in failures[1:]:
        logger.error("another on_commit function failed too", exc_info=another)
    if failures and isinstance(failures[0], StoreError):
        raise RuntimeError(f"the transaction is committed; what was to follow failed: {failures[0]}") from failures[0]
    if failures:
        raise failures[0]
