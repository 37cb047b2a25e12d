"""Runs async test scenarios with transaction blocks against either the blocking or the async client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from tests.support.certificates import SECRET
from tests.support.waiting import TIMEOUT_S
from tests.txstore.client.fake_node import FakeNode, closes_before_id
from txstore.client import Cluster, aio
from txstore.client.environment import ClientEnvironment
from txstore.errors import TransactionAborted
from txstore.protocol.messages import TxnOp

OP_NAMES = {
    TxnOp.RUN: "run",
    TxnOp.COMMIT: "commit",
    TxnOp.ROLLBACK: "rollback",
    TxnOp.SAVEPOINT: "save",
    TxnOp.ROLLBACK_TO: "back to",
}
NOT_OPEN = TransactionAborted("no such transaction is open", sqlstate="25P01")
lost = closes_before_id  # the node reads the request and closes the connection


def sent_ops(*nodes: FakeNode) -> list[tuple[str, int]]:
    """Returns (op, sequence number) for each request, node by node."""
    return [(OP_NAMES[each.op], each.seq) for node in nodes for each in node.txn_requests]


def run_with_client(
    client_kind: str, env: ClientEnvironment, nodes: list[FakeNode], scenario: Callable[[Any], Any]
) -> Any:
    """Runs the scenario with a client of the given form, and returns its result."""
    addresses = ",".join("{}:{}".format(*each.address) for each in nodes)
    options: dict[str, Any] = {
        "secret": SECRET,
        "timeout": 5.0,
        "connect_timeout": TIMEOUT_S,
        "env": env,
    }

    async def main() -> Any:
        is_blocking = client_kind == "blocking"
        connect = Cluster.connect if is_blocking else aio.AsyncCluster.connect
        cluster: Any = connect(addresses, **options)
        cluster = AsyncClusterAdapter(cluster) if is_blocking else cluster
        try:
            return await scenario(cluster)
        finally:
            await cluster.close()

    return asyncio.run(main())


class AsyncClusterAdapter:
    """Gives the blocking client the interface of the async one."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def on_behalf_of(self, user: int) -> AsyncClusterAdapter:
        return AsyncClusterAdapter(self._inner.on_behalf_of(user))

    def transaction(self, *args: Any, **kwargs: Any) -> AsyncTransactionAdapter:
        return AsyncTransactionAdapter(self._inner.transaction(*args, **kwargs))

    def attach(self, *args: Any, **kwargs: Any) -> AsyncTransactionAdapter:
        return AsyncTransactionAdapter(self._inner.attach(*args, **kwargs))

    async def run(self, function: Any, *args: Any, **kwargs: Any) -> Any:
        def blocking(txn: Any, *args: Any, **kwargs: Any) -> Any:
            coroutine = function(AsyncTransactionAdapter(txn), *args, **kwargs)
            try:
                coroutine.send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("it suspended")

        return self._inner.run(blocking, *args, **kwargs)

    async def close(self) -> None:
        self._inner.close()


class AsyncTransactionAdapter:
    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        if not callable(found):
            return found

        async def call(*args: Any, **kwargs: Any) -> Any:
            return found(*args, **kwargs)

        return call

    async def __aenter__(self) -> AsyncTransactionAdapter:
        self._inner.__enter__()
        return self

    async def __aexit__(self, *exc_info: Any) -> None:
        self._inner.__exit__(*exc_info)
