"""Hands a session's requests to the gateway, and waits for their outcomes. The coroutines raise StoreError.

A *one-shot request* has all statements of its transaction, and commits by itself. An *interactive transaction* stays
open for one call after another. To *fence* a transaction is to abort it unless it has committed, after which its
outcome is certain.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from nodes.core.oracle import at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.failures.restarts import Reason, with_restarts
from nodes.gateway.gateway import Gateway
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.sessions.base.scheduler import RunQueue
from nodes.gateway.sessions.store.interrupts import Interrupts
from nodes.gateway.statistics.loops import LoopFinder
from nodes.gateway.tasks import Future, deadline_after
from txstore.errors import OutcomeUnknown, StoreError, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.leases import AsyncLock, LeaseClient, LockOptions
from txstore.protocol.requests import Reply, Request, Result, Results, TxnState, TxnStatus
from txstore.protocol.timing import ExponentialDelay

TIMEOUT_MS = 10_000  # of a request that no statement's timeout governs
RESOLVE_MS = 1_000  # after its own time, a request has this long to learn its outcome
# The pause between two tries of a request doubles from the first of these to the second.
FIRST_PAUSE_S = 0.005
MAX_PAUSE_S = 0.25

OnAttempt = Callable[[str], None]  # gets the id of each attempt before that can commit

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

    async def submit(self, request: Request, on_attempt: OnAttempt | None = None, may_commit: bool = True) -> Reply:
        """Runs a one-shot request, and tries it again after transient errors. The reply's results are decoded.

        Unless it `may_commit`, a statement that turns out to write fails instead.
        """
        tries = _Tries(self, request.timeout_ms)
        return await tries.run(partial(self._run, request, on_attempt, may_commit, tries))

    async def _run(self, request: Request, on_attempt: OnAttempt | None, may_commit: bool, tries: _Tries) -> Reply:
        request.timeout_ms = tries.left_ms
        one_shot = OneShotRequest(self.gateway, request, self.user, tries.priority, None)
        one_shot.on_attempt = on_attempt
        one_shot.may_commit = may_commit
        one_shot.comment = self.comment
        one_shot.loops = self.loops
        finished: Future[Reply] = Future()
        self.gateway.start(one_shot, finished.resolve)
        try:
            reply: Reply = await self.wait(finished, partial(self.gateway.interrupt, one_shot))
        except StoreError as error:
            # `resolve` fences an attempt with an unknown outcome, unless an idempotency key lets the client repeat it.
            if error.info.outcome != TxnOutcome.UNKNOWN or not one_shot.id or one_shot.request.key:
                raise
            failure = error
        else:
            unchecked: Any = reply  # a worker's results are still encoded, which mypyc's type check would refuse
            reply.results = decoded(unchecked.results)
            return reply
        return await self.resolve(one_shot.id, failure)

    def wait(self, future: Future[Any], stop: Callable[[StoreError], None] | None = None) -> Any:
        """Returns an awaitable for the future, which an interrupt can end if this serves a session's statements."""
        return future if self.interrupts is None else self.interrupts.wait(future, stop)

    def status(self, id: str, fence: bool, timeout_ms: int = TIMEOUT_MS) -> Future[TxnStatus]:
        """Asks for the status of a transaction id or an idempotency key. With `fence`, that is fenced first."""
        answer: Future[TxnStatus] = Future()
        self.gateway.rpc.txn_status(id, fence, timeout_ms, answer.resolve, 0, self.user)
        return answer

    async def resolve(self, id: str, unknown: StoreError) -> Reply:
        """Fences an attempt whose outcome the error `unknown` has left open.

        Returns a reply without results if it has committed. Raises Unavailable if it is aborted, and otherwise
        OutcomeUnknown.
        """
        try:
            status = await self.status(id, True, RESOLVE_MS)
        except StoreError:
            raise OutcomeUnknown(str(unknown), transaction=id) from None
        if status.state == TxnState.COMMITTED:
            return Reply(id, TxnState.COMMITTED, status.commit_ts, 1, [], [], results_lost=True)
        if status.state == TxnState.ABORTED:
            raise Unavailable("the commit got no answer in time; it was fenced, and did not happen", transaction=id)
        raise OutcomeUnknown(str(unknown), transaction=id)

    # -- interactive transactions

    async def begin(
        self, timeout_ms: int, priority: bytes = b"", only_waits: bool = False, anchor: int = 0
    ) -> InteractiveTxn:
        """Opens an interactive transaction.

        `priority` is that of an earlier transaction that has lost a conflict, or b"". `anchor` is the number of the
        shard that the first statement will probably use, or 0. A transaction that `only_waits` merely reports a wait
        for a lock, and does not count towards the user's limit.
        """
        # A priority is a timestamp. One that lies further back than the longest life of a transaction is dropped.
        horizon = self.gateway.attempts.newest_ts - at_ms(self.gateway.host.constants.txn_timeout_ms)
        if priority and ids.time_of(priority) < horizon:
            priority = b""
        await _Tries(self, timeout_ms).run(self._fetch_timestamp)
        txn = self.gateway.interactive.open_txn(self.user, priority, only_waits, anchor, is_remote=False)
        txn.record.comment = self.comment
        txn.loops = self.loops
        return txn

    async def _fetch_timestamp(self) -> None:
        await self.wait(self.gateway.interactive.fetch_timestamp())

    # -- named locks

    def leases(self, seconds: float | None = None) -> LeaseClient:
        """Returns a client for named locks, whose requests have a timeout of `seconds`."""
        assert self.interrupts is None, "a lease is renewed beside the statements of its session"
        return LeaseClient(self.tasks, self.user, self.submit, seconds or TIMEOUT_MS / 1000)

    def lock(self, name: str, ttl_s: float, is_shared: bool, holder: str, on_lost: Callable[[], None]) -> AsyncLock:
        """Returns a named lock that is not acquired yet. `holder` is the text that others see in its claim."""
        return AsyncLock(self.leases, LockOptions(name, ttl_s, is_shared, holder[:70], 0.0, on_lost))


class _Tries:
    """Decides whether a request is tried again after a transient error, and pauses in between.

    All tries share the request's timeout, of which `left_ms` remain. They keep the first one's `priority`, so that they
    become older than their rivals for a lock.
    """

    def __init__(self, requester: Requester, timeout_ms: int) -> None:
        self.priority = b""
        self.left_ms = timeout_ms
        self._requester = requester
        self._deadline = deadline_after(requester.gateway.host.now, timeout_ms)
        self._delay = ExponentialDelay(FIRST_PAUSE_S, MAX_PAUSE_S)

    def run[T](self, try_once: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return with_restarts(try_once, self._pause)

    async def _pause(self, reason: Reason, failure: Exception) -> bool:
        """Returns whether the request should be tried again after this failure, and first pauses if so."""
        requester = self._requester
        if not isinstance(failure, StoreError) or not failure.info.retryable:
            return False
        self.left_ms = (self._deadline - requester.gateway.host.now) * TICK_MS
        # With less time left than twice the longest pause, another try would probably time out, and that would hide
        # this more telling error.
        if self.left_ms < 2_000 * MAX_PAUSE_S:
            return False
        self.priority = self.priority or priority_in(failure)
        await requester.wait(requester.tasks.timer(self._delay.seconds * (1 + requester.tasks.random()) / 2))
        self._delay.double()
        if requester.interrupts is not None:
            requester.interrupts.check_request()
        return True


def priority_in(error: StoreError) -> bytes:
    """Returns the priority of the transaction that has failed with this error, or b"".

    A priority is the time at which a transaction first began. The older one gets a lock first, so a retry keeps it.
    """
    return bytes.fromhex(error.info.detail.get("age", ""))


def decoded(results: Results) -> list[Result]:
    """Returns the results as objects. A worker may have encoded the whole list, or single results."""
    if isinstance(results, msgspec.Raw):
        return _decode_results(results)
    return [_decode_result(result) if isinstance(result, msgspec.Raw) else result for result in results]
