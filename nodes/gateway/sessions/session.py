"""Holds the state of one connection, and runs its statements, except for the utility statements (statements/).

`SqlSession` ties the parts of a session together: settings, transaction block, prepared statements, portals,
notifications and timeouts. handler.py calls it for each message. It passes most statements on to the store
(store/runner.py), and itself runs the functions that concern only the session, such as `set_config`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from nodes.gateway.execution.statements import MAX_COMPUTED
from nodes.gateway.sessions import databases, session_functions, session_views
from nodes.gateway.sessions.administration import AdministrationFunctions
from nodes.gateway.sessions.base.channel import HEADER_BYTES, Channel
from nodes.gateway.sessions.base.users import SMALL_BYTES, MeteredDict, UserState
from nodes.gateway.sessions.notifications import NotificationHub, SessionNotifications
from nodes.gateway.sessions.portals import Portal, PreparedStatement, oids_in
from nodes.gateway.sessions.retries import AutoRetry, RecordedMessages
from nodes.gateway.sessions.session_functions import FunctionCall
from nodes.gateway.sessions.store.result_sets import ResultSet, size_of_columns
from nodes.gateway.sessions.store.runner import Params, SessionRunner
from nodes.gateway.sessions.store.temporary import TempSchema
from nodes.gateway.sessions.store.transactions import NotifyCommand, Transactions
from nodes.gateway.sessions.store.unfetched import UnfetchedPortals, UnfetchedRows
from nodes.gateway.sessions.store.user_types import UserTypeCache
from nodes.gateway.sessions.timeouts import SessionTimeouts
from nodes.gateway.tasks import deadline_after
from nodes.pgwire import commands, messages, types
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import MAX_REREAD_CHARACTERS, SqlCommand
from nodes.pgwire.conversions import SplitQuery, ValueTypes
from nodes.pgwire.errors import FatalError, notice_fields, sql_error
from nodes.pgwire.settings import SessionSettings, is_on
from nodes.pgwire.tokens import TokenStream
from nodes.recorders.passwords import without_password
from txstore.errors import NotSupported, OutcomeUnknown, StoreError, TooManyRequests, Unavailable
from txstore.protocol import effects
from txstore.protocol.classifier import TRANSACTION_ENDS, CommandKind, is_function_scan
from txstore.protocol.effects import EffectKind
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.relay import SessionState
from txstore.protocol.requests import FIRST_TYPE_ID, Column, DatabaseInfo, Result, Statement
from txstore.protocol.roles import FIRST_USER

# A longer message ends the connection. This is twice the store's limit, so that a row which is only somewhat too big
# gets an ordinary error instead.
MAX_FRONTEND_MESSAGE_BYTES = 2 * MAX_MESSAGE_BYTES
MAX_SPLIT_COMMANDS = 200  # a worker splits a query with more
SHOWN_CHARACTERS = 1_000  # of the current statement, in the admin

# This reads a setting of the embedded PostgreSQL that the session does not keep.
_SETTING = commands.split("SELECT current_setting($1, true)")[0]


class SqlSession:
    """The state of one client's connection, which a backend process would hold in PostgreSQL.

    `pid` is what clients take for the id of that process. `statements` and `portals` are keyed by name, where "" is the
    unnamed one. The methods raise StoreError.
    """

    def __init__(
        self, user: UserState, pid: int, channel: Channel, hub: NotificationHub, database: DatabaseInfo
    ) -> None:
        self.user = user
        self.pid = pid
        self.channel = channel
        self.gateway = hub.system.gateway
        self.settings = SessionSettings(user.account.role_name, pid, database, user.account.id)
        self.transactions = Transactions(self.gateway, user, self.settings, channel, self._on_lock_lost)
        on_lost = partial(self.terminate, "the temporary tables are lost, because their lease could not be renewed")
        temp_schema = TempSchema(self.settings, hub.system, on_lost)
        self.runner = SessionRunner(self.transactions, temp_schema, self.warn, self._apply)
        self.administration = AdministrationFunctions(self.transactions, channel, self.warn)
        self.timeouts = SessionTimeouts(user.tasks.env, self.settings, self.terminate)
        self.retries = AutoRetry(user, channel, self.settings, self.transactions)
        self.notifications = SessionNotifications(user, pid, channel, self.settings, self.transactions, hub)
        self.statements: MeteredDict[PreparedStatement] = MeteredDict(user)
        self.portals: MeteredDict[Portal] = MeteredDict(user)
        self.user_types = UserTypeCache(user, self.runner)
        self._message_bytes = 0  # reserved for the message that is being handled
        self._changed_at_ms = user.tasks.scheduler.now_ms  # when it last became active or idle
        self._is_active = False
        self._statement_at_ms: int | None = None  # when its last statement began
        self._current_sql = ""
        self._is_uncounted = False  # a statement has begun since the last `count_transaction`
        self._drain_reason = ""  # see `terminate_when_idle`

    def start(self, database: DatabaseInfo, settings: dict[str, str]) -> None:
        """Applies the defaults of the database, of the user and of the user there, and then the client's `settings`.

        As in PostgreSQL, a stored default that is not valid only causes a warning.
        """
        account = self.user.account
        in_database = database.role_settings.get(FIRST_USER + account.id, {})
        for name, value in [*database.settings.items(), *account.settings, *in_database.items()]:
            try:
                self.settings.set_initial(name, value)
            except StoreError as error:
                self.warn("WARNING", error.info.sqlstate, str(error))
        for name, value in settings.items():
            self.settings.set_initial(name, value)
        # The check is skipped for a user who may write by Django's permissions alone, and has set no role.
        if account.granted or not account.may_write or self.settings.context.role:
            self._authorize()

    async def check_role(self) -> None:
        """Raises BadRequest unless the user may take the role that SET ROLE has just chosen. It uses the latest
        catalog.
        """
        await self.transactions.current_catalog()
        self._authorize()

    def _authorize(self) -> None:
        """Raises BadRequest unless the user may connect, and have the session's role."""
        statement = Statement("", context=self.settings.context)
        self.gateway.statements.authorizer.assign_roles([statement], self.user.account.id)

    def mark_active(self, sql: str, comment: str) -> None:
        """Notes that the statement `sql` begins. Its `comment` from sqlcommenter goes into its trace."""
        self.transactions.requester.comment = comment
        if self.channel.has_committed:
            self.channel.pass_on_commit()
        self._is_active = True
        self._changed_at_ms = self.user.tasks.scheduler.now_ms
        self._statement_at_ms = self._changed_at_ms
        self._current_sql = sql[:SHOWN_CHARACTERS]
        self._is_uncounted = True

    def count_transaction(self, is_committed: bool) -> None:
        """Counts the end of a transaction for pg_stat_database, unless no statement has begun since the last one."""
        if self._is_uncounted:
            self._is_uncounted = False
            self.gateway.statistics.totals.record_end(self.settings.context.database, is_committed)

    def count_error(self, error: StoreError) -> None:
        """Counts an error that the client gets. It ends the transaction, unless BEGIN has opened that."""
        self.gateway.statistics.totals.record_error(self.settings.context.database, error)
        if self.transactions.block is None or not self.transactions.block.is_explicit:
            self.count_transaction(is_committed=False)

    def mark_idle(self) -> None:
        """Notes that the session has answered all messages so far."""
        block = self.transactions.block
        if block is None:  # the short path ends no block
            self.count_transaction(is_committed=True)
        self._is_active = False
        self.runner.has_used_key = False
        self._changed_at_ms = self.user.tasks.scheduler.now_ms
        self.channel.mark_idle("" if block is None or block.txn is None else block.txn.id)
        if block is not None and block.txn is not None and not block.txn.is_done:
            record = block.txn.record
            record.waterfall.pause(self.user.tasks.env.clock_us())
            record.comment = record.comment or self.transactions.requester.comment

    def state(self) -> SessionState:
        """Describes the session for the admin's list of connections, and for pg_stat_activity."""
        block = self.transactions.block
        if block is None:
            idle = "idle"
        else:
            idle = "idle in transaction (aborted)" if block.is_failed else "idle in transaction"
        now_ms = self.user.tasks.env.monotonic_ms()
        epoch_offset_ms = self.gateway.host.clock_ms() - now_ms
        statement_start_ms = 0 if self._statement_at_ms is None else epoch_offset_ms + self._statement_at_ms
        is_working = self._is_active or block is not None
        transaction_start_ms = statement_start_ms if block is None else block.now_us // 1000
        comment = self.transactions.requester.comment
        shown_sql = f"{self._current_sql}/*{comment}*/"[:SHOWN_CHARACTERS] if comment else self._current_sql
        shown_sql = without_password(shown_sql)  # a comment may be a statement that is switched off
        return SessionState(
            state="active" if self._is_active else idle,
            state_ms=now_ms - self._changed_at_ms,
            application=self.settings["application_name"][:64],
            statement=shown_sql if is_working else "",
            transaction=block.txn.id if block and block.txn else self.channel.running_txn,
            last_statement="" if is_working else shown_sql,
            transaction_start_ms=transaction_start_ms if is_working else 0,
            statement_start_ms=statement_start_ms,
            state_change_ms=epoch_offset_ms + self._changed_at_ms,
            advisory_locks=self.transactions.locks.listed(),
        )

    async def close(self) -> None:
        """Rolls back, and frees all that the session holds: memory, timers, advisory locks and temporary tables."""
        self.transactions.roll_back()
        self.count_transaction(is_committed=False)
        self.transactions.interrupts.stop_timer()
        if (loops := self.transactions.requester.loops) is not None:
            loops.close()
        self.release_message()
        self.retries.release()
        self.timeouts.stop()
        self.notifications.stop()
        self.statements.clear()
        self.portals.clear()
        self.user_types.clear()
        for is_xact in (True, False):
            await self.transactions.locks.release(is_xact)
        await self.runner.temp_schema.discard()

    def warn(self, severity: str, sqlstate: str, message: str, **details: str) -> None:
        """Sends a notice, unless client_min_messages hides it. As in PostgreSQL, INFO is always sent."""
        if severity == "INFO" or self.settings.wants(severity):
            self.channel.send(
                messages.notice_response(notice_fields(severity, sqlstate, message, details), self.settings.encoding)
            )

    async def _apply(self, effect: effects.Effect) -> None:
        """Carries out a statement's call of pg_notify, set_config, or a function of administration.py."""
        if effect.kind == EffectKind.NOTIFY:
            await self.notifications.queue_action(NotifyCommand.NOTIFY, effect.name, effect.value or "")
        elif effect.kind == EffectKind.LISTEN:
            command = NotifyCommand.UNLISTEN if effect.value is None else NotifyCommand.LISTEN
            await self.notifications.queue_action(command, effect.name, "")
        elif effect.kind in effects.ADMINISTRATION:
            await self.administration.apply(effect)
        else:
            self.set(effect.name, effect.value, effect.kind == EffectKind.SET_LOCAL)

    def begin_statement(self) -> None:
        """Starts the timeouts of a statement, and ends the client's pause in the trace."""
        block = self.transactions.block
        if block is not None and block.txn is not None and not block.txn.is_done:
            block.txn.record.waterfall.resume(self.user.tasks.env.clock_us())
        self.runner.has_used_key = False
        self.timeouts.on_statement()
        self.transactions.interrupts.start_clock()

    def _on_lock_lost(self) -> None:
        """Ends the session, because in PostgreSQL a session loses its advisory locks only with its connection."""
        self.terminate("an advisory lock is lost, because its lease could not be renewed")

    def cancel(self) -> None:
        """Cancels the statement that is running, if there is one."""
        self.transactions.interrupts.interrupt()

    @property
    def _is_idle(self) -> bool:
        """Returns whether no statement runs, and the answers to all earlier ones have left."""
        return not self._is_active and self.channel.is_writable

    def terminate(self, reason: str, sqlstate: str = "57P01") -> None:
        """Rolls back and ends the connection. The client first learns the outcome of a commit that is under way."""
        unknown = "the outcome of a commit that has got no answer is unknown"
        outcome = "an open transaction is rolled back" if self._is_idle else unknown
        message = f"{reason}; the connection ends, and {outcome}"
        self.channel.request_termination(messages.error_response(FatalError(message, sqlstate).fields))
        self.transactions.interrupts.abandon()

    def terminate_when_idle(self, reason: str) -> None:
        """Ends the connection between two transactions."""
        self._drain_reason = reason
        if self._is_idle and self.transactions.block is None:
            self.terminate(reason)

    def on_answered(self) -> None:
        """Starts the idle timeouts, or ends a session that was to end when idle.

        Call it when ReadyForQuery has left.
        """
        self.retries.release()
        self.timeouts.on_idle(self.transactions.block is not None)
        if self._drain_reason and self.transactions.block is None:
            self.terminate(self._drain_reason)

    async def message(self) -> tuple[bytes, bytes]:
        """Returns the type and the body of the client's next message. Raises FatalError or ClientDisconnected.

        During a retry, the recorded messages come first. A long message counts against the user's memory until the next
        call.
        """
        self.release_message()
        source = self.retries.source
        if isinstance(source, RecordedMessages):
            await self.retries.yield_control()
            return source.message()
        if not source.has(HEADER_BYTES):
            await source.fill(HEADER_BYTES)
        length = source.length_at(0)
        if not 4 <= length <= MAX_FRONTEND_MESSAGE_BYTES:
            raise FatalError(f"invalid message length {length}: at most {MAX_FRONTEND_MESSAGE_BYTES} bytes are allowed")
        if length > SMALL_BYTES:
            self._reserve_message(2 * length)
        if not source.has(1 + length):
            await source.fill(1 + length)
        kind, body = source.take(length)
        self.retries.record(kind, body)
        # If more messages are waiting, the session would otherwise never pause for other users.
        if source.needs_flush or source.has(1):
            await self.retries.yield_control()
        return kind, body

    def _reserve_message(self, size: int) -> None:
        try:
            self.user.reserve(size)
        except TooManyRequests as error:
            raise FatalError(str(error), error.sqlstate) from None
        self._message_bytes = size

    def release_message(self) -> None:
        """Stops counting the last message against the user's memory."""
        if self._message_bytes:
            self.user.release(self._message_bytes)
            self._message_bytes = 0

    async def execute(self, portal: Portal) -> ResultSet:
        """Runs the portal's statement, which is not a utility statement, and returns its rows."""
        statement = portal.statement
        command = statement.query
        if command.kind == CommandKind.DDL:
            self.user_types.clear()
        params: Params = portal.params[: command.count]  # a client may declare more parameters than the text has
        if (planned := portal.planned) is not None:
            portal.planned = None
            rows = await self.runner.run_planned(command, params, planned)
        elif calls := session_functions.parse_calls(command, params, self.pid):
            rows = await _call_functions(self, calls)
        elif command.kind == CommandKind.DDL and command.tag.endswith((" DATABASE", " ROLE")):
            in_store = partial(self.runner.run, command, params, portal.is_autocommit)
            rows = await databases.run(self.transactions, command, in_store, self.warn)
        else:
            if command.reads_session_views:
                command, params = session_views.rewrite(command, params, self.portals, self.statements)
            rows = await self.runner.run(command, params, portal.is_autocommit)
        # The schema has changed since the client was told the columns. The error is that of PostgreSQL.
        if statement.is_described and _oids(rows.columns) != _oids(statement.columns):
            raise NotSupported("cached plan must not change result type", detail={"routine": "RevalidateCachedQuery"})
        return rows

    async def value_types(self, oids: list[int]) -> ValueTypes:
        """Returns what converts the values of these types from and to the binary format."""
        is_built_in = not oids or max(oids) < FIRST_TYPE_ID
        return ValueTypes(oids, self.settings.encoding, {} if is_built_in else await self.user_types.with_parts(oids))

    async def result_types(self, columns: Sequence[Column], formats: list[int]) -> ValueTypes:
        """Returns what converts the values of these result columns to their formats."""
        records: dict[int, types.UserType] = {}
        oids = oids_in(formats, [types.layout_id_of(column, records) for column in columns])
        if not records:
            return await self.value_types(oids)
        field_oids = [oid for record in records.values() for oid in record.parts]
        return ValueTypes(oids, self.settings.encoding, records | await self.user_types.with_parts(oids + field_oids))

    async def convert(self, work: Any) -> Any:
        """Runs a job of nodes/pgwire/conversions.py, in a worker if it is large, and returns its result."""
        return work.run() if work.size < MAX_COMPUTED else await self._in_worker(work)

    async def _in_worker(self, work: Any) -> Any:
        self.transactions.interrupts.begin_request()
        deadline = deadline_after(self.gateway.host.now, self.settings.timeout_ms)
        converted = self.gateway.statements.in_worker(work, self.user.account.id, deadline)
        return await self.transactions.interrupts.wait(converted, converted.cancel)

    async def split(self, text: str) -> tuple[SqlCommand, ...]:
        """Returns the commands of a query. A worker process splits a text that is long, or that needs PostgreSQL's
        parser.
        """
        if (cached := commands.cached(self.user.account.id, text)) is not None:
            return cached
        parsed: tuple[SqlCommand, ...] | None = None
        if len(text) < MAX_COMPUTED and text.count(";") < MAX_SPLIT_COMMANDS:
            with suppress(commands.NeedsParser):
                parsed = commands.split(text, may_parse=False)
        if parsed is None:
            parsed = tuple(await self._in_worker(SplitQuery(text)))
        commands.remember(self.user.account.id, text, parsed)
        return parsed

    async def query_within(self, tokens: TokenStream, start: int, end: int) -> SqlCommand:
        """Returns the query within a command such as DECLARE, from the token with the index `start` to the one before
        `end`.

        Raises a syntax error if that is a utility statement or DDL.
        """
        outer = tokens.command
        if start >= end:
            raise sql_error("42601", "syntax error: the query is missing")
        offset = outer.tokens[start].start
        try:
            query = (await self.split(outer.sql[offset : outer.tokens[end - 1].end]))[0]
        except StoreError as error:
            raise outer.replace(start=outer.start + offset).locate_error(error) from None
        if query.kind in (CommandKind.UTILITY, CommandKind.DDL):
            tokens.at = start
            raise tokens.syntax_error()
        return query.replace(start=outer.start + offset)

    async def send_part(self, rows: ResultSet, data: bytes) -> None:
        """Sends `data`, which is one encoded batch of `rows`, and lets others run before the next batch.

        While it waits, both the rows and their encoded form count against the user's memory. If more batches follow and
        the statement can still be cancelled, this raises the error of an interrupt.
        """
        self.channel.send(data)
        if self.channel.needs_flush or not rows.is_exhausted:
            with self.user.holding(rows.size + 2 * len(data)):  # the channel's buffer has a copy
                await self.retries.yield_control()
        if rows.is_cancellable and not rows.is_exhausted:
            self.transactions.interrupts.check_for_interrupts()

    async def describe(self, statement: PreparedStatement) -> None:
        """Finds the columns of a statement, and the types of its parameters."""
        command = statement.command
        inferred = list[int]()
        if command is None or (command.kind == CommandKind.DDL and not command.count):
            statement.columns = None
        elif calls := session_functions.parse_calls(command, [""] * command.count, self.pid):
            statement.columns = [call.column for call in calls]
        else:
            result = await self.runner.describe(command)
            statement.columns = result.columns if result.columns or command.tag == "SELECT" else None
            inferred = types.of_parameters(result)
            if not statement.is_described:
                statement.memory = self.user.hold_while_referenced(size_of_columns(result.columns))
        statement.infer(inferred)

    def check_not_failed(self, command: SqlCommand) -> None:
        """Raises an error if the block has failed, unless the command is one that ends it, such as ROLLBACK."""
        block = self.transactions.block
        if (
            block is not None
            and block.is_failed
            and not (command.tokens and command.tokens[0].text in TRANSACTION_ENDS)
        ):
            raise sql_error("25P02", "current transaction is aborted, commands ignored until end of transaction block")

    async def end_block(self, commits: bool) -> bool:
        """Commits the transaction block, or rolls it back, and returns whether it has committed.

        Its cursors end too, unless they are WITH HOLD. If the commit fails, the error is raised after all is cleaned
        up.
        """
        # Without a block, the transaction's only statement has committed by itself.
        is_committed = commits and self.transactions.block is None
        failure: StoreError | None = None
        if not commits:
            self.transactions.roll_back()
        elif not is_committed:
            try:
                await self._refuse_unfetched_effects()
                await self.runner.fire_triggers()
                is_committed = await self.notifications.commit()
            except StoreError as error:
                failure = error
        if is_committed or not self.retries.can_retry:  # all attempts share the time of the transaction
            self.timeouts.stop()
            self.count_transaction(is_committed)
        self.notifications.end_block()
        for name, portal in self.portals.items():
            if not portal.is_holdable or (portal.is_uncommitted and not is_committed):
                self.portals.drop(name)
            portal.is_uncommitted = False
        if self.transactions.locks.is_in_use:
            await self.transactions.locks.release(is_xact=True)
        if failure is not None:
            raise failure
        return is_committed

    async def _refuse_unfetched_effects(self) -> None:
        """Rolls back and raises NotSupported if a query has had effects for rows that the client has not fetched.

        PostgreSQL would not have computed these rows, except for an open cursor WITH HOLD.
        """
        block = self.transactions.block
        if block is not None and block.unfetched is not None and not block.is_failed:
            try:
                await block.unfetched.check_commit()
            except StoreError:
                self.transactions.roll_back()
                raise

    async def roll_back_to(self, name: str) -> None:
        """Rolls back to the savepoint `name`, and closes the portals that were made after it."""
        saved_at = await self.transactions.roll_back_to(name)
        for portal_name, portal in self.portals.items():
            if portal.created_at > saved_at:
                self.portals.drop(portal_name)

    def checkpoint(self) -> tuple[Callable[[], None], int]:
        """Returns a function that brings back the present statements and portals for a retry, and the bytes that it
        keeps.
        """
        statements = self.statements.saved()
        portals = self.portals.saved()

        def restore() -> None:
            self.statements.restore(statements)
            self.portals.restore(portals)
            for portal, _ in portals.values():
                if not portal.is_holdable:  # no transaction had begun, so it had not run
                    portal.rows = None
                    portal.is_uncommitted = True

        return restore, sum([size for _, size in (*statements.values(), *portals.values())])

    def statement(self, name: str) -> PreparedStatement:
        """Returns the prepared statement with this name, which must exist."""
        if (statement := self.statements.get(name)) is None:
            raise sql_error("26000", f'prepared statement "{name:.80}" does not exist')
        return statement

    def portal(self, name: str) -> Portal:
        """Returns the portal with this name, which must exist."""
        if (portal := self.portals.get(name)) is None:
            raise sql_error("34000", f'portal "{name:.80}" does not exist')
        return portal

    async def retain_portal(self, name: str, portal: Portal) -> None:
        """Keeps a portal whose rows the client will fetch later."""
        self.portals.put(name, portal, portal.size)
        if (rows := portal.rows) is None:
            return
        rows.on_page = partial(self._update_portal_size, name)
        portal.write_count = self.transactions.write_count
        if rows.effects or rows.usage.read:
            self._note_unfetched(name, portal)
        rows.effects = ()  # `size` does not count them
        # A suspended FETCH must take its rows before its cursor moves on, and a SCROLL cursor must know all its pages.
        if rows.tag == "FETCH" or rows.can_scroll:
            try:
                await rows.load()
            except StoreError:
                self.portals.drop(name)
                raise

    def _note_unfetched(self, name: str, portal: Portal) -> None:
        """Makes the transaction watch over the rows that PostgreSQL would not have computed yet (unfetched.py)."""
        rows = portal.result
        sql = portal.statement.query.sql
        rows.is_materialized |= len(sql) <= MAX_REREAD_CHARACTERS and is_function_scan(sql)
        if rows.has_run_to_end:
            return
        block = self.transactions.current_block()
        drawn = [effect for effect in rows.effects if effect.kind in (EffectKind.NEXTVAL, EffectKind.SETVAL)]
        self._record_sequences([effect._replace(value=effects.UNFETCHED) for effect in drawn])
        is_open = partial(self._is_open, name, portal.created_at)
        on_end = partial(self._record_sequences, drawn)
        portal.unfetched = UnfetchedRows(rows.effects, rows.usage, portal.is_holdable, is_open, on_end)
        rows.on_fetch = portal.unfetched.on_fetch
        block.unfetched = block.unfetched or UnfetchedPortals()
        block.unfetched.forget_finished([savepoint.created_at for savepoint in block.savepoints])
        block.unfetched.by_portal[portal.created_at] = portal.unfetched

    def _record_sequences(self, drawn: list[effects.Effect]) -> None:
        for effect in drawn:
            self.runner.record_sequence(effect)

    def _is_open(self, name: str, created_at: int) -> bool:
        portal = self.portals.get(name)
        return portal is not None and portal.created_at == created_at

    def _update_portal_size(self, name: str) -> None:
        if (portal := self.portals.get(name)) is not None:
            self.portals.put(name, portal, portal.size)

    def set(self, name: str, value: str | None, is_local: bool) -> None:
        """Changes a setting or a mode of the transaction, as SET or SET LOCAL does. A `value` of None resets it."""
        self.transactions.current_block()  # opens the block, whose rollback restores the settings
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
        """Returns the value of a setting, as SHOW does. For an unknown one, it returns None if that `is_optional`."""
        if (current := self.transactions.block) is not None and current.unfetched is not None:
            current.unfetched.check_settings()
        if name == "transaction_read_only":
            return "on" if self.transactions.current_block().is_read_only else "off"
        if name == guc.ISOLATION:
            return self.transactions.isolation
        if name == "txstore.transaction":
            block = self.transactions.block
            return "" if block is None or block.txn is None else block.txn.id
        if name == "txstore.leases":
            return " ".join(self.transactions.locks.leases)
        if name == "txstore.snapshot":
            return str(await self.runner.snapshot())
        if name == "txstore.shards":
            return ",".join(self.gateway.host.shards.names)
        if name in self.settings:
            return self.settings[name]
        value = await self.runner.evaluate(_SETTING, [name])
        if value is None and not is_optional:
            raise sql_error("42704", f'unrecognized configuration parameter "{name:.80}"')
        return value


def _oids(columns: list[Column] | None) -> list[int]:
    return [types.oid_of(column) for column in columns or ()]


async def _call_functions(session: SqlSession, calls: list[FunctionCall]) -> ResultSet:
    """Returns the result of a SELECT whose columns are these calls."""
    if any(call.function == "pg_listening_channels" for call in calls):
        if len(calls) > 1:
            raise NotSupported("pg_listening_channels beside other columns")
        channels = [[channel] for channel in session.notifications.channels]
        return ResultSet("SELECT", Result([calls[0].column], channels), is_counted=True)
    values = [await _call_function(session, call.function, call.arguments) for call in calls]
    return ResultSet("SELECT", Result([call.column for call in calls], [values]), is_counted=True)


async def _call_function(session: SqlSession, function: str, arguments: list[str | None]) -> str | None:
    """Runs one function of session_functions.py, and returns its value as text, or None for NULL."""
    match function, arguments:
        case "set_config", [str(name), value, is_local]:
            session.set(name.lower(), value, is_on("is_local", is_local or "off"))
            if name.lower() == "role":
                await session.check_role()
            return await session.show(name.lower())
        case "current_setting", [str(name), *missing_ok]:
            return await session.show(name.lower(), is_optional=missing_ok in (["true"], ["t"]))
        case "txstore.fate", [str(id)]:
            return await _state_of(session, id, fence=False)
        case "txstore.fence", [str(id)]:
            session.transactions.require_writer()
            return await _state_of(session, id, fence=True)
        case "pg_cancel_backend" | "pg_terminate_backend", [pid]:
            if pid is None:
                return None
            is_sent = await session.administration.signal(pid, terminates=function == "pg_terminate_backend")
            return "t" if is_sent else "f"
        case "pg_advisory_unlock_all", []:
            await session.transactions.locks.release(is_xact=False)
            return ""
    server_values = {
        "current_user": session.settings.current_user,
        "session_user": session.user.account.role_name,
        "current_database": session.settings.context.database,
    }
    return str(session.pid) if function == "pg_backend_pid" else server_values.get(function)


async def _state_of(session: SqlSession, id: str, fence: bool) -> str:
    """Returns the state of the transaction `id`. With `fence`, it first aborts the transaction unless that has
    committed.

    Unavailable becomes OutcomeUnknown here. The client would be told "the transaction did not happen", and could take
    that for the state of `id`.
    """
    try:
        return (await session.transactions.requester.status(id[:200], fence)).state
    except Unavailable as error:
        message = "the fence was not confirmed" if fence else "the status could not be learnt; ask again"
        raise OutcomeUnknown(f"{message}: {error}", transaction=id[:200], retryable=True) from None
