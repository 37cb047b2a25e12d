"""A scripted node on a real socket. It can answer, die before or after `Named`, or fall silent.

Each `Call` runs the next step of `script`, and the last step repeats. A step is a function of the connection (`Talk`)
and the message. `Begin` and `Within` use the lists `begin` and `within` in the same way. `fate` answers `AskFate`, and
`AskStatus` is always answered. `greet` replaces the handshake.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import (
    StoreError,
)
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.frames import FORMAT, MAX_CLIENT_BYTES, MAX_HANDSHAKE_BYTES, Splitter, encode_frame
from txstore.protocol.handshake import CLIENT, NODE, NONCE_BYTES, Handshake, Hello, encode_refusal
from txstore.protocol.messages import (
    COMMIT,
    RUN,
    AskFate,
    AskStatus,
    AskTables,
    AskTrace,
    AskTransactions,
    Begin,
    Call,
    Done,
    Failed,
    FateIs,
    FromClient,
    KeepNotes,
    Named,
    NotesKept,
    Opened,
    Ran,
    StatusIs,
    TablesAre,
    TraceIs,
    TransactionsAre,
    Within,
)
from txstore.protocol.requests import (
    COMMITTED,
    Begun,
    Column,
    Fate,
    Reply,
    Result,
    Table,
    Trace,
    Transactions,
)

SECRET = b"the secret of this test"


def txn_id(counter: int, node: int = 1) -> str:
    """Returns the id of the attempt with this counter."""
    return ids.to_text(ids.mint(1 << 20, node, 1, counter, "c1", b"abc"))


class Talk:
    """One connection, from the node's side."""

    def __init__(self, node: FakeNode, connection: socket.socket) -> None:
        self.node = node
        self._socket = connection
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, message: Any) -> None:
        self._socket.sendall(encode_frame(self.node.codec.encode(message)))

    def send_bytes(self, body: bytes) -> None:
        self._socket.sendall(encode_frame(body))

    def send_raw(self, data: bytes) -> None:
        self._socket.sendall(data)

    def close(self) -> None:
        """Closes like a killed process: bytes that were already written are still delivered."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def reset(self) -> None:
        """Closes like a process killed with unread input: the client may lose bytes that were already written."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._socket.close()

    def send_half(self, message: Any) -> None:
        """Sends the first half of a frame."""
        frame = encode_frame(self.node.codec.encode(message))
        self._socket.sendall(frame[: len(frame) // 2])

    def serve(self) -> None:
        try:
            with self._socket:
                if self.node.greet is not None:
                    self.node.greet(self)
                self._listen(self._shake_hands())
        except OSError:
            return
        finally:
            self.node.ended.append(self)

    def _shake_hands(self) -> Splitter:
        mine = Hello(FORMAT, NODE, self.node.number, b"", b"i", os.urandom(NONCE_BYTES))
        handshake, splitter = Handshake({CLIENT: self.node.secret}, mine, False), Splitter(MAX_HANDSHAKE_BYTES)
        while not handshake.is_done:
            for body in splitter.feed(self.read()):
                try:
                    answers = handshake.receive(body)
                except StoreError as error:
                    self.send_bytes(encode_refusal(str(error)))
                    raise ConnectionError from error
                for answer in answers:
                    self.send_bytes(answer)
        splitter.limit = MAX_CLIENT_BYTES
        return splitter

    def _listen(self, splitter: Splitter) -> None:
        while True:
            for body in splitter.feed(self.read()):
                self.node.on_message(self, self.node.codec.decode(body))

    def read(self) -> bytes:
        data = self._socket.recv(65_536)
        self.node.running.wait()
        if not data:
            raise ConnectionError
        return data


Step = Callable[[Talk, Any], None]


class FakeNode:
    """Listens until `kill`; `received` holds every message in order of arrival."""

    def __init__(
        self,
        number: int,
        *script: Step,
        fate: Any = None,
        secret: bytes = SECRET,
        greet: Callable[[Talk], None] | None = None,
    ) -> None:
        self.number = number
        self.secret = secret
        self.script = list(script) or [answered]
        self.begin: list[Step] = [opened]
        self.within: list[Step] = [ran]
        self.fate: Any = fate or committed_fate
        self.greet = greet
        self.gateway = 0
        self.tables: list[str] = []
        self.received: list[Any] = []
        self.ended: list[Talk] = []
        self.on_status: Callable[[], object] = lambda: None
        self.codec: Codec[FromClient] = Codec(FromClient)
        self.running = threading.Event()
        self.running.set()
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address: tuple[str, int] = self._listener.getsockname()
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def calls(self) -> list[Call]:
        return [message for message in self.received if isinstance(message, Call)]

    @property
    def asked(self) -> list[Within]:
        return [message for message in self.received if isinstance(message, Within)]

    @property
    def questions(self) -> list[AskFate]:
        return [message for message in self.received if isinstance(message, AskFate)]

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

    def on_message(self, talk: Talk, message: Any) -> None:
        self.received.append(message)
        if isinstance(message, Call):
            _next(self.script)(talk, message)
        elif isinstance(message, Begin):
            _next(self.begin)(talk, message)
        elif isinstance(message, Within):
            _next(self.within)(talk, message)
        elif isinstance(message, AskFate):
            self._answer_fate(talk, message)
        elif isinstance(message, AskStatus):
            self.on_status()
            talk.send(StatusIs(message.number, {"node": self.number, "wide": message.wide}))
        elif isinstance(message, AskTransactions):
            page = Transactions([], f"{message.filter} {message.limit} {message.after}", {self.number: 5})
            talk.send(TransactionsAre(message.number, page))
        elif isinstance(message, AskTrace):
            talk.send(TraceIs(message.number, Trace(message.id, None, None, [], {self.number: 5})))
        elif isinstance(message, KeepNotes):
            talk.send(NotesKept(message.number))
        elif isinstance(message, AskTables):
            talk.send(TablesAre(message.number, self._page(message)))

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

    def _answer_fate(self, talk: Talk, question: AskFate) -> None:
        fate = self.fate(question)
        if isinstance(fate, StoreError):
            talk.send(Failed(question.number, fate.info))
        elif fate is not None:
            talk.send(FateIs(question.number, fate))

    def _page(self, asked: AskTables) -> list[Table]:
        """Returns the requested page of the tables named in `tables`."""
        names = [name for name in sorted(self.tables) if (name == asked.name if asked.name else name > asked.after)]
        return [Table(name, 1, [], [], []) for name in names[: asked.most]]

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._sockets.append(connection)
            threading.Thread(target=Talk(self, connection).serve, daemon=True).start()


def _next(script: list[Step]) -> Step:
    return script.pop(0) if len(script) > 1 else script[0]


def hangs(talk: Talk) -> None:
    """Sends no greeting, and reads until the node is killed or the client disconnects."""
    while talk.read():
        continue


def half_a_hello(talk: Talk) -> None:
    talk.send_raw(b"\0\0\0\x40\x97\x01")
    hangs(talk)


def closes(talk: Talk) -> None:
    talk.close()


def trickles(talk: Talk) -> None:
    """Sends a Hello byte by byte, more slowly than any client waits."""
    talk.send_raw(b"\0\0\x03\xff")
    for _ in range(1_000):
        talk.send_raw(b"\x97")
        threading.Event().wait(0.05)


def named(talk: Talk, call: Call) -> str:
    """Sends the attempt's id, whose counter is the call's number."""
    txn = txn_id(call.number)
    talk.send(Named(call.number, txn))
    return txn


def answered(talk: Talk, call: Call) -> None:
    """Sends `Named`, then `Done` with one row: the node's number and the first parameter, if any."""
    txn = named(talk, call)
    params = call.request.statements[0].params
    row = [talk.node.number, params[0] if isinstance(params, list) and params else None]
    result = Result([Column("node", "INT"), Column("param", "INT")], [row], 1)
    reply = Reply(txn, COMMITTED, 77, 1, ["s1"], [result] * len(call.request.statements))
    talk.send(Done(call.number, reply, talk.node.gateway))


def opened(talk: Talk, begin: Begin) -> None:
    talk.send(Opened(begin.number, Begun(txn_id(begin.number, talk.node.number), 30_000, 300_000)))


def ran(talk: Talk, within: Within) -> None:
    """Answers each statement with one row: the node's number and the first parameter, if any."""
    if within.verb == COMMIT:
        talk.send(Done(within.number, Reply(within.id, COMMITTED, 77, 1, ["s1"], [])))
        return
    rows = [[talk.node.number, *list(each.params)[:1]] for each in within.statements] if within.verb == RUN else []
    talk.send(Ran(within.number, [Result([Column("node", "INT"), Column("param", "INT")], [row], 1) for row in rows]))


def refused(error: StoreError) -> Step:
    def step(talk: Talk, asked: Any) -> None:
        talk.send(Failed(asked.number, error.info))

    return step


def failed(error: StoreError) -> Step:
    def step(talk: Talk, call: Call) -> None:
        named(talk, call)
        talk.send(Failed(call.number, error.info))

    return step


def lost_before_named(talk: Talk, call: Call) -> None:
    talk.close()


def reset_before_named(talk: Talk, call: Call) -> None:
    talk.reset()


def lost_within_named(talk: Talk, call: Call) -> None:
    talk.send_half(Named(call.number, txn_id(call.number)))
    talk.close()


def garbage_before_named(talk: Talk, call: Call) -> None:
    talk.send_bytes(b"\xc1")


def lost_after_named(talk: Talk, call: Call) -> None:
    named(talk, call)
    talk.close()


def silent(talk: Talk, call: Call) -> None:
    """Neither answers nor closes the connection."""


def stopped(talk: Talk, call: Call) -> None:
    """Stops reading on all connections, like a stopped process."""
    talk.node.running.clear()


def silent_after_named(talk: Talk, call: Call) -> None:
    named(talk, call)


def half_done(talk: Talk, call: Call) -> None:
    txn = named(talk, call)
    talk.send_half(Done(call.number, Reply(txn, COMMITTED, 77, 1, ["s1"], [Result()])))


def strays(talk: Talk, call: Call) -> None:
    """Keeps sending answers that match no request."""
    for number in range(100_000, 200_000):
        talk.send(StatusIs(number, {}))
        threading.Event().wait(0.01)


def committed_fate(question: AskFate) -> Fate:
    return Fate(question.id, COMMITTED, "happened", 99)


def aborted_fate(question: AskFate) -> Fate:
    return Fate(question.id, "aborted", "did_not_happen", 0, "fenced")


MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]
