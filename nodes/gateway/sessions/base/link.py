"""Sends batches of items to an SQL server, and makes calls to it.

A *link* carries the bytes of all sessions that one SQL server has in this node. A session makes a *call* for what needs
Django or the sessions on other nodes. txstore/protocol/relay.py defines the items.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.gateway.sessions.base.scheduler import Scheduler
from nodes.gateway.tasks import Future
from txstore.errors import OutcomeUnknown, StoreError
from txstore.protocol import relay

SendBatch = Callable[[list[relay.FromNode]], None]


def _unanswered() -> StoreError:
    return OutcomeUnknown("the SQL server has not answered the node")


class Link:
    """The node's end of the link to one SQL server.

    A link outlives its network connection if the server's certificate is renewed. While it is between two connections,
    `send_batch` is None, and its items wait.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.send_batch: SendBatch | None = None
        self._scheduler = scheduler
        self._items: list[Any] = []
        self._bytes = 0
        self._calls: dict[int, tuple[Future[Any], Callable[[], StoreError]]] = {}  # the unanswered ones, by number
        self._call_count = 0
        self._is_closed = False

    def send(self, item: Any, size: int = 0) -> None:
        """Queues an item with `size` bytes of data. It leaves after this round of the scheduler, or when the batch is
        full.
        """
        if self._is_closed:
            return
        self._items.append(item)
        self._bytes += size
        if self._bytes > relay.BATCH_BYTES:
            self.flush()
        else:
            self._scheduler.wake()

    def flush(self) -> None:
        if self._items and self.send_batch is not None:
            items = self._items
            self._items = []
            self._bytes = 0
            self.send_batch(items)

    def call(self, question: relay.Question, unanswered: Callable[[], StoreError] = _unanswered) -> Future[Any]:
        """Asks the SQL server a question, and returns the future of the answer. Cancelling that withdraws the call.

        The error is the server's own, or that of `unanswered` if no answer comes.
        """
        answer: Future[Any] = Future()
        if self._is_closed:
            answer.resolve(unanswered())
            return answer
        self._call_count += 1
        self._calls[self._call_count] = answer, unanswered
        self.send(relay.Call(self._call_count, question))
        self.flush()  # a question may be long, and does not count towards the size of the batch
        answer.cancellers.append(partial(self._withdraw, self._call_count))
        return answer

    def _withdraw(self, number: int) -> None:
        del self._calls[number]
        self.send(relay.Withdraw(number))

    def on_answer(self, answer: relay.Answer) -> None:
        if (waiting := self._calls.pop(answer.call, None)) is not None:
            waiting[0].resolve(answer.value, None if answer.error is None else StoreError.of(answer.error))

    def close(self) -> None:
        self._is_closed = True
        self.fail_calls()

    def fail_calls(self) -> None:
        """Ends all unanswered calls with their errors."""
        while self._calls:
            answer, unanswered = self._calls.popitem()[1]
            answer.resolve(unanswered())
