"""Runs an implicit transaction again after a conflict, if it has needed an interactive transaction of the store.

Its answers stay unsent until it has committed, and the data of its COPY are kept. The nodes' client already retries
one-shot requests.

*Invariant*: a transaction runs again only if it certainly did not happen, and the client has seen none of its answers.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from nodes.errors import StoreError
from txstore.pgwire.errors import RETRY, STATEMENT_TIMEOUT, cancelled, fields_of
from txstore.pgwire.settings import Settings
from txstore.pgwire.store.transactions import Transactions
from txstore.pgwire.users import MOST_KEPT_BYTES, User
from txstore.pgwire.wire.channel import Channel, Position

MAX_BYTES = 32 << 20  # that one transaction keeps
MESSAGE_BYTES = 100  # the memory of a message besides its body
FIRST_PAUSE_S, MAX_PAUSE_S = 0.002, 0.25

Message = tuple[bytes, bytes]


class Retries:
    """Belongs to one session."""

    def __init__(self, user: User, channel: Channel, settings: Settings, transactions: Transactions) -> None:
        self._user, self._channel, self._settings, self._transactions = user, channel, settings, transactions
        self._start: Position | None = None  # where the answers begin; None if nothing can run again
        self._bytes = 0
        self._is_copying = False
        self._read: list[Message] = []  # the messages of COPY that this attempt has read
        self._unread: deque[Message] = deque()  # those that only earlier attempts have read

    async def run(self, attempt: Callable[[], Awaitable[None]]) -> None:
        """`attempt` begins a transaction, and changes nothing in the session that a rollback would leave."""
        transactions, pause_s, deadline = self._transactions, FIRST_PAUSE_S, 0.0
        self._start = self._channel.position
        try:
            while not await self._succeeds(attempt):
                deadline = deadline or time.monotonic() + self._settings.request_timeout_ms / 1000
                if time.monotonic() > deadline:
                    raise cancelled(STATEMENT_TIMEOUT)
                await transactions.roll_back()
                await transactions.interrupts.interruptible(partial(asyncio.sleep, pause_s))
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                self._read, self._unread = [], deque([*self._read, *self._unread])
                self._count(sum([MESSAGE_BYTES + len(body) for _, body in self._unread]))
        finally:
            self._start, self._is_copying = None, False
            if self._bytes:
                await self._release()

    async def _succeeds(self, attempt: Callable[[], Awaitable[None]]) -> bool:
        """Takes back the answers of an attempt that may run again, and raises the error of any other."""
        begun = self._transactions.begun_count
        try:
            await attempt()
        except StoreError as error:
            may_help = self._transactions.begun_count > begun and fields_of(error, False)["C"] == RETRY
            if may_help and self._start is not None and self._channel.take_back(self._start):
                return False
            raise
        return True

    def holds_back(self, size: int) -> bool:
        """Returns whether an answer of this size must stay unsent for now."""
        block = self._transactions.block
        return block is not None and block.open is not None and self._keeps(size)

    async def begin_copy(self, invitation: bytes) -> None:
        """Asks the client for the data of COPY, unless an earlier attempt has."""
        if not self._is_copying:
            self._channel.send(invitation)
            await self._channel.flush()
            if self._start is not None:
                self._start, self._is_copying = self._channel.position, True

    async def copy_message(self, receive: Callable[[], Awaitable[Message]]) -> Message:
        """Returns the next message of COPY."""
        is_kept = bool(self._unread)
        message = self._unread.popleft() if is_kept else await receive()
        if is_kept or self._keeps(MESSAGE_BYTES + len(message[1])):
            self._read.append(message)
        elif self._bytes:
            await self._release()
        return message

    def _keeps(self, size: int) -> bool:
        """Leaves half of the user's memory to work that cannot do without it."""
        if self._bytes + size > MAX_BYTES or self._user.kept_bytes + size > MOST_KEPT_BYTES // 2:
            self._start = None
        if self._start is not None:
            self._count(self._bytes + size)
        return self._start is not None

    def _count(self, size: int) -> None:
        self._user.hold(size - self._bytes)
        self._bytes = size

    async def _release(self) -> None:
        """The answers count for the user until the client reads them."""
        self._read, self._unread = [], deque()
        try:
            await self._channel.take_turns()
        finally:
            self._count(0)
