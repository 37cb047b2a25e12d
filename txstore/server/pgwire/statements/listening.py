"""Carries notifications between the sessions of all SQL servers (docs/architecture/17-change-feeds.md).

A transaction that notifies writes one row of `txstore_notifications`. While any of its sessions listens, a server
follows that table's change feed. The rows are overwritten in place, so nobody has to delete them.

*Invariant*: a session that stays connected gets each notification of its channels once, in commit order. The
listeners of one user cannot delay those of another.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgspec

from txstore.client.aio import Cluster
from txstore.client.feeds import HEARTBEAT_S, RETRY_S
from txstore.errors import StoreError, Unavailable
from txstore.protocol.feed import Changes
from txstore.protocol.requests import Request, Statement
from txstore.server.pgwire.errors import Fatal
from txstore.server.pgwire.users import CHECK_EVERY_S, User
from txstore.server.pgwire.wire import messages

TABLE = "txstore_notifications"
SLOTS = 16_384  # two sessions that share a slot may conflict, but only if they commit at the same moment
ENTRY_BYTES = 100  # the memory of a notification, besides its texts
MOST_BEHIND_BYTES = 64 << 20

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE} (slot INT PRIMARY KEY, sender INT NOT NULL, sent BYTEA NOT NULL)"

log = logging.getLogger("txstore.server.pgwire")

Notification = tuple[str, str]
"""Holds a channel and a payload."""


class Message(NamedTuple):
    """Holds a notification as the protocol sends it."""

    commit_ts: int
    channel: str
    data: bytes


class Batch(NamedTuple):
    """Holds the notifications of one page of the feed, which take about `size` bytes."""

    messages: list[Message]
    channels: set[str]
    size: int


class Recipient(Protocol):
    user: User

    def deliver(self, batch: list[Message]) -> None: ...
    def end(self, error: Fatal) -> None: ...


def sending(sender: int, notifications: list[Notification]) -> list[Statement]:
    """Returns the statements that send notifications when their transaction commits."""
    slot, sent = sender % SLOTS, msgspec.json.encode(notifications)
    return [
        Statement(f"DELETE FROM {TABLE} WHERE slot = $1", [slot], of_program=True),
        Statement(f"INSERT INTO {TABLE} VALUES ($1, $2, $3)", [slot, sender, sent], of_program=True),
    ]


def _batch(page: Changes, channels: set[str]) -> Batch:
    found = [
        Message(each.commit_ts, channel, messages.notification(each.after["sender"], channel, payload))
        for each in page.changes
        if each.after is not None
        for channel, payload in msgspec.json.decode(each.after["sent"])
        if channel in channels
    ]
    return Batch(found, {each.channel for each in found}, size_of(found))


def size_of(found: list[Message]) -> int:
    return sum([ENTRY_BYTES + len(each.data) for each in found])


class _Audience:
    """Serves the listeners of one user, in a task of its own."""

    def __init__(self, user: User) -> None:
        self.recipients: dict[str, set[Recipient]] = {}  # by channel
        self._user, self._batches, self._behind_bytes = user, asyncio.Queue[Batch](), 0
        self._tasks = [asyncio.create_task(work) for work in (self._deliver(), self._check_user())]

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def add(self, batch: Batch) -> None:
        if self._behind_bytes > MOST_BEHIND_BYTES:
            self.end(Fatal("this user's listeners cannot keep up with their channels; the connection ends", "54000"))
        elif not self.recipients.keys().isdisjoint(batch.channels):
            self._batches.put_nowait(batch)
            self._behind_bytes += batch.size

    def end(self, error: Fatal) -> None:
        for recipient in set().union(*self.recipients.values()):
            recipient.end(error)

    async def _deliver(self) -> None:
        while batch := await self._batches.get():
            for recipient in set().union(*[self.recipients[it] for it in self.recipients.keys() & batch.channels]):
                await self._user.turns.take()
                recipient.deliver(batch.messages)
            self._behind_bytes -= batch.size
            await asyncio.sleep(0)

    async def _check_user(self) -> None:
        """A listener sends no statements, before which its rights would be checked."""
        try:
            while True:
                await asyncio.sleep(CHECK_EVERY_S)
                with suppress(StoreError):
                    await self._user.check()
        except Fatal as error:
            self.end(error)


class Hub:
    """Each server has one. `client` returns the server's own client. The coroutines raise StoreError."""

    def __init__(self, client: Callable[[], Cluster]) -> None:
        self._client = client
        self._audiences: dict[User, _Audience] = {}
        self._has_table = False
        self._following: asyncio.Task[None] | None = None

    async def create_table(self) -> None:
        if not self._has_table:
            try:
                await self._client().submit(Request([Statement(_CREATE, of_program=True)]))
            except StoreError as error:  # its outcome is not that of the user's statement
                raise Unavailable(f"the table of notifications was not created, so nothing happened: {error}") from None
            self._has_table = True

    async def now(self) -> int:
        """Returns a timestamp above all commits so far."""
        return (await self._client().changes(TABLE, until=1)).resolved

    def add(self, channel: str, recipient: Recipient, since: int) -> None:
        """The recipient gets at least the notifications that are committed after this call. `since` is from `now`."""
        if recipient.user not in self._audiences:
            self._audiences[recipient.user] = _Audience(recipient.user)
        self._audiences[recipient.user].recipients.setdefault(channel, set()).add(recipient)
        if self._following is None:
            self._following = asyncio.create_task(self._follow(str(since)))

    def remove(self, channel: str, recipient: Recipient) -> None:
        recipients = self._audiences[recipient.user].recipients
        recipients[channel].remove(recipient)
        if not recipients[channel]:
            del recipients[channel]
        if not recipients:
            self._audiences.pop(recipient.user).close()
        if not self._audiences and self._following is not None:
            self._following.cancel()
            self._following = None

    async def _follow(self, position: str) -> None:
        try:
            while True:
                page = await self._next(position)
                channels = set[str]().union(*[each.recipients for each in self._audiences.values()])
                position, batch = page.position, _batch(page, channels)
                for audience in list(self._audiences.values()):
                    audience.add(batch)
        except Exception as error:
            if not isinstance(error, StoreError):
                log.exception("the delivery of notifications ends because of a bug")
            self._has_table = False
            for audience in list(self._audiences.values()):
                audience.end(Fatal(f"notifications may be lost, so the connection ends: {error}", "57P01"))

    async def _next(self, position: str) -> Changes:
        while True:
            try:
                return await self._client().changes(TABLE, position, wait=HEARTBEAT_S)
            except StoreError as error:
                if not error.info.retryable:
                    raise
            await asyncio.sleep(RETRY_S)
