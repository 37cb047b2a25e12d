"""Sends one question over one connection and waits for the answer. If that fails, it reports what is known.

A node never acts on a partial frame, so a failed send raises `NotSent`. After a complete send there are three cases:
- `Named` has arrived: that attempt may have any fate.
- The stream ended cleanly without `Named`: no attempt began, because a node writes `Named` first.
- Otherwise nothing is known. A reset may discard the node's last bytes, and a silent node may still begin later.

After SILENCE_S without a byte, the client probes the node with a status question on the same connection. A live node
answers at once, which distinguishes a slow request from a stopped node. After each further SILENCE_S the caller may
give up. To save a wake-up for `Named`, the first QUICK_S wait for more bytes than it has (txstore/protocol/messages.py).

*Invariants*: an answer must carry its question's number. A connection that failed or owes an answer is never reused.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from itertools import chain
from typing import Any, TypeVar

from msgspec import to_builtins

from txstore.client.connection import Connection, Ended
from txstore.client.surroundings import Deadline
from txstore.errors import BadRequest, TooLarge
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.frames import MAX_CLIENT_BYTES, FrameError, encode_frame
from txstore.protocol.messages import AskStatus, Call, Failed, FromClient, Named, ToClient

SILENCE_S = 1.0
SILENCE_BYTES = 5 << 20  # a node may be silent for SILENCE_S longer for this much of a request, while it writes it
QUICK_S = 0.1
MAX_VALUES = 4 << 20  # in one request, because a node decodes each of them on its event loop
ARE_YOU_THERE = 0  # the number of a probe; calls are numbered from 1

Answer = TypeVar("Answer")
GivesUp = Callable[[str], bool]
"""Decides whether to stop waiting for a silent node. It receives the attempt's id, or "" if none has arrived."""

attempt_ids: ContextVar[list[str] | None] = ContextVar("attempt_ids", default=None)
"""If a caller sets a list here, the client appends the id of every attempt to it. Tracing uses this to see retries."""

_codec: Codec[ToClient] = Codec(ToClient)

LEAST_ANSWER = len(encode_frame(_codec.encode(Named(1 << 62, "t" * ids.TEXT_CHARS)))) + 1
"""The final answer to a named attempt has at least this many bytes, which is more than any `Named` frame."""


class NotSent(Exception):
    """The question was not sent completely, so no node will act on it."""


class Lost(Exception):
    """The question was sent but not answered. `id` is the attempt's id, or "". `ended` means that the stream ended
    cleanly, so nothing is missing. `silent` means that the wait timed out."""

    def __init__(self, id: str, why: str, *, ended: bool = False, silent: bool = False) -> None:
        super().__init__(why)
        self.id = id
        self.ended = ended
        self.silent = silent


class Exchange:
    """Carries one question. `named` is the attempt's id, once it has arrived. `is_reusable` means that the node has
    answered every probe, so the connection can return to the pool."""

    __slots__ = ("_connection", "_is_doubted", "_is_quick", "_owed", "_question", "_silence_s", "named")

    def __init__(self, connection: Connection, question: FromClient) -> None:
        self.named = ""
        self._connection = connection
        self._question = question
        self._is_doubted = False
        self._is_quick = isinstance(question, Call) and question.named and question.request.read_only is not True
        self._owed = 0
        self._silence_s = SILENCE_S

    @property
    def is_reusable(self) -> bool:
        return self._owed == 0

    async def run(self, answer: type[Answer], until: Deadline, gives_up: GivesUp) -> Answer | Failed:
        """Sends the question and returns an `answer` or Failed. After BadRequest or TooLarge, nothing was sent and the
        connection is intact. After NotSent or Lost, the caller must close the connection."""
        payload = _encoded(self._question)
        self._silence_s *= 1 + len(payload) // SILENCE_BYTES
        try:
            await self._connection.send(payload, until.left() / 2)  # leaves time to try another node
        except OSError as error:
            raise NotSent(str(error)) from error
        while True:
            message = await self._next(until, gives_up)
            if message.number != self._question.number:
                self._owed -= message.number == ARE_YOU_THERE
            elif isinstance(message, Named):
                self.named = message.id
                if (collected := attempt_ids.get()) is not None:
                    collected.append(message.id)
            elif isinstance(message, (answer, Failed)):
                return message
            else:  # the node broke the protocol, so we treat the answer as lost
                kinds = f"{type(message).__name__} does not answer {type(self._question).__name__}"
                raise Lost(self.named, kinds)

    async def _next(self, until: Deadline, gives_up: GivesUp) -> ToClient:
        while True:
            before = self._connection.bytes_received
            left = until.left()
            if left <= 0:
                raise Lost(self.named, "the node gave no answer in time", silent=True)
            try:
                message = _codec.decode(await self._receive(left))
                self._is_doubted = self._is_quick = False
                return message
            except TimeoutError:
                if self._is_quick:
                    self._is_quick = False
                elif self._connection.bytes_received == before and until.left() > 0:
                    await self._doubt(until, gives_up)
            except (OSError, FrameError) as error:
                raise Lost(self.named, str(error) or type(error).__name__, ended=isinstance(error, Ended)) from error

    async def _receive(self, left: float) -> bytes:
        if self._is_quick:
            return await self._connection.receive(min(left, QUICK_S), LEAST_ANSWER)
        return await self._connection.receive(min(left, self._silence_s))

    async def _doubt(self, until: Deadline, gives_up: GivesUp) -> None:
        """Handles SILENCE_S without a byte: probes the node the first time, and then lets the caller give up."""
        if self._is_doubted:
            if gives_up(self.named):
                raise Lost(self.named, "the node fell silent", silent=True)
            return
        self._is_doubted = True
        self._owed += 1
        try:
            await self._connection.send(_codec.encode(AskStatus(ARE_YOU_THERE)), min(SILENCE_S, until.left()))
        except OSError as error:
            raise Lost(self.named, str(error)) from error


def _encoded(question: FromClient) -> bytes:
    try:
        payload: bytes = _codec.encode(question)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise BadRequest(f"a value of the request cannot be sent: {error}", sqlstate="22P02") from error
    if len(payload) > MAX_CLIENT_BYTES:
        raise TooLarge(f"the request has {len(payload)} bytes; at most {MAX_CLIENT_BYTES} are allowed")
    if len(payload) > MAX_VALUES and _count(to_builtins(question, builtin_types=[bytes])) > MAX_VALUES:
        raise TooLarge(f"the request has over {MAX_VALUES} values: split it, or send arrays and JSON as texts")
    return payload


def _count(message: Any) -> int:
    count, level = 0, [message]
    while level:
        count += sum(map(len, level))
        values = chain.from_iterable(each.values() if isinstance(each, dict) else each for each in level)
        level = [each for each in values if type(each) in (list, tuple, dict)] if count <= MAX_VALUES else []
    return count
