"""Runs async test scenes with transaction blocks against either the blocking or the async client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from tests.client.fake_node import SECRET, FakeNode, lost_before_named
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster, aio
from txstore.client.surroundings import Surroundings
from txstore.errors import TransactionAborted
from txstore.protocol.messages import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE

WORDS = {RUN: "run", COMMIT: "commit", ROLLBACK: "rollback", SAVE: "save", BACK_TO: "back to"}
GONE = TransactionAborted("no such transaction is open", sqlstate="25P01")
lost = lost_before_named  # the node reads the request and closes the connection


def asked(*nodes: FakeNode) -> list[tuple[str, int]]:
    """Returns (verb, sequence number) for each request, node by node."""
    return [(WORDS[each.verb], each.seq) for node in nodes for each in node.asked]


def play_blocks(form: str, surroundings: Surroundings, nodes: list[FakeNode], scene: Callable[[Any], Any]) -> Any:
    """Runs the scene with a client of the given form, and returns its result."""
    addresses = ",".join("{}:{}".format(*each.address) for each in nodes)
    options: dict[str, Any] = {
        "secret": SECRET,
        "timeout": 5.0,
        "connect_timeout": TIMEOUT_S,
        "surroundings": surroundings,
    }

    async def whole() -> Any:
        is_blocking = form == "blocking"
        connect = Cluster.connect if is_blocking else aio.Cluster.connect
        cluster: Any = connect(addresses, **options)
        cluster = AwaitedCluster(cluster) if is_blocking else cluster
        try:
            return await scene(cluster)
        finally:
            await cluster.close()

    return asyncio.run(whole())


class AwaitedCluster:
    """Gives the blocking client the interface of the async one."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def on_behalf_of(self, user: int) -> AwaitedCluster:
        return AwaitedCluster(self._inner.on_behalf_of(user))

    def transaction(self, *args: Any, **kwargs: Any) -> AwaitedTransaction:
        return AwaitedTransaction(self._inner.transaction(*args, **kwargs))

    def opened(self, *args: Any, **kwargs: Any) -> AwaitedTransaction:
        return AwaitedTransaction(self._inner.opened(*args, **kwargs))

    async def run(self, function: Any, *args: Any, **kwargs: Any) -> Any:
        def blocking(txn: Any, *args: Any, **kwargs: Any) -> Any:
            coroutine = function(AwaitedTransaction(txn), *args, **kwargs)
            try:
                coroutine.send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("it suspended")

        return self._inner.run(blocking, *args, **kwargs)

    async def close(self) -> None:
        self._inner.close()


class AwaitedTransaction:
    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        if not callable(found):
            return found

        async def call(*args: Any, **kwargs: Any) -> Any:
            return found(*args, **kwargs)

        return call

    async def __aenter__(self) -> AwaitedTransaction:
        self._inner.__enter__()
        return self

    async def __aexit__(self, *how: Any) -> None:
        self._inner.__exit__(*how)
