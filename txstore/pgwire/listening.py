"""Carries notifications between the sessions of all SQL servers (docs/architecture/17-change-feeds.md).

A transaction that notifies writes one row of `txstore_notifications`. While any of its sessions listens, a server
follows that table's change feed. The rows are overwritten in place, so nobody has to delete them.

*Invariant*: a session that stays connected gets each notification of its channels once, in commit order.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import msgspec

from nodes.client.aio import Cluster
from nodes.client.feeds import HEARTBEAT_S, RETRY_S
from nodes.errors import StoreError
from nodes.feed import Changes
from nodes.requests import Request, Statement
from txstore.pgwire import messages
from txstore.pgwire.errors import Fatal
from txstore.pgwire.users import CHECK_EVERY_S, User

TABLE = "txstore_notifications"
SLOTS = 16_384  # two sessions that share a slot may conflict, but only if they commit at the same moment
TURN = 1_000  # other connections run after this many deliveries

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE} (slot INT PRIMARY KEY, sender INT NOT NULL, sent BYTEA NOT NULL)"

log = logging.getLogger("txstore.pgwire")

Notification = tuple[str, str]
"""Holds a channel and a payload."""


class Recipient(Protocol):
    user: User

    def deliver(self, channel: str, commit_ts: int, message: bytes) -> None: ...
    def end(self, error: Fatal) -> None: ...


def sending(sender: int, notifications: list[Notification]) -> list[Statement]:
    """Returns the statements that send notifications when their transaction commits."""
    slot, sent = sender % SLOTS, msgspec.json.encode(notifications)
    return [
        Statement(f"DELETE FROM {TABLE} WHERE slot = $1", [slot], of_program=True),
        Statement(f"INSERT INTO {TABLE} VALUES ($1, $2, $3)", [slot, sender, sent], of_program=True),
    ]


class Hub:
    """Each server has one. `client` returns the server's own client. The coroutines raise StoreError."""

    def __init__(self, client: Callable[[], Cluster]) -> None:
        self._client = client
        self._recipients: dict[str, dict[Recipient, None]] = {}  # by channel
        self._has_table, self._creating = False, asyncio.Lock()
        self._following: asyncio.Task[None] | None = None
        self._resolved, self._moved = 0, asyncio.Event()

    async def create_table(self) -> None:
        async with self._creating:
            if not self._has_table:
                await self._client().submit(Request([Statement(_CREATE, of_program=True)]))
                self._has_table = True

    async def now(self) -> int:
        """Returns a timestamp above all commits so far."""
        return (await self._client().changes(TABLE, until=1)).resolved

    def add(self, channel: str, recipient: Recipient, since: int) -> None:
        """The recipient gets at least the notifications that are committed after this call. `since` is from `now`."""
        self._recipients.setdefault(channel, {})[recipient] = None
        if self._following is None:
            self._following = asyncio.create_task(self._follow(since))

    def remove(self, channel: str, recipient: Recipient) -> None:
        del self._recipients[channel][recipient]
        if not self._recipients[channel]:
            del self._recipients[channel]
        if not self._recipients and self._following is not None:
            self._following.cancel()
            self._following = None

    async def wait_for(self, commit_ts: int) -> None:
        """Waits until that commit is delivered, or for a second."""
        with suppress(TimeoutError):
            async with asyncio.timeout(HEARTBEAT_S):
                while self._resolved < commit_ts:
                    await self._moved.wait()

    async def _follow(self, since: int) -> None:
        checking, position = asyncio.create_task(self._check_users()), str(since)
        try:
            while True:
                page = await self._next(position)
                await self._deliver(page)
                position, self._resolved = page.position, page.resolved
                self._moved.set()
                self._moved.clear()
        except Exception as error:
            if not isinstance(error, StoreError):
                log.exception("the delivery of notifications ends because of a bug")
            self._has_table = False
            for recipient in self._everyone():
                recipient.end(Fatal(f"notifications may be lost, so the connection ends: {error}", "57P01"))
        finally:
            checking.cancel()

    async def _next(self, position: str) -> Changes:
        while True:
            try:
                return await self._client().changes(TABLE, position, wait=HEARTBEAT_S)
            except StoreError as error:
                if not error.info.retryable:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _deliver(self, page: Changes) -> None:
        count = 0
        for commit_ts, row in [(each.commit_ts, each.after) for each in page.changes if each.after]:
            for channel, payload in msgspec.json.decode(row["sent"], type=list[Notification]):
                recipients = list(self._recipients.get(channel, ()))
                message = messages.notification(row["sender"], channel, payload)
                for recipient in recipients:
                    recipient.deliver(channel, commit_ts, message)
                if (count := count + 1 + len(recipients)) > TURN:
                    count = 0
                    await asyncio.sleep(0)

    async def _check_users(self) -> None:
        """A listener sends no statements, before which its rights would be checked."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            for recipient in self._everyone():
                try:
                    with suppress(StoreError):
                        await recipient.user.check()
                except Fatal as error:
                    recipient.end(error)

    def _everyone(self) -> list[Recipient]:
        return list({each: None for recipients in self._recipients.values() for each in recipients})
