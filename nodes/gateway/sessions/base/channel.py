"""Splits the relayed bytes of a client into messages, and buffers the answers.

A channel is to a session what a socket is to a backend of PostgreSQL. Its bytes travel over the link to the SQL server
(txstore/protocol/relay.py). In each direction, the sender stops once a *window* of WINDOW_BYTES is under way that the
other end has not acknowledged. So a client that does not read holds up only its own session.

Input is acknowledged only when the session needs more, or has read all of it. So besides the message that the session
waits for, the channel buffers about one window, plus the read from the client's socket that has filled it.

If the node fails, the SQL server tells the client the outcome of the transaction that was last *announced* (`Output`).

*Invariant*: the session commits a transaction only when the SQL server is known to have its announcement.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.gateway.sessions.base.link import Link
from nodes.gateway.tasks import Future
from nodes.pgwire.errors import ClientDisconnected
from nodes.pgwire.messages import CLOSE, FLUSH, SYNC
from txstore.errors import StoreError, Unavailable
from txstore.protocol.relay import ACKNOWLEDGE_BYTES, WINDOW_BYTES, ConfirmOutput, Output, Phase

WRITE_AT_BYTES = 64 << 10  # more unsent output than this `needs_flush`
HEADER_BYTES = 5  # the type of a message, and its length
MESSAGE_BYTES = 50  # the memory of a message besides its content
_AFTER_COMMIT = (CLOSE, FLUSH, SYNC)  # a driver reports a commit only once these have their answers

OutputPosition = tuple[int, int]  # the number of writes so far, and of messages collected since the last one


class Channel:
    """The node's end of one client's connection.

    Output has three stages. `send` only collects messages, which `discard_after` can still take back. A *write* then
    hands them to the link. What does not fit into the window waits in a backlog, and `on_drained` is called whenever
    that has become empty.

    Reading and flushing raise ClientDisconnected.
    """

    def __init__(self, link: Link, pid: int) -> None:
        self.on_drained: Callable[[], None] | None = None
        self.is_closed = False
        self.running_txn = ""  # the last id that was given to `announce`, even if the SQL server was not told
        self.has_committed = False  # a transaction has committed since the last `mark_idle` or `pass_on_commit`
        self._announced: str | None = ""  # the `txn` of each Output
        self._announced_at = 0  # once this much output is taken, the SQL server has that
        self._is_idle = False
        self._link = link
        self._pid = pid
        self._received = b""
        self._at = 0  # the start of the next message in `_received`
        self._arrived: list[bytes] = []  # the pieces that follow `_received`
        self._unread_bytes = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._backlog = bytearray()  # what did not fit into the window
        self._is_within_message = False  # the window may have cut a message in two
        # These four count bytes since the session began. Bytes are "taken" once their receiver has acknowledged them.
        self._input_count = 0
        self._input_taken = 0
        self._output_count = 0
        self._output_taken = 0
        self._writes = 0
        self._reads_since_termination = 0
        self._fatal_message = b""  # set by `request_termination`
        self._waiter: Future[None] = Future()

    # -- reading

    async def fill(self, count: int) -> None:
        """Waits until this many bytes can be read."""
        while self._unread_bytes < count:
            # An empty output carries the acknowledgement, so that the SQL server sends more.
            if self._input_count - self._input_taken >= ACKNOWLEDGE_BYTES:
                self._input_taken = self._input_count
                self._relay(b"")
            await self._next_event()
        if self._arrived and len(self._received) - self._at < count:
            self._received = b"".join([self._received[self._at :], *self._arrived])
            self._at = 0
            self._arrived.clear()

    def has(self, count: int) -> bool:
        """Returns whether `count` bytes can be read without a call of `fill`."""
        return len(self._received) - self._at >= count

    def length_at(self, offset: int) -> int:
        """Returns the length in the header that begins this far ahead. Call `fill` first."""
        received = self._received
        start = self._at + offset
        return received[start + 1] << 24 | received[start + 2] << 16 | received[start + 3] << 8 | received[start + 4]

    def take(self, length: int) -> tuple[bytes, bytes]:
        """Reads the next message, whose header gives this `length`, and returns its type and its body.

        Call `fill` first.
        """
        start = self._at
        kind = self._received[start : start + 1]
        # A session that must end still reads the few messages that may complete a commit.
        if self._fatal_message:
            self._reads_since_termination += 1
            if kind not in _AFTER_COMMIT or self._reads_since_termination > len(_AFTER_COMMIT):
                self.check_termination()
        body = self._received[start + HEADER_BYTES : start + 1 + length]
        self.skip(1 + length)
        return kind, body

    def peek(self, max_bytes: int) -> bytes:
        """Returns up to `max_bytes` of the next bytes that are at hand, or b"" if the connection must end."""
        return b"" if self._fatal_message or self.is_closed else self._received[self._at : self._at + max_bytes]

    def skip(self, count: int) -> None:
        """Marks `count` bytes as read."""
        self._is_idle = False
        self._at += count
        self._unread_bytes -= count
        if self._at > WINDOW_BYTES or self._at == len(self._received):
            self._received = self._received[self._at :]
            self._at = 0

    async def next_type(self) -> bytes:
        """Returns the type of the next message, and leaves the message unread."""
        if not self.has(1):
            await self.fill(1)
        return self._received[self._at : self._at + 1]

    async def is_sync_next(self) -> bool:
        """Returns whether a Sync comes next. It waits only for the type of the next message.

        It looks past up to two Flush and Close messages, which some drivers send in between, as far as these have
        already arrived.
        """
        kind = await self.next_type()
        offset = 0
        for _ in range(2):
            if kind not in (FLUSH, CLOSE) or not self.has(offset + HEADER_BYTES):
                break
            offset += 1 + self.length_at(offset)
            kind = self._received[self._at + offset : self._at + offset + 1]
        return kind == SYNC

    def _next_event(self) -> Future[None]:
        """Returns a future that ends when something happens on the link. Raises ClientDisconnected."""
        self.check_termination()
        if self.is_closed:
            raise ClientDisconnected
        self._waiter = Future()
        return self._waiter

    def interrupt(self, error: StoreError) -> None:
        """Makes the present wait for the client raise this error."""
        self._waiter.resolve(error)

    # -- writing

    def send(self, message: bytes) -> None:
        """Adds a message to those that the next write sends."""
        self._unsent.append(message)
        self._unsent_bytes += len(message)

    @property
    def position(self) -> OutputPosition:
        """Returns the present end of the output, for `discard_after`."""
        return self._writes, len(self._unsent)

    @property
    def unsent_memory(self) -> int:
        """Returns the memory of the messages that wait for the next write, in bytes."""
        return self._unsent_bytes + MESSAGE_BYTES * len(self._unsent)

    def discard_after(self, position: OutputPosition) -> bool:
        """Drops the messages after `position`. Returns False if the client may already have some."""
        writes, count = position
        if writes == self._writes:
            del self._unsent[count:]
            self._unsent_bytes = sum(map(len, self._unsent))
        return writes == self._writes

    @property
    def is_writable(self) -> bool:
        return not self._backlog and not self.is_closed

    @property
    def needs_flush(self) -> bool:
        return self._unsent_bytes + len(self._backlog) > WRITE_AT_BYTES

    def send_now(self, message: bytes) -> None:
        """Sends a message that the client has not asked for. Check `is_writable` first."""
        self.send(message)
        self._write()

    # -- announcing commits

    def mark_idle(self, txn: str) -> None:
        """Notes that all messages so far have their answers, which also announce the open transaction `txn`, if any."""
        self._is_idle = True
        self.has_committed = False
        self.running_txn = txn
        self._set_announced(txn)

    def announce(self, txn: str) -> Future[None] | None:
        """Tells the SQL server that this transaction commits next, and returns a future that ends when it may.

        Its error is Unavailable if the SQL server has gone, because that may have reported a rollback. There is no
        future if the SQL server has the id already, as for a COMMIT that the client sends after its last answer.

        If one statement commits several transactions, no single id tells what has happened. So it then announces any.
        """
        self.running_txn = txn
        self._set_announced(None if self.has_committed else txn)
        if self._output_taken >= self._announced_at:
            return None
        self._relay(b"")
        return self._link.call(ConfirmOutput(), _not_announced)

    def pass_on_commit(self) -> None:
        """Sends the answer to a commit before the next statement of its query or pipeline begins.

        In `INSERT …; COMMIT; INSERT …`, a client thus knows of the first transaction, and a failure concerns only the
        second. After `announce_any`, no answer need show what has committed, so that holds until `mark_idle`.
        """
        if self._announced is not None:
            self.has_committed = False
            self.running_txn = ""
            self._set_announced("")
            self._write()

    def announce_any(self) -> None:
        """Tells the SQL server that anything may have committed since the last answer."""
        self.running_txn = ""
        if self._announced is not None:
            self._set_announced(None)
            self._relay(b"")

    def _set_announced(self, txn: str | None) -> None:
        if txn != self._announced:
            self._announced = txn
            self._announced_at = self._output_count + 1  # each later byte comes with it

    # -- flushing

    async def flush(self) -> None:
        """Writes the collected messages, and waits until all of them have fitted into the window."""
        if self.is_closed:
            raise ClientDisconnected
        self._write()
        while self._backlog:
            await self._next_event()

    def _write(self) -> None:
        data = b"".join(self._unsent)
        self._unsent = []
        self._unsent_bytes = 0
        self._writes += 1
        if self._backlog or len(data) > self._room():
            self._backlog += data
            self._write_backlog()
        else:
            self._relay(data)

    def _room(self) -> int:
        """Returns the free part of the output window, in bytes."""
        return WINDOW_BYTES - (self._output_count - self._output_taken)

    def _write_backlog(self) -> None:
        if data := bytes(self._backlog[: self._room()]):
            del self._backlog[: len(data)]
            self._is_within_message = bool(self._backlog)
            self._relay(data)

    def _relay(self, data: bytes) -> None:
        """Sends output to the SQL server, together with the session's phase and the acknowledgement of its input."""
        phase = Phase.BUSY
        if self.is_closed:
            phase = Phase.CLOSED
        elif self._is_within_message:
            phase = Phase.WITHIN_MESSAGE
        elif self._is_idle and not self._unread_bytes:
            phase = Phase.IDLE
            self._input_taken = self._input_count
        self._output_count += len(data)
        txn = None if self._backlog else self._announced  # the backlog may have the answer to a commit
        self._link.send(Output(self._pid, data, self._input_taken, phase, txn), len(data))

    def close(self) -> None:
        """Sends what fits into the window, and drops the rest."""
        if not self.is_closed:
            self._write()
            self.on_disconnected()
            self._relay(b"")

    def request_termination(self, fatal_message: bytes) -> None:
        """Asks to end the connection with this ErrorResponse, which `check_termination` then sends.

        That happens when the session next waits for its client, or reads a message. Only up to three Close, Flush or
        Sync messages are still read, so that a client whose statement has committed learns of that.
        """
        self._fatal_message = fatal_message
        self._waiter.resolve()

    def check_termination(self) -> None:
        """Raises ClientDisconnected after `request_termination`."""
        if self._fatal_message:
            self.send(self._fatal_message)
            self.close()
            raise ClientDisconnected

    # -- events of the link

    def on_input(self, data: bytes, taken: int) -> None:
        """Takes bytes from the client. `taken` is how many bytes of output the SQL server has acknowledged in all."""
        if data:
            self._arrived.append(data)
            self._unread_bytes += len(data)
            self._input_count += len(data)
        self._output_taken = taken
        if self._backlog:
            self._write_backlog()
            if not self._backlog and self.on_drained is not None:
                self.on_drained()
        self._waiter.resolve()

    def on_disconnected(self) -> None:
        self.is_closed = True
        self._waiter.resolve()


def _not_announced() -> Unavailable:
    return Unavailable("the SQL server has not answered the node; nothing happened", retryable=False)
