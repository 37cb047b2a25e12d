"""Runs a session's statements in the store, and keeps its transaction block. Start reading at `run`.

| the session is                   | a statement is                                           |
|----------------------------------|----------------------------------------------------------|
| outside a block                  | a one-shot request, which the client retries             |
| in a read-only block             | a one-shot read at the block's snapshot, without locks   |
| in any other block               | part of an interactive transaction, which begins with it |

Under READ COMMITTED, each plain query reads a snapshot of its own, in both kinds of block.
Queries of the system catalogs are requests of their own, unless the block has changed the schema. A snapshot includes
the catalogs.

*Invariant*: no write is committed before the end of its block.
"""

import asyncio
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from txstore.client.aio import AsyncCluster
from txstore.client.transaction import AsyncTransaction
from txstore.errors import BadRequest, Forbidden, NotSupported, ResultsLost, StoreError, TooLarge
from txstore.protocol import effects
from txstore.protocol.classifier import DDL, READ, WRITE
from txstore.protocol.effects import Effect
from txstore.protocol.requests import (
    LEFT_OUT,
    NOTICES,
    SPOOLED,
    WRITES,
    Isolation,
    PageRequest,
    RandomSeed,
    Reply,
    Request,
    Result,
    Statement,
)
from txstore.server.pgwire import settings as guc
from txstore.server.pgwire.commands import SqlCommand, split
from txstore.server.pgwire.errors import DEADLOCK_DETECTED, sql_error
from txstore.server.pgwire.settings import SavedSettings, SessionSettings
from txstore.server.pgwire.store import object_ids, result_sets
from txstore.server.pgwire.store.advisory_locks import AdvisoryLocks
from txstore.server.pgwire.store.interrupts import Interrupts
from txstore.server.pgwire.store.result_sets import ResultSet
from txstore.server.pgwire.store.temporary import TempSchema
from txstore.server.pgwire.users import UserState

MAX_SAVEPOINTS = 1_000
MAX_SEQUENCES = 1_000  # a session knows the `currval` of this many
MAX_WASTED_RUNS = 100  # of a statement that asks for other advisory locks each time
# A shard gives up a statement's wait for a lock this long after its client was told of the timeout.
LOCK_WAIT_GRACE_MS = 200
HEARTBEATS_PER_TIMEOUT = 5
KEEP_ALIVE_TIMEOUT_MS = 1_000
ROLLBACK_TIMEOUT_S = 2.0  # after that, the node's idle timeout ends the transaction
_COMMIT_COMMAND = SqlCommand("", 0, WRITE, "COMMIT")  # stands for the statements that a commit adds
(_ANY_READ,) = split("SELECT count(*) FROM public.txstore_tables WHERE name = ''")
_LASTING = (effects.LOCK, effects.UNLOCK, effects.NEXTVAL, effects.SETVAL)  # an error does not undo these
Params = Sequence[str | None]
Warn = Callable[..., None]


def clock_us() -> int:
    """Returns the time in whole milliseconds, as the gateways have it."""
    return time.time_ns() // 1_000_000 * 1_000


class NotifyAction(NamedTuple):
    """A LISTEN, UNLISTEN or NOTIFY waits for the commit. `size` counts its bytes and those of all earlier ones."""

    command: str
    channel: str
    payload: str
    size: int


@dataclass
class Savepoint:
    """The block had this many `notify_actions`. `number` names the node's savepoint. It is -1 until a statement needs
    that."""

    name: str
    settings: SavedSettings
    notify_actions: int
    number: int = -1
    created_at: int = field(default_factory=time.monotonic_ns)


@dataclass
class TransactionBlock:
    """Without BEGIN, a block holds the statements of one query, or those until the next Sync. `snapshot` is the
    timestamp of a read-only block, once it has read. `abort_reason` says why the store has ended the transaction."""

    settings: SavedSettings
    is_read_only: bool
    isolation: str = ""
    inherited_isolation: str = ""  # the level with which AND CHAIN has begun it
    has_queried: bool = False
    is_explicit: bool = False
    has_mode: bool = False  # the client has chosen `is_read_only`
    inherited_mode: bool | None = None  # the `is_read_only` with which AND CHAIN has begun it
    is_failed: bool = False
    has_changed_schema: bool = False
    snapshot: int = 0
    object_ids: str = ""  # their checksum, once a query of the snapshot's catalogs has used some
    commit_ts: int = 0
    now_us: int = field(default_factory=clock_us)
    txn: AsyncTransaction | None = None
    step: asyncio.Task[list[Result]] | None = None  # a statement after a savepoint, which may outlast its timeout
    abort_reason: StoreError | None = None
    savepoints: list[Savepoint] = field(default_factory=list)
    notify_actions: list[NotifyAction] = field(default_factory=list)
    has_deferred_triggers: bool = False

    def on_step_done(self, step: asyncio.Task[list[Result]]) -> None:
        self.step = None
        if not step.cancelled():
            step.exception()  # asyncio would log an error that comes after the timeout


class TransactionManager:
    """Manages the transactions of one session. `warn` sends a notice with a severity, a sqlstate and a message. `apply`
    gets the notifications and settings of statements. The coroutines raise StoreError."""

    def __init__(
        self,
        user: UserState,
        settings: SessionSettings,
        client: Callable[[], AsyncCluster],
        locks: AdvisoryLocks,
        temp_schema: TempSchema,
        warn: Warn,
        apply: Callable[[Effect], Awaitable[None]],
    ) -> None:
        self.block: TransactionBlock | None = None
        self.client, self.locks, self.warn = client, locks, warn
        self.interrupts = Interrupts(client, settings)
        self.heartbeats: asyncio.Task[None] | None = None
        self.begun_count = 0  # of interactive transactions
        self.write_count = 0  # of the statements that have written in them, or undone writes
        self._user, self._settings = user, settings
        self._apply = apply
        self._left_out: list[dict[str, str]] = []  # the last warnings of that kind
        self.temp_schema = temp_schema
        self.sequences: dict[str, str | None] = {}  # see `effects.record_sequence`
        self._priority = ""  # a transaction that has lost a conflict passes its priority on to the next

    # -- statements

    async def describe(self, command: SqlCommand) -> Result:
        """Returns the result's columns and the `description`, without running the statement."""
        statement = Statement(command.sql, is_described=True, times=self._settings.times)
        statement.context = self._settings.context
        result = await self._look_up(command, statement)
        if command.literals and result.description is not None:
            del result.description.parameters[command.count :]
        return result

    async def check_role(self, timeout_ms: int = 0) -> None:
        """Raises the nodes' error unless the user may connect, and have the session's role."""
        statement = Statement("SELECT", is_described=True, context=self._settings.context)
        await self._submit(Request([statement], timeout_ms or self._settings.timeout_ms, read_only=True), [_ANY_READ])

    async def evaluate(self, command: SqlCommand, params: Params) -> str | None:
        """Returns the only value of a SELECT, which takes no locks unless the block has changed the schema."""
        value: str | None = (await self._look_up(command, self._statement(command, params))).rows[0][0]
        return value

    async def _look_up(self, command: SqlCommand, statement: Statement) -> Result:
        """Only the transaction itself sees its schema changes."""
        if (block := self.block) is not None and block.has_changed_schema and not block.is_failed:
            return await self._run_in_transaction(block, command._replace(kind=READ), statement)
        result: Result = (await self._submit(self._read_request([statement]), [command])).results[0]
        return result

    async def run(self, command: SqlCommand, params: Params, is_autocommit: bool) -> ResultSet:
        """`is_autocommit` is as in `Portal`."""
        self._user.check_memory_limit()
        if command.kind != READ:
            if not self._user.account.may_write:
                await self._user.check_now()
            self.check_writable(command)
        block = None if is_autocommit and not self.has_begun else self.current_block()
        if block is not None and command.tag != "LOCK":
            block.has_queried = True
        if command.kind == DDL:
            return await self._change_schema(block, command, params)
        statement = self._statement(command, params)
        is_committed_schema = block is None or not block.has_changed_schema
        described = await self.describe(command) if command.may_read_catalogs and is_committed_schema else None
        if described and described.description.reads_catalogs:
            read = partial(self._read_catalogs, block, command, described=described)
            return self._rows_of(command, await self._with_effects(command, read, statement))
        if described and described.description.only_changes_session:  # that needs no transaction of the store
            return self._rows_of(command, await self._with_effects(command, partial(self._look_up, command), statement))
        return await self._fetch_rows(block, command, statement)

    async def _fetch_rows(self, block: TransactionBlock | None, command: SqlCommand, statement: Statement) -> ResultSet:
        if block is not None and not block.is_read_only:
            scope = block
            self.write_count += command.kind == WRITE
            fetch = partial(self._run_in_transaction, block, command)
        else:
            scope = self._snapshot_scope(block)
            fetch = partial(self._run_one_shot, scope, command)
        fetch = partial(self._with_effects, command, fetch)
        if (shard := self._settings[guc.SHARD]) and command.may_read_tables:
            rows = await result_sets.fetch_shard_rows(command, statement, fetch, shard)
        else:
            spool = partial(self._spool_reader, command.kind == WRITE and block is None)
            rows = await result_sets.fetch_rows(command, statement, fetch, spool)
        if rows.cursor:
            rows.keep_alive = partial(self._keep_alive, scope.snapshot, rows.cursor)
        if command.kind == READ:  # a write may have committed already
            rows.between_batches = self.interrupts.check_for_interrupts
        return rows

    async def _keep_alive(self, snapshot: int, cursor: bytes) -> None:
        """Tells the nodes that the client still needs the rest of a result: its files, or its snapshot."""
        statement = Statement("SELECT", is_internal=True)
        if cursor.startswith(SPOOLED):
            statement.page = PageRequest(1, cursor, only_keeps=True)
        with suppress(StoreError):
            await self.client().submit(Request([statement], KEEP_ALIVE_TIMEOUT_MS, True, as_of=str(snapshot or "")))

    async def _change_schema(self, block: TransactionBlock | None, command: SqlCommand, params: Params) -> ResultSet:
        if command.is_concurrent and self.has_begun:
            raise sql_error("25001", f"{command.tag} CONCURRENTLY cannot run inside a transaction block")
        if block is None or command.is_concurrent:
            return (await self.run_batch([command], params))[0]
        await self._claim_temp_schema([command])
        block.has_changed_schema = True
        self.write_count += 1
        with self._settings.without_default_timeout():
            run = partial(self._run_in_transaction, block, command)
            return self._rows_of(command, await self._with_effects(command, run, self._statement(command, params)))

    async def _claim_temp_schema(self, commands: Sequence[SqlCommand]) -> None:
        is_searched = commands[0].kind == DDL and "pg_temp" in self._settings["search_path"]
        if is_searched or any(each.creates_temporary for each in commands):
            await self.interrupts.interruptible(self.temp_schema.claim)

    async def _with_effects(self, command: SqlCommand, fetch: result_sets.Fetch, statement: Statement) -> Result:
        async def send() -> list[Result]:
            return [await fetch(statement)]

        return (await self._run_with_effects(command, [statement], send))[0]

    async def _run_with_effects(
        self, command: SqlCommand, statements: list[Statement], send: Callable[[], Awaitable[list[Result]]]
    ) -> list[Result]:
        """Sends the statements until the session has their advisory locks, and applies their effects."""
        wasted_runs = 0
        try:
            while wasted_runs < MAX_WASTED_RUNS:
                try:
                    results = await send()
                except StoreError as error:
                    done = [Effect(*each) for each in error.info.detail.get(effects.EFFECTS, ())]
                    if effects.NEEDS_LOCK not in error.info.detail:
                        self._send_notices(error.info.detail.get(NOTICES, []))
                        await self._apply_effects(command, [each for each in done if each.kind in _LASTING])
                        raise
                    wasted_runs += await self.locks.release_unused(spared={each.name for each in done})
                    await self._reserve(Effect(*error.info.detail[effects.NEEDS_LOCK]))
                    for at, each in enumerate(statements):
                        each.session = self._session_facts()
                        if at == error.info.statement:
                            each.drawn = error.info.detail.get(effects.DRAWN)
                            each.random_seed = RandomSeed.of(error.info)
                else:
                    self._send_notices([each for result in results for each in result.notices])
                    if found := [each for result in results for each in result.effects]:
                        await self._apply_effects(
                            command._replace(kind=WRITE) if statements[0].writes else command, found
                        )
                    return results
            raise NotSupported("an advisory lock whose key differs in each run, as with the clock: compute it first")
        finally:
            self.locks.busy.clear()
            await self.locks.release_unused()

    def _send_notices(self, notices: list[dict[str, str]]) -> None:
        left_out = [notice for notice in notices if notice.get("sqlstate") == LEFT_OUT]
        for notice in notices:
            if notice not in self._left_out:  # pg_dump would get it with each of its queries
                self.warn(**{"message": "", **notice})
        self._left_out = left_out or self._left_out

    async def _apply_effects(self, command: SqlCommand, found: list[Effect]) -> None:
        for each in found:
            if each.kind in (effects.NEXTVAL, effects.SETVAL):
                effects.record_sequence(self.sequences, each)
                if len(self.sequences) > MAX_SEQUENCES:
                    del self.sequences[next(iter(self.sequences))]
            elif each.kind in (effects.DEFERS, effects.WROTE_ROWS, effects.CHANGED_SCHEMA):
                self._apply_to_block(each.kind)
            elif each.kind in (effects.LOCK, effects.XACT_LOCK, effects.UNLOCK):
                self.locks.count(each)
                if command.kind != READ:
                    self.locks.keep_for_transaction()
            else:
                await self._apply_to_session(command, each)

    def _apply_to_block(self, kind: str) -> None:
        """Notes a write of a function or a trigger, which the statement's text does not show."""
        if (block := self.block) is not None and block.txn is not None:
            block.has_deferred_triggers |= kind == effects.DEFERS
            block.has_changed_schema |= kind == effects.CHANGED_SCHEMA
            self.write_count += 1
            self.locks.keep_for_transaction()

    async def _apply_to_session(self, command: SqlCommand, effect: Effect) -> None:
        """The session has limits that the embedded PostgreSQL does not check."""
        try:
            await self._apply(effect)
        except StoreError as error:
            if command.kind == READ or (self.block is not None and self.block.txn is not None):
                raise
            raise ResultsLost(f"the statement is committed, but its set_config has failed: {error}") from error

    async def _reserve(self, request: Effect) -> None:
        self.require_writer()
        if (txn := self.block.txn if self.block else None) is not None:
            self._configure(txn)
        try:
            await self.interrupts.interruptible(partial(self.locks.reserve, request, txn))
        except StoreError as error:
            self._priority = str(error.info.detail.get("age", self._priority))
            if txn is not None and error.info.sqlstate == DEADLOCK_DETECTED:
                self.current_block().abort_reason = error
            raise

    def _snapshot_scope(self, block: TransactionBlock | None) -> TransactionBlock:
        """Returns the block that keeps the snapshot of a statement, which may be one just for that statement."""
        if block is not None and (block.snapshot or not self._is_read_committed or self._settings.reads_past):
            return block
        return TransactionBlock(self._settings.saved(), block is not None or self._is_read_only())

    def _rows_of(self, command: SqlCommand, result: Result, is_committed: bool = False) -> ResultSet:
        next_page = self._spool_reader(is_committed, result.next) if result.next else None
        return result_sets.rows_of(command, result, next_page)

    def _spool_reader(self, is_committed: bool, cursor: bytes) -> result_sets.NextPage:
        """Returns the function that reads a spooled result. The node deletes the result once nobody has that
        function."""

        def request(rows: int, after: bytes) -> Request:
            return self._read_request([Statement("FETCH", page=PageRequest(rows, after, will_close=True))])

        async def next_page(after: bytes) -> Result:
            try:
                return (await self._submit(request(1, after), [_ANY_READ])).results[0]
            except StoreError as error:
                if is_committed:
                    raise ResultsLost("the statement is committed, but the rest of its result was lost") from error
                raise

        async def close() -> None:
            with suppress(StoreError):
                await self.client().submit(request(0, cursor))

        loop = asyncio.get_running_loop()
        weakref.finalize(next_page, lambda: loop.is_closed() or asyncio.run_coroutine_threadsafe(close(), loop))
        return next_page

    async def _read_catalogs(
        self, block: TransactionBlock | None, command: SqlCommand, statement: Statement, described: Result
    ) -> Result:
        if block is not None and block.is_read_only and not self._is_read_committed:
            await self.snapshot()
        if block is None or not block.snapshot or not object_ids.are_used(statement, described.columns):
            return (await self._submit(self._read_request([statement]), [command], in_order=True)).results[0]
        before = [] if block.object_ids else [object_ids.checksum(statement)]
        request = self._read_request([*before, statement, object_ids.checksum(statement)])
        results = (await self._submit(request, [command], in_order=True)).results
        block.object_ids = block.object_ids or results[0].rows[0][0]
        if results[-1].rows[0][0] != block.object_ids:
            raise object_ids.changed()
        return results[-2]

    def _read_request(self, statements: list[Statement]) -> Request:
        """Returns a read without locks, which is at the session's snapshot if it has one."""
        as_of = (self.block and self.block.snapshot) or self._settings[guc.AS_OF]
        return Request(statements, self._settings.timeout_ms, read_only=True, as_of=str(as_of))

    async def snapshot(self) -> int:
        """Returns the timestamp of the read-only block, which it chooses if no read has done that."""
        if not (block := self.current_block()).is_read_only:
            raise sql_error("25000", "only a read-only transaction has a snapshot", "Use BEGIN READ ONLY.")
        if not block.snapshot:
            await self._run_one_shot(block, _ANY_READ, Statement(_ANY_READ.sql, is_internal=True))
        return block.snapshot

    async def run_batch(self, commands: Sequence[SqlCommand], params: Params = ()) -> list[ResultSet]:
        """Runs statements as one request. Only a single one may have parameters."""
        self.check_writable(commands[0])
        await self._claim_temp_schema(commands)
        with self._settings.without_default_timeout() if commands[0].kind == DDL else nullcontext():
            request = Request([self._statement(each, params) for each in commands], self._settings.timeout_ms)
            send = partial(self._write, request, commands)
            results = await self._run_with_effects(commands[0], request.statements, send)
        return [
            self._rows_of(command, result, is_committed=True) for command, result in zip(commands, results, strict=True)
        ]

    def _statement(self, command: SqlCommand, params: Params) -> Statement:
        """A block may consist of several requests, so it keeps the time of its transaction itself."""
        settings, block = self._settings, self.block
        statement = Statement(command.sql, [*params, *command.literals], as_text=True, times=settings.times)
        statement.context, statement.may_spool = settings.context, True
        statement.lock_timeout_ms = settings.timeouts_ms[guc.LOCK_TIMEOUT]
        statement.session = self._session_facts()
        statement.isolation = self._level_of(command)
        if command.is_internal:
            statement.is_internal, statement.context = True, msgspec.structs.replace(settings.context, role="")
        if block is not None:
            statement.now_us = block.now_us
            statement.statement_us = clock_us() if block.is_explicit else block.now_us
        return statement

    def _level_of(self, command: SqlCommand) -> Isolation:
        """LOCK TABLE takes no snapshot, so that a transaction can have its tables before it does."""
        if command.is_internal or command.tag == "LOCK":
            return Isolation.SERIALIZABLE
        return guc.ISOLATION_LEVELS[self.isolation]

    def _session_facts(self) -> str:
        """Returns `Statement.session`."""
        is_read_only = self.block.is_read_only if self.block and self.has_begun else self._is_read_only()
        facts = self._settings.facts(is_read_only, self.isolation) | self.locks.facts()
        facts["sequences"] = self.sequences
        facts["temp"] = self._settings.context.temp_schema or None
        return msgspec.json.encode(facts).decode()

    @property
    def has_begun(self) -> bool:
        """Returns whether BEGIN or an earlier statement binds the next one to the block."""
        if (block := self.block) is None:
            return False
        has_run = block.txn or block.snapshot or block.abort_reason or block.notify_actions
        return block.is_explicit or block.has_mode or bool(has_run)

    async def _run_one_shot(self, block: TransactionBlock, command: SqlCommand, statement: Statement) -> Result:
        """A first read chooses the snapshot of the block, and of its own further pages."""
        settings, is_read_only = self._settings, block.is_read_only or statement.page is not None
        request = Request([statement], settings.timeout_ms, is_read_only or None)
        if command.kind == WRITE:
            return (await self._write(request, [command]))[0]
        if block.snapshot or settings[guc.AS_OF]:
            request.as_of = str(block.snapshot or settings[guc.AS_OF])
        else:
            request.max_staleness_ms = int(settings[guc.STALENESS])
        request.needs_snapshot_ts = is_read_only and (block is self.block or statement.page is not None)
        try:
            reply = await self._submit(request, [command])
        except BadRequest as error:
            if WRITES not in error.info.detail or is_read_only:
                raise
            statement.writes = True
            statement.random_seed = RandomSeed.of(error.info)
            return await self._run_one_shot(block, command._replace(kind=WRITE), statement)
        block.snapshot = block.snapshot or (reply.ts if reply.shards and request.needs_snapshot_ts else 0)
        return result_sets.results_of(reply)[0]

    async def _write(self, request: Request, commands: Sequence[SqlCommand]) -> list[Result]:
        request.key = self._settings[guc.IDEMPOTENCY_KEY]
        reply = await self._submit(request, commands)
        self._settings.server_values[guc.LAST_TRANSACTION] = reply.id
        if request.key:
            self._settings.set(guc.IDEMPOTENCY_KEY, "")
        if reply.repeated:
            self.warn("NOTICE", "00000", "an earlier request under this idempotency key has committed these statements")
        return (
            (reply.results or [Result() for _ in commands])
            if commands[0].kind == DDL
            else result_sets.results_of(reply)
        )

    async def _submit(self, request: Request, commands: Sequence[SqlCommand], in_order: bool = False) -> Reply:
        writes = not request.read_only and any(each.kind != READ for each in commands)
        fence = self.locks.fence if writes and commands[0].kind != DDL else ()
        request.held_locks = self.locks.claims
        submit, permits = partial(self.client().submit, request, in_order, fence), self._user.requests
        # The requests that have the permits may be waiting for this session's locks.
        needs_permit = not request.held_locks and (self.block is None or self.block.txn is None)
        if needs_permit:
            await (self.interrupts.interruptible(permits.acquire) if permits.locked() else permits.acquire())
        try:
            if needs_permit:
                self._user.check_memory_limit()  # the results of those before it may have used up the memory
            return await (self.interrupts.fenced_if_interrupted if writes else self.interrupts.interruptible)(submit)
        except StoreError as error:
            raise commands[max(0, min(error.info.statement, len(commands) - 1))].locate_error(error) from None
        finally:
            if needs_permit:
                permits.release()

    async def _run_in_transaction(self, block: TransactionBlock, command: SqlCommand, statement: Statement) -> Result:
        self.require_writer()  # the user may have lost that right since BEGIN
        if command.kind != READ:
            self.locks.keep_for_transaction()
        if self._settings[guc.IDEMPOTENCY_KEY] and command.kind != READ:
            hint = "Send its statements in one query without parameters, or one statement without RETURNING."
            raise sql_error("0A000", f"{guc.IDEMPOTENCY_KEY} does not apply to an interactive transaction", hint)
        step = self._shielded_step if block.savepoints else self._step
        try:
            return (await self.interrupts.interruptible(lambda: step(block, statement)))[0]
        except StoreError as error:
            self._priority = str(error.info.detail.get("age", self._priority))
            is_running = error.info.sqlstate == "57014" and isinstance(error, BadRequest)
            if is_running and not (block.savepoints and self.interrupts.has_timed_out):
                await self._end(block)
                reason = "the transaction was rolled back, because its statement was cancelled"
                block.abort_reason = sql_error("40000", reason)
            raise command.locate_error(error) from None

    async def _shielded_step(self, block: TransactionBlock, statement: Statement) -> list[Result]:
        """Only a rollback of the whole transaction can stop a step. So after a timeout, this one goes on until the
        nodes give it up, and ROLLBACK TO waits for that."""
        wait_ms = self._settings.request_timeout_ms + LOCK_WAIT_GRACE_MS
        statement.lock_timeout_ms = min(statement.lock_timeout_ms or wait_ms, wait_ms)
        step = asyncio.create_task(self._step(block, statement))
        step.add_done_callback(block.on_step_done)
        block.step = step
        await asyncio.wait([step])  # from Python 3.14 on, `shield` would log the expected error of an abandoned step
        return step.result()

    async def _step(self, block: TransactionBlock, statement: Statement) -> list[Result]:
        if block.txn is None:
            block.txn = await self._begin()
        self._configure(block.txn)
        if waiting := [each for each in block.savepoints if each.number < 0]:
            number = max(each.number for each in block.savepoints) + 1
            await block.txn.savepoint(str(number))
            for each in waiting:
                each.number = number
        return await block.txn.submit([statement])

    def _configure(self, txn: AsyncTransaction) -> None:
        txn.timeout, txn.held_locks = self._settings.timeout_ms / 1000, self.locks.claims

    async def _begin(self) -> AsyncTransaction:
        priority, self._priority = self._priority, ""
        transaction = self.client().transaction(self._settings.timeout_ms / 1000, priority)
        try:
            info = await transaction.begin()
        except BadRequest:
            if not priority:
                raise
            return await self._begin()  # the priority is too old
        self.begun_count += 1
        if self.heartbeats is None or self.heartbeats.done():
            self.heartbeats = asyncio.create_task(self._send_heartbeats(info.idle_ms / 1000 / HEARTBEATS_PER_TIMEOUT))
        return transaction

    async def _send_heartbeats(self, pause_s: float) -> None:
        """As in PostgreSQL, only the session's settings limit a pause. The node's idle timeout ends the transactions of
        an SQL server that has died, and those of a mere reader, whose locks would stop the writers."""
        await asyncio.sleep(pause_s)
        while self.block is not None and self.block.txn is not None:
            if self._user.account.may_hold_locks or self.isolation != Isolation.SERIALIZABLE.value:
                await self.block.txn.heartbeat()
            await asyncio.sleep(pause_s)

    def _is_read_only(self) -> bool:
        return self._must_only_read() or self._settings[guc.READ_ONLY] == "on"

    def _must_only_read(self) -> bool:
        return bool(self._settings.reads_past or self._settings[guc.SHARD] or not self._user.account.may_write)

    def require_writer(self) -> None:
        if not self._user.account.may_write:
            raise Forbidden(f'the user "{self._user.account.name}" may not write: that requires the group writers')

    def check_writable(self, command: SqlCommand) -> None:
        self.require_writer()
        if self.block.is_read_only if self.block and self.has_begun else self._is_read_only():
            raise sql_error("25006", f"cannot execute {command.tag.removesuffix(' 0')} in a read-only transaction")

    # -- blocks

    def current_block(self) -> TransactionBlock:
        """Returns the block, which it opens if necessary."""
        if self.block is None:
            self.block = TransactionBlock(self._settings.saved(), self._is_read_only(), self.isolation)
        elif not self.has_begun:
            self.block.is_read_only = self._is_read_only()
        return self.block

    @property
    def isolation(self) -> str:
        return self._settings[guc.DEFAULT_ISOLATION] if self.block is None else self.block.isolation

    @property
    def _is_read_committed(self) -> bool:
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
        block.is_read_only, block.has_mode = is_read_only or self._must_only_read(), True

    def use_historical_snapshot(self) -> None:
        """Makes the block read-only, after a setting has chosen its snapshot."""
        if self.block is not None and (self.block.txn or self.block.snapshot or self.block.savepoints):
            raise sql_error("25001", "the snapshot must be chosen before any query or savepoint of the transaction")
        if self.block is not None:
            self.block.is_read_only = True

    async def fire_triggers(self) -> None:
        """Runs the deferred triggers before the commit, as a statement, so that they have the session. An error rolls
        back."""
        if (block := self.block) is not None and block.has_deferred_triggers and not block.is_failed:
            statement = msgspec.structs.replace(self._statement(_COMMIT_COMMAND, ()), sql="SELECT", fires_triggers=True)
            try:
                run = partial(self._run_in_transaction, block, _COMMIT_COMMAND)
                await self._with_effects(_COMMIT_COMMAND, run, statement)
            except StoreError:
                await self.roll_back()
                raise

    async def commit(self, last: Sequence[Statement] = ()) -> bool:
        """Ends the block with the `last` writes. Returns False if it had failed, and was rolled back instead."""
        block = self.current_block()
        if block.is_failed:
            await self.roll_back()
            return False
        try:
            await self._commit(block, last)
        except StoreError:
            self._settings.restore(block.settings)
            raise
        finally:
            self.block = None
            self._settings.end_transaction()
        return True

    async def _commit(self, block: TransactionBlock, last: Sequence[Statement] = ()) -> None:
        if block.txn is None and not last:
            return
        try:
            self.require_writer()
            if block.txn is None:
                reply = await self._submit(Request(list(last), self._settings.timeout_ms), [_COMMIT_COMMAND])
            else:
                self._configure(block.txn)
                if last:
                    await block.txn.submit(list(last))
                block.txn.fence = self.locks.fence
                block.txn.commit_lock_timeout_ms = self._settings.timeouts_ms[guc.LOCK_TIMEOUT]
                reply = await self.interrupts.commit(block.txn)
            self._settings.server_values[guc.LAST_TRANSACTION], block.commit_ts = reply.id, reply.commit_ts
        except StoreError as error:
            self._priority = str(error.info.detail.get("age", ""))
            await self._end(block)
            block.abort_reason = error
            raise
        block.txn = None

    async def fail(self) -> None:
        """Marks the block as failed. It loses its locks at once, unless it can still go back to a savepoint."""
        if self.block is not None:
            self.block.is_failed = True
            if not self.block.savepoints:
                await self._end(self.block)
                await self.locks.release(is_xact=True)

    async def roll_back(self) -> None:
        block, self.block = self.block, None
        if block is not None:
            self._settings.restore(block.settings)
            self._settings.end_transaction()
            await self._end(block)

    async def _end(self, block: TransactionBlock) -> None:
        if block.step is not None:
            block.step.cancel()
            await asyncio.wait([block.step])
        transaction, block.txn = block.txn, None
        if transaction is not None:
            transaction.timeout = ROLLBACK_TIMEOUT_S
            with suppress(StoreError):
                await transaction.rollback()

    # -- savepoints

    def save(self, name: str) -> None:
        block = self._explicit("SAVEPOINT")
        if len(block.savepoints) >= MAX_SAVEPOINTS:
            raise TooLarge(f"a transaction has at most {MAX_SAVEPOINTS} savepoints: release some")
        block.savepoints.append(Savepoint(name, self._settings.saved(), len(block.notify_actions)))

    def release(self, name: str) -> None:
        block = self._explicit("RELEASE SAVEPOINT")
        del block.savepoints[_savepoint_index(block, name) :]

    async def roll_back_to(self, name: str) -> int:
        """Returns the time at which the savepoint was made."""
        block = self._explicit("ROLLBACK TO SAVEPOINT")
        del block.savepoints[_savepoint_index(block, name) + 1 :]
        if block.step is not None:
            await asyncio.wait([block.step])
        if block.abort_reason is not None:
            raise block.abort_reason
        savepoint = block.savepoints[-1]
        self._settings.restore(savepoint.settings)
        if block.txn is not None and savepoint.number >= 0:
            self._configure(block.txn)
            await block.txn.rollback_to(str(savepoint.number))
            self.write_count += 1
        del block.notify_actions[savepoint.notify_actions :]
        block.is_failed = False
        return savepoint.created_at

    def _explicit(self, command: str) -> TransactionBlock:
        if self.block is None or not self.block.is_explicit:
            raise sql_error("25P01", f"{command} can only be used in transaction blocks")
        return self.block


def _savepoint_index(block: TransactionBlock, name: str) -> int:
    for index in reversed(range(len(block.savepoints))):
        if block.savepoints[index].name == name:
            return index
    raise sql_error("3B001", f'savepoint "{name}" does not exist')
