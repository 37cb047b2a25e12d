"""A scripted node on a real socket. It can answer, die before or after `AttemptStarted`, or fall silent.

Each `ExecuteRequest` or `Order` runs the next step of `script`, and the last step repeats. A step is a
function of the connection (`FakeConnection`) and the message. `BeginRequest` and `TxnRequest` use the lists `begin` and
`txn_script` in the same way. `txn_status` answers `TxnLookupRequest`, and `StatusRequest` is always answered. `greet`
replaces the handshake.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

from tests.support.certificates import SECRETS, bundle
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.frames import MAX_CLIENT_BYTES, WIRE_VERSION, FrameDecoder, encode_frame
from txstore.protocol.handshake import Introduction, encode_introduction
from txstore.protocol.messages import (
    AnnotateRequest,
    AttemptStarted,
    BalancerOrderRequest,
    BeginRequest,
    BeginResponse,
    CancelRequest,
    ChangeNodesRequest,
    ErrorResponse,
    ExecuteRequest,
    ExecuteResponse,
    FromClient,
    NodeList,
    StatusRequest,
    StatusResponse,
    TablesRequest,
    TablesResponse,
    TraceRequest,
    TraceResponse,
    TransactionsRequest,
    TransactionsResponse,
    TransferLeaderRequest,
    TxnLookupRequest,
    TxnLookupResponse,
    TxnOp,
    TxnRequest,
    TxnResponse,
)
from txstore.protocol.requests import (
    Column,
    OpenTxnInfo,
    Reply,
    Result,
    TableInfo,
    Trace,
    TxnState,
    TxnStatus,
    TxnSummaryPage,
)
from txstore.protocol.tls import TlsSession

Order = TransferLeaderRequest | ChangeNodesRequest | BalancerOrderRequest | AnnotateRequest | CancelRequest


def txn_id(counter: int, node: int = 1) -> str:
    """Returns the id of the attempt with this counter."""
    return ids.to_text(ids.new_txn_id(1 << 20, node, 1, counter, "c1", b"abc"))


class FakeConnection:
    """One connection, from the node's side."""

    def __init__(self, node: FakeNode, connection: socket.socket) -> None:
        self.node = node
        self._socket = connection
        self._tls = TlsSession(bundle(SECRETS[CredentialRole.NODE]).accepting)
        self._lock = threading.Lock()  # tests also send from their own threads
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, message: Any) -> None:
        self.send_raw(encode_frame(self.node.codec.encode(message)))

    def send_bytes(self, body: bytes) -> None:
        self.send_raw(encode_frame(body))

    def send_raw(self, data: bytes) -> None:
        with self._lock:
            self._socket.sendall(self._tls.encrypt(data) if self._tls.is_established else data)

    def close(self) -> None:
        """Closes like a killed process: bytes that were already written are still delivered."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def end(self) -> None:
        """Closes like a node that stops in order."""
        with self._lock:
            self._socket.sendall(self._tls.close_notify())
        self.close()

    def reset(self) -> None:
        """Closes like a process killed with unread input: the client may lose bytes that were already written."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._socket.close()

    def send_half(self, message: Any) -> None:
        """Sends the first half of a frame."""
        frame = encode_frame(self.node.codec.encode(message))
        self.send_raw(frame[: len(frame) // 2])

    def serve(self) -> None:
        try:
            with self._socket:
                if self.node.greet is not None:
                    self.node.greet(self)
                self._listen(self._run_handshake())
        except OSError:
            return
        finally:
            self.node.ended.append(self)

    def _run_handshake(self) -> FrameDecoder:
        while not self._tls.is_established:
            self._decrypt(self.read())
            self._socket.sendall(self._tls.output())
        self.send_bytes(encode_introduction(Introduction(WIRE_VERSION, self.node.number)))
        return FrameDecoder(MAX_CLIENT_BYTES)

    def _decrypt(self, data: bytes) -> bytes:
        with self._lock:
            return self._tls.decrypt(data)

    def _listen(self, decoder: FrameDecoder) -> None:
        while True:
            for body in decoder.feed(self._decrypt(self.read())):
                self.node.on_message(self, self.node.codec.decode(body))

    def read(self) -> bytes:
        data = self._socket.recv(65_536)
        self.node.running.wait()
        if not data:
            raise ConnectionError
        return data


Handler = Callable[[FakeConnection, Any], None]


class FakeNode:
    """Listens until `kill`; `received` holds every message in order of arrival."""

    def __init__(
        self,
        number: int,
        *script: Handler,
        txn_status: Any = None,
        greet: Callable[[FakeConnection], None] | None = None,
    ) -> None:
        self.number = number
        self.script = list(script) or [responds]
        self.begin: list[Handler] = [accepts_begin]
        self.txn_script: list[Handler] = [runs_statements]
        self.txn_status: Any = txn_status or committed_status
        self.greet = greet
        self.gateway = 0
        self.nodes: NodeList | None = None
        self.tables: list[str] = []
        self.received: list[Any] = []
        self.ended: list[FakeConnection] = []
        self.on_status: Callable[[], object] = lambda: None
        self.codec: Codec[FromClient] = Codec(FromClient)
        self.running = threading.Event()
        self.running.set()
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address: tuple[str, int] = self._listener.getsockname()
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def calls(self) -> list[ExecuteRequest]:
        return [message for message in self.received if isinstance(message, ExecuteRequest)]

    @property
    def txn_requests(self) -> list[TxnRequest]:
        return [message for message in self.received if isinstance(message, TxnRequest)]

    @property
    def lookups(self) -> list[TxnLookupRequest]:
        return [message for message in self.received if isinstance(message, TxnLookupRequest)]

    @property
    def connections(self) -> int:
        """Counts all connections ever accepted."""
        return len(self._sockets)

    @property
    def open_connections(self) -> int:
        """Counts the connections that the client has not closed."""
        return len(self._sockets) - len(self.ended)

    def until(self, condition: Callable[[FakeNode], bool]) -> None:
        """Waits until the condition holds."""
        eventually(lambda: condition(self))

    def on_message(self, peer: FakeConnection, message: Any) -> None:
        self.received.append(message)
        if isinstance(message, ExecuteRequest | Order):
            _next(self.script)(peer, message)
        elif isinstance(message, BeginRequest):
            _next(self.begin)(peer, message)
        elif isinstance(message, TxnRequest):
            _next(self.txn_script)(peer, message)
        elif isinstance(message, TxnLookupRequest):
            self._on_lookup(peer, message)
        elif isinstance(message, StatusRequest):
            self.on_status()
            peer.send(StatusResponse(message.request_id, {"node": self.number, "wide": message.wide}))
        elif isinstance(message, TransactionsRequest):
            page = TxnSummaryPage([], f"{message.filter} {message.limit} {message.after}", {self.number: 5})
            peer.send(TransactionsResponse(message.request_id, page))
        elif isinstance(message, TraceRequest):
            peer.send(TraceResponse(message.request_id, Trace(message.id, None, None, [], {self.number: 5})))
        elif isinstance(message, TablesRequest):
            peer.send(TablesResponse(message.request_id, self._page(message)))

    def drop_connections(self) -> None:
        """Resets all connections and keeps listening, like a node after a fast restart."""
        for connection in self._sockets:
            try:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue

    def kill(self) -> None:
        self.running.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.drop_connections()

    def _on_lookup(self, peer: FakeConnection, lookup: TxnLookupRequest) -> None:
        txn_status = self.txn_status(lookup)
        if isinstance(txn_status, StoreError):
            peer.send(ErrorResponse(lookup.request_id, txn_status.info))
        elif txn_status is not None:
            peer.send(TxnLookupResponse(lookup.request_id, txn_status))

    def _page(self, request: TablesRequest) -> list[TableInfo]:
        """Returns the requested page of the tables named in `tables`."""
        names = [
            name for name in sorted(self.tables) if (name == request.name if request.name else name > request.after)
        ]
        return [TableInfo(name, 1, [], [], []) for name in names[: request.limit]]

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._sockets.append(connection)
            threading.Thread(target=FakeConnection(self, connection).serve, daemon=True).start()


def _next(script: list[Handler]) -> Handler:
    return script.pop(0) if len(script) > 1 else script[0]


def hangs(peer: FakeConnection) -> None:
    """Sends no greeting, and reads until the node is killed or the client disconnects."""
    while peer.read():
        continue


def half_a_hello(peer: FakeConnection) -> None:
    peer.send_raw(b"\x16\x03\x03\0\x40\x02")
    hangs(peer)


def closes(peer: FakeConnection) -> None:
    peer.close()


def trickles(peer: FakeConnection) -> None:
    """Sends a Hello byte by byte, more slowly than any client waits."""
    peer.send_raw(b"\x16\x03\x03\x03\xff")
    for _ in range(1_000):
        peer.send_raw(b"\x97")
        threading.Event().wait(0.05)


def send_attempt_id(peer: FakeConnection, call: ExecuteRequest) -> str:
    """Sends the attempt's id, whose counter is the call's number."""
    txn = txn_id(call.request_id)
    peer.send(AttemptStarted(call.request_id, txn))
    return txn


def responds(peer: FakeConnection, call: ExecuteRequest) -> None:
    """Sends `AttemptStarted`, then `ExecuteResponse` with one row: the node's number and the first parameter, if
    any."""
    txn = send_attempt_id(peer, call)
    params = call.request.statements[0].params
    row = [peer.node.number, params[0] if isinstance(params, list) and params else None]
    result = Result([Column("node", "INT"), Column("param", "INT")], [row], 1)
    reply = Reply(txn, TxnState.COMMITTED, 77, 1, ["s1"], [result] * len(call.request.statements))
    peer.send(ExecuteResponse(call.request_id, reply, peer.node.gateway, peer.node.nodes))


def accepts_begin(peer: FakeConnection, begin: BeginRequest) -> None:
    txn = txn_id(begin.request_id, peer.node.number)
    peer.send(BeginResponse(begin.request_id, OpenTxnInfo(txn, 30_000, 300_000), f"the priority of {txn}"))


def runs_statements(peer: FakeConnection, request: TxnRequest) -> None:
    """Answers each statement with one row: the node's number and the first parameter, if any."""
    if request.op == TxnOp.COMMIT:
        peer.send(ExecuteResponse(request.request_id, Reply(request.id, TxnState.COMMITTED, 77, 1, ["s1"], [])))
        return
    rows = (
        [[peer.node.number, *list(each.params)[:1]] for each in request.statements] if request.op == TxnOp.RUN else []
    )
    peer.send(
        TxnResponse(
            request.request_id, [Result([Column("node", "INT"), Column("param", "INT")], [row], 1) for row in rows]
        )
    )


def refused(error: StoreError) -> Handler:
    def step(peer: FakeConnection, request: Any) -> None:
        peer.send(ErrorResponse(request.request_id, error.info))

    return step


def failed(error: StoreError) -> Handler:
    def step(peer: FakeConnection, call: ExecuteRequest) -> None:
        send_attempt_id(peer, call)
        peer.send(ErrorResponse(call.request_id, error.info))

    return step


def closes_before_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    peer.end()


def is_cut_off_before_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    """A proxy ends the TCP stream, and the node may go on."""
    peer.close()


def resets_before_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    peer.reset()


def closes_within_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    peer.send_half(AttemptStarted(call.request_id, txn_id(call.request_id)))
    peer.close()


def garbage_before_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    peer.send_bytes(b"\xc1")


def closes_after_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    send_attempt_id(peer, call)
    peer.close()


def silent(peer: FakeConnection, call: ExecuteRequest) -> None:
    """Neither answers nor closes the connection."""


def stopped(peer: FakeConnection, call: ExecuteRequest) -> None:
    """Stops reading on all connections, like a stopped process."""
    peer.node.running.clear()


def silent_after_id(peer: FakeConnection, call: ExecuteRequest) -> None:
    send_attempt_id(peer, call)


def half_response(peer: FakeConnection, call: ExecuteRequest) -> None:
    txn = send_attempt_id(peer, call)
    peer.send_half(ExecuteResponse(call.request_id, Reply(txn, TxnState.COMMITTED, 77, 1, ["s1"], [Result()])))


def unrelated_responses(peer: FakeConnection, call: ExecuteRequest) -> None:
    """Keeps sending answers that match no request."""
    for number in range(100_000, 200_000):
        peer.send(StatusResponse(number, {}))
        threading.Event().wait(0.01)


def committed_status(lookup: TxnLookupRequest) -> TxnStatus:
    return TxnStatus(lookup.id, TxnState.COMMITTED, "happened", 99)


def aborted_status(lookup: TxnLookupRequest) -> TxnStatus:
    return TxnStatus(lookup.id, "aborted", "did_not_happen", 0, "fenced")


MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]
