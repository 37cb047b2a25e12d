"""Runs a session's statements in the store, and keeps its transaction block. Start reading at `run`.

| the session is                   | a statement is                                           |
|----------------------------------|----------------------------------------------------------|
| outside a block                  | a one-shot request, which the client retries             |
| in a read-only block             | a one-shot read at the block's snapshot, without locks   |
| in any other block               | part of an interactive transaction, which begins with it |

DDL and queries of the system catalogs are always requests of their own. A snapshot includes the catalogs.

*Invariant*: no write is committed before the end of its block, unless `txstore.commit_before_ddl` allows it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from txstore.client.aio import Cluster, Transaction
from txstore.errors import BadRequest, Forbidden, StoreError, TooLarge
from txstore.protocol.requests import Reply, Request, Result, Statement
from txstore.server.pgwire import settings as names
from txstore.server.pgwire.commands import DDL, READ, WRITE, Command, new_defaults, split
from txstore.server.pgwire.errors import refusal
from txstore.server.pgwire.settings import Settings
from txstore.server.pgwire.statements.advisory import Locks
from txstore.server.pgwire.store import fetching, object_ids
from txstore.server.pgwire.store.blocks import Block, Savepoint, clock_us
from txstore.server.pgwire.store.interrupts import Interrupts
from txstore.server.pgwire.store.rows import Rows
from txstore.server.pgwire.users import User

MOST_SAVEPOINTS = 1_000
LATER_MS = 200  # a shard gives up a statement's wait for a lock this long after its client was told of the timeout
ROLLBACK_S = 2.0  # after that, the node's idle timeout ends the transaction

_LAST = Command("", 0, WRITE, "COMMIT")  # stands for the statements that a commit adds
(_ANY_READ,) = split("SELECT count(*) FROM public.txstore_tables WHERE name = ''")
(_HAS_DEFAULT,) = split("SELECT bool_or(atthasdef) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = $2")

Params = Sequence[str | None]
Warn = Callable[[str, str, str], None]


class Transactions:
    """`warn` sends a notice with a severity, a sqlstate and a message. The coroutines raise StoreError."""

    def __init__(self, user: User, settings: Settings, client: Callable[[], Cluster], locks: Locks, warn: Warn) -> None:
        self.block: Block | None = None
        self.is_partly_committed = False  # DDL has done that to the current block, or to the one that has just ended
        self.client, self.locks, self.warn = client, locks, warn
        self.interrupts = Interrupts(client, settings)
        self.begun_count = 0  # of interactive transactions
        self.write_count = 0  # of the statements that have written in them
        self._user, self._settings = user, settings
        self._age = ""  # a transaction that has lost a conflict passes its priority on to the next

    # -- statements

    async def describe(self, command: Command) -> Result:
        """Returns the result's columns and the `description`, without running the statement."""
        statement = Statement(command.sql, is_described=True, times=self._settings.times)
        statement.is_qualified = self._settings.hides_public
        result: Result = (await self._one_shot(self._reading([statement]), [command])).results[0]
        if command.literals and result.description is not None:
            del result.description.parameters[command.count :]
        return result

    async def evaluate(self, command: Command, params: Params) -> str | None:
        """Returns the only value of a SELECT, which it runs without locks."""
        request = self._reading([self._statement(command, params)])
        value: str | None = (await self._one_shot(request, [command])).results[0].rows[0][0]
        return value

    async def run(self, command: Command, params: Params, is_alone: bool) -> Rows:
        """`is_alone` is as in `Portal`."""
        self._user.require_room()
        if command.kind == DDL:
            return (await self.run_together([command], is_alone))[0]
        if command.kind == WRITE:
            self.refuse_if_read_only(command)
        block = None if is_alone and not self.has_begun else self.enter()
        statement = self._statement(command, params)
        if command.may_read_catalogs and (described := await self.describe(command)).description.reads_catalogs:
            return fetching.rows_of(command, await self._read_catalogs(block, command, statement, described))
        if block is not None and not block.is_read_only:
            block.has_written |= command.kind == WRITE
            self.write_count += command.kind == WRITE
            fetch = partial(self._within, block, command)
        else:
            fetch = partial(self._alone, block or Block(self._settings.saved(), self._is_read_only()), command)
        if (shard := self._settings[names.SHARD]) and fetching.may_read_tables(command):
            return await fetching.of_shard(command, statement, fetch, shard)
        rows = await fetching.in_pages_if_large(command, statement, fetch)
        if command.kind == READ:  # a write may have committed already
            rows.between_batches = self.interrupts.refuse_if_interrupted
        return rows

    async def _read_catalogs(
        self, block: Block | None, command: Command, statement: Statement, described: Result
    ) -> Result:
        if block is not None and block.is_read_only:
            await self.snapshot()
        if block is None or not block.snapshot or not object_ids.are_used(statement, described.columns):
            return (await self._one_shot(self._reading([statement]), [command], in_order=True)).results[0]
        before = [] if block.object_ids else [object_ids.checksum(statement)]
        request = self._reading([*before, statement, object_ids.checksum(statement)])
        results = (await self._one_shot(request, [command], in_order=True)).results
        block.object_ids = block.object_ids or results[0].rows[0][0]
        if results[-1].rows[0][0] != block.object_ids:
            raise object_ids.changed()
        return results[-2]

    def _reading(self, statements: list[Statement]) -> Request:
        """Returns a read without locks, which is at the session's snapshot if it has one."""
        as_of = (self.block and self.block.snapshot) or self._settings[names.AS_OF]
        return Request(statements, self._settings.timeout_ms, read_only=True, as_of=str(as_of))

    async def snapshot(self) -> int:
        """Returns the timestamp of the read-only block, which it chooses if no read has done that."""
        if not (block := self.enter()).is_read_only:
            raise refusal("25000", "only a read-only transaction has a snapshot", "Use BEGIN READ ONLY.")
        if not block.snapshot:
            await self._alone(block, _ANY_READ, self._statement(_ANY_READ, ()))
        return block.snapshot

    async def run_together(self, commands: Sequence[Command], is_alone: bool) -> list[Rows]:
        """Runs statements without parameters as one request."""
        self.refuse_if_read_only(commands[0])
        if commands[0].kind == DDL and (self.has_begun or not is_alone):
            await self._prepare_for_ddl(self.enter(), commands)
        request = Request([self._statement(each, ()) for each in commands], self._settings.timeout_ms)
        results = await self._write(request, commands)
        return [fetching.rows_of(command, result) for command, result in zip(commands, results, strict=True)]

    def _statement(self, command: Command, params: Params) -> Statement:
        """A block may consist of several requests, so it keeps the time of its transaction itself."""
        settings, block = self._settings, self.block
        statement = Statement(command.sql, [*params, *command.literals], as_text=True, times=settings.times)
        statement.is_qualified = settings.hides_public
        statement.lock_timeout_ms = settings.timeouts_ms[names.LOCK_TIMEOUT]
        statement.session = settings.identities[self._user.account.may_write]
        if command.reads_settings:
            is_read_only = block.is_read_only if block and self.has_begun else self._is_read_only()
            statement.session = settings.with_all(statement.session, is_read_only)
        if block is not None:
            statement.now_us = block.now_us
            statement.statement_us = clock_us() if block.is_explicit else block.now_us
        return statement

    @property
    def has_begun(self) -> bool:
        """Returns whether BEGIN or an earlier statement binds the next one to the block."""
        if (block := self.block) is None:
            return False
        has_run = block.open or block.snapshot or block.loss or block.has_lost_locks or block.orders
        return block.is_explicit or block.has_mode or bool(has_run)

    async def _alone(self, block: Block, command: Command, statement: Statement) -> Result:
        """A first read chooses the snapshot of the block, and of its own further pages."""
        settings, is_read_only = self._settings, block.is_read_only or statement.page is not None
        request = Request([statement], settings.timeout_ms, is_read_only or None)
        if command.kind == WRITE:
            return (await self._write(request, [command]))[0]
        if block.snapshot or settings[names.AS_OF]:
            request.as_of = str(block.snapshot or settings[names.AS_OF])
        else:
            request.max_staleness_ms = int(settings[names.STALENESS])
        reply = await self._one_shot(request, [command])
        block.snapshot = block.snapshot or (reply.ts if reply.shards and is_read_only else 0)
        return fetching.results_of(reply)[0]

    async def _write(self, request: Request, commands: Sequence[Command]) -> list[Result]:
        request.key = self._settings[names.KEY]
        reply = await self._one_shot(request, commands)
        self._settings.facts[names.LAST_TRANSACTION] = reply.id
        if request.key:
            self._settings.set(names.KEY, "")
        if reply.repeated:
            self.warn("NOTICE", "00000", "an earlier request under this idempotency key has committed these statements")
        return [Result() for _ in commands] if commands[0].kind == DDL else fetching.results_of(reply)

    async def _one_shot(self, request: Request, commands: Sequence[Command], in_order: bool = False) -> Reply:
        writes = not request.read_only and any(each.kind != READ for each in commands)
        fence = self.locks.fence if writes and commands[0].kind != DDL else ()
        submit, turns = partial(self.client().submit, request, in_order, fence), self._user.requests
        takes_turn = self.block is None or self.block.open is None  # the others may be waiting for this block's locks
        if takes_turn:
            await (self.interrupts.interruptible(turns.acquire) if turns.locked() else turns.acquire())
        try:
            if takes_turn:
                self._user.require_room()  # the results of those before it may have used up the memory
            return await (self.interrupts.fenced_if_interrupted if writes else self.interrupts.interruptible)(submit)
        except StoreError as error:
            raise commands[max(0, min(error.info.statement, len(commands) - 1))].located(error) from None
        finally:
            if takes_turn:
                turns.release()

    async def _within(self, block: Block, command: Command, statement: Statement) -> Result:
        self.require_writer()  # the user may have lost that right since BEGIN
        if block.has_lost_locks and command.kind == WRITE:
            self._refuse_unasked("a write cannot follow a schema change that has released the locks of earlier reads")
        if command.kind == WRITE:
            self.locks.keep_for_transaction()
        if self._settings[names.KEY] and command.kind == WRITE:
            hint = "Send its statements in one query without parameters, or one statement without RETURNING."
            raise refusal("0A000", f"{names.KEY} does not apply to an interactive transaction", hint)
        step = self._shielded_step if block.savepoints else self._step
        try:
            return (await self.interrupts.interruptible(lambda: step(block, statement)))[0]
        except StoreError as error:
            self._age = str(error.info.detail.get("age", self._age))
            is_running = error.info.sqlstate == "57014" and isinstance(error, BadRequest)
            if is_running and not (block.savepoints and self.interrupts.has_timed_out):
                await self._end(block)
                block.loss = refusal("40000", "the transaction was rolled back, because its statement was cancelled")
            raise command.located(error) from None

    def _shielded_step(self, block: Block, statement: Statement) -> Awaitable[list[Result]]:
        """Only a rollback of the whole transaction can stop a step. So after a timeout, this one goes on until the
        nodes give it up, and ROLLBACK TO waits for that."""
        wait_ms = self._settings.request_timeout_ms + LATER_MS
        statement.lock_timeout_ms = min(statement.lock_timeout_ms or wait_ms, wait_ms)
        block.step = asyncio.create_task(self._step(block, statement))
        block.step.add_done_callback(block.on_step_done)
        return asyncio.shield(block.step)

    async def _step(self, block: Block, statement: Statement) -> list[Result]:
        if block.open is None:
            block.open = await self._begin()
        block.open.timeout = self._settings.timeout_ms / 1000
        if waiting := [each for each in block.savepoints if each.number < 0]:
            number = max(each.number for each in block.savepoints) + 1
            await block.open.savepoint(str(number))
            for each in waiting:
                each.number = number
        return await block.open.submit([statement])

    async def _begin(self) -> Transaction:
        age, self._age = self._age, ""
        transaction = self.client().transaction(self._settings.timeout_ms / 1000, age)
        try:
            await transaction.begin()
        except BadRequest:
            if not age:
                raise
            return await self._begin()  # the age is too old
        self.begun_count += 1
        return transaction

    def _is_read_only(self) -> bool:
        return self._must_only_read() or self._settings[names.READ_ONLY] == "on"

    def _must_only_read(self) -> bool:
        reads_past = self._settings[names.AS_OF] or self._settings[names.STALENESS] != "0"
        return bool(reads_past or self._settings[names.SHARD] or not self._user.account.may_write)

    def require_writer(self) -> None:
        if not self._user.account.may_write:
            raise Forbidden(f'the user "{self._user.account.name}" may not write: that requires the group writers')

    def refuse_if_read_only(self, command: Command) -> None:
        self.require_writer()
        if self.block.is_read_only if self.block and self.has_begun else self._is_read_only():
            raise refusal("25006", f"cannot execute {command.tag.removesuffix(' 0')} in a read-only transaction")

    async def _prepare_for_ddl(self, block: Block, commands: Sequence[Command]) -> None:
        """A schema change is a transaction of its own, and would wait for the locks of the session's open one."""
        if self.has_begun and (tags := [each.tag for each in commands if each.is_concurrent]):
            self._refuse_unasked(f"{tags[0]} CONCURRENTLY cannot run inside a transaction block")
        if block.has_written or block.savepoints:
            self._refuse_unasked("a schema change cannot follow a write or a savepoint in its transaction")
        if self._settings[names.COMMITS_BEFORE_DDL] == "off" and (loss := await self._destructive_part(commands)):
            message = f"{loss} cannot run inside a transaction block, because a rollback could not undo it"
            self._refuse_unasked(message, "Send it alone and without BEGIN")
        block.has_lost_locks |= block.open is not None
        await self._commit(block)
        self.is_partly_committed = True
        if block.is_explicit and not block.has_changed_schema:
            self.warn("NOTICE", "00000", "a schema change commits at once, and ROLLBACK does not undo it")
        block.has_changed_schema, block.has_written = True, False
        for each in block.savepoints:
            each.number = -1

    async def _destructive_part(self, commands: Sequence[Command]) -> str:
        """A column's first default replaces nothing, and a dump sets one for each serial column."""
        for command in commands:
            if command.destroys:
                return command.destroys
            for column in new_defaults(command):
                if await self.evaluate(_HAS_DEFAULT, column) == "t":
                    return f"{command.tag} ... SET DEFAULT of a column that has a default"
        return ""

    def _refuse_unasked(self, words: str, advice: str = "Commit first") -> None:
        if self._settings[names.COMMITS_BEFORE_DDL] == "off":
            raise refusal("25001", words, f"{advice}, or SET {names.COMMITS_BEFORE_DDL} = on.")

    # -- blocks

    def enter(self) -> Block:
        """Returns the block, which it opens if necessary."""
        if self.block is None:
            self.block, self.is_partly_committed = Block(self._settings.saved(), self._is_read_only()), False
        elif not self.has_begun:
            self.block.is_read_only = self._is_read_only()
        return self.block

    def set_read_only(self, is_read_only: bool) -> None:
        block = self.enter()
        if block.is_read_only != is_read_only and (block.open or block.snapshot or block.savepoints):
            raise refusal("25001", "transaction read-write mode must be set before any query")
        block.is_read_only, block.has_mode = is_read_only or self._must_only_read(), True

    def reads_past_now(self) -> None:
        """Makes the block read-only, after a setting has chosen its snapshot."""
        if self.block is not None and (self.block.open or self.block.snapshot or self.block.savepoints):
            raise refusal("25001", "the snapshot must be chosen before any query or savepoint of the transaction")
        if self.block is not None:
            self.block.is_read_only = True

    async def commit(self, last: Sequence[Statement] = ()) -> bool:
        """Ends the block with the `last` writes. Returns False if it had failed, and was rolled back instead."""
        block = self.enter()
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

    async def _commit(self, block: Block, last: Sequence[Statement] = ()) -> None:
        if block.open is None and not last:
            return
        try:
            self.require_writer()
            if block.open is None:
                reply = await self._one_shot(Request(list(last), self._settings.timeout_ms), [_LAST])
            else:
                if last:
                    await block.open.submit(list(last))
                self.interrupts.refuse_if_abandoned()
                block.open.fence = self.locks.fence
                reply = await block.open.commit()
            self._settings.facts[names.LAST_TRANSACTION], block.commit_ts = reply.id, reply.commit_ts
        except StoreError as error:
            self._age = str(error.info.detail.get("age", ""))
            await self._end(block)
            block.loss = error
            raise
        block.open = None

    async def fail(self) -> None:
        """Marks the block as failed. It loses its locks at once, unless it can still go back to a savepoint."""
        if self.block is not None:
            self.block.is_failed = True
            if not self.block.savepoints:
                await self._end(self.block)
                await self.locks.release(of_transaction=True)

    async def roll_back(self) -> None:
        block, self.block = self.block, None
        if block is not None:
            self._settings.restore(block.settings)
            self._settings.end_transaction()
            await self._end(block)
            if block.has_changed_schema:
                self.warn("WARNING", "01000", "the schema changes of this transaction were not undone")

    async def _end(self, block: Block) -> None:
        if block.step is not None:
            block.step.cancel()
            await asyncio.wait([block.step])
        transaction, block.open = block.open, None
        if transaction is not None:
            transaction.timeout = ROLLBACK_S
            with suppress(StoreError):
                await transaction.rollback()

    # -- savepoints

    def save(self, name: str) -> None:
        block = self._explicit("SAVEPOINT")
        if len(block.savepoints) >= MOST_SAVEPOINTS:
            raise TooLarge(f"a transaction has at most {MOST_SAVEPOINTS} savepoints: release some")
        block.savepoints.append(Savepoint(name, self._settings.saved(), len(block.orders)))

    def release(self, name: str) -> None:
        block = self._explicit("RELEASE SAVEPOINT")
        del block.savepoints[_place(block, name) :]

    async def roll_back_to(self, name: str) -> int:
        """Returns the time at which the savepoint was made."""
        block = self._explicit("ROLLBACK TO SAVEPOINT")
        del block.savepoints[_place(block, name) + 1 :]
        if block.step is not None:
            await asyncio.wait([block.step])
        if block.loss is not None:
            raise block.loss
        savepoint = block.savepoints[-1]
        if block.open is not None and savepoint.number >= 0:
            await block.open.rollback_to(str(savepoint.number))
        self._settings.restore(savepoint.settings)
        del block.orders[savepoint.orders :]
        block.is_failed = False
        return savepoint.made_at

    def _explicit(self, command: str) -> Block:
        if self.block is None or not self.block.is_explicit:
            raise refusal("25P01", f"{command} can only be used in transaction blocks")
        return self.block


def _place(block: Block, name: str) -> int:
    for place in reversed(range(len(block.savepoints))):
        if block.savepoints[place].name == name:
            return place
    raise refusal("3B001", f'savepoint "{name}" does not exist')
