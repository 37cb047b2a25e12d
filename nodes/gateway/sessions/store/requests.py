"""Runs a session's requests in the gateway, and waits for their outcomes. The coroutines raise StoreError.

A *one-shot request* has all statements of its transaction, and commits by itself. An *interactive transaction* stays
open for one call after another. Both settle an unknown outcome by a fence before they answer a session
(nodes/gateway/dispatch/retries.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from nodes.core.oracle import at_ms
from nodes.gateway.dispatch.retries import RetryPauses
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.gateway import Gateway
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.sessions.base.scheduler import RunQueue
from nodes.gateway.sessions.store.interrupts import Interrupts
from nodes.gateway.statistics.loops import LoopFinder
from nodes.gateway.tasks import Future, deadline_after
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.leases import AsyncLock, LeaseClient, LockOptions
from txstore.protocol.requests import Reply, Result, Results, Statement, TxnStatus

TIMEOUT_MS = 10_000  # of a request that no statement's timeout governs

_decode_results = msgspec.msgpack.Decoder(list[Result]).decode
_decode_result = msgspec.msgpack.Decoder(Result).decode


class Requester:
    """Makes requests to the gateway in the name of the user with the id `user`, or of the store itself if that is 0.

    With `interrupts`, it serves the statements of a session, and its waits can be cancelled. The caller must then call
    `Interrupts.begin_request` first.
    """

    def __init__(self, gateway: Gateway, tasks: RunQueue, user: int, interrupts: Interrupts | None = None) -> None:
        self.gateway = gateway
        self.tasks = tasks
        self.user = user
        self.interrupts = interrupts
        self.comment = ""  # that of the session's present statement, for its trace (txstore/protocol/sqlcommenter.py)
        self.loops: LoopFinder | None = None
        if interrupts is not None:
            self.loops = LoopFinder(partial(gateway.statistics.record_loop, user), lambda: self.comment)

    def new_request(self, statements: list[Statement], timeout_ms: int, held_locks: list[str]) -> OneShotRequest:
        """Returns a one-shot request, whose time runs from now on."""
        one_shot = OneShotRequest(self.gateway, statements, self.user, timeout_ms, held_locks)
        one_shot.is_local = True
        one_shot.comment = self.comment
        one_shot.loops = self.loops
        return one_shot

    async def submit(self, statements: list[Statement], timeout_ms: int = TIMEOUT_MS) -> Reply:
        """Runs the statements as one transaction beside those of the session."""
        return with_decoded_results(await self.start(self.new_request(statements, timeout_ms, [])))

    def start(self, one_shot: OneShotRequest, known: StatementRun | None = None) -> Awaitable[Reply]:
        """Starts a request, as a task that outlives the session if it may commit. `known` is as in its `run`.

        The reply needs `with_decoded_results`.
        """
        finished: Future[Reply] = Future()
        self.gateway.start(one_shot, self._run(one_shot, known), finished.resolve)
        waiting: Awaitable[Reply] = self.wait(finished, partial(self.gateway.interrupt, one_shot))
        return waiting

    async def _run(self, one_shot: OneShotRequest, known: StatementRun | None) -> Reply:
        """Admits and runs the request. An SQL client knows nothing of retries, so this waits out transient errors."""
        snapshot = one_shot.snapshot
        pauses: RetryPauses | None = None
        while True:
            try:
                self.gateway.admit(one_shot.statements, one_shot.timeout_ms)
                if (page := one_shot.spooled_page()) is not None:
                    return await one_shot.fetch_spooled(page)
                if snapshot.as_of is not None:
                    await snapshot.fix_time(snapshot.as_of)
                outcome = await one_shot.run(one_shot.statements, known if pauses is None else None)
            except StoreError as error:
                failure = error
            else:
                return one_shot.reply_to(outcome)
            if snapshot.is_cancelled:
                break
            pauses = pauses or RetryPauses(self.gateway.host, one_shot.begun_at, one_shot.deadline)
            try:
                await pauses.after(failure)
            except StoreError as final:
                failure = final
                break
        return await one_shot.earlier_reply(failure)

    def wait(self, future: Future[Any], stop: Callable[[StoreError], None] | None = None) -> Any:
        """Returns an awaitable for the future, which an interrupt can end if this serves a session's statements."""
        return future if self.interrupts is None else self.interrupts.wait(future, stop)

    def status(self, id: str, fence: bool) -> Future[TxnStatus]:
        """Asks for the status of a transaction id or an idempotency key. With `fence`, that is fenced first."""
        answer: Future[TxnStatus] = Future()
        self.gateway.rpc.txn_status(id, fence, TIMEOUT_MS, answer.resolve, 0, self.user)
        return answer

    # -- interactive transactions

    async def begin(self, timeout_ms: int, priority: bytes = b"", anchor: int = 0) -> InteractiveTxn:
        """Opens an interactive transaction.

        `priority` is that of an earlier transaction that has lost a conflict, or b"". `anchor` is the number of the
        shard that the first statement will probably use, or 0.
        """
        # A priority is a timestamp. One that lies further back than the longest life of a transaction is dropped.
        horizon = self.gateway.attempts.newest_ts - at_ms(self.gateway.host.constants.txn_timeout_ms)
        if priority and ids.time_of(priority) < horizon:
            priority = b""
        if not self.gateway.interactive.may_open_at_once():
            await self._fetch_timestamp(deadline_after(self.gateway.host.now, timeout_ms))
        txn = self.gateway.interactive.open_txn(self.user, priority, anchor, is_remote=False)
        txn.record.comment = self.comment
        txn.loops = self.loops
        return txn

    async def _fetch_timestamp(self, deadline: int) -> None:
        """Waits until the node can begin a transaction, which it cannot while it starts or the oracle is silent."""
        pauses = RetryPauses(self.gateway.host, self.gateway.host.now, deadline)
        while True:
            try:
                await self.wait(self.gateway.interactive.fetch_timestamp())
                return
            except StoreError as error:
                failure = error
            await self.wait(pauses.after(failure))

    # -- named locks

    def leases(self, seconds: float | None = None) -> LeaseClient:
        """Returns a client for named locks, whose requests have a timeout of `seconds`."""
        assert self.interrupts is None, "a lease is renewed beside the statements of its session"
        return LeaseClient(self.tasks, self.user, self.submit, seconds or TIMEOUT_MS / 1000)

    def lock(self, name: str, ttl_s: float, is_shared: bool, holder: str, on_lost: Callable[[], None]) -> AsyncLock:
        """Returns a named lock that is not acquired yet. `holder` is the text that others see in its claim."""
        return AsyncLock(self.leases, LockOptions(name, ttl_s, is_shared, holder[:70], 0.0, on_lost))


def priority_in(error: StoreError) -> bytes:
    """Returns the priority of the transaction that has failed with this error, or b"".

    A priority is the time at which a transaction first began. The older one gets a lock first, so a retry keeps it.
    """
    return bytes.fromhex(error.info.detail.get("age", ""))


def with_decoded_results(reply: Reply) -> Reply:
    unchecked: Any = reply  # a worker's results are still encoded, which mypyc's type check would refuse
    reply.results = decoded(unchecked.results)
    return reply


def decoded(results: Results) -> list[Result]:
    """Returns the results as objects. A worker may have encoded the whole list, or single results."""
    if isinstance(results, msgspec.Raw):
        return _decode_results(results)
    return [_decode_result(result) if isinstance(result, msgspec.Raw) else result for result in results]
