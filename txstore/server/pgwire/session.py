"""Holds the state of one connection, and runs its statements, except for the utility statements (statements/)."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from txstore.client.aio import AsyncCluster
from txstore.errors import NotSupported, StoreError, TooManyRequests
from txstore.protocol import effects
from txstore.protocol.classifier import DDL, TRANSACTION_ENDS
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import FIRST_TYPE_ID, Column, DatabaseInfo, Result
from txstore.server.pgwire import admin_client, commands, notifications, session_functions, session_views
from txstore.server.pgwire import settings as guc
from txstore.server.pgwire.commands import SqlCommand
from txstore.server.pgwire.databases import Databases
from txstore.server.pgwire.errors import FatalError, notice_fields, sql_error
from txstore.server.pgwire.notifications import NOTIFY, NotificationHub
from txstore.server.pgwire.portals import Portal, PreparedStatement
from txstore.server.pgwire.retries import AutoRetry
from txstore.server.pgwire.session_functions import FunctionCall
from txstore.server.pgwire.settings import SessionSettings, is_on
from txstore.server.pgwire.store import advisory_locks
from txstore.server.pgwire.store.result_sets import ResultSet, size_of_columns
from txstore.server.pgwire.store.temporary import TempSchema
from txstore.server.pgwire.store.transactions import TransactionManager
from txstore.server.pgwire.store.user_types import UserTypeCache
from txstore.server.pgwire.timeouts import SessionTimeouts
from txstore.server.pgwire.users import MAX_INLINE_BYTES, MeteredDict, UserState
from txstore.server.pgwire.wire import messages, types
from txstore.server.pgwire.wire.binary import BinaryCodecs
from txstore.server.pgwire.wire.channel import FrontendChannel

# A longer message ends the connection, so a row that is too big must fit.
MAX_FRONTEND_MESSAGE_BYTES = 2 * MAX_MESSAGE_BYTES
SHOWN_CHARACTERS = 1_000  # of the current statement, in the admin

(_SETTING,) = commands.split("SELECT current_setting($1, true)")


class SqlSession:
    """Represents one session. `pid` is what clients take for the id of a server process. The methods raise
    StoreError."""

    def __init__(
        self,
        user: UserState,
        pid: int,
        channel: FrontendChannel,
        client: Callable[[], AsyncCluster],
        hub: NotificationHub,
        databases: Databases,
        database: DatabaseInfo,
    ) -> None:
        self.user, self.pid, self.channel = user, pid, channel
        channel.time_slicer = user.time_slicer
        self.settings = SessionSettings(user.account.role_name, pid, database)
        self._databases = databases
        locks = advisory_locks.AdvisoryLocks(user, self.settings, client, self._on_lock_lost)
        on_lost = partial(self.terminate, "the temporary tables are lost, because their lease could not be renewed")
        temp_schema = TempSchema(self.settings, hub.client, on_lost)
        self.transactions = TransactionManager(user, self.settings, client, locks, temp_schema, self._warn, self._apply)
        self.timeouts = SessionTimeouts(self.settings, self.terminate)
        self.retries = AutoRetry(user, channel, self.settings, self.transactions)
        self.notifications = notifications.SessionNotifications(
            user, pid, channel, self.settings, self.transactions, hub
        )
        self.statements, self.portals = MeteredDict[PreparedStatement](user), MeteredDict[Portal](user)
        self.user_types = UserTypeCache(user, self.transactions)
        self._message_bytes = 0
        # The admin shows these (activity.py).
        self.connected_at = self.changed_at = time.monotonic()
        self.is_active = False
        self.current_sql = ""

    def mark_active(self, command: SqlCommand) -> None:
        self.is_active, self.changed_at = True, time.monotonic()
        self.current_sql = command.tag if command.manages_roles else command.sql[:SHOWN_CHARACTERS]  # hides passwords

    def mark_idle(self) -> None:
        self.is_active, self.changed_at = False, time.monotonic()
        if self.transactions.block is None:
            self.current_sql = ""

    async def close(self) -> None:
        self._release_message()
        self.timeouts.stop()
        self.notifications.stop()
        self.statements.clear()
        self.portals.clear()
        self.user_types.clear()
        if self.transactions.heartbeats is not None:
            self.transactions.heartbeats.cancel()
        await self.transactions.roll_back()
        for is_xact in (True, False):
            await self.transactions.locks.release(is_xact)
        await self.transactions.temp_schema.discard()

    def _warn(self, severity: str, sqlstate: str, message: str, **details: str) -> None:
        if severity == "INFO" or self.settings.wants(severity):
            self.channel.send(
                messages.notice_response(notice_fields(severity, sqlstate, message, details), self.settings.encoding)
            )

    async def _apply(self, effect: effects.Effect) -> None:
        """Carries out a statement's call of pg_notify or set_config."""
        if effect.kind == effects.NOTIFY:
            await self.notifications.queue_action(NOTIFY, effect.name, effect.value or "")
        else:
            self.set(effect.name, effect.value, effect.kind == effects.SET_LOCAL)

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
        message = f"{reason}; the connection ends, and the outcome of a commit that has got no answer is unknown"
        self.channel.request_termination(messages.error_response(FatalError(message, sqlstate).fields))
        self.transactions.interrupts.abandon()

    async def message(self) -> tuple[bytes, bytes]:
        """Returns the client's next message. A long one counts against the user's memory until the next call."""
        self._release_message()
        source = self.retries.source
        if MAX_INLINE_BYTES < (length := await source.next_length()) <= MAX_FRONTEND_MESSAGE_BYTES:
            try:
                self.user.reserve(2 * length)
            except TooManyRequests as error:
                raise FatalError(str(error), error.sqlstate) from None
            self._message_bytes = 2 * length
        message = await source.message(MAX_FRONTEND_MESSAGE_BYTES)
        if source is self.channel:
            self.retries.record(*message)
        await self.retries.yield_control()
        return message

    def _release_message(self) -> None:
        self.user.release(self._message_bytes)
        self._message_bytes = 0

    async def execute(self, portal: Portal) -> ResultSet:
        """Runs the portal's statement."""
        statement, command = portal.statement, portal.statement.command
        assert command is not None, "an empty statement does not run"
        if command.kind == DDL:
            self.user_types.clear()
        params = portal.params[: command.count]  # a client may declare more parameters than the text has
        if calls := session_functions.parse_calls(command, params, self.pid):
            rows = await _call_functions(self, calls)
        elif command.kind == DDL and command.tag.endswith(" DATABASE"):
            in_store = partial(self.transactions.run, command, params, portal.is_autocommit)
            rows = await self._databases.run(self, command.sql, in_store)
        else:
            if command.reads_session_views:
                fill = partial(session_views.rewrite, command, params, self.portals, self.statements)
                command, params = await self.user.offload(self.user.memory_bytes + len(command.sql), fill)
            rows = await self.transactions.run(command, params, portal.is_autocommit)
        if statement.is_described and _oids(rows.columns) != _oids(statement.columns):
            raise NotSupported("cached plan must not change result type", detail={"routine": "RevalidateCachedQuery"})
        return rows

    async def codecs(self, oids: Sequence[int]) -> BinaryCodecs:
        """Returns what converts the values of these types from and to the binary format."""
        is_built_in = not oids or max(oids) < FIRST_TYPE_ID
        return BinaryCodecs(self.settings.encoding, {} if is_built_in else await self.user_types.with_parts(oids))

    async def send_part(self, rows: ResultSet, size: int, encode: Callable[[], bytes]) -> None:
        """Encodes `size` bytes of the rows, and sends them. Both forms count for the user until the client reads."""
        with self.user.holding(rows.size):
            data = await self.user.offload(size, encode)
            with self.user.holding(2 * len(data)):  # the socket's buffer has a copy
                self.channel.send(data)
                await self.retries.yield_control()

    async def describe(self, statement: PreparedStatement) -> None:
        """Finds the columns of a statement, and the types of its parameters."""
        command, inferred = statement.command, list[int]()
        if command is None or (command.kind == DDL and not command.count):
            statement.columns = None
        elif calls := session_functions.parse_calls(command, [""] * command.count, self.pid):
            statement.columns = [each.column for each in calls]
        else:
            result = await self.transactions.describe(command)
            statement.columns = result.columns if result.columns or command.tag == "SELECT" else None
            inferred = types.of_parameters(result)
            if not statement.is_described:
                self.user.hold_for(statement, size_of_columns(result.columns))
        statement.infer(inferred)

    def check_not_failed(self, command: SqlCommand) -> None:
        block = self.transactions.block
        if (
            block is not None
            and block.is_failed
            and not (command.tokens and command.tokens[0].text in TRANSACTION_ENDS)
        ):
            raise sql_error("25P02", "current transaction is aborted, commands ignored until end of transaction block")

    async def end_block(self, commits: bool) -> bool:
        """Returns whether it has committed. Cursors end too, unless they are held."""
        is_committed = False
        try:
            if commits and self.transactions.block is None:  # its only statement has committed by itself
                is_committed = True
            elif commits:
                await self.transactions.fire_triggers()
                is_committed = await self.notifications.commit()
            else:
                await self.transactions.roll_back()
        finally:
            if is_committed or not self.retries.can_retry:  # all attempts share the time of the transaction
                self.timeouts.stop()
            self.notifications.end_block()
            for name, portal in self.portals:
                if not portal.is_holdable or (portal.is_uncommitted and not is_committed):
                    self.portals.drop(name)
                portal.is_uncommitted = False
            await self.transactions.locks.release(is_xact=True)
        return is_committed

    async def roll_back_to(self, name: str) -> None:
        since = await self.transactions.roll_back_to(name)
        for each, portal in self.portals:
            if portal.created_at > since:
                self.portals.drop(each)

    def checkpoint(self) -> tuple[Callable[[], None], int]:
        """Returns a function that brings back the present statements and portals, and the memory that it keeps."""
        statements, portals = self.statements.saved(), self.portals.saved()

        def restore() -> None:
            self.statements.restore(statements)
            self.portals.restore(portals)
            for _, portal in self.portals:
                if not portal.is_holdable:  # no transaction had begun, so it had not run
                    portal.rows, portal.is_uncommitted = None, True

        return restore, sum([size for _, size in (*statements.values(), *portals.values())])

    def statement(self, name: str) -> PreparedStatement:
        if (found := self.statements.get(name)) is None:
            raise sql_error("26000", f'prepared statement "{name:.80}" does not exist')
        return found

    def portal(self, name: str) -> Portal:
        if (found := self.portals.get(name)) is None:
            raise sql_error("34000", f'portal "{name:.80}" does not exist')
        return found

    async def retain_portal(self, name: str, portal: Portal) -> None:
        """Keeps a portal whose rows the client will fetch later."""
        self.portals.put(name, portal, portal.size)
        if (rows := portal.rows) is None:
            return
        rows.on_page = partial(self._update_portal_size, name)
        portal.write_count = self.transactions.write_count
        if rows.tag == "FETCH" or rows.can_scroll:
            try:
                await rows.load()
            except StoreError:
                self.portals.drop(name)
                raise

    def _update_portal_size(self, name: str) -> None:
        if (portal := self.portals.get(name)) is not None:
            self.portals.put(name, portal, portal.size)

    def set(self, name: str, value: str | None, is_local: bool) -> None:
        self.transactions.current_block()
        if value is None and name in ("transaction_isolation", "transaction_read_only", "transaction_deferrable"):
            raise NotSupported(f'parameter "{name}" cannot be reset')
        if name == "transaction_read_only":
            self.transactions.set_read_only(guc.is_on(name, value or "off"))
            return
        if name == guc.ISOLATION:
            self.transactions.set_isolation(guc.validate(name, value or "", self.settings))
            return
        if name == "session_authorization":
            if value not in (None, self.settings[name]):
                raise NotSupported("SET SESSION AUTHORIZATION to another user: connect as that user")
            return
        self.settings.set(name, value, is_local or name == guc.DEFERRABLE)
        if name in (guc.AS_OF, guc.STALENESS, guc.SHARD) and self.settings[name] not in ("", "0"):
            self.transactions.use_historical_snapshot()

    async def show(self, name: str, is_optional: bool = False) -> str | None:
        if name == "transaction_read_only":
            return "on" if self.transactions.current_block().is_read_only else "off"
        if name == guc.ISOLATION:
            return self.transactions.isolation
        if name == "all":
            raise NotSupported("SHOW ALL: read pg_settings")
        if name == "txstore.transaction":
            block = self.transactions.block
            return "" if block is None or block.txn is None else block.txn.id
        if name == "txstore.snapshot":
            return str(await self.transactions.snapshot())
        if name == "txstore.shards":
            return ",".join(each.name for each in (await self.transactions.client().shards())[1:])
        if name in self.settings:
            return self.settings[name]
        value = await self.transactions.evaluate(_SETTING, [name])
        if value is None and not is_optional:
            raise sql_error("42704", f'unrecognized configuration parameter "{name:.80}"')
        return value


def _oids(columns: list[Column] | None) -> list[int]:
    return [types.oid_of(each) for each in columns or ()]


async def _call_functions(session: SqlSession, calls: list[FunctionCall]) -> ResultSet:
    if any(each.function == "pg_listening_channels" for each in calls):
        if len(calls) > 1:
            raise NotSupported("pg_listening_channels beside other columns")
        channels = [[each] for each in session.notifications.channels]
        return ResultSet("SELECT", Result([calls[0].column], channels), is_counted=True)
    values = [await _call_function(session, each.function, each.arguments) for each in calls]
    return ResultSet("SELECT", Result([each.column for each in calls], [values]), is_counted=True)


async def _call_function(session: SqlSession, function: str, arguments: list[str | None]) -> str | None:
    match function, arguments:
        case "set_config", [str(name), value, is_local]:
            session.set(name.lower(), value, is_on("is_local", is_local or "off"))
            if name.lower() == "role":
                await session.transactions.check_role()
            return await session.show(name.lower())
        case "current_setting", [str(name), *missing_ok]:
            return await session.show(name.lower(), is_optional=missing_ok in (["true"], ["t"]))
        case "txstore.fate", [str(id)]:
            return (await session.transactions.client().txn_status(id)).state
        case "txstore.fence", [str(id)]:
            session.transactions.require_writer()
            return (await session.transactions.client().fence(id)).state
        case "pg_cancel_backend" | "pg_terminate_backend", [pid]:
            return await _signal_backend(session, pid or "", terminates=function == "pg_terminate_backend")
        case "pg_advisory_unlock_all", []:
            await session.transactions.locks.release(is_xact=False)
            return ""
    name = session.user.account.role_name
    server_values = {
        "current_user": session.settings.current_user,
        "session_user": name,
        "current_database": session.settings.context.database,
    }
    return str(session.pid) if function == "pg_backend_pid" else server_values.get(function)


async def _signal_backend(session: SqlSession, pid: str, terminates: bool) -> str:
    """Cancels the statement of a session, or ends that session. Returns whether it exists."""
    number = int(pid) if pid.isdecimal() and len(pid) <= 10 else 0
    target = session.user.sessions.get(number)
    if target is None:
        return "t" if await _signal_on_any_server(session, number, terminates) else "f"
    if terminates:
        target.terminate("terminating connection due to administrator command")
        session.channel.check_termination()
    else:
        target.cancel()
        session.transactions.interrupts.check_for_interrupts()
    return "t"


async def _signal_on_any_server(session: SqlSession, pid: int, terminates: bool) -> bool:
    """An administrator reaches the sessions of all users. This needs no worker, which that session may keep busy."""
    await session.user.check_now()
    is_administrator = session.user.account.is_superuser and not session.settings.context.role
    owner = admin_client.ANY_USER if is_administrator else str(session.user.account.id)
    action = admin_client.END if terminates else admin_client.CANCEL
    is_found = await admin_client.signal(action, pid, owner, is_administrator)
    if not is_found:
        reason = "is not a PostgreSQL backend process" if is_administrator else "is none of your sessions"
        session.transactions.warn("WARNING", "01000", f"PID {pid} {reason}")
    return is_found
