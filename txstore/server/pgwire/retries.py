"""Runs an implicit transaction again after a conflict, if it has needed an interactive transaction of the store.

Its answers stay unsent until it has committed, and the messages of its pipeline or its COPY are kept. The nodes' client
already retries one-shot requests.

*Invariant*: a transaction runs again only if it certainly did not happen, and the client has seen none of its answers.
"""

import asyncio
import struct
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from tempfile import SpooledTemporaryFile

from txstore.errors import StoreError
from txstore.server.pgwire.errors import (
    DEADLOCK_DETECTED,
    SERIALIZATION_FAILURE,
    STATEMENT_TIMEOUT,
    cancelled,
    error_fields,
)
from txstore.server.pgwire.settings import SessionSettings
from txstore.server.pgwire.store.transactions import TransactionManager
from txstore.server.pgwire.users import MAX_USER_MEMORY_BYTES, UserState
from txstore.server.pgwire.wire.channel import FrontendChannel, OutputPosition

MAX_MEMORY_BYTES = 1 << 20
MAX_BUFFERED_BYTES = 32 << 20  # that one transaction keeps in memory
MAX_SPOOLED_BYTES = 1 << 30  # of one user
INITIAL_BACKOFF_S, MAX_BACKOFF_S = 0.002, 0.25
_HEAD = struct.Struct(">cI")


class Spool:
    """Keeps a client's messages in memory or in a temporary file, so that a transaction can read them again.

    After `rewind`, it is read like a FrontendChannel for as long as it `has_unread` messages. Only then may it grow.
    """

    def __init__(self) -> None:
        self.size = 0
        self._file = SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
        self._head = b""  # of the next unread message

    def append(self, kind: bytes, body: bytes) -> None:
        """Raises OSError, and so does `rewind`."""
        self._file.writelines((_HEAD.pack(kind, len(body)), body))
        self.size += _HEAD.size + len(body)

    def rewind(self) -> None:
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

    async def next_length(self) -> int:
        return int.from_bytes(self._head[1:], "big")

    async def is_sync_next(self) -> bool:
        """The Sync that ends a transaction stays in the channel until the last attempt is over."""
        return False

    async def message(self, _: int) -> tuple[bytes, bytes]:
        kind, length = _HEAD.unpack(self._head)
        body = self._file.read(length)
        self._head = self._file.read(_HEAD.size)
        return kind, body


class AutoRetry:
    """Retries the implicit transactions of one session."""

    def __init__(
        self, user: UserState, channel: FrontendChannel, settings: SessionSettings, transactions: TransactionManager
    ) -> None:
        self._user, self._channel, self._settings, self._transactions = user, channel, settings, transactions
        self._start: OutputPosition | None = None  # where the answers begin; None if nothing can run again
        self._bytes = self._saved_bytes = 0
        self._is_copying = False
        self._spool: Spool | None = None

    @property
    def can_retry(self) -> bool:
        return self._start is not None

    @property
    def source(self) -> FrontendChannel | Spool:
        """Returns what has the client's next message."""
        return self._spool if self._spool is not None and self._spool.has_unread else self._channel

    def disable(self) -> None:
        """Makes the running attempt the last one."""
        self._start = None

    async def run(self, attempt: Callable[[], Awaitable[None]], saved_bytes: int = 0) -> None:
        """`attempt` begins a transaction, and changes nothing in the session that would disturb the next attempt. It
        keeps `saved_bytes` of memory for that."""
        transactions, backoff_s, deadline = self._transactions, INITIAL_BACKOFF_S, 0.0
        self._start, self._saved_bytes = self._channel.position, saved_bytes
        try:
            if saved_bytes:
                self._update_memory_usage()
            while not await self._try_attempt(attempt):
                deadline = deadline or time.monotonic() + self._settings.request_timeout_ms / 1000
                if time.monotonic() > deadline:
                    raise cancelled(STATEMENT_TIMEOUT)
                await transactions.roll_back()
                await transactions.interrupts.interruptible(partial(asyncio.sleep, backoff_s))
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        finally:
            self._start, self._is_copying = None, False
            if self._bytes or self._spool is not None:
                await self._release()

    async def _try_attempt(self, attempt: Callable[[], Awaitable[None]]) -> bool:
        """Takes back the answers of an attempt that may run again, and raises the error of any other."""
        txn_count, lock_calls = self._transactions.begun_count, self._transactions.locks.lasting_calls
        try:
            await attempt()
        except StoreError as error:
            if self._transactions.locks.lasting_calls != lock_calls:
                raise
            sqlstate = error_fields(error)["C"]
            may_recur = self._transactions.locks.outlast_transaction  # only the client can end a deadlock over those
            is_conflict = sqlstate == SERIALIZATION_FAILURE or (sqlstate == DEADLOCK_DETECTED and not may_recur)
            if is_conflict and self._transactions.begun_count > txn_count and self._rewind():
                return False
            raise
        return True

    def _rewind(self) -> bool:
        """Returns whether the messages and the answers are back where the transaction began."""
        if self._start is None:
            return False
        try:
            if self._spool is not None:
                self._spool.rewind()
        except OSError:
            return False
        return self._channel.discard_after(self._start)

    def yield_control(self) -> Awaitable[None]:
        """Lets other users run. It flushes many answers, unless their transaction may run again."""
        if self._start is not None and (block := self._transactions.block) is not None and block.txn is not None:
            self._update_memory_usage()
            if self.can_retry:
                return self._user.time_slicer.take()
        return self._channel.yield_control()

    async def begin_copy(self, copy_in_response: bytes) -> None:
        """Asks the client for the data of COPY, unless an earlier attempt has."""
        if not self._is_copying:
            self._channel.send(copy_in_response)
            await self._channel.flush()
            if self._start is not None:
                self._start, self._is_copying = self._channel.position, True

    def record(self, kind: bytes, body: bytes) -> None:
        """Keeps a message from the channel for later attempts, as far as there is room."""
        if self._start is None or self._user.spooled_bytes + len(body) > MAX_SPOOLED_BYTES:
            self._start = None
            return
        spool = self._spool = self._spool or Spool()
        before = spool.size
        try:
            spool.append(kind, body)
        except OSError:
            self.disable()
        self._user.spooled_bytes += spool.size - before
        self._update_memory_usage()

    def _update_memory_usage(self) -> None:
        """Leaves half of the user's memory to work that cannot do without it."""
        spooled = 0 if self._spool is None else min(self._spool.size, MAX_MEMORY_BYTES)
        size = self._saved_bytes + self._channel.unsent_memory + spooled
        if size > MAX_BUFFERED_BYTES or self._user.memory_bytes + size - self._bytes > MAX_USER_MEMORY_BYTES // 2:
            self.disable()
        else:
            self._count(size)

    def _count(self, size: int) -> None:
        self._user.hold(size - self._bytes)
        self._bytes = size

    async def _release(self) -> None:
        """The answers count for the user until the client reads them."""
        if self._spool is not None:
            self._user.spooled_bytes -= self._spool.size
            self._spool.close()
            self._spool = None
        try:
            await self._channel.yield_control()
        finally:
            self._count(0)
