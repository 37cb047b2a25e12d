"""Runs an implicit transaction again after a conflict, if it has needed an interactive transaction of the store.

Its answers stay unsent until it has committed, and the messages of its pipeline or its COPY are kept. The nodes' client
already retries one-shot requests.

*Invariant*: a transaction runs again only if it certainly did not happen, and the client has seen none of its answers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial

from txstore.errors import StoreError
from txstore.server.pgwire.errors import RETRY, STATEMENT_TIMEOUT, cancelled, fields_of
from txstore.server.pgwire.settings import Settings
from txstore.server.pgwire.store.transactions import Transactions
from txstore.server.pgwire.users import MAX_KEPT_BYTES, User
from txstore.server.pgwire.wire.channel import Channel, Position
from txstore.server.pgwire.wire.spool import MAX_MEMORY_BYTES, Spool

MAX_BYTES = 32 << 20  # that one transaction keeps in memory
MAX_SPOOLED_BYTES = 1 << 30  # of one user
FIRST_PAUSE_S, MAX_PAUSE_S = 0.002, 0.25


class Retries:
    """Belongs to one session."""

    def __init__(self, user: User, channel: Channel, settings: Settings, transactions: Transactions) -> None:
        self._user, self._channel, self._settings, self._transactions = user, channel, settings, transactions
        self._start: Position | None = None  # where the answers begin; None if nothing can run again
        self._bytes = self._saved_bytes = 0
        self._is_copying = False
        self._spool: Spool | None = None

    @property
    def may_repeat(self) -> bool:
        return self._start is not None

    @property
    def source(self) -> Channel | Spool:
        """Returns what has the client's next message."""
        return self._spool if self._spool is not None and self._spool.has_unread else self._channel

    def give_up(self) -> None:
        """Makes the running attempt the last one."""
        self._start = None

    async def run(self, attempt: Callable[[], Awaitable[None]], saved_bytes: int = 0) -> None:
        """`attempt` begins a transaction, and changes nothing in the session that would disturb the next attempt. It
        keeps `saved_bytes` of memory for that."""
        transactions, pause_s, deadline = self._transactions, FIRST_PAUSE_S, 0.0
        self._start, self._saved_bytes = self._channel.position, saved_bytes
        try:
            if saved_bytes:
                self._count_kept()
            while not await self._succeeds(attempt):
                deadline = deadline or time.monotonic() + self._settings.request_timeout_ms / 1000
                if time.monotonic() > deadline:
                    raise cancelled(STATEMENT_TIMEOUT)
                await transactions.roll_back()
                await transactions.interrupts.interruptible(partial(asyncio.sleep, pause_s))
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
        finally:
            self._start, self._is_copying = None, False
            if self._bytes or self._spool is not None:
                await self._release()

    async def _succeeds(self, attempt: Callable[[], Awaitable[None]]) -> bool:
        """Takes back the answers of an attempt that may run again, and raises the error of any other."""
        begun = self._transactions.begun_count
        try:
            await attempt()
        except StoreError as error:
            may_help = self._transactions.begun_count > begun and fields_of(error, False)["C"] == RETRY
            if may_help and self._rewind():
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
        return self._channel.take_back(self._start)

    def take_turns(self) -> Awaitable[None]:
        """Lets other users run. It flushes many answers, unless their transaction may run again."""
        if self._start is not None and (block := self._transactions.block) is not None and block.open is not None:
            self._count_kept()
            if self.may_repeat:
                return self._user.turns.take()
        return self._channel.take_turns()

    async def begin_copy(self, invitation: bytes) -> None:
        """Asks the client for the data of COPY, unless an earlier attempt has."""
        if not self._is_copying:
            self._channel.send(invitation)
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
            self.give_up()
        self._user.spooled_bytes += spool.size - before
        self._count_kept()

    def _count_kept(self) -> None:
        """Leaves half of the user's memory to work that cannot do without it."""
        spooled = 0 if self._spool is None else min(self._spool.size, MAX_MEMORY_BYTES)
        size = self._saved_bytes + self._channel.unsent_memory + spooled
        if size > MAX_BYTES or self._user.kept_bytes + size - self._bytes > MAX_KEPT_BYTES // 2:
            self.give_up()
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
            await self._channel.take_turns()
        finally:
            self._count(0)
