"""Keeps a session's transaction block, and the interactive transaction that it needs for its writes and locks.

A *block* is a transaction as the client sees it, with its modes and savepoints. An *interactive transaction* (`txn`) is
one of the store, which holds locks and uncommitted writes. A block begins one only when a statement needs it, and each
statement in it is a *step*. runner.py decides which statements those are.

*Invariant*: the interactive transaction commits only in `Transactions.commit`, which also ends its block.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from itertools import takewhile
from sys import getsizeof
from typing import Any, NamedTuple

import msgspec

from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.dispatch import as_of
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.gateway import Gateway
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.sessions.base.channel import Channel
from nodes.gateway.sessions.base.users import UserState
from nodes.gateway.sessions.store.advisory_locks import AdvisoryLocks, TransactionUses
from nodes.gateway.sessions.store.interrupts import Interrupts
from nodes.gateway.sessions.store.requests import Requester, decoded, priority_in, with_decoded_results
from nodes.gateway.sessions.store.unfetched import UnfetchedPortals
from nodes.gateway.tasks import Future, deadline_after
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import DEADLOCK_DETECTED, QUERY_CANCELED, sql_error
from nodes.pgwire.settings import SavedSettings, SessionSettings
from nodes.sql.time_budget import length_of
from txstore.errors import BadRequest, Forbidden, NotSupported, StoreError, TooLarge, Unavailable
from txstore.protocol.classifier import CommandKind
from txstore.protocol.effects import Effect
from txstore.protocol.frames import MAX_CLIENT_BYTES
from txstore.protocol.relay import ReadCatalogs
from txstore.protocol.requests import Isolation, Reply, Request, Result, Statement

SAVEPOINT_BYTES = 1_000  # without its settings and its advisory locks
LOCK_USE_BYTES = 200
# A shard gives up a statement's wait for a lock this long after its client was told of the timeout.
LOCK_WAIT_GRACE_MS = 200
COMMIT_COMMAND = SqlCommand("", 0, CommandKind.WRITE, "COMMIT")  # stands for the statements that a commit adds


class NotifyCommand(StrEnum):
    """A command about notifications. The values are the tags of these commands."""

    LISTEN = "LISTEN"
    UNLISTEN = "UNLISTEN"
    NOTIFY = "NOTIFY"


class NotifyAction(NamedTuple):
    """A LISTEN, UNLISTEN or NOTIFY that waits for the commit. `size` counts its bytes and those of all earlier ones."""

    command: NotifyCommand
    channel: str
    payload: str
    size: int


@dataclass
class Savepoint:
    """Records the state to which ROLLBACK TO returns.

    `notify_actions` is how many of these the block had. `number` names the savepoint in the interactive transaction.
    The store learns of a savepoint only when a statement follows it, and until then the number is -1.
    """

    name: str
    settings: SavedSettings
    notify_actions: int
    advisory_locks: TransactionUses
    memory: Any  # while this object exists, the savepoint counts against the user's memory
    number: int = -1
    created_at: int = field(default_factory=time.monotonic_ns)


class ReadScope:
    """The span over which reads share a snapshot: a whole block, or the pages of one statement.

    `snapshot` is the timestamp of its reads, once the first has chosen one that must last. Until then it is 0.
    """

    def __init__(self, is_read_only: bool) -> None:
        self.is_read_only = is_read_only
        self.snapshot = 0

    @property
    def outlasts_statement(self) -> bool:
        """Returns whether later statements read its snapshot too."""
        return False


class TransactionBlock(ReadScope):
    """The state of one transaction, as the client sees it.

    A block that BEGIN has opened `is_explicit`. Any other holds the statements of one query, or those until the next
    Sync. `settings` are those to which a rollback returns, and `now_us` is the value of now(), in microseconds since
    1970.
    """

    def __init__(self, settings: SavedSettings, is_read_only: bool, isolation: str, now_us: int) -> None:
        super().__init__(is_read_only)
        self.settings = settings
        self.isolation = isolation
        self.now_us = now_us
        self.inherited_isolation = ""  # the level with which AND CHAIN has begun it
        self.inherited_mode: bool | None = None  # the `is_read_only` with which AND CHAIN has begun it
        self.is_explicit = False
        self.is_failed = False  # after an error, it takes only statements that end it or go back to a savepoint
        self.has_mode = False  # the client has chosen `is_read_only`
        self.has_queried = False  # so its isolation level cannot change any more
        self.has_changed_schema = False
        self.has_deferred_triggers = False
        self.object_ids = ""  # the checksum of object_ids.py, once a query of the snapshot's catalogs has used ids
        self.commit_ts = 0
        self.txn: InteractiveTxn | None = None
        self.abort_reason: StoreError | None = None  # why the store has ended the transaction
        self.savepoints: list[Savepoint] = []
        self.notify_actions: list[NotifyAction] = []
        self.unfetched: UnfetchedPortals | None = None  # once a portal has computed rows ahead of time

    @property
    def outlasts_statement(self) -> bool:
        return self.is_read_only


class Transactions:
    """Opens, runs and ends the transactions of one session. `block` is the current one, or None.

    `requester` serves the session's statements, and can be interrupted. `background` serves what goes on beside them,
    such as the renewal of advisory locks. The methods raise StoreError.
    """

    def __init__(
        self,
        gateway: Gateway,
        user: UserState,
        settings: SessionSettings,
        channel: Channel,
        on_lock_lost: Callable[[], None],
    ) -> None:
        self.block: TransactionBlock | None = None
        self.user = user
        self.settings = settings
        self.interrupts = Interrupts(user.tasks.scheduler, settings)
        self.requester = Requester(gateway, user.tasks, user.account.id, self.interrupts)
        self.background = Requester(gateway, user.tasks, user.account.id)
        self.locks = AdvisoryLocks(user, settings, self.background, self.interrupts, on_lock_lost)
        self.begun_count = 0  # of interactive transactions
        self.write_count = 0  # grows with each write or ROLLBACK TO, so that a cursor notices changes
        self._channel = channel
        self._priority = b""  # a transaction that has lost a conflict passes its priority on to the next

    # -- one-shot requests

    def read(
        self, scope: ReadScope, command: SqlCommand, statement: Statement, known: StatementRun | None
    ) -> Awaitable[Reply]:
        """Runs a query without locks, at the snapshot of the `scope` or at one that the settings ask for.

        Unless the scope is read-only, it raises SelectWrites if the query turns out to write or lock. `known` is its
        plan, if the short path has found it.
        """
        request = self._new_request([statement])
        snapshot = request.snapshot
        snapshot.may_commit = False
        if scope.snapshot or self.settings.reads_past:
            snapshot.as_of = self._time_of(scope)
            snapshot.max_staleness_ms = int(self.settings[guc.STALENESS]) if snapshot.as_of is None else 0
        is_paged = statement.page is not None
        snapshot.read_only = scope.is_read_only or is_paged or None
        snapshot.needs_ts = is_paged or scope.outlasts_statement
        return self._submit([command], partial(self.requester.start, request, known))

    def write(
        self, commands: Sequence[SqlCommand], statements: list[Statement], key: str, known: StatementRun | None = None
    ) -> Awaitable[Reply]:
        """Runs statements that commit by themselves, with the lock fence, and under the idempotency `key` if any."""
        request = self._new_request(statements)
        request.watcher = self._channel
        request.guard(key, self.locks.lock_fence)
        return self._submit(commands, partial(self.requester.start, request, known))

    def look_up(self, command: SqlCommand, statement: Statement, was_described: bool = False) -> Awaitable[Reply]:
        """Runs a read that the session needs for itself, at the block's snapshot if that has one.

        If its statement `was_described` since the client sent it, that has brought this node's catalog up to date.
        """
        request = self._new_request([statement])
        request.snapshot.read_only = True
        request.snapshot.as_of = self._time_of(self.block)
        request.snapshot.has_current_catalog = was_described
        return self._submit([command], partial(self.requester.start, request))

    def read_catalogs(self, command: SqlCommand, statements: list[Statement]) -> Awaitable[Reply]:
        """Works like `look_up` for queries of the system catalogs.

        They go as a message through the SQL server, so that all sessions get the object ids of the same node.
        """
        _check_size(statements)
        snapshot = str((self.block and self.block.snapshot) or self.settings[guc.AS_OF])
        message = Request(statements, self.settings.timeout_ms, True, as_of=snapshot, held_locks=self.locks.claims)
        return self._submit([command], partial(self._ask_server, ReadCatalogs(self.user.account.id, message)))

    async def _ask_server(self, question: ReadCatalogs) -> Reply:
        answer = self.user.link.call(question)
        return msgspec.convert(await self.interrupts.wait(answer, answer.cancel), Reply)

    def _new_request(self, statements: list[Statement]) -> OneShotRequest:
        _check_size(statements)
        return self.requester.new_request(statements, self.settings.timeout_ms, self.locks.claims)

    def _time_of(self, scope: ReadScope | None) -> as_of.AsOf | None:
        """Returns the snapshot of the scope, or else the time of the setting txstore.as_of, or None."""
        if scope is not None and scope.snapshot:
            return as_of.AsOf(ts=scope.snapshot)
        return as_of.parse(self.settings[guc.AS_OF])

    async def _submit(self, commands: Sequence[SqlCommand], start: Callable[[], Awaitable[Reply]]) -> Reply:
        """Starts a request, and returns its reply.

        `commands` are those of its statements, so that the position of an error can refer to the client's text.
        """
        self.interrupts.begin_request()
        try:
            return with_decoded_results(await start())
        except StoreError as error:
            failed_index = max(0, min(error.info.statement, len(commands) - 1))
            raise commands[failed_index].locate_error(error) from None

    def on_committed(self, id: str) -> None:
        """Notes the commit of the transaction `id`. A request to cancel has then come too late."""
        self.interrupts.clear_pending()
        self.settings.note_commit(id)
        self._channel.has_committed = True

    async def current_catalog(self) -> Catalog:
        """Returns the node's catalog once that has all commits so far."""
        gateway = self.requester.gateway
        self.interrupts.begin_request()
        await self.interrupts.wait(
            gateway.statements.refresh_catalog(deadline_after(gateway.host.now, self.settings.timeout_ms))
        )
        return gateway.catalog

    # -- the interactive transaction

    def on_write(self) -> None:
        """Notes a write in the interactive transaction, which must then keep the advisory locks until its commit.

        Raises 0A000 if an idempotency key should protect this write.
        """
        self.locks.keep_for_transaction()
        if self.settings[guc.IDEMPOTENCY_KEY]:
            hint = (
                "Send its statements in one query without parameters, or one statement without RETURNING."
                " A SELECT whose function writes must be alone in its query, and without FOR UPDATE."
            )
            raise sql_error("0A000", f"{guc.IDEMPOTENCY_KEY} does not apply to an interactive transaction", hint)

    async def run_step(
        self, block: TransactionBlock, command: SqlCommand, statement: Statement, known: StatementRun | None = None
    ) -> list[Result]:
        """Runs a statement in the block's interactive transaction, which it begins if necessary."""
        self.require_writer()  # the user may have lost that right since BEGIN
        if command.kind != CommandKind.READ:
            self.on_write()
        statements = [statement]
        _check_size(statements)
        try:
            self.interrupts.begin_request()
            if (txn := block.txn) is None:
                anchor, known = self._plan_ahead(statement, known)
                txn = await self._begin(block, anchor)
            if block.savepoints:
                self._prepare_savepoints(block, txn, statement)
            try:
                return decoded(await self.interrupts.wait(self._run(txn, statements, known)))
            finally:  # an error of the statement may come from early effects too
                if block.unfetched is not None and not (txn.is_busy or txn.is_done or statement.fires_triggers):
                    block.unfetched.check_statement(txn.last_states)
        except StoreError as error:
            self._on_step_failed(block, error)
            raise command.locate_error(error) from None

    def _plan_ahead(self, statement: Statement, known: StatementRun | None) -> tuple[int, StatementRun | None]:
        """Returns the shard that a transaction's first statement will use, or 0, and its run if its plan is ready."""
        gateway = self.requester.gateway
        if known is not None:
            return gateway.statements.only_shard(known.states[0]), known
        anchor, state = gateway.statements.plan_ahead(statement, self.user.account.id)
        return anchor, None if state is None else StatementRun(gateway, [], self.user.account.id, 0, known=state)

    def _on_step_failed(self, block: TransactionBlock, error: StoreError) -> None:
        """Keeps the priority for a retry, and rolls the interactive transaction back if the step was cancelled.

        A cancel only ends the session's wait, and nothing but a rollback stops the step itself. The exception is a
        timeout in a block with savepoints, where the shards give the step up soon (`_prepare_savepoints`).
        """
        self._priority = priority_in(error) or self._priority
        is_still_running = error.info.sqlstate == QUERY_CANCELED and isinstance(error, BadRequest)
        if is_still_running and self.interrupts.has_timed_out and block.txn is not None:
            block.txn.has_timed_out = True
        if is_still_running and not (block.savepoints and self.interrupts.has_timed_out):
            self._end(block)
            reason = "the transaction was rolled back, because its statement was cancelled"
            block.abort_reason = sql_error("40000", reason)

    async def _begin(self, block: TransactionBlock, anchor: int) -> InteractiveTxn:
        """Begins the block's interactive transaction. `anchor` is the shard that its first statement will use, or 0."""
        priority = self._priority
        self._priority = b""
        block.txn = txn = await self.requester.begin(self.settings.timeout_ms, priority, anchor=anchor)
        self.begun_count += 1
        self.interrupts.check_request()
        return txn

    def _prepare_savepoints(self, block: TransactionBlock, txn: InteractiveTxn, statement: Statement) -> None:
        """Tells the store of the block's new savepoints, and limits the lock waits of the step that follows.

        No statement lies between the new savepoints, so they share one in the store.

        Only a rollback of the whole transaction can stop a step, and that would lose the savepoints. So after a
        timeout, the step goes on until its lock timeout makes the shards give it up, and ROLLBACK TO waits for that.
        """
        wait_ms = self.settings.request_timeout_ms + LOCK_WAIT_GRACE_MS
        statement.lock_timeout_ms = min(statement.lock_timeout_ms or wait_ms, wait_ms)
        if unsent := list(takewhile(lambda savepoint: savepoint.number < 0, reversed(block.savepoints))):
            number = len(block.savepoints) - len(unsent)  # the position of the first one
            txn.savepoint(str(number))
            for savepoint in unsent:
                savepoint.number = number

    def _run(self, txn: InteractiveTxn, statements: list[Statement], known: StatementRun | None) -> Future[Any]:
        """Starts the statements in the transaction, and returns the future of their results."""
        # `may_idle` lifts the gateway's idle timeout. That stays for a SERIALIZABLE transaction of a user who may not
        # hold locks, because even its reads take locks, which would stop the writers.
        txn.may_idle = self.user.account.may_hold_locks or self.isolation != Isolation.SERIALIZABLE.value
        results: Future[Any] = Future()
        txn.run(statements, self.settings.timeout_ms, self.locks.claims, results.resolve, known)
        return results

    async def reserve_lock(self, request: Effect) -> None:
        """Takes the advisory lock at which a statement has stopped (`AdvisoryLocks.reserve`)."""
        self.require_writer()
        txn = self.block.txn if self.block else None
        try:
            await self.locks.reserve(request, txn)
            if txn is not None and isinstance(txn.outcome, StoreError):
                raise txn.outcome  # a deadlock's victim can get the lock before its next report tells it of the abort
        except StoreError as error:
            self._priority = priority_in(error) or self._priority
            if txn is not None and error.info.sqlstate == DEADLOCK_DETECTED:
                self.current_block().abort_reason = error
            raise

    # -- modes

    @property
    def has_begun(self) -> bool:
        """Returns whether the next statement must be a part of the present block, and so cannot commit by itself.

        That is so after BEGIN or the choice of a mode, and once a statement has left something in the block. A mere SET
        opens a block, but does not begin it.
        """
        if (block := self.block) is None:
            return False
        has_run = block.txn or block.snapshot or block.abort_reason or block.notify_actions
        return block.is_explicit or block.has_mode or bool(has_run)

    @property
    def is_read_only(self) -> bool:
        """Returns whether the next statement is in a read-only transaction."""
        return self.block.is_read_only if self.block is not None and self.has_begun else self._is_read_only_by_default()

    def _is_read_only_by_default(self) -> bool:
        return self.settings.defaults_to_read_only or not self.user.account.may_write

    def _must_only_read(self) -> bool:
        """Returns whether the session cannot write at all: it reads the past or a single shard, or its user may not."""
        return not (self.settings.reads_all_latest and self.user.account.may_write)

    def require_writer(self) -> None:
        """Raises Forbidden unless the user may write, or Unavailable if only the store could tell."""
        if not self.user.account.may_write:
            if self.user.account.is_unconfirmed:
                raise Unavailable(self.user.account.unconfirmed_message)
            raise Forbidden(f'the user "{self.user.account.name}" may not write: that requires the group writers')

    def check_writable(self, command: SqlCommand) -> None:
        """Raises an error unless the user may write, and the transaction is not read-only."""
        self.require_writer()
        if self.is_read_only:
            raise sql_error("25006", f"cannot execute {command.tag.removesuffix(' 0')} in a read-only transaction")

    # -- blocks

    def current_block(self) -> TransactionBlock:
        """Returns the block, which it opens if necessary."""
        if self.block is None:
            self.block = TransactionBlock(
                self.settings.saved(),
                self._is_read_only_by_default(),
                self.isolation,
                self.user.tasks.env.clock_ms() * 1000,
            )
        elif not self.has_begun:  # an earlier SET in this block may have changed the default
            self.block.is_read_only = self._is_read_only_by_default()
        return self.block

    @property
    def isolation(self) -> str:
        return self.settings[guc.DEFAULT_ISOLATION] if self.block is None else self.block.isolation

    @property
    def is_read_committed(self) -> bool:
        return guc.ISOLATION_LEVELS[self.isolation] is Isolation.READ_COMMITTED

    def set_isolation(self, level: str) -> None:
        block = self.current_block()
        if level != block.isolation and block.has_queried:
            raise sql_error("25001", "SET TRANSACTION ISOLATION LEVEL must be called before any query")
        if level != block.isolation and block.savepoints:
            raise sql_error("25001", "SET TRANSACTION ISOLATION LEVEL must not be called in a subtransaction")
        block.isolation = level

    def set_read_only(self, is_read_only: bool) -> None:
        block = self.current_block()
        if block.is_read_only != is_read_only and (block.txn or block.snapshot or block.savepoints):
            if is_read_only:
                raise NotSupported("READ ONLY after a query or a savepoint: say it at the start of the transaction")
            raise sql_error("25001", "transaction read-write mode must be set before any query")
        block.is_read_only = is_read_only or self._must_only_read()
        block.has_mode = True

    def use_historical_snapshot(self) -> None:
        """Makes the block read-only, after a setting has chosen its snapshot."""
        if self.block is not None and (self.block.txn or self.block.snapshot or self.block.savepoints):
            raise sql_error("25001", "the snapshot must be chosen before any query or savepoint of the transaction")
        if self.block is not None:
            self.block.is_read_only = True

    async def commit(self, last: Sequence[Statement] = ()) -> bool:
        """Commits the block, after the `last` writes, which send its notifications.

        Returns False if the block had failed, and was rolled back instead. The block is over even after an error.
        """
        block = self.current_block()
        if block.is_failed:
            self.roll_back()
            return False
        try:
            await self._commit(block, last)
        except StoreError:
            self.settings.restore(block.settings)
            raise
        finally:
            block.savepoints.clear()
            self.block = None
            self.settings.end_transaction()
        return True

    async def _commit(self, block: TransactionBlock, last: Sequence[Statement]) -> None:
        if block.txn is None and not last:  # there is nothing to commit
            return
        try:
            self.require_writer()
            if block.txn is None:
                reply = await self.write([COMMIT_COMMAND], list(last), "")
            else:
                txn = block.txn
                if last:
                    await self._run(txn, list(last), None)
                if (announced := self._channel.announce(txn.id)) is not None:
                    await announced
                reply = await self._commit_txn(txn)
        except StoreError as error:
            self._priority = priority_in(error)
            self._end(block)
            block.abort_reason = error
            raise
        self.on_committed(reply.id)
        block.commit_ts = reply.commit_ts
        block.txn = None

    def _commit_txn(self, txn: InteractiveTxn) -> Awaitable[Reply]:
        """Commits an interactive transaction. If the outcome is unknown, a fence decides it."""
        self.interrupts.begin_commit()
        lock_timeout_ms = self.settings.timeouts_ms[guc.LOCK_TIMEOUT]
        ended: Future[Any] = Future()
        txn.commit(self.locks.lock_fence, self.settings.timeout_ms, lock_timeout_ms, self.locks.claims, ended.resolve)
        return self.interrupts.wait(ended, lambda error: txn.interrupt_commit())

    async def fail(self) -> None:
        """Marks the block as failed. As in PostgreSQL, it loses at once the locks since its last savepoint, or all."""
        if (block := self.block) is None:
            return
        block.is_failed = True
        if not block.savepoints:
            self._end(block)
            await self.locks.release(is_xact=True)
        elif block.txn is None or not block.txn.is_busy:  # a step that has timed out is still running
            with suppress(StoreError):  # ROLLBACK TO reports that the transaction has ended
                await self._undo_since(block, block.savepoints[-1])

    def roll_back(self) -> None:
        """Ends the block, if there is one, and undoes its writes and its settings."""
        block = self.block
        self.block = None
        if block is not None:
            block.savepoints.clear()  # an error or a cursor may still refer to the block
            self.settings.restore(block.settings)
            self.settings.end_transaction()
            self._end(block)

    def _end(self, block: TransactionBlock) -> None:
        """Rolls back the block's interactive transaction, if it has one."""
        if block.txn is not None:
            block.txn.roll_back()
            block.txn = None

    # -- savepoints

    def save(self, name: str) -> None:
        """Runs SAVEPOINT. The store learns of the savepoint only when a statement follows."""
        block = self._explicit("SAVEPOINT")
        # Savepoints share their settings while these are unchanged, so only changed ones count as memory.
        settings = block.savepoints[-1].settings if block.savepoints else block.settings
        advisory_locks = self.locks.transaction_uses()
        size = SAVEPOINT_BYTES + LOCK_USE_BYTES * len(advisory_locks)
        if settings != self.settings.saved():
            settings = self.settings.saved()
            size += sum([getsizeof(part) + sum(map(getsizeof, [*part, *part.values()])) for part in settings])
        self.user.check_memory_limit(size)
        memory = self.user.hold_while_referenced(size)
        block.savepoints.append(Savepoint(name, settings, len(block.notify_actions), advisory_locks, memory))

    def release(self, name: str) -> None:
        """Runs RELEASE SAVEPOINT, which needs no message to the store."""
        block = self._explicit("RELEASE SAVEPOINT")
        del block.savepoints[_savepoint_index(block, name) :]

    async def roll_back_to(self, name: str) -> int:
        """Runs ROLLBACK TO SAVEPOINT, and returns the time at which the savepoint was made, in
        monotonic nanoseconds."""
        block = self._explicit("ROLLBACK TO SAVEPOINT")
        del block.savepoints[_savepoint_index(block, name) + 1 :]
        if block.txn is not None and block.txn.is_busy:  # a step that has timed out is still running
            await block.txn.end_of_call()
        if block.abort_reason is not None:
            raise block.abort_reason
        savepoint = block.savepoints[-1]
        self.settings.restore(savepoint.settings)
        await self._undo_since(block, savepoint)
        del block.notify_actions[savepoint.notify_actions :]
        if block.unfetched is not None:
            block.unfetched.roll_back_to(savepoint.created_at)
        block.is_failed = False
        return savepoint.created_at

    async def _undo_since(self, block: TransactionBlock, savepoint: Savepoint) -> None:
        """Undoes the writes since a savepoint, and releases the locks: first those on rows, and then the advisory ones,
        whose next holder may want these rows.
        """
        if (txn := block.txn) is not None and savepoint.number >= 0:
            txn.roll_back_to(str(savepoint.number))
            self.write_count += 1
            released: Future[Any] = Future()
            txn.release_since(str(savepoint.number), self.locks.claims, released.resolve)
            await released
        await self.locks.roll_back_to(savepoint.advisory_locks)

    def _explicit(self, command: str) -> TransactionBlock:
        """Returns the block, which BEGIN must have opened for this `command`."""
        if self.block is None or not self.block.is_explicit:
            raise sql_error("25P01", f"{command} can only be used in transaction blocks")
        return self.block


def _savepoint_index(block: TransactionBlock, name: str) -> int:
    """Returns the index of the latest savepoint with this name."""
    for index in reversed(range(len(block.savepoints))):
        if block.savepoints[index].name == name:
            return index
    raise sql_error("3B001", f'savepoint "{name}" does not exist')


def _check_size(statements: list[Statement]) -> None:
    """Raises TooLarge for statements of over MAX_CLIENT_BYTES.

    Workers and shards take no more. Other clients meet this limit in their frames, which a session's statements do not
    pass through.
    """
    characters = 0
    for statement in statements:
        characters += len(statement.sql) + len(statement.session) + length_of(statement.params)
        if statement.cluster_rows:
            characters += sum(map(len, statement.cluster_rows.values()))
    # A character has at most four bytes, so most requests need not be encoded to know that they fit.
    if characters > MAX_CLIENT_BYTES // 4 and (size := len(msgspec.msgpack.encode(statements))) > MAX_CLIENT_BYTES:
        raise TooLarge(f"the request has {size} bytes; at most {MAX_CLIENT_BYTES} are allowed")
