"""Implements LISTEN, UNLISTEN and NOTIFY for one session, as PostgreSQL's manual describes them.

All three take effect when their transaction commits. A session gets notifications only between its transactions.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import NamedTuple

import msgspec

from txstore.errors import BadRequest, StoreError, TooLarge
from txstore.protocol.requests import Column, Result
from txstore.server.pgwire import settings as names
from txstore.server.pgwire.commands import OWN, Command, first_call, split
from txstore.server.pgwire.errors import Fatal, refusal
from txstore.server.pgwire.settings import Settings
from txstore.server.pgwire.statements import listening
from txstore.server.pgwire.statements.listening import ENTRY_BYTES, Hub, Message
from txstore.server.pgwire.store.blocks import Order
from txstore.server.pgwire.store.rows import Rows
from txstore.server.pgwire.store.transactions import Params, Transactions
from txstore.server.pgwire.users import LONG_BYTES, MAX_KEPT_BYTES, User
from txstore.server.pgwire.wire import messages
from txstore.server.pgwire.wire.channel import Channel

LISTEN, UNLISTEN, NOTIFY = "LISTEN", "UNLISTEN", "NOTIFY"
NAME_BYTES, PAYLOAD_BYTES = 63, 7_999  # as in PostgreSQL
MOST_ORDER_BYTES = 512 << 10  # in one transaction
MOST_CHANNELS = 1_000
MOST_QUEUED_BYTES = 16 << 20
OWN_WAIT_S = 1.0


class Call(NamedTuple):
    """`query` returns the arguments of each call of pg_notify as a JSON array."""

    query: Command
    column: Column


def call_in(command: Command) -> Call | None:
    """Recognizes a SELECT whose only column is a call of pg_notify."""
    if command.kind != OWN and command.tokens and "pg_notify" in command.sql.lower():
        with suppress(BadRequest):
            function, arguments, words = first_call(command, ["pg_notify"])
            column = Column(words.name() if words.take("as") else function, "VOID")
            if words.peek() in ("", "from", "where"):
                rest = words.command.sql[words.command.tokens[words.at - 1].end :]
                return Call(split(f"SELECT to_json(ARRAY[{arguments}]::text[]){rest}")[0], column)
    return None


class Notifications:
    """`number` identifies the session as a sender. The coroutines raise StoreError."""

    def __init__(
        self, user: User, number: int, channel: Channel, settings: Settings, transactions: Transactions, hub: Hub
    ) -> None:
        self.user, self._number, self._channel = user, number, channel
        self._settings, self._transactions, self._hub = settings, transactions, hub
        self._since: dict[str, int] = {}  # the timestamp from which it listens, by channel
        self._queue: list[Message] = []
        self._queued_bytes = self._order_bytes = self._heard_ts = 0
        self._has_heard = asyncio.Event()
        self._is_idle = self._is_stopped = False
        channel.on_drained = self._send_queued

    @property
    def channels(self) -> list[str]:
        return list(self._since)

    # -- commands

    async def order(self, verb: str, channel: str, payload: str = "") -> None:
        """Adds a command to the transaction. UNLISTEN takes "" for all channels."""
        if verb != UNLISTEN and not 0 < len(channel.encode()) <= NAME_BYTES:
            raise refusal("22023", "channel name too long" if channel else "channel name cannot be empty")
        if len(payload.encode()) > PAYLOAD_BYTES:
            raise refusal("22023", "payload string too long")
        if verb == NOTIFY:
            self._transactions.require_writer()
        if verb == NOTIFY and self._settings[names.KEY]:
            raise refusal("0A000", f"{names.KEY} does not apply to a transaction that notifies")
        if verb != UNLISTEN:
            await self._hub.create_table()
        orders = self._transactions.enter().orders
        size = (orders[-1].size if orders else 0) + ENTRY_BYTES + len(channel) + len(msgspec.json.encode(payload))
        if size > MOST_ORDER_BYTES:
            words = f"the notifications of a transaction have at most {MOST_ORDER_BYTES >> 10} KiB"
            raise TooLarge(f"{words}, of which each takes {ENTRY_BYTES} bytes besides its text: use a change feed")
        if verb != UNLISTEN:
            self.user.reserve(size - self._order_bytes)
            self._order_bytes = size
        orders.append(Order(verb, channel, payload, size))

    async def run(self, call: Call, params: Params) -> Rows:
        self._transactions.require_writer()
        count = 0
        async for batch in (await self._transactions.run(call.query, params, is_alone=False)).batches():
            for (text,) in batch:
                arguments = msgspec.json.decode(text or "[]")
                if len(arguments) != 2 or any(isinstance(each, list) for each in arguments):
                    raise refusal("42883", "pg_notify takes a channel and a payload")
                await self.order(NOTIFY, arguments[0] or "", arguments[1] or "")
                count += 1
            await self._channel.take_turns()
        return Rows("SELECT", Result([call.column], [[""] for _ in range(count)]), is_counted=True)

    async def commit(self) -> bool:
        """Commits the block together with its orders. Returns False if it had failed, and was rolled back instead."""
        transactions, block = self._transactions, self._transactions.enter()
        if block.is_failed or not block.orders:
            return await transactions.commit()
        before = self._since
        sent = list(dict.fromkeys([(each.channel, each.payload) for each in block.orders if each.verb == NOTIFY]))
        try:
            after = await self._channels_after(block.orders)
            self._listen(before | after)  # it must not miss its own notifications, nor any if the commit fails
            is_large = block.orders[-1].size > LONG_BYTES  # it delays the feed, which all users share
            async with self.user.notifying[block.open is not None] if is_large else nullcontext():
                await transactions.commit(listening.sending(self._number, sent) if sent else [])
        except StoreError:
            self._listen(before)
            await transactions.roll_back()
            raise
        self._listen(after)
        if any(channel in after for channel, _ in sent):
            await self._wait_for_own(block.commit_ts)
        return True

    async def _wait_for_own(self, commit_ts: int) -> None:
        """PostgreSQL delivers a session's own notifications before it is ready again."""
        with suppress(TimeoutError):
            async with asyncio.timeout(OWN_WAIT_S):
                while self._heard_ts < commit_ts:
                    self._has_heard.clear()
                    await self._has_heard.wait()

    def end_block(self) -> None:
        self.user.release(self._order_bytes)
        self._order_bytes = 0

    async def _channels_after(self, orders: list[Order]) -> dict[str, int]:
        found, now = dict(self._since), 0
        for verb, channel, _, _ in orders:
            if verb == LISTEN:
                now = now or await self._hub.now()
                found[channel] = self._since.get(channel, now)
            elif verb == UNLISTEN and channel:
                found.pop(channel, 0)
            elif verb == UNLISTEN:
                found.clear()
        if len(found) > MOST_CHANNELS:
            raise TooLarge(f"a session listens on at most {MOST_CHANNELS} channels")
        return found

    def stop(self) -> None:
        """Stops listening for good."""
        self._is_stopped = True
        self._listen({})
        self.end_block()
        self._take_queued()

    def _listen(self, since: dict[str, int]) -> None:
        since = {} if self._is_stopped else since
        for channel in since.keys() - self._since.keys():
            self._hub.add(channel, self, since[channel])
        for channel in self._since.keys() - since.keys():
            self._hub.remove(channel, self)
        self.user.release(4 * ENTRY_BYTES * len(self._since))
        self.user.hold(4 * ENTRY_BYTES * len(since))
        self._since = since

    # -- delivery

    def set_idle(self, is_idle: bool) -> None:
        """Says whether the session is between transactions, and waits for its client."""
        self._is_idle = is_idle
        self._send_queued()

    def deliver(self, batch: list[Message]) -> None:
        since = self._since
        wanted = [each for each in batch if each.commit_ts > since.get(each.channel, each.commit_ts)]
        size, self._heard_ts = listening.size_of(wanted), batch[-1].commit_ts
        self._has_heard.set()
        self._queue += wanted
        self._queued_bytes += size
        self.user.hold(size)
        self._send_queued()
        if self._queue and (self._queued_bytes > MOST_QUEUED_BYTES or self.user.kept_bytes > MAX_KEPT_BYTES):
            words = "too many notifications are unread, or this user's other sessions have used up its memory"
            self.end(Fatal(f"{words}; the connection ends", "54000"))

    def _send_queued(self) -> None:
        if self._queue and self._is_idle and self._channel.has_room:
            wanted = [each.data for each in self._take_queued() if each.channel in self._since]
            encoding = self._settings.encoding
            self._channel.send_now(b"".join([messages.notification_in(encoding, each) for each in wanted]))

    def _take_queued(self) -> list[Message]:
        queue, self._queue = self._queue, []
        self.user.release(self._queued_bytes)
        self._queued_bytes = 0
        return queue

    def end(self, error: Fatal) -> None:
        self._channel.send(messages.error(error.fields))
        self._channel.close()
        self.stop()
