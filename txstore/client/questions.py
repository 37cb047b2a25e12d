"""Sends questions that are safe to repeat, such as the fate of an id, a fence, or the state of the cluster.

A question goes to one node after another until it gets an answer or a permanent error, or until its time is up.
"""

from __future__ import annotations

from collections.abc import Callable

from txstore.client.admission import NodeDown
from txstore.client.asker import Asker
from txstore.client.exchange import Answer, Lost, NotSent
from txstore.client.surroundings import Deadline, Pauses
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.messages import AskFate, Failed, FateIs, FromClient
from txstore.protocol.requests import ABORTED, COMMITTED, Fate

ANSWER_MARGIN_S = 0.1

Question = Callable[[int, int], FromClient]
"""Builds the message from its number and the milliseconds that are left for its answer."""


async def ask(asker: Asker, question: Question, answer: type[Answer], seconds: float) -> Answer:
    """Returns the first answer. Raises the node's error, or Unavailable if no node answered in time."""
    deadline, pauses = Deadline(asker.surroundings, seconds), Pauses(asker.surroundings)
    while True:
        try:
            return await _ask_each(asker, question, answer, deadline)
        except StoreError as error:
            if not error.info.retryable or not await pauses.pause(deadline.left()):
                raise


async def _ask_each(asker: Asker, question: Question, answer: type[Answer], deadline: Deadline) -> Answer:
    """Tries each node once and waits half of the remaining time for it. The node gets a slightly shorter timeout, so
    that its own timeout error can still arrive."""
    reasons, candidates = [], asker.candidates()
    while candidates:
        until = deadline.earlier(deadline.left() / 2)
        margin = min(ANSWER_MARGIN_S, until.left() / 5)
        try:
            reply, _ = await asker.ask(
                candidates,
                lambda number: question(number, milliseconds(until.left() - margin)),  # noqa: B023 (used at once)
                answer,
                begin=until,
                until=until,
                gives_up=lambda named: True,
            )
        except (NodeDown, NotSent, Lost) as error:
            reasons.append(str(error))
            continue
        if isinstance(reply, Failed):
            raise StoreError.of(reply.error)
        return reply
    raise Unavailable(f"no node answers: {'; '.join(reasons)}")


async def ask_fate(asker: Asker, id: str, fence: bool, seconds: float, since: int = 0) -> Fate:
    """Returns the fate of an id or key, after fencing it if `fence`. Raises OutcomeUnknown instead of Unavailable,
    whose "did not happen" could be mistaken for the fate. An unconfirmed fence may have taken effect."""
    try:
        return (await ask(asker, lambda number, ms: AskFate(number, id, fence, ms, since), FateIs, seconds)).fate
    except Unavailable as error:
        words = "the fence was not confirmed" if fence else "the fate could not be learnt; ask again"
        raise OutcomeUnknown(f"{words}: {error}", transaction=id, retryable=True) from error


async def committed_at(asker: Asker, id: str, why: str, seconds: float) -> int:
    """Fences an attempt whose answer was lost, and returns its commit timestamp. Raises Unavailable if it will never
    commit, and OutcomeUnknown if its fate stays unknown. `why` says how the answer was lost."""
    try:
        fate = await ask_fate(asker, id, fence=True, seconds=seconds)
    except StoreError as error:
        raise OutcomeUnknown(f"{why}; its fate could not be learnt: {error}", transaction=id) from error
    if fate.state == COMMITTED:
        return fate.commit_ts
    if fate.state == ABORTED:
        raise Unavailable(f"{why}; the attempt did not happen", transaction=id)
    raise OutcomeUnknown(f"{why}; its fate is {fate.state}", transaction=id)


def milliseconds(seconds: float) -> int:
    return max(1, int(seconds * 1000))
