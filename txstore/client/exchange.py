"""Sends one request over one connection and waits for the answer. If that fails, it reports what is known.

An *attempt* is one try to commit a request. The node sends its id in `AttemptStarted`, and the final answer later.

A node never acts on a partial frame, so a failed send raises `NotSent`. After a complete send there are three cases:
- `AttemptStarted` has arrived: that attempt may have any status.
- The node has ended TLS without `AttemptStarted`: no attempt began, because a node writes `AttemptStarted` first.
- Otherwise nothing is known. The network may lose the node's last bytes, and a silent node may still begin later.

After PROBE_INTERVAL_S without a byte, the client probes the node with a status request on the same connection. A live
node answers at once, which distinguishes a slow request from a stopped node. After each further PROBE_INTERVAL_S the
caller may give up.

The client *coalesces* `AttemptStarted` with the final answer, which saves a wake-up: for the first COALESCE_S, it asks
the socket for more bytes than `AttemptStarted` has (txstore/protocol/messages.py).

*Invariants*: an answer must carry its request's id. A connection that failed or owes an answer is never reused.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from itertools import chain
from typing import TypeVar

from msgspec import to_builtins

from txstore.client.connection import Connection, EndOfStream
from txstore.errors import BadRequest, TooLarge
from txstore.protocol import ids, json_numbers
from txstore.protocol.codec import Codec
from txstore.protocol.frames import MAX_CLIENT_BYTES, FrameError, encode_frame
from txstore.protocol.messages import AttemptStarted, ErrorResponse, ExecuteRequest, FromClient, StatusRequest, ToClient
from txstore.protocol.timing import Deadline

PROBE_INTERVAL_S = 1.0
# A node may be silent while it works on a large request. So the interval grows by PROBE_INTERVAL_S per this many bytes.
BYTES_PER_PROBE_INTERVAL = 5 << 20
COALESCE_S = 0.1
MAX_VALUES = 4 << 20  # in one request, because a node decodes each of them on its event loop
PROBE_ID = 0  # the request id of a probe; calls are numbered from 1

Response = TypeVar("Response")
GiveUpPolicy = Callable[[str], bool]
"""Decides whether to stop waiting for a silent node. It receives the attempt's id, or "" if none has arrived."""

attempt_ids: ContextVar[list[str] | None] = ContextVar("attempt_ids", default=None)
"""If a caller sets a list here, the client appends the id of every attempt to it. Tracing uses this to see retries."""

_codec: Codec[ToClient] = Codec(ToClient, json_numbers.for_program)

MIN_RESPONSE_BYTES = len(encode_frame(_codec.encode(AttemptStarted(1 << 62, "t" * ids.TEXT_CHARS)))) + 1
"""The final answer to a single attempt has at least this many bytes, which is more than any `AttemptStarted` frame."""


class NotSent(Exception):
    """The request was not sent completely, so no node will act on it."""


class ResponseLost(Exception):
    """The request was sent but not answered.

    `id` is the attempt's id, or "" if none has arrived. `at_eof` means that the stream ended cleanly, so everything
    that the node wrote has arrived. `timed_out` means that the node was silent, and the connection may still be intact.
    """

    def __init__(self, id: str, reason: str, *, at_eof: bool = False, timed_out: bool = False) -> None:
        super().__init__(reason)
        self.id = id
        self.at_eof = at_eof
        self.timed_out = timed_out


class Exchange:
    """Carries one request. `attempt_id` is the attempt's id, once it has arrived. `is_reusable` means that the node has
    answered every probe, so the connection can return to the pool."""

    __slots__ = (
        "_connection",
        "_is_probing",
        "_is_coalescing",
        "_pending_probes",
        "_request",
        "_probe_interval_s",
        "attempt_id",
    )

    def __init__(self, connection: Connection, request: FromClient) -> None:
        self.attempt_id = ""
        self._connection = connection
        self._request = request
        self._is_probing = False
        self._is_coalescing = (
            isinstance(request, ExecuteRequest) and request.single_attempt and request.request.read_only is not True
        )
        self._pending_probes = 0
        self._probe_interval_s = PROBE_INTERVAL_S

    @property
    def is_reusable(self) -> bool:
        return self._pending_probes == 0

    async def run(
        self, response_type: type[Response], until: Deadline, should_give_up: GiveUpPolicy
    ) -> Response | ErrorResponse:
        """Sends the request, and returns a `response_type` or an ErrorResponse.

        After BadRequest or TooLarge, nothing was sent and the connection is intact. After NotSent or ResponseLost, the
        caller must close the connection. `should_give_up` is asked whenever the node has stayed silent for another
        interval after a probe.
        """
        payload = _encode(self._request)
        self._probe_interval_s *= 1 + len(payload) // BYTES_PER_PROBE_INTERVAL
        try:
            await self._connection.send(payload, until.left() / 2)  # leaves time to try another node
        except OSError as error:
            raise NotSent(str(error)) from error
        while True:
            message = await self._next(until, should_give_up)
            if message.request_id != self._request.request_id:
                if message.request_id == PROBE_ID:
                    self._pending_probes -= 1
            elif isinstance(message, AttemptStarted):
                self.attempt_id = message.id
                if (collected := attempt_ids.get()) is not None:
                    collected.append(message.id)
            elif isinstance(message, (response_type, ErrorResponse)):
                return message
            else:  # the node broke the protocol, so we treat the answer as lost
                kinds = f"{type(message).__name__} does not answer {type(self._request).__name__}"
                raise ResponseLost(self.attempt_id, kinds)

    async def _next(self, until: Deadline, should_give_up: GiveUpPolicy) -> ToClient:
        """Returns the next message on the connection, and probes the node while it is silent. Raises ResponseLost."""
        while True:
            bytes_before = self._connection.bytes_received
            left = until.left()
            if left <= 0:
                raise ResponseLost(self.attempt_id, "the node gave no answer in time", timed_out=True)
            try:
                message = _codec.decode(await self._receive(left))
                self._is_probing = self._is_coalescing = False
                return message
            except TimeoutError:
                if self._is_coalescing:
                    self._is_coalescing = False
                elif self._connection.bytes_received == bytes_before and until.left() > 0:
                    await self._on_silence(until, should_give_up)
            except (OSError, FrameError) as error:
                raise ResponseLost(
                    self.attempt_id, str(error) or type(error).__name__, at_eof=isinstance(error, EndOfStream)
                ) from error

    async def _receive(self, left: float) -> bytes:
        if self._is_coalescing:
            return await self._connection.receive(min(left, COALESCE_S), MIN_RESPONSE_BYTES)
        return await self._connection.receive(min(left, self._probe_interval_s))

    async def _on_silence(self, until: Deadline, should_give_up: GiveUpPolicy) -> None:
        """Handles PROBE_INTERVAL_S without a byte: probes the node the first time, and then lets the caller give up."""
        if self._is_probing:
            if should_give_up(self.attempt_id):
                raise ResponseLost(self.attempt_id, "the node fell silent", timed_out=True)
            return
        self._is_probing = True
        self._pending_probes += 1
        try:
            await self._connection.send(_codec.encode(StatusRequest(PROBE_ID)), min(PROBE_INTERVAL_S, until.left()))
        except OSError as error:
            raise ResponseLost(self.attempt_id, str(error)) from error


def _encode(request: FromClient) -> bytes:
    """Returns the request's bytes. Raises BadRequest if a value cannot be encoded, and TooLarge if a node would refuse
    the size.
    """
    try:
        payload: bytes = _codec.encode(request)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise BadRequest(f"a value of the request cannot be sent: {error}", sqlstate="22P02") from error
    if len(payload) > MAX_CLIENT_BYTES:
        raise TooLarge(f"the request has {len(payload)} bytes; at most {MAX_CLIENT_BYTES} are allowed")
    # Each value takes at least one byte, so a shorter request needs no counting.
    if len(payload) > MAX_VALUES and _count_values(request) > MAX_VALUES:
        raise TooLarge(f"the request has over {MAX_VALUES} values: split it, or send arrays and JSON as texts")
    return payload


def _count_values(request: FromClient) -> int:
    """Counts the items of nested lists, tuples and dicts, level by level. It stops once they exceed MAX_VALUES."""
    count = 0
    level = [to_builtins(request, builtin_types=[bytes], enc_hook=repr)]  # what needs the hook is a single value
    while level:
        count += sum(map(len, level))
        values = chain.from_iterable(
            container.values() if isinstance(container, dict) else container for container in level
        )
        level = [value for value in values if type(value) in (list, tuple, dict)] if count <= MAX_VALUES else []
    return count
