"""Implements LISTEN, UNLISTEN and NOTIFY, as PostgreSQL's manual describes them.

All three take effect when their transaction commits. A session gets notifications only between its transactions.

Notifications reach the sessions of all nodes (docs/architecture/features.md#change-feeds). A transaction that notifies
writes one row of `txstore_notifications`. While any of its sessions listens, a node follows that table's *change feed*,
which lists the committed changes in order. A new row replaces an older one with the same key, so the table needs no
cleaning (txstore/protocol/notifications.py). Within the node, a page of the feed takes this way:

    NotificationHub (one per node) -> _UserSubscribers (one per user) -> SessionNotifications -> client

A `channel` is mostly the name on which a session listens. The class `Channel` is unrelated: it is a client's
connection.

*Invariant*: a session that stays connected gets each notification of its channels once, in commit order. One that may
have missed some is disconnected. The hub never waits for a listener, so a slow user does not hold up the others.
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgspec

from nodes.gateway.sessions.base.channel import Channel
from nodes.gateway.sessions.base.scheduler import Semaphore
from nodes.gateway.sessions.base.users import MAX_USER_MEMORY_BYTES, SMALL_BYTES, UserState
from nodes.gateway.sessions.store.requests import TIMEOUT_MS, Requester
from nodes.gateway.sessions.store.transactions import NotifyAction, NotifyCommand, TransactionBlock, Transactions
from nodes.gateway.tasks import Future
from nodes.pgwire import messages
from nodes.pgwire import settings as guc
from nodes.pgwire.errors import FatalError, sql_error
from nodes.pgwire.settings import SessionSettings
from txstore.errors import StoreError, TooLarge, Unavailable
from txstore.protocol.feed import PAGE_CHANGES, Changes
from txstore.protocol.messages import ChangesRequest
from txstore.protocol.notifications import (
    CREATE_TABLE,
    ENTRY_BYTES,
    SLOTS,
    TABLE,
    bytes_of,
    check_size,
    notify_statements,
)
from txstore.protocol.relay import RECHECK_INTERVAL_S
from txstore.protocol.requests import Statement

# The longest name of a channel and the longest payload are those of PostgreSQL.
NAME_BYTES = 63
PAYLOAD_BYTES = 7_999

MAX_CHANNELS = 1_000  # of one session
MAX_QUEUED_BYTES = 16 << 20  # of the notifications that one session has not sent to its client yet
SELF_NOTIFY_WAIT_S = 1.0  # a commit waits this long for the session's own notifications
FEED_WAIT_MS = 1_000  # a request for the next page waits this long for changes
FEED_RETRY_S = 0.25
MAX_BACKLOG_BYTES = 64 << 20  # of the batches that wait to be handed to one user's sessions

log = logging.getLogger("txstore.sessions")


class EncodedNotification(NamedTuple):
    """One notification, with the NotificationResponse message in UTF-8 as its `data`."""

    commit_ts: int
    database: str
    channel: str
    data: bytes


class NotificationBatch(NamedTuple):
    """Holds the notifications of one page of the feed, which take about `size` bytes."""

    messages: list[EncodedNotification]
    channels: set[str]
    size: int


class Subscriber(Protocol):
    """A listening session, as the hub sees it. `SessionNotifications` implements it."""

    user: UserState

    def deliver(self, batch: list[EncodedNotification]) -> None:
        """Takes a batch of notifications, which may include those of other channels and databases."""

    def end(self, error: FatalError) -> None:
        """Ends the connection with this error."""


def _batch(page: Changes, channels: set[str]) -> NotificationBatch:
    """Returns the notifications on these channels that a page of the feed has."""
    notifications = [
        EncodedNotification(
            change.commit_ts, database, channel, messages.notification(change.after["sender"], channel, payload)
        )
        for change in page.changes
        if change.after is not None
        for database, sent in [msgspec.json.decode(change.after["sent"])]
        for channel, payload in sent
        if channel in channels
    ]
    return NotificationBatch(
        notifications, {notification.channel for notification in notifications}, size_of(notifications)
    )


def size_of(notifications: list[EncodedNotification]) -> int:
    """Returns the memory of the notifications in bytes, roughly."""
    return sum([ENTRY_BYTES + len(notification.data) for notification in notifications])


class _UserSubscribers:
    """Hands batches to the listening sessions of one user, in a task that runs in that user's turns."""

    def __init__(self, user: UserState) -> None:
        self.subscribers: dict[str, set[Subscriber]] = {}  # by channel
        self._user = user
        self._batches: deque[NotificationBatch] = deque()
        self._backlog_bytes = 0
        user.tasks.spawn(self._check_user())

    def add(self, batch: NotificationBatch) -> None:
        """Queues a batch for this user's listeners, or ends them all if they are too far behind."""
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            self.end(
                FatalError("this user's listeners cannot keep up with their channels; the connection ends", "54000")
            )
        elif not self.subscribers.keys().isdisjoint(batch.channels):
            if not self._batches:  # otherwise the task is still running
                self._user.tasks.spawn(self._deliver())
            self._batches.append(batch)
            self._backlog_bytes += batch.size

    def end(self, error: FatalError) -> None:
        for subscriber in set[Subscriber]().union(*self.subscribers.values()):
            subscriber.end(error)

    async def _deliver(self) -> None:
        while self._batches:
            batch = self._batches[0]
            channels = self.subscribers.keys() & batch.channels
            for subscriber in set[Subscriber]().union(*[self.subscribers[channel] for channel in channels]):
                await self._user.tasks.take_turn()
                subscriber.deliver(batch.messages)
            self._backlog_bytes -= batch.size
            self._batches.popleft()

    async def _check_user(self) -> None:
        """Ends the listeners of a user who may not read any more.

        Rights are otherwise checked before a statement, but a listener sends none.
        """
        try:
            while self.subscribers:
                await self._user.tasks.sleep(RECHECK_INTERVAL_S)
                with suppress(StoreError):
                    await self._user.check()
        except FatalError as error:
            self.end(error)


class NotificationHub:
    """Follows the feed of notifications while anybody listens, and hands them to the sessions of this node.

    `system` makes requests for the store itself, and not for a user. The coroutines raise StoreError.
    """

    def __init__(self, system: Requester) -> None:
        self.system = system
        self._by_user: dict[UserState, _UserSubscribers] = {}
        self._feed_number = 0  # grows when the last listener has gone, which ends the task that follows the feed

    async def create_table(self) -> None:
        """Creates the table of notifications, unless it exists."""
        if self.system.gateway.catalog.table(TABLE) is None:
            try:
                await self.system.submit([Statement(CREATE_TABLE, is_internal=True)])
            except StoreError as error:  # its outcome is not that of the user's statement
                raise Unavailable(f"the table of notifications was not created, so nothing happened: {error}") from None

    async def now(self) -> int:
        """Returns a timestamp above all commits so far."""
        # The page starts at the present ("") and ends at the timestamp 1. So it is empty, and `resolved` is the
        # present.
        return (await self._changes("", "1", 0)).resolved

    def add(self, channel: str, subscriber: Subscriber, since: int) -> None:
        """Subscribes to a channel. The subscriber gets at least the notifications that are committed after this call.

        `since` is a timestamp from `now`, at which the feed starts if nobody was listening.
        """
        if not self._by_user:
            self.system.tasks.spawn(self._follow(self._feed_number, str(since)))
        if subscriber.user not in self._by_user:
            self._by_user[subscriber.user] = _UserSubscribers(subscriber.user)
        self._by_user[subscriber.user].subscribers.setdefault(channel, set()).add(subscriber)

    def remove(self, channel: str, subscriber: Subscriber) -> None:
        subscribers = self._by_user[subscriber.user].subscribers
        subscribers[channel].remove(subscriber)
        if not subscribers[channel]:
            del subscribers[channel]
        if not subscribers:
            del self._by_user[subscriber.user]
        if not self._by_user:
            self._feed_number += 1

    async def _changes(self, after: str, until: str, wait_ms: int) -> Changes:
        """Returns the page of the feed that follows the position `after`. An `until` of "" sets no end."""
        page: Future[Changes | msgspec.Raw] = Future()
        request = ChangesRequest(0, TABLE, after, until, PAGE_CHANGES, wait_ms, TIMEOUT_MS)
        self.system.gateway.feeds.handle(request, page.resolve)
        answer = await page
        return msgspec.msgpack.decode(answer, type=Changes) if isinstance(answer, msgspec.Raw) else answer

    async def _next_page(self, number: int, position: str, wait_ms: int) -> Changes | None:
        """Returns the next page of the feed, and tries again for as long as the errors are retryable.

        `number` is the `_feed_number` at which the calling task began. Returns None once that has changed, because all
        its listeners have gone.
        """
        while number == self._feed_number:
            try:
                page = await self._changes(position, "", wait_ms)
                return page if number == self._feed_number else None
            except StoreError as error:
                if not error.info.retryable and number == self._feed_number:
                    raise
            await self.system.tasks.sleep(FEED_RETRY_S)
        return None

    async def _follow(self, number: int, position: str) -> None:
        """Reads the feed from `position` on, in a task. If that fails, all listeners lose their connections."""
        wait_ms = 0
        try:
            while (page := await self._next_page(number, position, wait_ms)) is not None:
                position = page.position
                wait_ms = 0 if page.has_more else FEED_WAIT_MS
                channels = set[str]().union(*[listeners.subscribers for listeners in self._by_user.values()])
                batch = _batch(page, channels)
                for user_subscribers in list(self._by_user.values()):
                    user_subscribers.add(batch)
        except Exception as error:
            if not isinstance(error, StoreError):
                log.exception("the delivery of notifications ends because of a bug")
            for user_subscribers in list(self._by_user.values()):
                user_subscribers.end(FatalError(f"notifications may be lost, so the connection ends: {error}", "57P01"))


class SessionNotifications:
    """Runs LISTEN, UNLISTEN and NOTIFY for one session, and keeps its notifications until the client can get them.

    `pid` identifies the session as a sender. The coroutines raise StoreError.
    """

    def __init__(
        self,
        user: UserState,
        pid: int,
        channel: Channel,
        settings: SessionSettings,
        transactions: Transactions,
        hub: NotificationHub,
    ) -> None:
        self.user = user
        self._pid = pid
        self._channel = channel
        self._settings = settings
        self._transactions = transactions
        self._hub = hub
        self._since: dict[str, int] = {}  # the timestamp from which it listens, by channel
        self._queue: list[EncodedNotification] = []
        self._queued_bytes = 0
        self._action_bytes = 0  # reserved for the commands that wait for the commit
        self._delivered_ts = 0  # the commit timestamp of the last notification that the hub has handed over
        self._delivered = user.tasks.new_wakeup()
        self._is_idle = False
        self._is_stopped = False
        channel.on_drained = self._send_queued

    @property
    def channels(self) -> list[str]:
        return list(self._since)

    # -- commands

    async def queue_action(self, command: NotifyCommand, channel: str, payload: str = "") -> None:
        """Adds a LISTEN, UNLISTEN or NOTIFY to the transaction, to take effect at the commit. UNLISTEN takes "" for all
        channels.
        """
        if command != NotifyCommand.UNLISTEN and not 0 < len(channel.encode()) <= NAME_BYTES:
            raise sql_error("22023", "channel name too long" if channel else "channel name cannot be empty")
        if len(payload.encode()) > PAYLOAD_BYTES:
            raise sql_error("22023", "payload string too long")
        if command == NotifyCommand.NOTIFY:
            self._transactions.require_writer()
        if command == NotifyCommand.NOTIFY and self._settings[guc.IDEMPOTENCY_KEY]:
            raise sql_error("0A000", f"{guc.IDEMPOTENCY_KEY} does not apply to a transaction that notifies")
        if command != NotifyCommand.UNLISTEN:
            await self._hub.create_table()
        actions = self._transactions.current_block().notify_actions
        # `size` is a running total, so ROLLBACK TO only has to cut the list.
        size = (actions[-1].size if actions else 0) + bytes_of(channel, payload)
        check_size(size)
        if command != NotifyCommand.UNLISTEN:
            self.user.reserve(size - self._action_bytes)
            self._action_bytes = size
        actions.append(NotifyAction(command, channel, payload, size))

    async def commit(self) -> bool:
        """Commits the block together with its queued actions. Returns False if it had failed, and was rolled back
        instead."""
        transactions = self._transactions
        block = self._transactions.current_block()
        if block.is_failed or not block.notify_actions:
            return await transactions.commit()
        before = self._since
        notifies = [
            (action.channel, action.payload)
            for action in block.notify_actions
            if action.command == NotifyCommand.NOTIFY
        ]
        payloads = list(dict.fromkeys(notifies))  # as in PostgreSQL, a transaction sends duplicates only once
        try:
            after = await self._channels_after(block.notify_actions)
            # During the commit, the session listens on its old and its new channels. It must not miss its own
            # notifications, nor any on the old channels if the commit fails.
            self._listen(before | after)
            last_writes = notify_statements(self._pid % SLOTS, self._pid, self._settings.context.database, payloads)
            await self._commit_in_turn(block, last_writes if payloads else [])
        except StoreError:
            self._listen(before)
            transactions.roll_back()
            raise
        self._listen(after)
        if any(channel in after for channel, _ in payloads):
            await self._wait_for_own(block.commit_ts)
        return True

    async def _commit_in_turn(self, block: TransactionBlock, last: list[Statement]) -> None:
        """Commits the block, after the `last` statements, which write its row of notifications.

        Large notifications delay the feed, which all users share, so a user commits them one at a time. Small ones get
        a semaphore of their own, and so never wait.
        """
        is_large = block.notify_actions[-1].size > SMALL_BYTES
        turn = self.user.notify_locks[block.txn is not None] if is_large else Semaphore()
        await turn.acquire()
        try:
            await self._transactions.commit(last)
        finally:
            turn.release()

    async def _wait_for_own(self, commit_ts: int) -> None:
        """Waits briefly for the notifications of this commit, because PostgreSQL delivers a session's own before it is
        ready again.
        """
        tasks = self.user.tasks
        deadline = tasks.now() + SELF_NOTIFY_WAIT_S
        while self._delivered_ts < commit_ts and tasks.now() < deadline:
            self._delivered = tasks.new_wakeup()
            await self._delivered.wait(deadline - tasks.now())

    def end_block(self) -> None:
        """Releases the memory of the block's queued actions."""
        self.user.release(self._action_bytes)
        self._action_bytes = 0

    async def _channels_after(self, actions: list[NotifyAction]) -> dict[str, int]:
        """Returns what `_since` becomes if these actions commit."""
        since = dict(self._since)
        now = 0
        for command, channel, _, _ in actions:
            if command == NotifyCommand.LISTEN:
                now = now or await self._hub.now()
                since[channel] = self._since.get(channel, now)
            elif command == NotifyCommand.UNLISTEN and channel:
                since.pop(channel, 0)
            elif command == NotifyCommand.UNLISTEN:
                since.clear()
        if len(since) > MAX_CHANNELS:
            raise TooLarge(f"a session listens on at most {MAX_CHANNELS} channels")
        return since

    def stop(self) -> None:
        """Stops listening for good."""
        self._is_stopped = True
        self._listen({})
        self.end_block()
        self._take_queued()

    def _listen(self, since: dict[str, int]) -> None:
        """Makes the session listen on exactly these channels, each from its timestamp on."""
        since = {} if self._is_stopped else since
        for channel in since.keys() - self._since.keys():
            self._hub.add(channel, self, since[channel])
        for channel in self._since.keys() - since.keys():
            self._hub.remove(channel, self)
        # Each channel counts against the user's memory like four empty notifications.
        self.user.release(4 * ENTRY_BYTES * len(self._since))
        self.user.hold(4 * ENTRY_BYTES * len(since))
        self._since = since

    # -- delivery

    def set_idle(self, is_idle: bool) -> None:
        """Says whether the session is between transactions, and waits for its client."""
        self._is_idle = is_idle
        if self._queue:
            self._send_queued()

    def deliver(self, batch: list[EncodedNotification]) -> None:
        """Queues the notifications of a batch that are for this session, and sends them if it is idle."""
        since = self._since
        in_database = [
            notification for notification in batch if notification.database == self._settings.context.database
        ]
        # For a channel on which the session does not listen, the default makes the comparison false.
        matching = [
            notification
            for notification in in_database
            if notification.commit_ts > since.get(notification.channel, notification.commit_ts)
        ]
        size = size_of(matching)
        self._delivered_ts = batch[-1].commit_ts
        self._delivered.set()
        self._queue += matching
        self._queued_bytes += size
        self.user.hold(size)
        self._send_queued()
        if self._queue and (self._queued_bytes > MAX_QUEUED_BYTES or self.user.memory_bytes > MAX_USER_MEMORY_BYTES):
            message = "too many notifications are unread, or this user's other sessions have used up its memory"
            self.end(FatalError(f"{message}; the connection ends", "54000"))

    def _send_queued(self) -> None:
        if self._queue and self._is_idle and self._channel.is_writable:
            # The session may have stopped listening on a channel since these were queued.
            matching = [message.data for message in self._take_queued() if message.channel in self._since]
            encoding = self._settings.encoding
            converted: list[bytes] = []
            failure: FatalError | None = None
            for data in matching:
                try:
                    converted.append(messages.notification_in(encoding, data))
                except StoreError as error:  # as in PostgreSQL, a listener that would miss one is disconnected
                    failure = FatalError(str(error), error.info.sqlstate)
                    break
            self._channel.send_now(b"".join(converted))
            if failure is not None:
                self.end(failure)

    def _take_queued(self) -> list[EncodedNotification]:
        queue = self._queue
        self._queue = []
        self.user.release(self._queued_bytes)
        self._queued_bytes = 0
        return queue

    def end(self, error: FatalError) -> None:
        self._channel.send(messages.error_response(error.fields))
        self._channel.close()
        self.stop()
