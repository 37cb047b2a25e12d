"""Retries one request until its outcome is known or its time is up (docs/architecture/transactions.md#retries).

The *gateway* is the node that takes the request, and an *attempt* is one try to commit it, under its own transaction
id. To *fence* an attempt is to abort it unless it has committed.

Every request sets `single_attempt`: the gateway sends the attempt's id first, and makes no other attempt. The client
retries an attempt that certainly did not happen, with the first attempt's priority and at another node if necessary
(see `may_retry`).

If an answer is lost, the client fences the attempt at another node. Then it has either committed, and the reply lacks
its results, or it never will and can be retried. The client leaves a silent node if it knows the attempt's id, or if
the request only reads or has a key. Otherwise it keeps waiting, because no other node could report the outcome.

A request with an idempotency key happens at most once, so after a lost answer it is simply resent and gets its results.
If the client has to give up, it fences the attempts that are still open.

The last fifth of the timeout, at most RESERVE_S, is reserved for the fence. Retries use exponential backoff with
jitter. None starts with less than MIN_ATTEMPT_S left, because its timeout would hide the more useful last error.

*Invariants*: without a key, no attempt begins while an earlier one may still commit. "Did not happen" is raised only if
that is certain for every attempt.
"""

from __future__ import annotations

import secrets

from msgspec.structs import replace

from txstore.client.balancer import Candidates
from txstore.client.exchange import NotSent, ResponseLost
from txstore.client.pool import NodeDown, UserChannel
from txstore.client.rpc import RESPONSE_MARGIN_S, fence_attempt, milliseconds, summarize
from txstore.errors import (
    LOCK_TIMED_OUT,
    KeyReused,
    OutcomeUnknown,
    StoreError,
    TransactionAborted,
    TxnOutcome,
    Unavailable,
)
from txstore.protocol.classifier import is_plain_select
from txstore.protocol.messages import ErrorResponse, ExecuteRequest, ExecuteResponse
from txstore.protocol.requests import RandomSeed, Reply, Request, Statement, TxnState
from txstore.protocol.timing import Backoff, Deadline

RESERVE_S = 1.0
RESERVE_SHARE = 0.2
MIN_ATTEMPT_S = 0.25
READ_ONLY_TRANSACTION = "25006"  # the sqlstate of a write in a read-only transaction


class Submission:
    """Drives one request through its attempts. Create one for each request, and await `run`.

    With `in_order`, the request goes to the first address that answers, instead of the best gateway.
    """

    def __init__(self, channel: UserChannel, request: Request, in_order: bool = False) -> None:
        self._channel = channel
        self._in_order = in_order
        self._request = request
        self._read_only = _is_read_only(request)
        # If `read_only` is only inferred, the request may have to run again as a write.
        if self._read_only and not request.read_only:
            self._request = replace(request, statements=list(map(_seeded, request.statements)))
        seconds = request.timeout_ms / 1000
        reserve = fence_reserve(seconds)
        # The gateway's time ends at `_begin_by`. Its answer gets a little longer to arrive, until `_respond_by`, and
        # the rest of the time until `_deadline` is for the fence.
        self._deadline = Deadline(channel.env, seconds)
        self._begin_by = self._deadline.minus(reserve)
        self._respond_by = self._deadline.minus(reserve - min(reserve / 2, RESPONSE_MARGIN_S))
        self._attempts = 0
        # Whether attempts go round robin instead of to the best gateway. Any node's replicas can answer a stale read.
        self._rotates = request.max_staleness_ms > 0
        self._priority = ""
        # Ids of idempotent attempts whose answers were lost; "" if the id never arrived.
        self._unresolved: list[str] = []

    async def run(self) -> Reply:
        """Returns the reply. Raises the last error when the time is up or a retry cannot help."""
        backoff = Backoff(self._channel.env)
        while True:
            try:
                return await self._attempt()
            except StoreError as error:
                # The detail "age" is the aborted attempt's priority. Retries keep the first one, so that they cannot
                # starve.
                self._priority = self._priority or str(error.info.detail.get("age", ""))
                if self._read_only and not self._request.read_only and error.info.sqlstate == READ_ONLY_TRANSACTION:
                    self._read_only = None  # the SELECT calls a function that writes, so it runs again as a write
                    continue
                is_aborted = isinstance(error, TransactionAborted) and may_retry(error, self._begin_by.left())
                if is_aborted and self._attempts == 1 and self._priority:
                    continue  # the store aborted it without a conflict, so the first retry needs no pause
                self._rotates |= isinstance(error, Unavailable)  # the gateway may be the cause
                left = self._begin_by.left() - MIN_ATTEMPT_S
                if not may_retry(error, left) or not await backoff.pause(left):
                    return await self._give_up(error)

    async def _attempt(self) -> Reply:
        """Makes one attempt at the first node that accepts it."""
        candidates = self._candidates()
        reasons = []
        while candidates:
            try:
                response, attempt_id = await self._channel.call(
                    candidates,
                    self._make_request,
                    ExecuteResponse,
                    begin=self._begin_by,
                    until=self._respond_by,
                    should_give_up=self._should_give_up,
                )
            except (NodeDown, NotSent) as error:
                reasons.append(str(error))
                continue
            except ResponseLost as lost:
                self._attempts += 1
                return await self._on_lost_response(lost)
            self._attempts += 1
            return await self._on_response(response, attempt_id)
        raise Unavailable(f"no node takes the request: {summarize(reasons)}")

    def _candidates(self) -> Candidates:
        if self._in_order:
            return self._channel.in_order()
        return self._channel.candidates() if self._rotates else self._channel.gateways()

    def _make_request(self, request_id: int) -> ExecuteRequest:
        left_ms = milliseconds(self._begin_by.left())
        request = replace(self._request, timeout_ms=left_ms, read_only=self._read_only)
        # True is `single_attempt`: the client, and not the gateway, does the retrying.
        return ExecuteRequest(request_id, request, True, self._priority)

    def _should_give_up(self, attempt_id: str) -> bool:
        """Returns whether it is safe to leave a silent node: the attempt can be fenced, or the request resent."""
        return bool(attempt_id or self._read_only or self._request.key)

    async def _on_response(self, response: ExecuteResponse | ErrorResponse, attempt_id: str) -> Reply:
        """Returns the gateway's reply or raises its error. An unknown outcome is settled at the attempt's commit
        group."""
        if isinstance(response, ExecuteResponse):
            return self._count_attempts(response.reply)
        error = StoreError.of(response.error)
        if error.info.outcome == TxnOutcome.UNKNOWN and self._request.key:
            raise self._mark_unresolved(attempt_id, str(error))
        if error.info.outcome == TxnOutcome.UNKNOWN and (error.info.transaction or attempt_id):
            return await self._fence(error.info.transaction or attempt_id, str(error))
        raise error

    def _count_attempts(self, reply: Reply) -> Reply:
        """Adds this call's earlier attempts to the reply.

        The reply stays `repeated` only if an earlier call ran the request. It is not if the commit was one of this
        call's own attempts, whose answer was lost.
        """
        reply.attempts += self._attempts - 1
        reply.repeated = reply.repeated and reply.id not in self._unresolved
        return reply

    async def _on_lost_response(self, lost: ResponseLost) -> Reply:
        """Settles an attempt whose answer was lost, and returns a reply if it has committed.

        Raises Unavailable if a retry is safe, and otherwise OutcomeUnknown. A stream that ended cleanly before an id
        arrived proves that no attempt began (see exchange.py).
        """
        if self._request.key and (lost.id or not lost.at_eof):
            raise self._mark_unresolved(lost.id, str(lost))
        if self._read_only:
            raise Unavailable(f"the answer of a read was lost: {lost}") from lost
        if lost.id:
            return await self._fence(lost.id, str(lost))
        if lost.at_eof:
            raise Unavailable(f"the node was lost before the attempt began: {lost}") from lost
        raise OutcomeUnknown(f"{lost}; the id of an attempt was not heard") from lost

    def _mark_unresolved(self, id: str, reason: str) -> Unavailable:
        """Remembers an attempt under the key that may still commit. Returns an error that makes `run` resend the
        request.
        """
        self._unresolved.append(id)
        return Unavailable(f"{reason}; the request may be made again under its key", transaction=self._request.key)

    async def _give_up(self, error: StoreError) -> Reply:
        """Fences the open attempts under the key. Returns the reply if one has committed, or else raises."""
        if isinstance(error, KeyReused):  # the key belongs to another request, so none of them can commit
            raise error
        # An attempt whose id never arrived cannot be fenced.
        if "" in self._unresolved:
            message = f"{error}; an earlier attempt under this key got no answer: make the request again, or fence it"
            raise OutcomeUnknown(message, transaction=self._request.key, retryable=True) from error
        for id in reversed(self._unresolved):
            try:
                return await self._fence(id, str(error))
            except Unavailable:
                continue  # it will never commit
        raise error

    async def _fence(self, id: str, reason: str) -> Reply:
        """Fences the attempt. Returns a reply without results if it committed; raises Unavailable if it aborted."""
        commit_ts = await fence_attempt(self._channel, id, reason, self._deadline.left())
        ts = max(commit_ts, self._request.session_token)
        return Reply(id, TxnState.COMMITTED, commit_ts, self._attempts, shards=[], results=[], ts=ts, results_lost=True)


def may_retry(error: StoreError, left: float) -> bool:
    """Returns whether the attempt certainly did not happen, and a retry could succeed in `left` seconds.

    After a lock timeout, more time must be left than the attempt waited, and more than RESERVE_S, because the holder
    probably still has the lock.
    """
    conflict = error.info.conflict
    min_left_s = 0.0
    if conflict is not None and conflict.cause == LOCK_TIMED_OUT:
        min_left_s = max(conflict.waited_ms / 1000, RESERVE_S)
    is_limited = "retry_after_s" in error.info.detail  # a limit was reached, so other work must end first
    return (
        error.info.retryable
        and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
        and left > min_left_s
        and not is_limited
    )


def fence_reserve(seconds: float) -> float:
    """Returns how much of a timeout is reserved for the fence."""
    return min(RESERVE_S, seconds * RESERVE_SHARE)


def _is_read_only(request: Request) -> bool | None:
    """Infers `read_only` for a request of plain SELECTs, so that it can be resent after a lost answer. The gateway
    enforces the flag, so it stays unset for a SELECT that may lock rows."""
    if (
        request.read_only is None
        and not request.conditions
        and all(is_plain_select(statement.sql) and not statement.writes for statement in request.statements)
    ):
        return True
    return request.read_only


def _seeded(statement: Statement) -> Statement:
    """Returns the statement with a fixed seed, so that it draws the same random values if it runs again as a write.

    Take a SELECT whose function writes if random() < 0.1. Its read-only run fails in a tenth of the calls, and only
    those run again. If they drew anew, only a hundredth of the calls would write.
    """
    seed = secrets.token_hex(14)
    return replace(statement, random_seed=RandomSeed(seed, seed))
