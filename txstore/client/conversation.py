"""Sends the requests of one interactive transaction, one at a time (docs/architecture/5-shard-transactions.md).

The id names the node that holds the transaction. The client tries that node first; any other node forwards to it. If a
numbered request is refused or its reply is lost, the client resends it, through any node: the holder answers a repeat
of the last number with the same reply. After PATIENCE_S the client gives up, because the transaction is probably gone.
A rollback is always safe to repeat and has no number.

*Invariants*: a number belongs to only one request. Once a request is in doubt, only a rollback may follow.
*Left out*: what the end of a transaction means to the caller (session.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic

from txstore.client.admission import NodeDown
from txstore.client.asker import Asker
from txstore.client.exchange import Answer, Lost, NotSent
from txstore.client.health import Candidates
from txstore.client.questions import ANSWER_MARGIN_S, Question, milliseconds
from txstore.client.surroundings import Deadline, Pauses
from txstore.errors import BadRequest, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import COMMIT, ROLLBACK, Failed, FromClient, Within
from txstore.protocol.requests import Statement

PATIENCE_S = 2.0


class Conversation:
    """Talks to the holder of the transaction `id`. `was_lost` means that a reply to the last request was lost, so the
    request may have run, whatever a later reply said."""

    def __init__(self, asker: Asker, id: str, is_numbered: bool) -> None:
        self.was_lost = False
        self._asker = asker
        self._id = id
        self._holder = ids.node_of(ids.from_text(id))
        self._is_numbered = is_numbered
        self._seq = 0
        self._is_open = False  # a request is running, or its outcome is unknown

    async def ask(
        self, verb: int, answer: type[Answer], until: Deadline, statements: Sequence[Statement] = (), name: str = ""
    ) -> Answer:
        """Raises the node's error, or Unavailable if no node answered. A cancelled call may still have run."""
        self.was_lost = False
        if self._is_open and verb != ROLLBACK:
            raise BadRequest("something else is under way in this transaction, or its answer was lost: roll it back")
        if until.left() <= 0:
            raise Unavailable("nothing was asked: the transaction takes longer than its timeout", retryable=False)
        seq = self._seq + 1 if self._is_numbered and verb != ROLLBACK else 0

        def question(number: int, ms: int) -> Within:
            return Within(number, self._id, verb, seq, list(statements), name, ms)

        self._is_open = True
        is_repeatable = seq > 0 or verb == ROLLBACK
        asking = _Asking(self._asker, question, answer, until, is_repeatable, can_fence=verb == COMMIT)
        try:
            found = await asking.run(self._holder)
        except StoreError:
            self._is_open = asking.is_doubtful
            raise
        finally:
            self.was_lost = asking.was_lost
        self._is_open, self._seq = asking.is_doubtful, seq or self._seq
        if isinstance(found, Failed):
            raise StoreError.of(found.error)
        return found


class _Asking(Generic[Answer]):
    """Retries one request until it is answered. With `can_fence`, the caller can learn the outcome without waiting for
    a silent node. `is_doubtful` means that the request may have run."""

    def __init__(
        self,
        asker: Asker,
        question: Question,
        answer: type[Answer],
        until: Deadline,
        is_repeatable: bool,
        can_fence: bool,
    ) -> None:
        self.was_lost = self.is_doubtful = False
        self._asker = asker
        self._question = question
        self._answer = answer
        self._until = until
        self._is_repeatable = is_repeatable
        self._gives_up = is_repeatable or can_fence
        self._reasons: list[str] = []

    async def run(self, holder: int) -> Answer | Failed:
        pauses, is_limited = Pauses(self._asker.surroundings), False
        while True:
            candidates = self._asker.candidates(holder) if holder else self._asker.gateways()
            self._reasons = []
            while candidates:
                found = await self._put(candidates)
                if found is not None:
                    return found
                if not is_limited:
                    is_limited = True
                    self._until = Deadline(self._asker.surroundings, min(self._until.left(), PATIENCE_S))
            if not await pauses.pause(self._until.left()):
                raise Unavailable(f"the transaction's node cannot be reached: {'; '.join(self._reasons)}")

    async def _put(self, candidates: Candidates) -> Answer | Failed | None:
        """Tries the next node. Returns None if the caller may try another."""
        until = self._until

        def question(number: int) -> FromClient:
            left = until.left()
            return self._question(number, milliseconds(left - min(ANSWER_MARGIN_S, left / 5)))

        try:
            found, _ = await self._asker.ask(
                candidates, question, self._answer, until, until, lambda named: self._gives_up
            )
        except (NodeDown, NotSent) as error:
            self._reasons.append(str(error))
            return None
        except Lost as lost:
            self.was_lost = self.is_doubtful = True
            self._reasons.append(str(lost))
            if not self._is_repeatable:
                words = "the request may or may not have run, and nothing is committed: roll it back"
                raise Unavailable(f"the answer was lost: {lost}; {words}", retryable=False) from lost
            return None
        if not isinstance(found, Failed) or found.error.code != Unavailable.code or "age" in found.error.detail:
            self.is_doubtful = False
            return found
        self.is_doubtful = True
        self._reasons.append(found.error.message)
        return None if self._is_repeatable else found
