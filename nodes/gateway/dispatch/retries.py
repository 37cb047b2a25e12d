"""Has the means to run a whole transaction again: the pause before a *retry*, and the fence that makes one safe.

A restart repeats a statement (failures/restarts.py). If the transaction itself has failed, whoever has all its
statements retries it: `OneShotRequest` for a request, and otherwise the client. `AutoRetry` stands in for an SQL client
that has not said BEGIN, because it can read that client's messages again (sessions/retries.py).

To *fence* a transaction is to abort it unless it has committed, after which its outcome is certain.

*Invariant*: a transaction runs again only if it certainly did not happen.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Future
from txstore.errors import DiskFull, OutcomeUnknown, StoreError, TooManyRequests, TxnOutcome, Unavailable
from txstore.protocol.requests import Reply, TxnState, TxnStatus

FIRST_PAUSE_MS = 5  # the pause between two tries doubles from this up to MAX_PAUSE_MS
MAX_PAUSE_MS = 250
MAX_RETRY_MS = 60_000  # an error that comes again this long after the first one is reported
FENCE_MS = 10_000  # the fence of an interrupted commit is sent for this long
SETTLE_MS = 1_000  # after its own time, a commit has this long to learn its outcome from a group that seems down
SETTLED = "settled"  # marks the error of a commit that was fenced after its outcome had stayed unknown
_LASTING = (TooManyRequests, DiskFull)  # other work of the user must end first, or somebody must make room


class RetryPauses:
    """Paces the tries of one request, which began at the tick `begun_at` and must end by the tick `deadline`.

    Unless it `persists`, the tries also end MAX_RETRY_MS after the first pause.
    """

    def __init__(self, host: GatewayHost, begun_at: int, deadline: int, persists: bool = False) -> None:
        self.count = 0
        self._persists = persists
        self._host = host
        self._begun_at = begun_at
        self._deadline = deadline

    def after(self, failure: StoreError) -> Future[None]:
        """Returns the pause before another try, which waits for a transient error to pass. Raises any other `failure`,
        and one that comes too late.
        """
        is_transient = failure.info.retryable and failure.info.outcome == TxnOutcome.DID_NOT_HAPPEN
        if not is_transient or isinstance(failure, _LASTING) or self.is_late:
            raise failure
        return self.pause()

    @property
    def is_late(self) -> bool:
        """Returns whether the deadline is near. Another try would probably time out, and hide a more telling error."""
        return self._host.is_overdue(self._begun_at, self._deadline + 1 - 2 * MAX_PAUSE_MS // TICK_MS)

    def pause(self) -> Future[None]:
        """Returns the next pause."""
        host = self._host
        if not (self.count or self._persists):
            self._deadline = min(self._deadline, host.now + MAX_RETRY_MS // TICK_MS)
        longest_ms = min(FIRST_PAUSE_MS << min(self.count, 8), MAX_PAUSE_MS)
        self.count += 1
        paused: Future[None] = Future()
        paused.cancellers.append(host.env.call_later(round(longest_ms * (1 + host.rng.random()) / 2), paused.resolve))
        return paused


def send_fence(rpc: RpcClient, id: str, user: int) -> None:
    """Fences a transaction that is under way. Its attempt then learns the outcome."""
    rpc.txn_status(id, True, FENCE_MS, lambda status: None, 0, user)


async def settle(rpc: RpcClient, id: str, user: int, unknown: StoreError) -> Reply:
    """Fences a transaction whose outcome the error `unknown` has left open.

    Returns a reply without results if it has committed. Raises Unavailable if it is aborted, and otherwise
    OutcomeUnknown.
    """
    answer: Future[TxnStatus] = Future()
    rpc.txn_status(id, True, FENCE_MS if rpc.seems_to_reach(id) else SETTLE_MS, answer.resolve, 0, user)
    try:
        status = await answer
    except StoreError:
        raise OutcomeUnknown(str(unknown), transaction=id) from None
    if status.state == TxnState.COMMITTED:
        return Reply(id, TxnState.COMMITTED, status.commit_ts, 1, [], [], results_lost=True)
    if status.state == TxnState.ABORTED:
        message = "the commit got no answer in time; it was fenced, and did not happen"
        raise Unavailable(message, transaction=id, detail={SETTLED: True})
    raise OutcomeUnknown(str(unknown), transaction=id)
