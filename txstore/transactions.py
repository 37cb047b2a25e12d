"""Runs a function or a block in an interactive transaction.

    @transactional                          # or @transactional(timeout=3.0)
    def return_order(order_id):
        txn = current_transaction()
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

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from types import TracebackType
from typing import Any, ParamSpec, TypeVar, overload

from txstore.client import Lock, Transaction
from txstore.conf import get_cluster
from txstore.errors import StoreError

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

# These recognize the functions whose body runs only after their call has returned.
_DEFERRED_KINDS = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_open_blocks: ContextVar[tuple[AbstractContextManager[Any], ...]] = ContextVar("txstore.transactions", default=())
"""Holds the open blocks of this thread or task. The innermost comes last."""
logger = logging.getLogger(__name__)
SAVEPOINT = "joined_{}"  # numbered by nesting depth


def require_plain_function(function: Callable[..., Any]) -> None:
    """Raises `TypeError` for a coroutine function, a generator or a Celery task, which no wrapper can enclose."""
    # A task may be a lazy proxy, which `isinstance` would evaluate. So this looks only at its classes.
    if any(cls.__module__.startswith("celery.") for cls in type(function).__mro__):
        raise TypeError("put this decorator below that of the Celery task; above it, a worker would not run it")
    if any(is_deferred(function) for is_deferred in _DEFERRED_KINDS):
        message = (
            "runs after its call has returned, so it cannot be in a transaction or hold a lock; for coroutines, use"
        )
        raise TypeError(f"{function.__qualname__} {message} txstore.client.aio")


class TransactionDecorator[T](ABC):
    """The base class of `transactional`, `distributed_atomic` and `distributed_snapshot`.

    An instance works both as a decorator and as a context manager. It is reentrant and thread-safe, because the open
    blocks are kept in a context variable, and not in the instance.
    """

    @abstractmethod
    def _call(self, function: Callable[[], R]) -> R:
        """Calls the function in a block, possibly several times, and returns its result."""

    @abstractmethod
    def _begin(self) -> AbstractContextManager[T]:
        """Returns a new block."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        require_plain_function(function)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            return self._call(partial(function, *args, **kwargs))

        return wrapper

    def __enter__(self) -> T:
        block = self._begin()
        entered = block.__enter__()
        _open_blocks.set((*_open_blocks.get(), block))
        return entered

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        *outer, block = _open_blocks.get()
        _open_blocks.set(tuple(outer))
        block.__exit__(kind, error, traceback)


class TxnScope:
    """Holds the store's transaction for one thread or task, and the state that its nested blocks share.

    If no `txn` is given, one begins at the first use of the property `txn`, and the creator of the scope must end it.
    """

    def __init__(self, txn: Transaction | None = None) -> None:
        self._txn = txn
        self.depth = 0  # the number of nested blocks that are open behind savepoints
        self.commit_hooks: list[Callable[[], object]] = []  # the callbacks of `on_commit`
        self.rollback_error: BaseException | None = None  # the error that prevented a rollback to a savepoint

    @property
    def has_begun(self) -> bool:
        """Returns whether the scope has a transaction yet."""
        return self._txn is not None

    @property
    def txn(self) -> Transaction:
        """Returns the transaction, and begins one if there is none.

        A new one can commit only while the locks of the enclosing `locked` functions (locks.py) are still held.
        """
        if self._txn is None:
            txn = get_cluster().transaction(fence=lock_fences.get())
            txn.begin()
            self._txn = txn
        return self._txn

    def rollback(self) -> None:
        """Rolls everything back. A failure is harmless, because the node rolls an idle transaction back itself."""
        txn = self._txn
        self._txn = None
        if txn is not None:
            with suppress(StoreError):
                txn.rollback()


_scope: ContextVar[TxnScope | None] = ContextVar("txstore.transactions", default=None)
# A *lock fence* makes a transaction's commit fail with `LockLost` once the lock's lease has ended.
lock_fences: ContextVar[tuple[Lock, ...]] = ContextVar("txstore.lock_fences", default=())
"""Holds the locks of the enclosing `locked` functions, for the lock fence of each transaction within them."""


def current_transaction() -> Transaction:
    """Returns the `Transaction` of the enclosing `transactional` function or block.

    Within `distributed_atomic`, the first call begins a transaction of the store, which commits together with the
    databases. Raises `RuntimeError` outside of these.
    """
    return _require_scope("current_transaction").txn


def on_commit(callback: Callable[[], object]) -> None:
    """Calls `callback()` once after the outermost transaction commits, unless the current block is rolled back.

    Use it for mails, tasks and other effects that cannot be undone. Callbacks run in the order of their registration.
    If one raises, the others still run, the commit stands, and the first exception is raised afterwards. A `StoreError`
    is then wrapped in a `RuntimeError`, so that you cannot mistake it for a failed commit.

    Raises `RuntimeError` outside of `transactional` and `distributed_atomic`.
    """
    _require_scope("on_commit").commit_hooks.append(callback)


def in_transaction() -> bool:
    """Returns whether the caller runs within `transactional` or `distributed_atomic`."""
    return _scope.get() is not None


def _require_scope(name: str) -> TxnScope:
    """Returns the current scope. Without one, it raises a RuntimeError that names the calling function `name`."""
    scope = _scope.get()
    if scope is None:
        raise RuntimeError(f"{name}() is for code within @transactional, or a `with transactional()` block")
    return scope


@overload
def transactional[**P, T](function: Callable[P, T], /) -> Callable[P, T]: ...


@overload
def transactional(function: None = None, /, *, timeout: float | None = None) -> Transactional: ...


def transactional[**P, T](
    function: Callable[P, T] | None = None, /, *, timeout: float | None = None
) -> Callable[P, T] | Transactional:
    """Runs a function or a `with` block in one transaction of the store.

        @transactional                          # or @transactional(timeout=3.0)
        def cancel(id):
            current_transaction().execute("DELETE FROM orders WHERE id = $1", [id])

        with transactional() as txn:
            txn.execute("DELETE FROM orders")

    The transaction commits when the function returns or the block ends, and rolls back after an exception. A view that
    returns a response commits, whatever its status.

    After a conflict or the loss of its node, a decorated function runs again, so leave other effects to `on_commit`. A
    block cannot be repeated, and raises the error instead. A nested use joins the outer transaction behind a savepoint:
    if it raises, only its own changes are undone.

    `timeout` is in seconds, and covers all runs of a function together, or each call in a block. It defaults to the
    client's. A nested use gets the timeout of the outermost one.

    Raises the function's own exception, or a `StoreError`, such as `Conflict` or `Unavailable` when the time is up.
    `OutcomeUnknown` means that the commit's answer was lost, and no majority of the nodes could say what happened.
    Decorating a coroutine function, a generator or a Celery task object raises `TypeError`; put this decorator below
    `@shared_task`.
    """
    decorator = Transactional(timeout)
    return decorator if function is None else decorator(function)


class Transactional(TransactionDecorator[Transaction]):
    """The decorator and context manager that `transactional()` returns. `timeout` is in seconds, as there."""

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout

    def _call(self, function: Callable[[], T]) -> T:
        if (scope := _scope.get()) is not None:
            with _savepoint(scope):
                return function()
        return _run(function, self._timeout)

    def _begin(self) -> AbstractContextManager[Transaction]:
        scope = _scope.get()
        return _new_transaction(self._timeout) if scope is None else _savepoint(scope)


def _run[T](function: Callable[[], T], timeout: float | None) -> T:
    """Runs the function in a new transaction, and retries it after retryable errors."""
    # Each attempt gets a new scope, so only the hooks of the attempt that has committed will run.
    scope: TxnScope | None = None

    def attempt(txn: Transaction) -> T:
        nonlocal scope
        scope = TxnScope(txn)
        with activate(scope):
            return function()

    result = get_cluster().run(attempt, timeout=timeout, fence=lock_fences.get())
    assert scope is not None, "what was committed has run"
    run_commit_hooks(scope)
    return result


@contextmanager
def _new_transaction(timeout: float | None) -> Iterator[Transaction]:
    """Runs a block in a new transaction."""
    with get_cluster().transaction(timeout, fence=lock_fences.get()) as txn:
        scope = TxnScope(txn)
        with activate(scope):
            yield txn
    run_commit_hooks(scope)


@contextmanager
def activate(scope: TxnScope) -> Iterator[None]:
    """Makes `scope` the one that `current_transaction` and `on_commit` use within the block.

    If a nested block could not be rolled back, the end of this block raises that error, so that nothing commits.
    """
    token = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(token)
    if scope.rollback_error is not None:
        raise scope.rollback_error


@contextmanager
def _savepoint(scope: TxnScope) -> Iterator[Transaction]:
    """Runs a nested block behind a savepoint, and rolls back to it after an exception."""
    name = SAVEPOINT.format(scope.depth + 1)
    hook_count = len(scope.commit_hooks)
    scope.txn.savepoint(name)  # stays outside `try`, which could roll back to an older savepoint of this name
    scope.depth += 1
    try:
        yield scope.txn
    except BaseException:
        del scope.commit_hooks[hook_count:]
        _undo(scope, name)
        raise
    finally:
        scope.depth -= 1


@contextmanager
def nested_block(scope: TxnScope) -> Iterator[None]:
    """Encloses a nested `distributed_atomic` block, and undoes its work in the store if it raises.

    No transaction begins unless the block uses the store.
    """
    if scope.has_begun:
        with _savepoint(scope):
            yield
        return
    # A transaction that begins within the block holds only the block's work, so it needs no savepoint.
    hook_count = len(scope.commit_hooks)
    try:
        yield
    except BaseException:
        del scope.commit_hooks[hook_count:]
        scope.rollback()
        raise


def _undo(scope: TxnScope, name: str) -> None:
    """Rolls back to the savepoint. If that fails, the original exception propagates and the scope cannot commit."""
    try:
        scope.txn.rollback_to(name)
    except StoreError as error:
        scope.rollback_error = scope.rollback_error or error


def run_commit_hooks(scope: TxnScope) -> None:
    """Runs all `on_commit` functions of a committed scope, and then raises the first failure. Further ones are logged.

    It wraps a `StoreError` in a `RuntimeError`, because "did not happen" must not be mistaken for the outcome of the
    committed transaction.
    """
    failures = []
    for callback in scope.commit_hooks:
        try:
            callback()
        except Exception as error:
            failures.append(error)
    for later_failure in failures[1:]:
        logger.error("another on_commit function failed too", exc_info=later_failure)
    if failures and isinstance(failures[0], StoreError):
        raise RuntimeError(f"the transaction is committed; what was to follow failed: {failures[0]}") from failures[0]
    if failures:
        raise failures[0]
