"""Provides the blocking client. The threads of a process share one instance, and it survives a fork.

Each method runs a coroutine of `BaseCluster` to completion in the caller's thread. To add a call, write it there and
list it here. `Transaction` and `Lock` wrap their async twins in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, TypeVar

from txstore.client.arguments import AsOf
from txstore.client.base import BaseCluster
from txstore.client.bulk.layout import TableLayout
from txstore.client.environment import ClientEnvironment
from txstore.client.feeds import FeedReader
from txstore.client.statements import Params
from txstore.client.threads import BlockingEnvironment, run
from txstore.client.transaction import AsyncTransaction
from txstore.protocol.feed import PAGE_CHANGES, Changes
from txstore.protocol.leases import AsyncLock
from txstore.protocol.lock_table import Claim, LockFence
from txstore.protocol.requests import PAGE_ROWS, OpenTxnInfo, Reply, Value

T = TypeVar("T")


acquired_locks: ContextVar[tuple[Lock, ...]] = ContextVar("txstore.acquired_locks", default=())
"""Holds the named locks that this thread or task may still have, for `distributed_atomic` (atomic/barrier.py)."""


class Lock:
    """A named lock, which `Cluster.lock` and `Cluster.campaign` return.

    `with` acquires it, or raises `LockNotAvailable` if it is not free in time. A background thread renews its lease.
    The end of the block releases it, and raises `LockLost` if it was lost within the block, unless the block has raised
    an error of its own.

    Pass the lock as the `fence` of a transaction, which then commits only while the lock is held. One thread uses a
    lock at a time, and it is not reentrant.
    """

    def __init__(self, inner: AsyncLock) -> None:
        self._inner = inner

    def __enter__(self) -> Lock:
        run(self._inner.__aenter__())
        self._note_acquired()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._inner.__aexit__(kind, error, at))

    def _note_acquired(self) -> None:
        acquired_locks.set((*(lock for lock in acquired_locks.get() if lock.is_held and lock is not self), self))

    @property
    def is_held(self) -> bool:
        """Whether the lock was acquired, and has been neither released nor lost since."""
        return self._inner.is_held

    @property
    def is_lost(self) -> bool:
        """Whether the last lease ended before its release, so that another may have held the lock."""
        return self._inner.is_lost

    @property
    def lease(self) -> str:
        """The id of the last lease, which another process can use as a `fence`. Raises `BadRequest` before the first
        `acquire`.
        """
        return self._inner.lease

    @property
    def token(self) -> int:
        """The lease's fencing token: a number that is greater for every later holder. Another system can refuse a
        former holder by rejecting a token below the highest that it has seen.

        Raises `BadRequest` before the first `acquire`.
        """
        return self._inner.token

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Takes the lock and returns True, or returns False if it is not free in time.

        The call waits for up to `timeout` seconds, or not at all unless it is `blocking`. Without arguments, it waits
        as `Cluster.lock` was told to. Raises `BadRequest` if this object already holds the lock.
        """
        is_acquired = run(self._inner.acquire(blocking, timeout))
        if is_acquired:
            self._note_acquired()
        return is_acquired

    def release(self) -> None:
        """Releases the lock. Does nothing if it was not acquired, or is already released.

        Raises `LockLost` if the lock was lost before. If no node answers, the lease just expires.
        """
        run(self._inner.release())


def _blocking_in_txn[**P, T](
    call: Callable[Concatenate[AsyncTransaction, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Transaction, P], T]:
    """Turns a coroutine method of `AsyncTransaction` into a method of `Transaction`, with the same docstring."""

    @wraps(call)
    def blocking(txn: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        txn.call_count += 1
        return run(call(txn._inner, *args, **kwargs))

    return blocking


class Transaction:
    """An interactive transaction, which `Cluster.transaction` returns and `Cluster.run` passes to its function.

    `with` begins the transaction, and commits it at the end of the block, or rolls it back if the block raises. It sees
    its own writes, and locks what it reads and writes until it ends. Use it from one thread at a time.

    A failed statement changes nothing, and further statements raise `TransactionAborted` (25P02) until a `rollback_to`.
    After a lost conflict, every call but `rollback` raises the same `Conflict`. After the end, every call raises
    `BadRequest`.
    """

    def __init__(self, inner: AsyncTransaction) -> None:
        self._inner = inner
        self.call_count = 0  # tells `distributed_atomic` whether the transaction may have taken further locks

    def __enter__(self) -> Transaction:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._inner.__aexit__(kind, error, at))

    @property
    def id(self) -> str:
        """The transaction's id, which `txn_status`, `fence` and `attach` take. It is `""` before `begin`."""
        return self._inner.id

    @property
    def info(self) -> OpenTxnInfo | None:
        """The time limits `idle_ms` and `lifetime_ms`, or None before `begin` and for a transaction from `attach`."""
        return self._inner.info

    @property
    def reply(self) -> Reply | None:
        """The result of `commit`, or None before it."""
        return self._inner.reply

    begin = _blocking_in_txn(AsyncTransaction.begin)
    execute = _blocking_in_txn(AsyncTransaction.execute)
    execute_many = _blocking_in_txn(AsyncTransaction.execute_many)
    query = _blocking_in_txn(AsyncTransaction.query)
    submit = _blocking_in_txn(AsyncTransaction.submit)
    savepoint = _blocking_in_txn(AsyncTransaction.savepoint)
    rollback_to = _blocking_in_txn(AsyncTransaction.rollback_to)
    commit = _blocking_in_txn(AsyncTransaction.commit)
    rollback = _blocking_in_txn(AsyncTransaction.rollback)


class _BlockingCluster(BaseCluster):
    """Holds the coroutines behind a `Cluster`. In its environment they block, and never suspend."""

    _env = BlockingEnvironment


def _blocking[**P, T](
    call: Callable[Concatenate[BaseCluster, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Cluster, P], T]:
    """Turns a coroutine method of `BaseCluster` into a method of `Cluster`, with the same docstring."""

    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(call(cluster._base, *args, **kwargs))

    return blocking


def _blocking_lock[**P](
    call: Callable[Concatenate[BaseCluster, P], AsyncLock],
) -> Callable[Concatenate[Cluster, P], Lock]:
    """Turns a method that returns an `AsyncLock` into one that returns a `Lock`."""

    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> Lock:
        return Lock(call(cluster._base, *args, **kwargs))

    return blocking


class Cluster:
    """The blocking client of one cluster. Create it with `Cluster.connect`, and end it with `close` or a `with` block.

    One client serves a whole process: any number of threads may share it, and it survives a fork. These rules hold for
    all calls:

    - `timeout` is in seconds, and None stands for the default that `connect` was given.
    - An error is a `StoreError`, whose `info.outcome` says whether the request happened.
    - `Unavailable` means that the cluster could not serve the request in time, and that nothing was committed. But
      an operator's order, such as `add_node`, may have taken effect although its answer was lost.
    - `BadRequest` means that an argument is invalid, and `Forbidden` that the credential or the user lacks a right.
    - A timestamp is an integer from the cluster's clock, such as the `commit_ts` of a reply.
    """

    def __init__(self, base: BaseCluster) -> None:
        self._base = base

    @classmethod
    def connect(
        cls,
        addresses: str,
        *,
        secret: bytes | str | Path,
        timeout: float = 10.0,
        max_connections: int = 64,
        idle_timeout: float = 60.0,
        connect_timeout: float = 1.0,
        local_node: str = "",
        discover: bool = True,
        env: ClientEnvironment | None = None,
    ) -> Cluster:
        """Returns a client for a cluster. It opens no connection until its first call.

        - `addresses` lists some or all of the nodes, as `"host:port,host:port"`.
        - `secret` is a credential, whose certificate decides what the client may do. Pass the contents of its file, or
          its path, which is read again when the file changes.
        - `timeout` is the default for each call.
        - `max_connections` limits the connections to each node. A call waits if all of them are busy.
        - `idle_timeout` is how long an unused connection is kept.
        - `connect_timeout` is the time to connect and authenticate, after which the client skips a node.
        - `local_node` has one or more of the `addresses`, separated by commas. These get all calls while they answer.
        - `discover` lets the client also use the addresses that it learns from the nodes.
        - `env` replaces the clock and the sockets, for tests.

        All times are in seconds. Raises `ValueError` for a malformed address, an unusable credential, or a limit that
        is not positive.
        """
        return cls(
            _BlockingCluster.connect(
                addresses,
                secret=secret,
                timeout=timeout,
                max_connections=max_connections,
                idle_timeout=idle_timeout,
                local_node=local_node,
                discover=discover,
                connect_timeout=connect_timeout,
                env=env,
            )
        )

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def on_behalf_of(self, user: int) -> Cluster:
        """Returns a client that acts for one user of the program.

        `user` is the primary key of a user in the admin, from 1 to 16,777,215, or 0 for the program itself. Other
        numbers raise `BadRequest`. Statements run with that user's privileges, and each user has separate transactions
        and idempotency keys. With an application's credential, statements for another user raise `Forbidden`.

        The new client is cheap to create, shares this client's connections, and closes with it.
        """
        return Cluster(self._base.on_behalf_of(user))

    def for_session(self, number: int) -> Cluster:
        """Returns a client whose one-shot requests stay at one node while it answers, however many other calls run
        there.

        Number the sessions from 1: consecutive numbers spread over the nodes. A cluster of up to three nodes may
        recommend one node instead, which all sessions then use. The new client shares this client's connections, and
        closes with it.
        """
        return Cluster(self._base.for_session(number))

    @property
    def database(self) -> str:
        """The name of the database that this client uses. `in_database` gives a client for another one."""
        return self._base.database

    def in_database(self, name: str) -> Cluster:
        """Returns a client whose statements, tables and change feeds are those of the database `name`.

        The new client shares this client's connections, and closes with it. Its calls raise `BadRequest` (3D000) if
        there is no such database.
        """
        return Cluster(self._base.in_database(name))

    def transaction(self, timeout: float | None = None, priority: str = "", fence: LockFence = "") -> Transaction:
        """Returns an interactive transaction, which has not begun yet.

        `with` begins it, and commits it at the end of the block, or rolls it back if the block raises. A transaction
        that loses a conflict raises `Conflict`; use `run` to have it retried.

        - `timeout` applies to each call in the transaction, in seconds.
        - `priority` keeps the priority of an aborted transaction for its retry. Pass the error's `info.detail["age"]`.
        - `fence` is a named lock, the id of its lease, or a tuple of these. The commit raises `LockLost` unless they
          are held.
        """
        return Transaction(self._base.transaction(timeout, priority, fence))

    def attach(self, id: str, timeout: float | None = None, fence: LockFence = "") -> Transaction:
        """Returns the open transaction with this `id`, which another client may have begun.

        See `transaction` for `timeout` and `fence`. This call contacts no node, and raises `NotFound` only for a
        malformed id. An attached transaction does not number its requests and so cannot resend them: a statement whose
        reply is lost raises `Unavailable`, and may have run.
        """
        return Transaction(self._base.attach(id, timeout, fence))

    def run(
        self, function: Callable[..., T], *args: Any, timeout: float | None = None, fence: LockFence = "", **kwargs: Any
    ) -> T:
        """Calls `function(txn, *args, **kwargs)` in an interactive transaction, commits, and returns the function's
        result.

        If the transaction loses a conflict or its node, the function runs again in a new transaction of the same
        priority. So it should have no other side effects. Any other exception rolls the transaction back, and is
        raised.

        `timeout` covers all runs together, in seconds; after it, the last error is raised. See `transaction` for
        `fence`.
        """

        async def work(txn: AsyncTransaction) -> T:
            return function(Transaction(txn), *args, **kwargs)

        return run(self._base.run(work, timeout=timeout, fence=fence))

    def stream(
        self,
        sql: str,
        params: Params = (),
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: AsOf = "",
        shard: str = "",
    ) -> Iterator[list[Value]]:
        """Yields the rows of a SELECT's result of any length, each as a list, from one snapshot.

        It fetches them with `page`, which describes the arguments and errors. `timeout` applies to each page. The
        caller may stop at any time: the iterator holds no locks, and whatever a node keeps for it expires.
        """
        page = None
        while page is None or page.next:
            page = self.page(sql, params, "" if page is None else page.next, page_rows, timeout, as_of, shard)
            yield from page

    def follow(
        self, table: str, after: AsOf = "", limit: int = PAGE_CHANGES, timeout: float | None = None
    ) -> Iterator[Changes]:
        """Yields the pages of a table's changes for ever, and an empty one each second while nothing changes.

        See `changes` for the arguments and the pages; `timeout` applies to each page. The iterator outlasts an
        unavailable cluster, and raises the other errors of `changes`.
        """
        return read_feed(lambda: self, table, after, limit=limit, timeout=timeout)

    def watch_leader(self, name: str, timeout: float | None = None) -> Iterator[Claim | None]:
        """Yields the leader of the election `name`, as `leader` returns it, and then each change, for ever.

        It polls four times a second, so it may miss a shorter term. `timeout` applies to each poll.
        """
        current = self.leader(name, timeout)
        while True:
            yield current
            current = run(self._base._next_leader(name, current, timeout))

    lock = _blocking_lock(BaseCluster.lock)
    campaign = _blocking_lock(BaseCluster.campaign)
    leader = _blocking(BaseCluster.leader)
    locks = _blocking(BaseCluster.locks)
    take_lease = _blocking(BaseCluster.take_lease)
    renew_lease = _blocking(BaseCluster.renew_lease)
    release_lease = _blocking(BaseCluster.release_lease)
    close = _blocking(BaseCluster.close)
    submit = _blocking(BaseCluster.submit)
    execute = _blocking(BaseCluster.execute)
    execute_many = _blocking(BaseCluster.execute_many)
    query = _blocking(BaseCluster.query)
    page = _blocking(BaseCluster.page)
    changes = _blocking(BaseCluster.changes)
    load = _blocking(BaseCluster.load)
    unload = _blocking(BaseCluster.unload)
    txn_status = _blocking(BaseCluster.txn_status)
    fence = _blocking(BaseCluster.fence)
    status = _blocking(BaseCluster.status)
    metrics = _blocking(BaseCluster.metrics)
    running = _blocking(BaseCluster.running)
    cancel = _blocking(BaseCluster.cancel)
    statistics = _blocking(BaseCluster.statistics)
    totals = _blocking(BaseCluster.totals)
    table_sizes = _blocking(BaseCluster.table_sizes)
    transactions = _blocking(BaseCluster.transactions)
    trace = _blocking(BaseCluster.trace)
    versions = _blocking(BaseCluster.versions)
    commits = _blocking(BaseCluster.commits)
    annotate = _blocking(BaseCluster.annotate)
    databases = _blocking(BaseCluster.databases)
    tables = _blocking(BaseCluster.tables)
    definitions = _blocking(BaseCluster.definitions)
    access_summary = _blocking(BaseCluster.access_summary)
    visibility = _blocking(BaseCluster.visibility)
    roles_version = _blocking(BaseCluster.roles_version)
    table = _blocking(BaseCluster.table)
    shards = _blocking(BaseCluster.shards)
    transfer_leader = _blocking(BaseCluster.transfer_leader)
    add_node = _blocking(BaseCluster.add_node)
    remove_node = _blocking(BaseCluster.remove_node)
    replace_node = _blocking(BaseCluster.replace_node)
    placement = _blocking(BaseCluster.placement)
    cancel_removal = _blocking(BaseCluster.cancel_removal)
    cancel_move = _blocking(BaseCluster.cancel_move)
    split_shard = _blocking(BaseCluster.split_shard)
    move_replica = _blocking(BaseCluster.move_replica)
    configure_balancer = _blocking(BaseCluster.configure_balancer)


def table_layout(cluster: Cluster, table: str, timeout: float | None, as_of: AsOf = "") -> TableLayout:
    """Returns the layout with which `load` and `unload` would work. Raises NotFound."""
    return run(cluster._base._layout(table, timeout, as_of))


def read_feed(client: Callable[[], Cluster], table: str, position: AsOf, **options: Any) -> Iterator[Changes]:
    """Yields the pages of a table's changes after `position` for ever, in the caller's thread.

    `options` are fields of `FeedReader` (feeds.py). `client()` is called for each request, so that a server can replace
    its client meanwhile.
    """
    reader = FeedReader(lambda: client()._base, table, position, **options)
    while True:
        yield run(reader.__anext__())
