"""Runs an implicit transaction again after a conflict, so that its client does not see the serialization failure.

A transaction is *implicit* if no BEGIN has opened it. One that fits into a one-shot request is retried by the gateway.
This module serves those that have needed an interactive transaction of the store, such as a pipeline or a COPY. Their
answers stay unsent until they have committed, and the client's messages are recorded, so that the next attempt can read
them again.

*Invariant*: a transaction runs again only if it certainly did not happen, and the client has seen none of its answers
except the request for the data of a COPY (`begin_copy`).
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from tempfile import SpooledTemporaryFile

from nodes.gateway.dispatch.retries import RetryPauses
from nodes.gateway.sessions.base.channel import Channel, OutputPosition
from nodes.gateway.sessions.base.users import MAX_USER_MEMORY_BYTES, UserState
from nodes.gateway.sessions.store.interrupts import NEVER
from nodes.gateway.sessions.store.transactions import Transactions
from nodes.pgwire.errors import (
    DEADLOCK_DETECTED,
    SERIALIZATION_FAILURE,
    error_fields,
    timed_out,
)
from nodes.pgwire.settings import SessionSettings
from txstore.errors import StoreError, TxnOutcome

MAX_MEMORY_BYTES = 1 << 20  # beyond this, the recorded messages move to a temporary file
MAX_BUFFERED_BYTES = 32 << 20  # that one transaction keeps in memory
MAX_SPOOLED_BYTES = 1 << 30  # of all recorded messages of one user
# Within a transaction, such errors are not `retryable` by themselves. The last one is cannot_connect_now.
_RETRYABLE = (SERIALIZATION_FAILURE, DEADLOCK_DETECTED, "57P03")
_HEAD = struct.Struct(">cI")  # the type of a recorded message, and the length of its body


class RecordedMessages:
    """Keeps a client's messages in memory or in a temporary file, so that a transaction can read them again.

    After `rewind`, it is read like a Channel for as long as it `has_unread` messages. More may be appended only after
    all have been read.
    """

    def __init__(self) -> None:
        self.size = 0
        self._file = SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
        self._head = b""  # of the next unread message

    def append(self, kind: bytes, body: bytes) -> None:
        """Adds a message. Raises OSError."""
        self._file.writelines((_HEAD.pack(kind, len(body)), body))
        self.size += _HEAD.size + len(body)

    def rewind(self) -> None:
        """Goes back to the first message. Raises OSError."""
        self._file.seek(0)
        self._head = self._file.read(_HEAD.size)

    def close(self) -> None:
        with suppress(OSError):  # the disk is full
            self._file.close()

    @property
    def has_unread(self) -> bool:
        return bool(self._head)

    async def next_type(self) -> bytes:
        return self._head[:1]

    async def is_sync_next(self) -> bool:
        """Returns False. The Sync that ends a transaction stays in the channel until the last attempt is over."""
        return False

    def message(self) -> tuple[bytes, bytes]:
        """Returns the type and the body of the next message."""
        kind, length = _HEAD.unpack(self._head)
        body = self._file.read(length)
        self._head = self._file.read(_HEAD.size)
        return kind, body


class AutoRetry:
    """Retries the implicit transactions of one session."""

    def __init__(
        self, user: UserState, channel: Channel, settings: SessionSettings, transactions: Transactions
    ) -> None:
        self._user = user
        self._channel = channel
        self._settings = settings
        self._transactions = transactions
        self._start: OutputPosition | None = None  # where the answers begin; None if nothing can run again
        self._bytes = 0  # what this object counts against the user's memory
        self._saved_bytes = 0  # what the caller of `run` keeps for the next attempt
        # These two are `AdvisoryLocks.lasting_calls` and `Transactions.begun_count` before the attempt.
        self._lock_calls = 0
        self._txn_count = 0
        self._begun_at = 0  # the tick at which the first attempt began
        self._pauses: RetryPauses | None = None  # from the first conflict on
        self._timeout_at = 0.0  # when `statement_timeout` has passed since then, in monotonic seconds
        self._is_copying = False  # the client has already been asked for the data of COPY
        self._recorded: RecordedMessages | None = None

    @property
    def can_retry(self) -> bool:
        return self._start is not None

    @property
    def source(self) -> Channel | RecordedMessages:
        """Returns where the client's next message is: among the recorded ones, or else in the channel."""
        return self._recorded if self._recorded is not None and self._recorded.has_unread else self._channel

    def disable(self) -> None:
        """Makes the running attempt the last one."""
        self._start = None

    async def run(self, attempt: Callable[[], Awaitable[None]], saved_bytes: int = 0) -> None:
        """Calls `attempt`, and calls it again after each conflict that allows this. Raises the last attempt's error.

        `attempt` begins a transaction, and changes nothing in the session that would disturb the next attempt. It keeps
        `saved_bytes` of memory for that.
        """
        self._start = self._channel.position
        self._saved_bytes = saved_bytes
        self._lock_calls = self._transactions.locks.lasting_calls
        self._txn_count = self._transactions.begun_count
        self._begun_at = self._transactions.requester.gateway.host.now
        self._pauses = None
        try:
            if saved_bytes:
                self._update_memory_usage()
            while True:
                try:
                    await attempt()
                    break
                except StoreError as error:
                    failure = error
                if not await self._prepare_retry(failure):
                    raise failure
        finally:
            self._start = None
            self._is_copying = False
            self._close_recording()
        # The answers that were held back can leave.
        if self._bytes:
            await self.yield_control()
            self.release()

    async def _prepare_retry(self, failure: StoreError) -> bool:
        """Returns whether a failed attempt may run again. If so, it takes back the answers, rolls back, and pauses."""
        transactions = self._transactions
        info = failure.info
        if info.outcome != TxnOutcome.DID_NOT_HAPPEN or not (info.retryable or info.sqlstate in _RETRYABLE):
            return False
        # A rollback does not undo a change of the session's own advisory locks.
        if transactions.locks.lasting_calls != self._lock_calls:
            return False
        sqlstate = error_fields(failure)["C"]
        # A rollback keeps the session's own advisory locks, so a retry could run into the same deadlock.
        may_recur = transactions.locks.outlast_transaction
        is_conflict = sqlstate == SERIALIZATION_FAILURE or (sqlstate == DEADLOCK_DETECTED and not may_recur)
        # A one-shot request has already had its retries (one_shot.py).
        was_interactive = transactions.begun_count > self._txn_count
        tasks = self._user.tasks
        timeout_ms = self._settings.statement_timeout_ms
        if (pauses := self._pauses) is None:
            host = transactions.requester.gateway.host
            pauses = self._pauses = RetryPauses(host, self._begun_at, NEVER, persists=timeout_ms > 0)
            self._timeout_at = tasks.now() + timeout_ms / 1000
        if not (is_conflict and was_interactive and not pauses.is_late and self._rewind()):
            return False
        self._txn_count = transactions.begun_count
        if timeout_ms and tasks.now() > self._timeout_at:
            raise timed_out()
        transactions.roll_back()
        transactions.interrupts.begin_request()
        await transactions.interrupts.wait(pauses.pause())
        return True

    def _rewind(self) -> bool:
        """Moves the messages and the answers back to where the transaction began.

        Returns False if that is impossible.
        """
        if self._start is None:
            return False
        try:
            if self._recorded is not None:
                self._recorded.rewind()
        except OSError:
            return False
        return self._channel.discard_after(self._start)

    async def yield_control(self) -> None:
        """Lets other users run, and flushes the collected answers if there are many.

        The answers of a transaction that may still run again are held back, until they take too much memory.
        """
        holds_back = False
        if self._start is not None and (block := self._transactions.block) is not None and block.txn is not None:
            self._update_memory_usage()
            holds_back = self.can_retry
        if self._channel.needs_flush and not holds_back:
            await self._channel.flush()
        await self._user.tasks.take_turn()

    async def begin_copy(self, copy_in_response: bytes) -> None:
        """Asks the client for the data of COPY, unless an earlier attempt has."""
        if not self._is_copying:
            self._channel.send(copy_in_response)
            await self._channel.flush()
            # The client has seen this answer, so a retry takes back only the later ones.
            if self._start is not None:
                self._start = self._channel.position
                self._is_copying = True

    def record(self, kind: bytes, body: bytes) -> None:
        """Keeps a message from the channel for later attempts. If there is no room, the running attempt becomes the
        last one.
        """
        if self._start is None or self._user.spooled_bytes + len(body) > MAX_SPOOLED_BYTES:
            self._start = None
            return
        recorded = self._recorded = self._recorded or RecordedMessages()
        before = recorded.size
        try:
            recorded.append(kind, body)
        except OSError:
            self.disable()
        self._user.spooled_bytes += recorded.size - before
        self._update_memory_usage()

    def _update_memory_usage(self) -> None:
        """Counts what a retry needs against the user's memory, or gives up the retry if that is too much.

        It leaves half of the user's memory to work that cannot do without it.
        """
        spooled = 0 if self._recorded is None else min(self._recorded.size, MAX_MEMORY_BYTES)
        size = self._saved_bytes + self._channel.unsent_memory + spooled
        if size > MAX_BUFFERED_BYTES or self._user.memory_bytes + size - self._bytes > MAX_USER_MEMORY_BYTES // 2:
            self.disable()
        else:
            self._count(size)

    def _count(self, size: int) -> None:
        self._user.hold(size - self._bytes)
        self._bytes = size

    def _close_recording(self) -> None:
        if self._recorded is not None:
            self._user.spooled_bytes -= self._recorded.size
            self._recorded.close()
            self._recorded = None

    def release(self) -> None:
        """Stops counting the answers against the user's memory. Call it after they were flushed."""
        if self._bytes:
            self._count(0)
