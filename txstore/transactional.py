"""Interactive transactions for views and services: a decorator, whose function is run again, and a block.

    @transactional                          # or @transactional(timeout=3.0)
    def take_back(order_id):
        txn = current()
        …

The decorated function runs in a transaction of its own, which is committed when it returns and rolled back when it
raises; while the transaction is lost to another one, or its node is gone, the function is called again, after a random
pause, until the time is up (`Cluster.run`). Inside of another one it joins that: it runs from a savepoint on, to which
its exception goes back, and only the outermost function is called again. A block, `with transactional() as txn:`, joins
in the same way, but cannot be run again: what was lost is raised.

*Invariants*: what an inner function that raised has done is never committed: if it could not be undone, the outermost
one fails. A commit whose outcome is not known is settled by its fate, and is never followed by another run.
*Left out*: coroutine functions, which have `nodes.client.aio`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import ParamSpec, TypeVar, overload

from nodes.client import Transaction
from nodes.errors import StoreError
from txstore.client import cluster
from txstore.client.blocks import Blocks

logger = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

SAVEPOINT = "joined_{}"  # by how deep it is


class Scope:
    """The transaction that is open in this thread, or task. Without one, it is begun when somebody first asks for it,
    and whoever made the scope has to end it."""

    def __init__(self, txn: Transaction | None = None) -> None:
        self._txn = txn
        self.depth = 0
        self.after: list[Callable[[], object]] = []  # to be called when it is committed
        self.spoilt: BaseException | None = None  # why something could not be undone

    @property
    def has_begun(self) -> bool:
        return self._txn is not None

    @property
    def txn(self) -> Transaction:
        if self._txn is None:
            txn = cluster().transaction()
            txn.begin()
            self._txn = txn
        return self._txn

    def forget(self) -> None:
        """Undo all. That the rollback fails says nothing: what nobody commits is rolled back when it has been idle."""
        txn, self._txn = self._txn, None
        if txn is not None:
            with suppress(StoreError):
                txn.rollback()


_scope: ContextVar[Scope | None] = ContextVar("txstore.transactional", default=None)


def current() -> Transaction:
    """The transaction of the innermost decorated function or block; RuntimeError outside of one."""
    return _here("current").txn


def on_commit(then: Callable[[], object]) -> None:
    """Call `then()` when the outermost transaction is committed, and not at all if what registers it here is undone:
    for mails, tasks and whatever else cannot be rolled back. RuntimeError outside of a transaction."""
    _here("on_commit").after.append(then)


def is_within() -> bool:
    """Does this run in a transaction of the store?"""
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
    """A decorator, with or without arguments, and a context manager. `timeout`: seconds for all runs of the function
    together, or for each call in a block; of the client if it is not given. Who joins has the time of
    who is outermost."""
    made = Transactional(timeout)
    return made if function is None else made(function)


class Transactional(Blocks[Transaction]):
    """What `transactional(timeout=…)` gives."""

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
    """In a new transaction, again while that helps."""
    scope: Scope | None = None

    def once(txn: Transaction) -> T:
        nonlocal scope
        scope = Scope(txn)
        with entered(scope):
            return function()

    found = cluster().run(once, timeout=timeout)
    assert scope is not None, "what was committed has run"
    follow(scope)
    return found


@contextmanager
def _begun(timeout: float | None) -> Iterator[Transaction]:
    """A transaction for one block."""
    with cluster().transaction(timeout) as txn:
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
    if scope.spoilt is not None:
        raise scope.spoilt


@contextmanager
def _joined(scope: Scope) -> Iterator[Transaction]:
    """From a savepoint on, to which an exception goes back."""
    name, registered = SAVEPOINT.format(scope.depth + 1), len(scope.after)
    scope.txn.savepoint(name)  # where that is refused, one of the same name may be there that was made before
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
    """What the block does in the store is undone if it raises. Nothing is begun for a block that does nothing there."""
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
    """The exception on its way says more than that it could not be done; but then nothing may be committed."""
    try:
        scope.txn.rollback_to(name)
    except StoreError as error:
        scope.spoilt = scope.spoilt or error


def follow(scope: Scope) -> None:
    """All of them; then the first failure is raised. It says nothing of the transaction, which is committed; so an
    error of the store, which may say that something did not happen, is told as the cause of another one."""
    failures = []
    for then in scope.after:
        try:
            then()
        except Exception as error:
            failures.append(error)
    for another in failures[1:]:
        logger.error("what was to follow a commit failed, too", exc_info=another)
    if failures and isinstance(failures[0], StoreError):
        raise RuntimeError(f"the transaction is committed; what was to follow failed: {failures[0]}") from failures[0]
    if failures:
        raise failures[0]
