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
FENCE_MS = 10_000  # the fence of an interrupted commit is sent for this long
SETTLE_MS = 1_000  # after its own time, a commit has this long to learn its outcome
SETTLED = "settled"  # marks the error of a commit that was fenced after its outcome had stayed unknown
_LASTING = (TooManyRequests, DiskFull)  # other work of the user must end first, or somebody must make room


def pause_after(host: GatewayHost, failure: StoreError, earlier_pauses: int, deadline: int) -> Future[None]:
    """Returns the pause before another try, which waits for a transient error to pass. Raises any other `failure`.

    It also raises one near the tick `deadline`. Another try would probably time out, and hide this more telling error.
    """
    is_transient = failure.info.retryable and failure.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    if not is_transient or isinstance(failure, _LASTING) or (deadline - host.now) * TICK_MS < 2 * MAX_PAUSE_MS:
        raise failure
    longest_ms = min(FIRST_PAUSE_MS << min(earlier_pauses, 8), MAX_PAUSE_MS)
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
    rpc.txn_status(id, True, SETTLE_MS, answer.resolve, 0, user)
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
