"""Provides the blocking client. The threads of a process share one instance, and it survives a fork.

Each method runs a coroutine of `Calls` to completion in the caller's thread. To add a call, write it there and list it
here. Methods that hand out an interactive transaction are wrapped by hand, so that the transaction blocks too.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar

from txstore.client.arguments import Past
from txstore.client.calls import Calls
from txstore.client.feeds import Follower
from txstore.client.locks.blocking import Lock
from txstore.client.locks.renewed import Renewed
from txstore.client.locks.table import Claim, Fence
from txstore.client.session import Interactive
from txstore.client.statements import Params
from txstore.client.surroundings import Surroundings
from txstore.client.threads import Threads, run
from txstore.client.transaction import Transaction
from txstore.protocol.feed import PAGE_CHANGES, Changes
from txstore.protocol.requests import PAGE_ROWS, Value

P = ParamSpec("P")
T = TypeVar("T")


class _Calls(Calls):
    _surroundings = Threads


def _blocking(call: Callable[Concatenate[Calls, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Cluster, P], T]:
    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(call(cluster._calls, *args, **kwargs))

    return blocking


def _blocking_lock(call: Callable[Concatenate[Calls, P], Renewed]) -> Callable[Concatenate[Cluster, P], Lock]:
    @wraps(call)
    def blocking(cluster: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> Lock:
        return Lock(call(cluster._calls, *args, **kwargs))

    return blocking


class Cluster:
    """Talks to one cluster. Create it with `connect`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    @classmethod
    def connect(
        cls,
        addresses: str,
        *,
        secret: bytes | str | Path,
        is_operator: bool = False,
        timeout: float = 10.0,
        max_connections: int = 64,
        idle_timeout: float = 60.0,
        connect_timeout: float = 1.0,
        surroundings: Surroundings | None = None,
    ) -> Cluster:
        """Returns a client for the nodes at `"host:port,host:port"`. `Calls.connect` describes the options."""
        return cls(
            _Calls.connect(
                addresses,
                secret=secret,
                is_operator=is_operator,
                timeout=timeout,
                max_connections=max_connections,
                idle_timeout=idle_timeout,
                connect_timeout=connect_timeout,
                surroundings=surroundings,
            )
        )

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def on_behalf_of(self, user: int) -> Cluster:
        """See `Calls.on_behalf_of`."""
        return Cluster(self._calls.on_behalf_of(user))

    def transaction(self, timeout: float | None = None, age: str = "", fence: Fence = "") -> Transaction:
        """See `Calls.transaction`."""
        return Transaction(self._calls.transaction(timeout, age, fence))

    def opened(self, id: str, timeout: float | None = None, fence: Fence = "") -> Transaction:
        """See `Calls.opened`."""
        return Transaction(self._calls.opened(id, timeout, fence))

    def run(
        self,
        function: Callable[..., T],
        *args: Any,
        timeout: float | None = None,
        fence: Fence = "",
        **kwargs: Any,
    ) -> T:
        """See `Calls.run`."""

        async def work(txn: Interactive) -> T:
            return function(Transaction(txn), *args, **kwargs)

        return run(self._calls.run(work, timeout=timeout, fence=fence))

    def stream(
        self,
        sql: str,
        params: Params = (),
        page_rows: int = PAGE_ROWS,
        timeout: float | None = None,
        as_of: Past = "",
        shard: str = "",
    ) -> Iterator[list[Value]]:
        """See `Calls.stream`."""
        page = None
        while page is None or page.next:
            page = self.page(sql, params, "" if page is None else page.next, page_rows, timeout, as_of, shard)
            yield from page

    def follow(
        self, table: str, after: Past = "", limit: int = PAGE_CHANGES, timeout: float | None = None
    ) -> Iterator[Changes]:
        """See `FeedCalls.follow`."""
        follower = Follower(self._calls, self._calls._asker, table, after, limit, timeout)
        while True:
            yield run(follower.next())

    def watch_leader(self, name: str, timeout: float | None = None) -> Iterator[Claim | None]:
        """See `LockCalls.watch_leader`."""
        known = self.leader(name, timeout)
        while True:
            yield known
            known = run(self._calls._next_leader(name, known, timeout))

    lock = _blocking_lock(Calls.lock)
    campaign = _blocking_lock(Calls.campaign)
    leader = _blocking(Calls.leader)
    locks = _blocking(Calls.locks)
    take_lease = _blocking(Calls.take_lease)
    renew_lease = _blocking(Calls.renew_lease)
    release_lease = _blocking(Calls.release_lease)
    close = _blocking(Calls.close)
    submit = _blocking(Calls.submit)
    execute = _blocking(Calls.execute)
    execute_many = _blocking(Calls.execute_many)
    query = _blocking(Calls.query)
    page = _blocking(Calls.page)
    changes = _blocking(Calls.changes)
    load = _blocking(Calls.load)
    unload = _blocking(Calls.unload)
    fate = _blocking(Calls.fate)
    fence = _blocking(Calls.fence)
    status = _blocking(Calls.status)
    metrics = _blocking(Calls.metrics)
    running = _blocking(Calls.running)
    cancel = _blocking(Calls.cancel)
    statistics = _blocking(Calls.statistics)
    table_sizes = _blocking(Calls.table_sizes)
    transactions = _blocking(Calls.transactions)
    trace = _blocking(Calls.trace)
    commits = _blocking(Calls.commits)
    note = _blocking(Calls.note)
    tables = _blocking(Calls.tables)
    definitions = _blocking(Calls.definitions)
    table = _blocking(Calls.table)
    shards = _blocking(Calls.shards)
    transfer_leader = _blocking(Calls.transfer_leader)
    add_node = _blocking(Calls.add_node)
    remove_node = _blocking(Calls.remove_node)
    replace_node = _blocking(Calls.replace_node)
