"""Implements LISTEN, UNLISTEN and NOTIFY for one session, as PostgreSQL's manual describes them.

All three take effect when their transaction commits. A session gets notifications only between its transactions.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import NamedTuple

import msgspec

from nodes.errors import BadRequest, StoreError, TooLarge, TooManyRequests
from nodes.requests import Column, Result
from txstore.pgwire import listening, messages
from txstore.pgwire.blocks import Order
from txstore.pgwire.channel import Channel
from txstore.pgwire.commands import OWN, Command, Words, split
from txstore.pgwire.errors import Fatal, refusal
from txstore.pgwire.listening import Hub
from txstore.pgwire.rows import Rows
from txstore.pgwire.transactions import Params, Transactions
from txstore.pgwire.users import User

LISTEN, UNLISTEN, NOTIFY = "LISTEN", "UNLISTEN", "NOTIFY"
NAME_BYTES, PAYLOAD_BYTES = 63, 7_999  # as in PostgreSQL
MOST_ORDER_BYTES = 512 << 10  # in one transaction
MOST_CHANNELS = 1_000
MOST_QUEUED_BYTES = 16 << 20
ENTRY_BYTES = 100  # the memory of an order or a queued message, besides its texts


class Call(NamedTuple):
    """`query` returns the arguments of each call of pg_notify as a JSON array."""

    query: Command
    column: Column


def call_in(command: Command) -> Call | None:
    """Recognizes a SELECT whose only column is a call of pg_notify."""
    if command.kind != OWN and command.tokens and "pg_notify" in command.sql.lower():
        with suppress(BadRequest):
            words = Words(split(command.sql)[0])  # the casts of its parameters have moved its tokens
            words.expect("select")
            words.take("pg_catalog .")
            words.expect("pg_notify (")
            at = words.at
            words.skip_parentheses()
            arguments = words.text_since(at)[:-1]
            column = Column(words.name() if words.take("as") else "pg_notify", "VOID")
            if words.peek() in ("", "from", "where"):
                rest = words.command.sql[words.command.tokens[words.at - 1].end :]
                return Call(split(f"SELECT to_json(ARRAY[{arguments}]::text[]){rest}")[0], column)
    return None


class Notifications:
    """`number` identifies the session as a sender. The coroutines raise StoreError."""

    def __init__(self, user: User, number: int, channel: Channel, transactions: Transactions, hub: Hub) -> None:
        self.user = user
        self._number, self._channel, self._transactions, self._hub = number, channel, transactions, hub
        self._since: dict[str, int] = {}  # the timestamp from which it listens, by channel
        self._queue: deque[tuple[str, bytes]] = deque()
        self._queued_bytes = 0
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
        if verb != UNLISTEN:
            await self._hub.create_table()
        orders = self._transactions.enter().orders
        size = (orders[-1].size if orders else 0) + ENTRY_BYTES + len(channel) + len(msgspec.json.encode(payload))
        if size > MOST_ORDER_BYTES:
            words = f"the notifications of a transaction have at most {MOST_ORDER_BYTES >> 10} KiB"
            raise TooLarge(f"{words}, of which each takes {ENTRY_BYTES} bytes besides its text: use a change feed")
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
            await transactions.commit(listening.sending(self._number, sent) if sent else [])
        except StoreError:
            self._listen(before)
            await transactions.roll_back()
            raise
        self._listen(after)
        if any(channel in after for channel, _ in sent):
            await self._hub.wait_for(block.commit_ts)  # PostgreSQL delivers these before it is ready again
        return True

    async def _channels_after(self, orders: list[Order]) -> dict[str, int]:
        found, now = dict(self._since), 0
        for verb, channel, _, _ in orders:
            if verb == LISTEN:
                now = now or await self._hub.now()
                found[channel] = self._since.get(channel, now)
            elif verb == UNLISTEN:
                found = {name: since for name, since in found.items() if channel not in ("", name)}
        if len(found) > MOST_CHANNELS:
            raise TooLarge(f"a session listens on at most {MOST_CHANNELS} channels")
        return found

    def stop(self) -> None:
        """Stops listening for good."""
        self._is_stopped = True
        self._listen({})
        self.user.kept_bytes, self._queued_bytes = self.user.kept_bytes - self._queued_bytes, 0
        self._queue.clear()

    def _listen(self, since: dict[str, int]) -> None:
        since = {} if self._is_stopped else since
        for channel in since.keys() - self._since.keys():
            self._hub.add(channel, self, since[channel])
        for channel in self._since.keys() - since.keys():
            self._hub.remove(channel, self)
        self.user.kept_bytes += 4 * ENTRY_BYTES * (len(since) - len(self._since))
        self._since = since

    # -- delivery

    def set_idle(self, is_idle: bool) -> None:
        """Says whether the session is between transactions, and waits for its client."""
        self._is_idle = is_idle
        self._send_queued()

    def deliver(self, channel: str, commit_ts: int, message: bytes) -> None:
        if commit_ts <= self._since.get(channel, commit_ts):
            return
        try:
            if self._queued_bytes > MOST_QUEUED_BYTES:
                raise TooManyRequests(f"this session has over {MOST_QUEUED_BYTES >> 20} MiB of them")
            self.user.reserve(ENTRY_BYTES + len(message))
        except TooManyRequests as error:
            self.end(Fatal(f"too many notifications are unread, so the connection ends: {error}", "54000"))
            return
        self._queue.append((channel, message))
        self._queued_bytes += ENTRY_BYTES + len(message)
        self._send_queued()

    def _send_queued(self) -> None:
        while self._queue and self._is_idle and self._channel.has_room:
            channel, message = self._queue.popleft()
            self._queued_bytes -= ENTRY_BYTES + len(message)
            self.user.kept_bytes -= ENTRY_BYTES + len(message)
            if channel in self._since:
                self._channel.send_now(message)

    def end(self, error: Fatal) -> None:
        self._channel.send(messages.error(error.fields))
        self._channel.close()
        self.stop()
