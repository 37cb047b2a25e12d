"""Provides the blocking client. The threads of a process share one instance, and it survives a fork.

Each method runs a coroutine of `BaseCluster` to completion in the caller's thread. To add a call, write it there and
list it here. `Transaction` and `Lock` wrap their async twins in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar

from txstore.client.arguments import AsOf
from txstore.client.base import BaseCluster
from txstore.client.environment import ClientEnvironment
from txstore.client.feeds import FeedReader
from txstore.client.statements import Params
from txstore.client.threads import BlockingEnvironment, run
from txstore.client.transaction import AsyncTransaction
from txstore.protocol.feed import PAGE_CHANGES, Changes
from txstore.protocol.leases import AsyncLock
from txstore.protocol.lock_table import Claim, Fence
from txstore.protocol.requests import PAGE_ROWS, OpenTxnInfo, Reply, Value

P = ParamSpec("P")
T = TypeVar("T")


class Lock:
    """`with` acquires and releases it. A thread renews its lease. `AsyncLock` describes the methods."""

    def __init__(self, inner: AsyncLock) -> None:
        self._inner = inner

    def __enter__(self) -> Lock:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._inner.__aexit__(kind, error, at))

    @property
    def is_held(self) -> bool:
        return self._inner.is_held

    @property
    def is_lost(self) -> bool:
        return self._inner.is_lost

    @property
    def lease(self) -> str:
        return self._inner.lease

    @property
    def token(self) -> int:
        return self._inner.token

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        return run(self._inner.acquire(blocking, timeout))

    def release(self) -> None:
        run(self._inner.release())


def _blocking_in_txn(
    call: Callable[Concatenate[AsyncTransaction, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Transaction, P], T]:
    @wraps(call)
    def blocking(txn: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(call(txn._inner, *args, **kwargs))

    return blocking


class Transaction:
    """`with` begins the transaction, and commits or rolls back at the end. Use it from one thread at a time."""

    def __init__(self, inner: AsyncTransaction) -> None:
        self._inner = inner

    def __enter__(self) -> Transaction:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._inner.__aexit__(kind, error, at))

    @property
    def id(self) -> str:
        """Returns the id, which is empty before `begin`."""
        return self._inner.id

    @property
    def info(self) -> OpenTxnInfo | None:
        """Returns the time limits, or None before `begin` and if another program began the transaction."""
        return self._inner.info

    @property
    def reply(self) -> Reply | None:
        """Returns the result of `commit`, or None before it."""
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
    _env = BlockingEnvironment


def _blocking(
    call: Callable[Concatenate[BaseCluster, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Cluster, P], T]:
    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(call(cluster._base, *args, **kwargs))

    return blocking


def _blocking_lock(call: Callable[Concatenate[BaseCluster, P], AsyncLock]) -> Callable[Concatenate[Cluster, P], Lock]:
    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> Lock:
        return Lock(call(cluster._base, *args, **kwargs))

    return blocking


class Cluster:
    """Talks to one cluster. Create it with `connect`."""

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
        """Returns a client for the nodes at `"host:port,host:port"`. `BaseCluster.connect` describes the options."""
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
        """See `BaseCluster.on_behalf_of`."""
        return Cluster(self._base.on_behalf_of(user))

    def for_session(self, number: int) -> Cluster:
        """See `BaseCluster.for_session`."""
        return Cluster(self._base.for_session(number))

    @property
    def database(self) -> str:
        return self._base.database

    def in_database(self, name: str) -> Cluster:
        """See `BaseCluster.in_database`."""
        return Cluster(self._base.in_database(name))

    def transaction(self, timeout: float | None = None, priority: str = "", fence: Fence = "") -> Transaction:
        """See `BaseCluster.transaction`."""
        return Transaction(self._base.transaction(timeout, priority, fence))

    def attach(self, id: str, timeout: float | None = None, fence: Fence = "") -> Transaction:
        """See `BaseCluster.attach`."""
        return Transaction(self._base.attach(id, timeout, fence))

    def run(
        self, function: Callable[..., T], *args: Any, timeout: float | None = None, fence: Fence = "", **kwargs: Any
    ) -> T:
        """See `BaseCluster.run`."""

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
        """See `BaseCluster.stream`."""
        page = None
        while page is None or page.next:
            page = self.page(sql, params, "" if page is None else page.next, page_rows, timeout, as_of, shard)
            yield from page

    def follow(
        self, table: str, after: AsOf = "", limit: int = PAGE_CHANGES, timeout: float | None = None
    ) -> Iterator[Changes]:
        """See `FeedMixin.follow`."""
        return read_feed(lambda: self, table, after, limit=limit, timeout=timeout)

    def watch_leader(self, name: str, timeout: float | None = None) -> Iterator[Claim | None]:
        """See `LockMixin.watch_leader`."""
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
    roles_version = _blocking(BaseCluster.roles_version)
    table = _blocking(BaseCluster.table)
    shards = _blocking(BaseCluster.shards)
    transfer_leader = _blocking(BaseCluster.transfer_leader)
    add_node = _blocking(BaseCluster.add_node)
    remove_node = _blocking(BaseCluster.remove_node)
    replace_node = _blocking(BaseCluster.replace_node)
    placement = _blocking(BaseCluster.placement)
    split_shard = _blocking(BaseCluster.split_shard)
    move_replica = _blocking(BaseCluster.move_replica)
    configure_balancer = _blocking(BaseCluster.configure_balancer)


def read_feed(client: Callable[[], Cluster], table: str, position: AsOf, **options: Any) -> Iterator[Changes]:
    """Runs a `FeedReader` in the caller's thread."""
    reader = FeedReader(lambda: client()._base, table, position, **options)
    while True:
        yield run(reader.__anext__())
