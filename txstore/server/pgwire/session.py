"""Holds the state of one connection, and runs its statements. own.py runs the commands that only change that state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from math import inf

from txstore.client.aio import Cluster
from txstore.errors import NotSupported, StoreError, TooManyRequests
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import Column, Result
from txstore.server.pgwire import commands, functions
from txstore.server.pgwire import settings as names
from txstore.server.pgwire.commands import DDL, Command
from txstore.server.pgwire.errors import Fatal, refusal
from txstore.server.pgwire.portals import Portal, Prepared
from txstore.server.pgwire.retries import Retries
from txstore.server.pgwire.settings import Settings
from txstore.server.pgwire.statements import advisory, notifications, session_views
from txstore.server.pgwire.statements.listening import Hub
from txstore.server.pgwire.store.rows import Rows, size_of_columns
from txstore.server.pgwire.store.transactions import Params, Transactions
from txstore.server.pgwire.store.user_types import UserTypes
from txstore.server.pgwire.timeouts import Timeouts
from txstore.server.pgwire.users import LONG_BYTES, Kept, User
from txstore.server.pgwire.wire import messages, types
from txstore.server.pgwire.wire.binary import Codecs
from txstore.server.pgwire.wire.channel import Channel

MOST_BYTES = 2 * MAX_MESSAGE_BYTES  # a longer message ends the connection, so a row that is too big must fit

(_SETTING,) = commands.split("SELECT current_setting($1, true)")


class Session:
    """`number` is what clients take for the id of a server process. The methods raise StoreError."""

    def __init__(self, user: User, number: int, channel: Channel, client: Callable[[], Cluster], hub: Hub) -> None:
        self.user, self.number, self.channel = user, number, channel
        channel.turns = user.turns
        self.settings = Settings(user.account.name, number)
        locks = advisory.Locks(user, client, self._on_lock_lost)
        self.transactions = Transactions(user, self.settings, client, locks, self._warn)
        self.timeouts = Timeouts(self.settings, self.terminate)
        self.retries = Retries(user, channel, self.settings, self.transactions)
        self.notifications = notifications.Notifications(user, number, channel, self.settings, self.transactions, hub)
        self.statements, self.portals = Kept[Prepared](user), Kept[Portal](user)
        self.user_types = UserTypes(user, self.transactions)
        self._message_bytes = 0

    async def close(self) -> None:
        self._release_message()
        self.timeouts.stop()
        self.notifications.stop()
        self.statements.clear()
        self.portals.clear()
        self.user_types.clear()
        await self.transactions.roll_back()
        for of_transaction in (True, False):
            await self.transactions.locks.release(of_transaction)

    def _warn(self, severity: str, sqlstate: str, message: str) -> None:
        if self.settings.wants(severity):
            self.channel.send(messages.notice(severity, sqlstate, message))

    def start_timeouts(self) -> None:
        """Call it when a statement begins."""
        self.timeouts.on_statement()
        self.transactions.interrupts.start_clock()

    def _on_lock_lost(self) -> None:
        """In PostgreSQL, a session loses its advisory locks only together with its connection."""
        self.terminate("an advisory lock is lost, because its lease could not be renewed")

    def cancel(self) -> None:
        """Cancels the statement that is running, if there is one."""
        self.transactions.interrupts.interrupt()

    def terminate(self, reason: str, sqlstate: str = "57P01") -> None:
        """Rolls back and ends the connection. The client first learns the outcome of a commit that is under way."""
        words = f"{reason}; the connection ends, and the outcome of a commit that has got no answer is unknown"
        self.channel.ask_to_end(messages.error(Fatal(words, sqlstate).fields))
        self.transactions.interrupts.abandon()

    async def message(self) -> tuple[bytes, bytes]:
        """Returns the client's next message. A long one counts against the user's memory until the next call."""
        self._release_message()
        source = self.retries.source
        if LONG_BYTES < (length := await source.next_length()) <= MOST_BYTES:
            try:
                self.user.reserve(2 * length)
            except TooManyRequests as error:
                raise Fatal(str(error), error.sqlstate) from None
            self._message_bytes = 2 * length
        message = await source.message(MOST_BYTES)
        if source is self.channel:
            self.retries.record(*message)
        await self.retries.take_turns()
        return message

    def _release_message(self) -> None:
        self.user.release(self._message_bytes)
        self._message_bytes = 0

    async def execute(self, portal: Portal) -> Rows:
        """Runs the portal's statement."""
        statement, command = portal.statement, portal.statement.command
        assert command is not None, "an empty statement does not run"
        params = portal.params[: command.count]  # a client may declare more parameters than the text has
        if calls := functions.calls_in(command, params, self.number):
            rows = await functions.answer(self, calls)
        elif (call := advisory.call_in(command)) is not None:
            rows = await self._advisory(call, params)
        elif (sent := notifications.call_in(command)) is not None:
            rows = await self.notifications.run(sent, params)
        else:
            if session_views.are_read_by(command):
                fill = partial(session_views.filled, command, params, self.portals, self.statements)
                command, params = await self.user.convert(self.user.kept_bytes + len(command.sql), fill)
            rows = await self.transactions.run(command, params, portal.is_alone)
        if statement.is_described and _oids(rows.columns) != _oids(statement.columns):
            raise NotSupported("cached plan must not change result type", detail={"routine": "RevalidateCachedQuery"})
        return rows

    async def codecs(self, oids: Iterable[int]) -> Codecs:
        """Returns what converts the values of these types from and to the binary format."""
        return Codecs(self.settings.encoding, await self.user_types.with_parts(oids))

    async def send_part(self, rows: Rows, size: int, encode: Callable[[], bytes]) -> None:
        """Encodes `size` bytes of the rows, and sends them. Both forms count for the user until the client reads."""
        with self.user.holding(rows.size):
            data = await self.user.convert(size, encode)
            with self.user.holding(2 * len(data)):  # the socket's buffer has a copy
                self.channel.send(data)
                await self.retries.take_turns()

    async def _advisory(self, call: advisory.Call, params: Params) -> Rows:
        transactions, seconds = self.transactions, self.settings.timeouts_ms[names.LOCK_TIMEOUT] / 1000 or inf
        transactions.require_writer()
        key = await transactions.evaluate(call.key, params)
        run = partial(transactions.locks.run, call, key, seconds)
        value = await (run() if call.unlocks else transactions.interrupts.interruptible(run))
        return Rows("SELECT", Result([call.column], [[value]]), is_counted=True)

    async def describe(self, statement: Prepared) -> None:
        """Finds the columns of a statement, and the types of its parameters."""
        command, inferred = statement.command, list[int]()
        if command is None or command.kind == DDL:
            statement.columns = None
        elif calls := functions.calls_in(command, [""] * command.count, self.number):
            statement.columns = [each.column for each in calls]
        elif (call := advisory.call_in(command)) is not None:
            statement.columns = [call.column]
            inferred = types.of_parameters(await self.transactions.describe(call.key))
        elif (sent := notifications.call_in(command)) is not None:
            statement.columns = [sent.column]
            inferred = types.of_parameters(await self.transactions.describe(sent.query))
        else:
            result = await self.transactions.describe(command)
            statement.columns = result.columns if result.columns or command.tag == "SELECT" else None
            inferred = types.of_parameters(result)
            if not statement.is_described:
                self.user.hold_for(statement, size_of_columns(result.columns))
        statement.infer(inferred)

    def refuse_if_failed(self, command: Command) -> None:
        block = self.transactions.block
        if block is not None and block.is_failed and not (command.tokens and command.tokens[0].word in commands.ENDS):
            raise refusal("25P02", "current transaction is aborted, commands ignored until end of transaction block")

    async def end_block(self, commits: bool) -> bool:
        """Returns whether it has committed. Cursors end too, unless they are held."""
        is_committed = False
        try:
            if commits:
                is_committed = await self.notifications.commit()
            else:
                await self.transactions.roll_back()
        finally:
            if is_committed or not self.retries.may_repeat:  # all attempts share the time of the transaction
                self.timeouts.stop()
            self.notifications.end_block()
            for name, portal in self.portals:
                if not portal.is_held or (portal.is_new and not is_committed):
                    self.portals.drop(name)
                portal.is_new = False
            await self.transactions.locks.release(of_transaction=True)
        return is_committed

    async def roll_back_to(self, name: str) -> None:
        since = await self.transactions.roll_back_to(name)
        for each, portal in self.portals:
            if portal.made_at > since:
                self.portals.drop(each)

    def checkpoint(self) -> tuple[Callable[[], None], int]:
        """Returns a function that brings back the present statements and portals, and the memory that it keeps."""
        statements, portals = self.statements.saved(), self.portals.saved()

        def restore() -> None:
            self.statements.restore(statements)
            self.portals.restore(portals)
            for _, portal in self.portals:
                if not portal.is_held:  # no transaction had begun, so it had not run
                    portal.rows, portal.is_new = None, True

        return restore, sum([size for _, size in (*statements.values(), *portals.values())])

    def statement(self, name: str) -> Prepared:
        if (found := self.statements.get(name)) is None:
            raise refusal("26000", f'prepared statement "{name:.80}" does not exist')
        return found

    def portal(self, name: str) -> Portal:
        if (found := self.portals.get(name)) is None:
            raise refusal("34000", f'portal "{name:.80}" does not exist')
        return found

    async def keep(self, name: str, portal: Portal) -> None:
        """Keeps a portal whose rows the client will fetch later."""
        self.portals.put(name, portal, portal.size)
        if (rows := portal.rows) is None:
            return
        rows.on_page = partial(self._count_again, name)
        takes_locks = self.transactions.block is not None and self.transactions.block.open is not None
        portal.write_count = self.transactions.write_count
        if rows.tag == "FETCH" or rows.can_scroll or takes_locks:
            try:
                await rows.load()
            except StoreError:
                self.portals.drop(name)
                raise

    def _count_again(self, name: str) -> None:
        if (portal := self.portals.get(name)) is not None:
            self.portals.put(name, portal, portal.size)

    def set(self, name: str, value: str | None, is_local: bool) -> None:
        self.transactions.enter()
        if value is None and name in ("transaction_isolation", "transaction_read_only", "transaction_deferrable"):
            raise NotSupported(f'parameter "{name}" cannot be reset')
        if name == "transaction_read_only":
            self.transactions.set_read_only(names.is_on(name, value or "off"))
            return
        if name == "session_authorization":
            if value not in (None, self.settings[name]):
                raise NotSupported("SET SESSION AUTHORIZATION to another user: connect as that user")
            return
        self.settings.set(name, value, is_local)
        if name in (names.AS_OF, names.STALENESS, names.SHARD) and self.settings[name] not in ("", "0"):
            self.transactions.reads_past_now()

    async def show(self, name: str, may_miss: bool = False) -> str | None:
        if name == "transaction_read_only":
            return "on" if self.transactions.enter().is_read_only else "off"
        if name == "all":
            raise NotSupported("SHOW ALL: read pg_settings")
        if name == "txstore.transaction":
            block = self.transactions.block
            return "" if block is None or block.open is None else block.open.id
        if name == "txstore.snapshot":
            return str(await self.transactions.snapshot())
        if name == "txstore.shards":
            return ",".join(each.name for each in (await self.transactions.client().shards())[1:])
        if name in self.settings:
            return self.settings[name]
        value = await self.transactions.evaluate(_SETTING, [name])
        if value is None and not may_miss:
            raise refusal("42704", f'unrecognized configuration parameter "{name:.80}"')
        return value


def _oids(columns: list[Column] | None) -> list[int]:
    return [types.oid_of(each) for each in columns or ()]
