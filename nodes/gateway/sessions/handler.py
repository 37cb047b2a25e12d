"""Answers the messages of a session, in the simple and the extended protocol.

In the simple protocol, one Query has a text with any number of statements. In the extended protocol, the client sends
Parse, Bind, Describe and Execute for one statement at a time, and ends a series of these, a *pipeline*, with Sync.
Unless BEGIN has opened a block, a Query or a pipeline is one *implicit* transaction, which commits at its end.

Two look-aheads save rounds in the store, and are safe because a client must send Sync or Flush before it may wait for
an answer. An Execute that Sync follows can be a one-shot request, which runs and commits in one go. A Describe that
Execute follows gets the columns of the result.

The source is the chapter "Message Flow" of PostgreSQL's manual.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.sessions.base.channel import HEADER_BYTES, Channel
from nodes.gateway.sessions.portals import FormatCode, Portal, PreparedStatement, formats_for, oids_in
from nodes.gateway.sessions.session import SHOWN_CHARACTERS, SqlSession
from nodes.gateway.sessions.short_path import ShortPath
from nodes.gateway.sessions.statements import cursors, utility
from nodes.gateway.sessions.store.result_sets import BATCH_ROWS, CELL_BYTES, ResultSet, size_of
from nodes.pgwire import messages
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.conversions import CELL_WORK, DecodeParameters, EncodeRows, ValueTypes
from nodes.pgwire.errors import FatalError, error_fields, not_in_block, sql_error
from nodes.pgwire.messages import BIND, CLOSE, DESCRIBE, EXECUTE, FLUSH, PARSE, QUERY, SYNC, TERMINATE, MessageReader
from txstore.errors import NotSupported, ResultsLost, StoreError, TxnOutcome
from txstore.protocol.classifier import CommandKind
from txstore.protocol.requests import Column
from txstore.protocol.sqlcommenter import split_comment

MAX_BATCH_STATEMENTS = 1_000  # of one query that are sent to the store as one request

# These messages do not start a statement's timeouts. The last three are CopyData, CopyDone and CopyFail, which may
# still arrive after a COPY has failed.
_PASSIVE_MESSAGES = (FLUSH, CLOSE, b"d", b"c", b"f")
_PIPELINED = (PARSE, BIND, DESCRIBE, EXECUTE, CLOSE)  # a retry can run these again
UNMETERED_BYTES = 50_000  # a user at the limit can still send a query of this size, such as DEALLOCATE
# These are the three forms of ReadyForQuery.
_IDLE = messages.framed(b"Z", b"I")
_IN_BLOCK = messages.framed(b"Z", b"T")
_FAILED = messages.framed(b"Z", b"E")
PARAMETERS_PER_TURN = 1_000  # after decoding this many, a session lets others run
_UNKNOWN = 705  # the oid of the type of a string literal
_GENERIC_PLAN = re.compile(r"\s*+explain\s*+\([^()]{0,200}generic_plan", re.I)


class ProtocolHandler:
    """The main loop of one session: it reads the client's messages from the channel, and answers them in order."""

    def __init__(self, channel: Channel, session: SqlSession) -> None:
        self._channel = channel
        self._session = session
        self._short_path = ShortPath(session)
        self._is_skipping = False  # after an error in the extended protocol, until Sync
        self._has_executed = False  # a Query or an Execute has come since the last ReadyForQuery
        self._undescribed: Portal | None = None  # its Describe waits for the Execute that follows

    async def run(self) -> None:
        """Serves the client until it sends Terminate. Raises ClientDisconnected or FatalError."""
        await self._ready()
        while True:
            self._session.release_message()
            if not self._channel.has(HEADER_BYTES):
                await self._channel.fill(HEADER_BYTES)
            # The short path is tried once for each statement, and never in the middle of a pipeline.
            run = None if self._has_executed or self._is_skipping else self._short_path.find()
            if run is None:
                if not await self._process_message():
                    return
                continue
            self._begin_statement()
            if isinstance(run, Portal):
                await self._guarded(self._answer_planned(run))
                if run.is_autocommit:
                    await self._guarded(self._session.end_block(commits=True))
            elif (result := await self._short_path.read(run)) is not None:
                self._short_path.answer(run, result)
            else:
                await self._guarded(self._go_on_after(run))
                await self._guarded(self._end_implicit_block())
            await self._ready()

    async def _go_on_after(self, failed: StatementRun) -> None:
        await self._answer_planned(await self._short_path.portal_after(failed))

    def _answer_planned(self, portal: Portal) -> Awaitable[None]:
        """Answers all messages of a statement that the short path has planned."""
        is_prepared = self._short_path.accept(portal)
        if portal.is_autocommit:  # after a schema change, it may turn out to need an implicit block
            return self._session.retries.run(partial(self._run_planned, portal, is_prepared))
        return self._run_planned(portal, is_prepared)

    async def _run_planned(self, portal: Portal, is_prepared: bool) -> None:
        portal.rows = rows = await self._session.execute(portal)
        if is_prepared and self._short_path.describes:
            self._send_columns(rows.columns, portal.formats)
        count = await self._send_rows(rows, portal.formats if is_prepared else None)
        if portal.is_autocommit and self._session.transactions.block is not None:
            await self._end_implicit_block()
        self._complete(rows, count)

    def _begin_statement(self) -> None:
        """Starts the timeouts of a statement, and forgets an old request to cancel."""
        self._session.notifications.set_idle(False)
        self._session.transactions.interrupts.clear_pending()
        self._session.begin_statement()

    async def _process_message(self) -> bool:
        """Reads and answers one message. Returns whether the session goes on."""
        kind, body = await self._session.message()
        if kind == TERMINATE:
            return False
        if kind not in _PASSIVE_MESSAGES:
            self._begin_statement()
        if kind not in _HANDLERS:
            raise FatalError(f"invalid frontend message type {kind[0]}")
        if not self._is_skipping or kind == SYNC:
            has_succeeded = await self._guarded(self._handle(kind, body))
            self._is_skipping = not has_succeeded and kind not in (QUERY, SYNC)
            if kind in (QUERY, SYNC):
                if (block := self._session.transactions.block) is None or not block.is_explicit:
                    await self._guarded(self._session.end_block(commits=True))
                await self._ready()
            if self._is_skipping:
                await self._channel.flush()
        return True

    async def _handle(self, kind: bytes, body: bytes) -> None:
        # The user's rights are not checked at other messages, such as Sync, because a failed check must not follow a
        # statement that has committed.
        if self._session.user.needs_check and kind in (QUERY, PARSE, BIND, EXECUTE):
            await self._session.user.check()
        await _HANDLERS[kind](self, MessageReader(body, encoding=self._session.settings.encoding))

    async def _guarded(self, work: Awaitable[object]) -> bool:
        """Awaits the work, and returns whether it has succeeded. An error is sent to the client, and fails the
        transaction.
        """
        try:
            await work
            return True
        except StoreError as error:
            self._session.count_error(error)
            fields = error_fields(error)
            if error.info.outcome == TxnOutcome.DID_NOT_HAPPEN and self._session.runner.has_used_key:
                # The error came after the commit, so it must not say that nothing has happened.
                fields = error_fields(ResultsLost(f"the statement is committed, but its rows cannot be sent: {error}"))
            elif error.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
                # A session that must end sends its fatal error instead.
                self._channel.check_termination()
            self._channel.send(messages.error_response(fields, encoding=self._session.settings.encoding))
        self._undescribed = None
        self._session.user_types.clear()
        await self._session.transactions.fail()
        return False

    async def _end_implicit_block(self) -> None:
        block = self._session.transactions.block
        if block is None or not block.is_explicit:
            await self._session.end_block(commits=True)

    async def _ready(self) -> None:
        """Sends ParameterStatus for each changed setting and then ReadyForQuery, and flushes."""
        settings = self._session.settings
        for name, value in settings.unreported_changes():
            self._channel.send(messages.framed(b"S", messages.strings(name, value, encoding=settings.encoding)))
        block = self._session.transactions.block
        self._session.notifications.set_idle(block is None)
        self._session.mark_idle()
        self._has_executed = False
        if block is None:
            self._channel.send(_IDLE)
        else:
            self._channel.send(_FAILED if block.is_failed else _IN_BLOCK)
        await self._channel.flush()
        self._session.on_answered()

    def _begins_transaction(self) -> bool:
        """Returns whether this Query or Execute is the first of its transaction. Call it once for each.

        Only the first can run again after a conflict.
        """
        is_first = not self._has_executed and self._session.transactions.block is None
        self._has_executed = True
        return is_first

    # -- the simple protocol

    async def _on_query(self, fields: MessageReader) -> None:
        text, comment = split_comment(fields.string())
        parsed = await self._session.split(text)
        fields.end()
        self._session.statements.drop("")  # as in PostgreSQL, a Query destroys the unnamed prepared statement
        if not parsed:
            self._channel.send(messages.EMPTY_QUERY)
        with self._session.user.reserving(_metered_size(parsed)):
            if self._begins_transaction() and (len(parsed) == 1 or all(map(_is_undone_by_rollback, parsed))):
                await self._session.retries.run(partial(self._run_all, parsed, comment))
            else:
                await self._run_all(parsed, comment)
        if len(parsed) == 1:
            self._short_path.learn(parsed[0], [])

    async def _run_all(self, parsed: tuple[SqlCommand, ...], comment: str) -> None:
        """Runs the commands of a Query and sends their results. The last ones go as one request if `_can_batch` allows
        it.
        """
        session = self._session
        tail_start = _start_of_tail(parsed)
        for index, command in enumerate(parsed):
            session.mark_active(_shown(command), comment)
            if index:
                session.begin_statement()
            if index == tail_start and self._can_batch(parsed[index:]):
                session.check_not_failed(command)
                for rows in await session.runner.run_batch(parsed[index:]):
                    self._complete(rows, await self._send_rows(rows))
                return
            if len(parsed) > 1 and (command.tag == "VACUUM" or command.is_concurrent):
                session.check_not_failed(command)
                raise not_in_block(f"{command.tag} CONCURRENTLY" if command.is_concurrent else command.tag)
            if len(parsed) > 1 and command.manages_roles:
                raise utility.not_alone(command.tag)
            if command.placeholders:
                if _GENERIC_PLAN.match(command.sql):
                    raise NotSupported("EXPLAIN (GENERIC_PLAN) without values: put values in place of the parameters")
                raise sql_error("42P02", f"there is no parameter {command.placeholders[0].text}")
            is_last = index == len(parsed) - 1
            portal = Portal(PreparedStatement(command, []), [])
            portal.is_autocommit = is_last and not portal.must_send_before_commit(session.settings.encoding)
            rows = await utility.execute(session, portal)
            row_count = await self._send_rows(rows)
            if not is_last:
                await session.retries.yield_control()
            elif session.transactions.block is not None:  # its commit may still fail, so CommandComplete waits for it
                await self._end_implicit_block()
            self._complete(rows, row_count)

    def _can_batch(self, parsed: tuple[SqlCommand, ...]) -> bool:
        """Returns whether these last statements of a query can be one one-shot request.

        They must be the whole transaction, and all be writes. A read would take locks in such a request, and DDL gains
        nothing from it. So these take part only with an idempotency key, which an interactive transaction cannot use.
        """
        kinds = {command.kind for command in parsed}
        if len(parsed) == 1 or self._session.transactions.has_begun or len(parsed) > MAX_BATCH_STATEMENTS:
            return False
        if any(command.tag == "DO" for command in parsed):  # a DO block may change the schema
            return False
        has_key = self._session.settings[guc.IDEMPOTENCY_KEY] != ""
        if kinds == {CommandKind.DDL}:
            return has_key and not any(command.is_concurrent for command in parsed)
        is_suited = kinds == {CommandKind.WRITE} or (has_key and CommandKind.WRITE in kinds)
        can_encode_all = self._session.settings.encoding.is_unicode
        return is_suited and (can_encode_all or not any(command.returns_rows for command in parsed))

    async def _send_rows(self, rows: ResultSet, codes: list[int] | None = None, max_rows: int = 0) -> int:
        """Sends up to `max_rows` rows, or all if that is 0, and returns their number.

        `codes` are the result formats of the extended protocol, in which the client asks for the columns itself. None
        stands for the simple protocol, in which RowDescription comes first.
        """
        columns = rows.columns
        if columns is None:
            return 0
        session = self._session
        formats = formats_for(codes or [], len(columns))
        binary_types: ValueTypes | None = None
        if FormatCode.BINARY in formats:
            binary_types = await session.result_types(columns, formats)
            EncodeRows(binary_types, [], 0).run()  # refuses a type without a binary format
        if codes is None:
            self._send_columns(columns, [])
        count = 0
        while not rows.is_exhausted and not 0 < max_rows <= count:
            batch = await rows.next_batch(max_rows - count if max_rows else BATCH_ROWS)
            if binary_types is None:
                data = messages.text_rows(batch, session.settings.encoding)
            else:
                with session.user.holding(rows.size):
                    data = await session.convert(EncodeRows(binary_types, batch, size_of(batch, CELL_WORK)))
            await session.send_part(rows, data)
            count += len(batch)
        if not 0 < max_rows <= count:
            rows.pass_last_row()
        rows.release()
        return count

    def _send_columns(self, columns: Sequence[Column] | None, codes: list[int]) -> None:
        formats = formats_for(codes, len(columns)) if columns else []
        self._channel.send(messages.row_description(columns, formats, self._session.settings.encoding))

    def _complete(self, rows: ResultSet, count: int) -> None:
        """Sends CommandComplete after `count` rows, or PortalSuspended if rows are left."""
        tag = f"{rows.tag} {count}" if rows.is_counted else rows.tag
        self._channel.send(
            messages.framed(b"C", messages.strings(tag)) if rows.is_complete else messages.PORTAL_SUSPENDED
        )

    # -- the extended protocol

    async def _on_parse(self, fields: MessageReader) -> None:
        session = self._session
        name = fields.string()
        if not name:
            session.statements.drop(name)
        text, comment = split_comment(fields.string())
        parsed = await self._session.split(text)
        oids = fields.numbers("I")
        fields.end()
        if len(parsed) > 1:
            raise sql_error("42601", "cannot insert multiple commands into a prepared statement")
        if name and session.statements.get(name) is not None:
            raise sql_error("42P05", f'prepared statement "{name:.80}" already exists')
        statement = PreparedStatement(None, [0 if oid == _UNKNOWN else oid for oid in oids])
        statement.comment = comment
        for command in parsed:  # there is one, unless the text is empty
            session.check_not_failed(command)
            with session.user.reserving(_metered_size(parsed)):
                casts = await session.user_types.casts(oids, command.kind == CommandKind.DDL)
                statement.command = command.with_casts(casts)
                statement.oids += [0] * (command.count - len(oids))
                if (
                    command.kind in (CommandKind.READ, CommandKind.WRITE)
                    and await session.retries.source.next_type() == SYNC
                ):
                    # A Parse before Sync must report the statement's errors itself. A copy is described, because the
                    # client is not told the columns, and so the statement must not count as `is_described`.
                    await utility.describe(session, PreparedStatement(statement.command, statement.oids))
        session.statements.put(name, statement, statement.size)
        self._channel.send(messages.PARSE_COMPLETE)

    async def _on_bind(self, fields: MessageReader) -> None:
        session = self._session
        bind = messages.Bind(fields)
        name = bind.portal
        cells = bind.cells
        statement = session.statement(bind.statement)
        portal = Portal(statement, [])
        portal.formats = bind.result_formats
        if len(cells) != len(statement.oids):
            message = f"bind message supplies {len(cells)} parameters, but the statement requires {len(statement.oids)}"
            raise sql_error("08P01", message)
        if name and session.portals.get(name) is not None:
            raise sql_error("42P03", f'portal "{name:.80}" already exists')
        formats = formats_for(bind.parameter_formats, len(cells))
        if FormatCode.BINARY in formats:
            # A binary value can be read only once its type is known.
            if 0 in oids_in(formats, statement.oids):
                await utility.describe(session, statement)
            value_types = await session.value_types(oids_in(formats, statement.oids))
            portal.params = await session.convert(DecodeParameters(value_types, cells, fields.at))
        elif len(cells) <= PARAMETERS_PER_TURN:
            portal.params = self._as_texts(cells)
        else:
            # The values count against the user's memory, because other sessions run between the parts.
            with session.user.reserving(fields.at + CELL_BYTES * len(cells)):
                for first in range(0, len(cells), PARAMETERS_PER_TURN):
                    await session.user.tasks.take_turn()
                    portal.params += self._as_texts(cells[first : first + PARAMETERS_PER_TURN])
        session.portals.put(name, portal, portal.size)
        self._channel.send(messages.BIND_COMPLETE)

    def _as_texts(self, cells: list[bytes | None]) -> messages.Row:
        return [None if cell is None else self._session.settings.encoding.decode(cell) for cell in cells]

    async def _on_describe(self, fields: MessageReader) -> None:
        """Describes a statement (S) or a portal (P).

        If Execute comes next, the portal is described after it has run.
        """
        session = self._session
        kind = fields.take(1)
        name = fields.string()
        fields.end()
        if kind == b"S":
            await utility.describe(session, statement := session.statement(name))
            self._channel.send(messages.parameter_description(statement.oids))
            self._send_columns(statement.columns, [])
        elif kind != b"P":
            raise sql_error("08P01", f"invalid DESCRIBE message subtype {kind[0]}")
        elif _may_look_ahead(portal := session.portal(name)) and await session.retries.source.next_type() == EXECUTE:
            self._undescribed = portal
        else:
            await self._describe(portal)

    async def _describe(self, portal: Portal) -> None:
        if portal.rows is None:
            await utility.describe(self._session, portal.statement)
        self._send_columns(portal.statement.columns if portal.rows is None else portal.rows.columns, portal.formats)

    async def _on_execute(self, fields: MessageReader) -> None:
        """Runs a portal, or goes on with a suspended one. The first Execute of a transaction also runs its retries."""
        name = fields.string()
        max_rows = max(0, fields.integer())
        fields.end()
        portal = self._session.portal(name)
        undescribed = self._undescribed
        self._undescribed = None
        if undescribed is not None and undescribed is not portal:
            await self._describe(undescribed)
        if (command := portal.statement.command) is None:
            self._channel.send(messages.EMPTY_QUERY)
            return
        self._session.mark_active(_shown(command), portal.statement.comment)
        self._session.check_not_failed(command)
        retries = self._session.retries
        execute = partial(self._execute, name, portal, portal.rows is None, undescribed is portal, max_rows)
        is_repeatable = (_is_undone_by_rollback(command) or command.tag == "DEALLOCATE") and not portal.is_holdable
        if not self._begins_transaction():
            # If this is part of an earlier Execute's attempt, it may make that attempt the last one.
            if not is_repeatable:
                retries.disable()
            await execute()
            if not portal.result.is_exhausted:  # as in `_run_pipeline`
                retries.disable()
        elif is_repeatable and not await self._channel.is_sync_next():
            # More messages may follow in this transaction, and a retry must run them too.
            restore, size = self._session.checkpoint()
            await retries.run(partial(self._run_pipeline, restore, execute, portal), size)
        else:
            await retries.run(execute)

    async def _run_pipeline(
        self, restore: Callable[[], None], execute: Callable[[], Awaitable[None]], first: Portal
    ) -> None:
        """Makes one attempt at an Execute and the messages that follow it, for as long as they could run again.

        `restore` brings back the statements and portals from before the first attempt. `execute` runs the portal
        `first`.
        """
        session = self._session
        retries = self._session.retries
        restore()
        self._undescribed = None
        await execute()
        # A suspended portal ends the retries, because the checkpoint would keep its rows in memory after its Close.
        if not first.result.is_exhausted:
            retries.disable()
        # The messages that earlier attempts have recorded come first, and then new ones from the channel.
        while retries.source is not self._channel or (
            retries.can_retry and await self._channel.next_type() in _PIPELINED
        ):
            kind, body = await session.message()
            self._begin_statement()
            await self._handle(kind, body)
        if retries.can_retry:
            await self._commit_before_sync()

    async def _execute(self, name: str, portal: Portal, is_first: bool, describes: bool, max_rows: int) -> None:
        """Sends up to `max_rows` rows of a portal, or all if that is 0. At its first Execute (`is_first`), its
        statement runs.

        If it `describes`, it also answers the Describe that has waited for this Execute.
        """
        try:
            if is_first:
                await self._start(portal, portal.statement.query, max_rows)
            else:
                await cursors.check_not_stale(self._session, portal)
            if describes:
                await self._describe(portal)
            count = await self._send_rows(portal.result, portal.formats, max_rows)
            if is_first and not portal.result.is_complete:
                await self._session.retain_portal(name, portal)
            self._complete(portal.result, count)
            await self._commit_before_sync()
        except StoreError:
            self._session.portals.drop(name)
            raise

    async def _commit_before_sync(self) -> None:
        """Commits an implicit transaction if Sync comes next.

        This happens within the attempt of `AutoRetry.run`, so that a conflict at the commit leads to a retry. When the
        Sync itself is handled, the retries are over.
        """
        block = self._session.transactions.block
        is_implicit = block is not None and block.txn is not None and not block.is_explicit
        if is_implicit and await self._session.retries.source.is_sync_next():
            await self._end_implicit_block()

    async def _start(self, portal: Portal, command: SqlCommand, max_rows: int) -> None:
        """Runs a portal's statement, in autocommit if Sync comes next."""
        may_fail = portal.must_send_before_commit(self._session.settings.encoding, max_rows)
        portal.is_autocommit = (
            _may_look_ahead(portal) and not may_fail and await self._session.retries.source.is_sync_next()
        )
        portal.rows = await utility.execute(self._session, portal)
        self._short_path.learn(command, portal.params)

    async def _on_close(self, fields: MessageReader) -> None:
        kind = fields.take(1)
        name = fields.string()
        fields.end()
        if kind not in (b"S", b"P"):
            raise sql_error("08P01", f"invalid CLOSE message subtype {kind[0]}")
        (self._session.statements if kind == b"S" else self._session.portals).drop(name)
        self._channel.send(messages.CLOSE_COMPLETE)

    async def _on_flush(self, _: MessageReader) -> None:
        await self._channel.flush()

    async def _ignore(self, _: MessageReader) -> None:
        """Handles Sync, and the rest of a COPY that has failed."""


_HANDLERS: dict[bytes, Callable[[ProtocolHandler, MessageReader], Awaitable[None]]] = {
    QUERY: ProtocolHandler._on_query,
    PARSE: ProtocolHandler._on_parse,
    BIND: ProtocolHandler._on_bind,
    DESCRIBE: ProtocolHandler._on_describe,
    EXECUTE: ProtocolHandler._on_execute,
    CLOSE: ProtocolHandler._on_close,
    FLUSH: ProtocolHandler._on_flush,
    **dict.fromkeys((SYNC, b"d", b"c", b"f"), ProtocolHandler._ignore),
}


def _start_of_tail(parsed: tuple[SqlCommand, ...]) -> int:
    """Returns the index of the first of the last commands that might be sent as one request, or their number if none
    can.

    These are all statements for the store, and either all or none of them are DDL. In `SET …; CREATE …; INSERT …;
    UPDATE …`, the tail starts at the INSERT.
    """
    start = len(parsed)
    while (
        start
        and not parsed[start - 1].tokens
        and (parsed[start - 1].kind == CommandKind.DDL) == (parsed[-1].kind == CommandKind.DDL)
    ):
        start -= 1
    return start


def _is_undone_by_rollback(command: SqlCommand) -> bool:
    """Returns whether a rollback takes back all that the command does, so that a retry may run it again."""
    if command.kind == CommandKind.UTILITY:
        return command.tag in ("SET", "RESET", "SHOW", "NOTIFY")
    return not command.is_concurrent and not command.has_lasting_call


def _may_look_ahead(portal: Portal) -> bool:
    """Returns whether the session may wait for the next message before it answers for this portal.

    A client need not send another message before it waits for COPY to begin.
    """
    command = portal.statement.command
    return command is not None and command.tag != "COPY"


def _shown(command: SqlCommand) -> str:
    """Returns the text that the list of connections shows for a command. One about roles may have a password, so it
    shows only its tag. A malformed one may have been meant as such. `SqlSession.state` cuts off any other password.
    """
    if command.is_malformed:
        return "<malformed statement>"
    if command.kind == CommandKind.UTILITY and command.manages_roles:
        return command.tag
    return command.leading_comment + command.sql[:SHOWN_CHARACTERS]


def _metered_size(parsed: tuple[SqlCommand, ...]) -> int:
    """Returns the bytes that the commands count against their user's memory, which is 0 for a small query."""
    size = sum([command.size for command in parsed])
    return size if size > UNMETERED_BYTES else 0
