"""Retries one request until its outcome is known or its time is up (docs/architecture/7-node.md).

Every attempt is *named*: the gateway sends its id first, and makes no other attempt. The client retries an attempt that
certainly did not happen, with the first attempt's age and at another node if necessary (see `may_retry`).

If an answer is lost, the client fences the attempt at another node. Then it has either committed, and the reply lacks
its results, or it never will and can be retried. The client leaves a silent node if it knows the attempt's id or the
request only reads. Otherwise it keeps waiting, because no other node could report the outcome.

A request with an idempotency key happens at most once, so after a lost answer it is simply resent and gets its results.
If the client has to give up, it fences the attempts that are still open.

The last fifth of the timeout, at most RESERVE_S, is reserved for the fence. Retries use exponential backoff with
jitter. None starts with less than LEAST_ATTEMPT_S left, because its timeout would hide the more useful last error.

*Invariants*: without a key, no attempt begins while an earlier one may still commit. "Did not happen" is raised only if
that is certain for every attempt.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from txstore.client.admission import NodeDown
from txstore.client.asker import Asker
from txstore.client.exchange import Lost, NotSent
from txstore.client.health import Candidates
from txstore.client.questions import ANSWER_MARGIN_S, committed_at, milliseconds
from txstore.client.surroundings import Deadline, Pauses
from txstore.errors import (
    DID_NOT_HAPPEN,
    TIME_UP,
    UNKNOWN,
    KeyReused,
    OutcomeUnknown,
    StoreError,
    Unavailable,
)
from txstore.protocol.messages import Call, Done, Failed
from txstore.protocol.requests import COMMITTED, IN_PAGES, Reply, Request

RESERVE_S = 1.0
_FOR = re.compile(r"\b(for|nextval|setval)\b", re.IGNORECASE)  # only the node can decide whether these write
RESERVE_SHARE = 0.2
LEAST_ATTEMPT_S = 0.25


class Submission:
    def __init__(self, asker: Asker, request: Request, in_order: bool = False) -> None:
        self._asker = asker
        self._in_order = in_order
        self._request = request
        self._read_only = _is_read_only(request)
        seconds = request.timeout_ms / 1000
        reserve = reserve_of(seconds)
        self._deadline = Deadline(asker.surroundings, seconds)
        self._begin_by = self._deadline.earlier(reserve)
        self._answer_by = self._deadline.earlier(reserve - min(reserve / 2, ANSWER_MARGIN_S))
        self._attempts = 0
        self._age = ""
        self._open: list[str] = []  # ids of keyed attempts whose answers were lost; "" if the id never arrived

    async def run(self) -> Reply:
        """Returns the reply. Raises the last error when the time is up or a retry cannot help."""
        pauses = Pauses(self._asker.surroundings)
        while True:
            try:
                return await self._attempt()
            except StoreError as error:
                self._age = self._age or str(error.info.detail.get("age", ""))
                if error.info.detail.get(IN_PAGES) and not self._request.statements[0].in_pages:
                    statements = [replace(each, in_pages=True) for each in self._request.statements]
                    self._request = replace(self._request, statements=statements)
                    continue
                left = self._begin_by.left() - LEAST_ATTEMPT_S
                if not may_retry(error, left) or not await pauses.pause(left):
                    return await self._ended(error)

    async def _attempt(self) -> Reply:
        """Makes one attempt at the first node that accepts it."""
        candidates, reasons = self._candidates(), []
        while candidates:
            try:
                answer, named = await self._asker.ask(
                    candidates, self._call, Done, begin=self._begin_by, until=self._answer_by, gives_up=self._gives_up
                )
            except (NodeDown, NotSent) as error:
                reasons.append(str(error))
                continue
            except Lost as lost:
                self._attempts += 1
                return await self._after_loss(lost)
            self._attempts += 1
            return await self._judged(answer, named)
        raise Unavailable(f"no node takes the request: {'; '.join(reasons)}")

    def _candidates(self) -> Candidates:
        if self._in_order:
            return self._asker.in_order()
        # Any node's replicas can answer a stale read, so those go round robin.
        return self._asker.candidates() if self._request.max_staleness_ms else self._asker.gateways()

    def _call(self, number: int) -> Call:
        left_ms = milliseconds(self._begin_by.left())
        request = replace(self._request, timeout_ms=left_ms, read_only=self._read_only)
        return Call(number, request, True, self._age)

    def _gives_up(self, named: str) -> bool:
        return bool(named or self._read_only or self._request.key)

    async def _judged(self, answer: Done | Failed, named: str) -> Reply:
        """Returns the gateway's reply or raises its error. An unknown outcome is settled at the attempt's home."""
        if isinstance(answer, Done):
            return self._own(answer.reply)
        error = StoreError.of(answer.error)
        if error.info.outcome == UNKNOWN and self._request.key:
            raise self._left_open(named, str(error))
        if error.info.outcome == UNKNOWN and (error.info.transaction or named):
            return await self._resolved(error.info.transaction or named, str(error))
        raise error

    def _own(self, reply: Reply) -> Reply:
        """Adds this call's attempts to the reply. A repeat of one of them does not count as `repeated`."""
        reply.attempts += self._attempts - 1
        reply.repeated = reply.repeated and reply.id not in self._open
        return reply

    async def _after_loss(self, lost: Lost) -> Reply:
        if self._request.key and (lost.id or not lost.ended):
            raise self._left_open(lost.id, str(lost))
        if self._read_only:
            raise Unavailable(f"the answer of a read was lost: {lost}") from lost
        if lost.id:
            return await self._resolved(lost.id, str(lost))
        if lost.ended:
            raise Unavailable(f"the node was lost before the attempt began: {lost}") from lost
        raise OutcomeUnknown(f"{lost}; the id of an attempt was not heard") from lost

    def _left_open(self, id: str, why: str) -> Unavailable:
        self._open.append(id)
        return Unavailable(f"{why}; the request may be made again under its key", transaction=self._request.key)

    async def _ended(self, error: StoreError) -> Reply:
        """Fences the open attempts under the key. Returns the reply if one has committed, or else raises."""
        if isinstance(error, KeyReused):  # the key belongs to another request, so none of them can commit
            raise error
        if "" in self._open:
            words = f"{error}; an earlier attempt under this key got no answer: make the request again, or fence it"
            raise OutcomeUnknown(words, transaction=self._request.key, retryable=True) from error
        for id in reversed(self._open):
            try:
                return await self._resolved(id, str(error))
            except Unavailable:
                continue  # it will never commit
        raise error

    async def _resolved(self, id: str, why: str) -> Reply:
        """Fences the attempt. Returns a reply without results if it committed; raises Unavailable if it aborted."""
        commit_ts = await committed_at(self._asker, id, why, self._deadline.left())
        ts = max(commit_ts, self._request.session_token)
        return Reply(id, COMMITTED, commit_ts, self._attempts, shards=[], results=[], ts=ts, results_lost=True)


def may_retry(error: StoreError, left: float) -> bool:
    """Returns whether the attempt certainly did not happen and a retry could succeed in `left` seconds. After a lock
    timeout, more time must be left than the attempt waited."""
    conflict, least = error.info.conflict, 0.0
    if conflict is not None and conflict.cause == TIME_UP:
        least = max(conflict.waited_ms / 1000, RESERVE_S)
    is_limited = "retry_after_s" in error.info.detail  # a limit was reached, so other work must end first
    return error.info.retryable and error.info.outcome == DID_NOT_HAPPEN and left > least and not is_limited


def reserve_of(seconds: float) -> float:
    """Returns how much of a timeout is reserved for the fence."""
    return min(RESERVE_S, seconds * RESERVE_SHARE)


def _is_read_only(request: Request) -> bool | None:
    """Infers `read_only` for a request of plain SELECTs, so that it can be resent after a lost answer. The gateway
    enforces the flag, so it stays unset for a SELECT that may lock rows."""
    if (
        request.read_only is None
        and not request.conditions
        and all(_only_reads(each.sql) for each in request.statements)
    ):
        return True
    return request.read_only


def _only_reads(sql: str) -> bool:
    return sql[:6].lower() == "select" and _FOR.search(sql) is None
