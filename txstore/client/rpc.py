"""Sends requests that are safe to repeat, such as a question about the cluster, a fence, or an order.

A request goes to one node after another until it gets an answer or a permanent error, or until its time is up.
"""

from __future__ import annotations

from collections.abc import Callable

from txstore.client.exchange import NotSent, Response, ResponseLost
from txstore.client.pool import NodeDown, UserChannel
from txstore.errors import OutcomeUnknown, StoreError, TooManyRequests, TxnOutcome, Unavailable
from txstore.protocol.messages import ErrorResponse, FromClient, TxnLookupRequest, TxnLookupResponse
from txstore.protocol.requests import TxnState, TxnStatus
from txstore.protocol.timing import Backoff, Deadline

RESPONSE_MARGIN_S = 0.1  # a node's timeout ends this much before the client's, so that its error can still arrive
REASONS_SHOWN = 3

RequestFactory = Callable[[int, int], FromClient]
"""Builds the message from its request id and the milliseconds that are left for its answer."""


async def call_any_node(
    channel: UserChannel,
    make_request: RequestFactory,
    response_type: type[Response],
    seconds: float,
    on_unconfirmed: Callable[[str], None] = lambda reason: None,
) -> Response:
    """Returns the first answer. Raises the node's error, or Unavailable if no node answered in time.

    The error describes only the last try. `on_unconfirmed` gets the reason for each try that may have taken effect.
    """
    deadline = Deadline(channel.env, seconds)
    backoff = Backoff(channel.env)
    while True:
        try:
            return await _try_each_node(channel, make_request, response_type, deadline, on_unconfirmed)
        except StoreError as error:
            is_limited = isinstance(error, TooManyRequests)  # other work must end first, perhaps the caller's own
            if is_limited or not error.info.retryable or not await backoff.pause(deadline.left()):
                raise


async def send_order(
    channel: UserChannel, make_request: RequestFactory, response_type: type[Response], seconds: float
) -> Response:
    """Works like `call_any_node` for an order, but raises OutcomeUnknown if any try may have taken effect.

    An *order* is a request that changes something outside a transaction: an operator's command, a cancellation or a
    batch of annotations. It is safe to send again, because a repeat changes nothing that a client can see.
    """
    unconfirmed: list[str] = []
    try:
        return await call_any_node(channel, make_request, response_type, seconds, unconfirmed.append)
    except StoreError as error:
        if not unconfirmed or error.info.outcome == TxnOutcome.UNKNOWN:
            raise
        raise OutcomeUnknown(
            f"the request may have taken effect ({summarize(unconfirmed)}); it is safe to send it again."
            f" The last try ended with: {error}",
            retryable=error.info.retryable,
        ) from error


async def _try_each_node(
    channel: UserChannel,
    make_request: RequestFactory,
    response_type: type[Response],
    deadline: Deadline,
    on_unconfirmed: Callable[[str], None],
) -> Response:
    """Tries each node once, and gives each half of the remaining time, so that a silent node leaves time for the next.

    The node gets a slightly shorter timeout than the client waits, so that its own timeout error can still arrive.
    """
    reasons = []
    candidates = channel.candidates()
    while candidates:
        until = deadline.minus(deadline.left() / 2)
        margin = min(RESPONSE_MARGIN_S, until.left() / 5)
        try:
            reply, _ = await channel.call(
                candidates,
                lambda request_id: make_request(request_id, milliseconds(until.left() - margin)),  # noqa: B023 (used at once)
                response_type,
                begin=until,
                until=until,
                should_give_up=lambda attempt_id: True,
            )
        except (NodeDown, NotSent, ResponseLost) as error:
            reasons.append(str(error))
            if isinstance(error, ResponseLost):
                on_unconfirmed(str(error))
            continue
        if isinstance(reply, ErrorResponse):
            if reply.error.outcome == TxnOutcome.UNKNOWN:
                on_unconfirmed(reply.error.message)
            raise StoreError.of(reply.error)
        return reply
    raise Unavailable(f"no node answers: {summarize(reasons)}")


async def look_up_status(channel: UserChannel, id: str, fence: bool, seconds: float, since: int = 0) -> TxnStatus:
    """Returns the status of an id or key, after fencing it if `fence`. Raises OutcomeUnknown instead of Unavailable,
    whose "did not happen" could be mistaken for the status. An unconfirmed fence may have taken effect."""
    try:
        return (
            await call_any_node(
                channel,
                lambda request_id, ms: TxnLookupRequest(request_id, id, fence, ms, since),
                TxnLookupResponse,
                seconds,
            )
        ).status
    except Unavailable as error:
        message = "the fence was not confirmed" if fence else "the status could not be learnt; ask again"
        raise OutcomeUnknown(f"{message}: {error}", transaction=id, retryable=True) from error


async def fence_attempt(channel: UserChannel, id: str, reason: str, seconds: float) -> int:
    """Fences an attempt whose answer was lost, which aborts it unless it has committed. Returns its commit timestamp.

    Raises Unavailable if it will never commit, and OutcomeUnknown if its status stays unknown. `reason` says how the
    answer was lost, and begins the errors' messages.
    """
    try:
        status = await look_up_status(channel, id, fence=True, seconds=seconds)
    except StoreError as error:
        raise OutcomeUnknown(f"{reason}; its status could not be learnt: {error}", transaction=id) from error
    if status.state == TxnState.COMMITTED:
        return status.commit_ts
    if status.state == TxnState.ABORTED:
        raise Unavailable(f"{reason}; the attempt did not happen", transaction=id)
    raise OutcomeUnknown(f"{reason}; its status is {status.state}", transaction=id)


def summarize(reasons: list[str]) -> str:
    """Joins the first few different reasons why nodes failed, so that an error does not grow with the cluster."""
    distinct = list(dict.fromkeys(reasons))
    omitted = len(distinct[REASONS_SHOWN:])
    return "; ".join(distinct[:REASONS_SHOWN]) + (f"; and {omitted} more" if omitted else "")


def milliseconds(seconds: float) -> int:
    """Converts seconds to the timeout that a message carries, which is at least 1 ms."""
    return max(1, int(seconds * 1000))
