"""Runs the real client code against in-memory nodes in virtual time.

A `VirtualNode` follows a plan that says what it does at each step of a connection, and when. The `ClusterModel` records
the outcome of every attempt, including those that begin after the client has given up. A test can therefore check
exactly when a call ended, and compare its result with what happened.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.txstore.client.fake_node import txn_id
from txstore.client.environment import Address, ClientEnvironment
from txstore.client.threads import BlockingWakeup
from txstore.errors import Conflict, TransactionAborted, Unavailable
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.frames import MAX_CLIENT_BYTES, WIRE_VERSION, FrameDecoder, encode_frame
from txstore.protocol.handshake import Introduction
from txstore.protocol.messages import (
    AttemptStarted,
    ErrorResponse,
    ExecuteRequest,
    ExecuteResponse,
    FromClient,
    StatusRequest,
    StatusResponse,
    ToClient,
    TxnLookupRequest,
    TxnLookupResponse,
)
from txstore.protocol.requests import Reply, Result, TxnState, TxnStatus

request_codec: Codec[FromClient] = Codec(FromClient)
response_codec: Codec[ToClient] = Codec(ToClient)

# The possible behaviours of a node when it is dialled, in the handshake, on a call and on a request about a status.
DIALS = ("healthy", "refused", "hangs")
HANDSHAKES = ("healthy", "hangs", "closes", "half", "trickles", "garbage")
CALLS = (
    "healthy", "conflict", "later", "takes nothing", "silent", "silent, begins", "closes", "closes, begins",
    "resets", "resets, begins",
    "half name", "half name, begins", "garbage, begins", "named, silent", "named, closes", "named, resets",
    "named, half", "named, trickles", "named, strays", "strays", "takes long",
)  # fmt: skip
LOOKUPS = ("healthy", "later", "silent", "closes", "resets", "half", "trickles", "strays", "garbage")


@dataclass
class FaultPlan:
    """A node's behaviour on one connection.

    The node waits `delay` seconds before each action. `commits` says whether the attempts that it begins commit.
    """

    dial: str = "healthy"
    handshake: str = "healthy"
    call: str = "healthy"
    txn_status: str = "healthy"
    delay: float = 0.0
    commits: bool = True


@dataclass
class ClusterModel:
    """Holds the clock and the outcome of every attempt. Only the first attempt to commit under a key succeeds."""

    now: float = 100.0
    states: dict[str, str] = field(default_factory=dict)
    txn_by_key: dict[str, str] = field(default_factory=dict)  # key -> the id that was committed under it
    counter: Callable[[], int] = field(default_factory=lambda: itertools.count(1).__next__)
    _pending: list[tuple[float, str, str]] = field(default_factory=list)  # (when it would commit, id, key)

    def begin(self, at: float, commits: bool, key: str = "") -> str:
        txn = txn_id(self.counter())
        self.states[txn] = TxnState.ACTIVE if commits else TxnState.ABORTED
        heapq.heappush(self._pending, (at, txn, key))
        return txn

    def txn_status(self, id: str, fence: bool) -> TxnStatus:
        state = self.state(id)
        if fence and state == TxnState.ACTIVE:
            state = self.states[id] = TxnState.ABORTED
        outcome = {TxnState.COMMITTED: "happened", TxnState.ABORTED: "did_not_happen", TxnState.ACTIVE: "unknown"}[
            state
        ]
        return TxnStatus(id, state, outcome, 7)

    def state(self, id: str) -> str:
        self._settle(self.now)
        return self.states.setdefault(id, TxnState.ABORTED)

    def committed(self) -> list[str]:
        """Returns the ids that are committed once every node has finished its work."""
        self._settle(math.inf)
        return [id for id, state in self.states.items() if state == TxnState.COMMITTED]

    def _settle(self, until: float) -> None:
        while self._pending and self._pending[0][0] <= until:
            _, txn, key = heapq.heappop(self._pending)
            if self.states[txn] == TxnState.ACTIVE:
                is_first = not key or self.txn_by_key.setdefault(key, txn) == txn
                self.states[txn] = TxnState.COMMITTED if is_first else TxnState.ABORTED


class VirtualEnvironment(ClientEnvironment):
    """`plans[node]` has one plan for each connection to that node, in order. The last plan repeats."""

    def __init__(self, model: ClusterModel, plans: dict[int, list[FaultPlan]]) -> None:
        self.model = model
        self.plans = plans
        self.opened: list[VirtualSocket] = []

    def now(self) -> float:
        return self.model.now

    def random(self) -> float:
        return 0.5

    async def sleep(self, seconds: float) -> None:
        self.model.now += seconds

    async def dial(self, address: Address, seconds: float) -> VirtualSocket:
        plans = self.plans[address[1]]
        plan = plans.pop(0) if len(plans) > 1 else plans[0]
        if plan.dial == "hangs" or plan.delay >= seconds:
            self.model.now += seconds
            raise TimeoutError("timed out")
        self.model.now += plan.delay
        if plan.dial == "refused":
            raise ConnectionRefusedError("refused")
        self.opened.append(VirtualSocket(self.model, plan))
        return self.opened[-1]

    def spawn(self, work: object) -> None:
        raise AssertionError("these tests start no work in the background")

    def new_wakeup(self) -> BlockingWakeup:
        raise AssertionError("one call at a time never waits for a connection")


# A node writes bytes, b"" to close, None to reset, or a function that computes the bytes when they arrive.
Incoming = bytes | None | Callable[[], bytes]
CLOSE_NOTIFY = b"the end of TLS"


class VirtualSocket:
    """The client's end of a connection. It queues the node's writes by their arrival time."""

    def __init__(self, model: ClusterModel, plan: FaultPlan) -> None:
        self.is_open = True
        self._model = model
        self._pending: list[tuple[float, int, Incoming]] = []
        self._order = itertools.count()
        self._node = VirtualNode(self, model, plan)

    def write(self, after: float, data: Incoming) -> None:
        heapq.heappush(self._pending, (self._model.now + after, next(self._order), data))

    async def send(self, data: bytes, seconds: float) -> None:
        if not self.is_open:
            raise ConnectionError("closed")
        if self._node.is_stalled:
            self._model.now += max(0.0, seconds)
            raise TimeoutError("not taken")
        self._node.receive(data)

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        assert self.is_open, "the client read from a closed connection"
        until = self._model.now + max(0.0, seconds)
        received = b""
        while len(received) < min_bytes:
            if not self._pending or self._pending[0][0] > until:
                self._model.now = until
                break
            at, order, data = heapq.heappop(self._pending)
            self._model.now = max(self._model.now, at)
            piece = data() if callable(data) else data
            if not piece and received:  # earlier bytes are delivered before a close or reset
                heapq.heappush(self._pending, (at, order, piece))
                break
            if piece is None:
                raise ConnectionResetError("reset")
            if not piece:
                return b""
            received += piece
        if not received:
            raise TimeoutError
        return received

    def is_idle(self) -> bool:
        return self.is_open and not any(at <= self._model.now for at, _, _ in self._pending)

    def close(self) -> None:
        self.is_open = False

    def abandon(self) -> None:
        self.is_open = False


class PlainSession:
    """Replaces the client's TlsSession, whose handshakes would take most of the time of thousands of examples.
    test_hanging_nodes.py has the same faults with real TLS."""

    is_established = True
    has_ended = has_partial_record = False
    encrypt = output = bytes

    def __init__(self, context: object) -> None:
        pass

    def decrypt(self, data: bytes) -> bytes:
        self.has_ended |= data.endswith(CLOSE_NOTIFY)
        return data.removesuffix(CLOSE_NOTIFY)

    def peer_certificate(self) -> dict[str, Any]:
        subject = [[("organizationalUnitName", CredentialRole.NODE)]]
        return {"subject": subject, "serialNumber": "1", "notAfter": "Jan  1 00:00:00 2100 GMT", "issuer": ()}


class VirtualNode:
    """Follows its plan on one socket."""

    def __init__(self, socket: VirtualSocket, model: ClusterModel, plan: FaultPlan) -> None:
        self.is_stalled = False
        self._socket = socket
        self._model = model
        self._plan = plan
        self._decoder = FrameDecoder(MAX_CLIENT_BYTES)
        self._is_introduced = self._is_dead = False

    def receive(self, data: bytes) -> None:
        if not self._is_introduced:
            self._is_introduced = True
            self._write_with_fault(self._plan.handshake, self._frame(Introduction(WIRE_VERSION, 1)))
            self.is_stalled = self._plan.call == "takes nothing"
            return
        for body in self._decoder.feed(data):
            if not self._is_dead:
                self._on_message(request_codec.decode(body))

    def _on_message(self, message: FromClient) -> None:
        if isinstance(message, ExecuteRequest):
            self._on_call(message)
        elif isinstance(message, TxnLookupRequest):
            if self._plan.txn_status == "later":
                self._send(ErrorResponse(message.request_id, Unavailable("no leader").info))
            else:
                self._write_with_fault(
                    self._plan.txn_status,
                    self._frame(TxnLookupResponse(message.request_id, self._model.txn_status(message.id, True))),
                )
        elif isinstance(message, StatusRequest):
            self._send(StatusResponse(message.request_id, {}))

    def _on_call(self, call: ExecuteRequest) -> None:
        plan = self._plan
        behavior = self._plan.call
        if behavior in ("conflict", "later"):
            error = Conflict("wounded") if behavior == "conflict" else Unavailable("no quorum")
            self._send(AttemptStarted(call.request_id, self._model.begin(0, False)))
            self._send(ErrorResponse(call.request_id, error.info))
            return
        duration_s = 3.0 if behavior == "takes long" else plan.delay
        begins = "begins" in behavior or "named" in behavior or behavior in ("healthy", "takes long")
        key = call.request.key
        txn = self._model.begin(self._model.now + duration_s, plan.commits, key) if begins else ""
        id_frame = self._frame(AttemptStarted(call.request_id, txn))
        if behavior.startswith("named") or behavior in ("healthy", "takes long"):
            self._socket.write(plan.delay, id_frame)
        if behavior in ("healthy", "takes long"):
            self._socket.write(max(duration_s, plan.delay), lambda: self._frame(self._end(call, txn)))
        elif behavior.startswith("named, "):
            self._write_with_fault(behavior.removeprefix("named, "), self._frame(self._end(call, txn)))
        elif behavior.startswith("half name"):
            self._write_with_fault("half", id_frame)
        else:
            if behavior == "closes":  # with "closes, begins", it is the network that ends the stream
                self._socket.write(plan.delay, CLOSE_NOTIFY)
            self._write_with_fault(behavior.removesuffix(", begins"), b"")

    def _end(self, call: ExecuteRequest, txn: str) -> ExecuteResponse | ErrorResponse:
        """Returns the answer that matches the attempt's current state."""
        is_done = self._model.state(txn) == TxnState.COMMITTED
        committed_id = txn if is_done else self._model.txn_by_key.get(call.request.key, "")
        if committed_id:
            results = [Result()] * len(call.request.statements)
            return ExecuteResponse(
                call.request_id, Reply(committed_id, TxnState.COMMITTED, 7, 1, ["s1"], results, repeated=not is_done)
            )
        error = TransactionAborted("fenced") if self._plan.commits else Conflict("wounded", transaction=txn)
        return ErrorResponse(call.request_id, error.info)

    def _write_with_fault(self, fault: str, frame: bytes) -> None:
        """Writes the frame if `fault` is "healthy". Otherwise misbehaves in that way and ignores all further input."""
        delay = self._plan.delay
        if fault == "healthy":
            self._socket.write(delay, frame)
            return
        self._is_dead = True
        if fault in ("closes", "garbage", "half"):
            damaged = {"closes": b"", "garbage": encode_frame(b"\xc1"), "half": frame[: len(frame) // 2]}[fault]
            self._socket.write(delay, damaged)
            self._socket.write(delay, b"")
        elif fault == "resets":
            self._socket.write(delay, None)
        elif fault == "trickles":
            for index in range(len(frame) - 1):  # the frame never completes
                self._socket.write(delay + index * 0.3, frame[index : index + 1])
        elif fault == "strays":
            for index in range(2_000):
                self._socket.write(delay + index * 0.01, self._frame(StatusResponse(999_999, {})))

    def _send(self, message: Any) -> None:
        self._socket.write(self._plan.delay, self._frame(message))

    def _frame(self, message: Any) -> bytes:
        return encode_frame(response_codec.encode(message))
