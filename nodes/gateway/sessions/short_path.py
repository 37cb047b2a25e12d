"""Recognizes a known statement by the client's bytes, so that it needs neither parsing nor planning.

That saves most of the work of the *general way*, which leads through handler.py, session.py and store/runner.py.

A *known statement* is a simple one whose text this node has seen before, and whose plan is ready
(nodes/gateway/execution/known_statements.py). It comes as a Query, or as the Bind, Execute and Sync with which drivers
run a prepared statement. It gets a `StatementRun` with that plan (execution/executor.py).

That run usually goes into a portal, like any other statement. But a read that needs neither a transaction nor
PostgreSQL is first tried at once, and gets a portal only if that fails.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.execution.known_statements import KnownStatement
from nodes.gateway.sessions.base.channel import HEADER_BYTES
from nodes.gateway.sessions.portals import FormatCode, Portal, PreparedStatement, formats_for, oids_in
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.pgwire import commands, messages
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import CACHED_CHARACTERS, SqlCommand
from nodes.pgwire.conversions import DecodeParameters, ValueTypes
from nodes.pgwire.encodings import UTF8
from nodes.pgwire.messages import BIND, DESCRIBE, EXECUTE, QUERY, SYNC, MessageReader, Row, framed
from nodes.recorders.activity import TIMED_OUT, RequestKind, Tally
from nodes.sql.time_budget import length_of
from txstore.errors import StoreError, TooManyRequests
from txstore.protocol.classifier import CommandKind
from txstore.protocol.requests import FIRST_TYPE_ID, Result, Statement, TxnState
from txstore.protocol.sqlcommenter import split_comment

# A read at once fails after this time, because only a request can be cancelled, is listed as running work, and is
# known to the deadlock detector.
MAX_WAIT_MS = 500

_KINDS = (CommandKind.READ, CommandKind.WRITE)
_TEXT_FORMATS: tuple[list[int], ...] = ([], [FormatCode.TEXT])
_EXECUTE = framed(EXECUTE, bytes(5)) + framed(SYNC)  # the portal's name is "", and 0 rows means all
_DESCRIBE_AND_EXECUTE = framed(DESCRIBE, b"P\0") + _EXECUTE


class ShortPath:
    """Recognizes and answers the known statements of one session.

    From `find` to `answer` or `accept`, its attributes describe the messages of one statement.
    """

    def __init__(self, session: SqlSession) -> None:
        self._session = session
        self._known = session.gateway.known_statements
        self._length = 0  # of all these messages, in bytes
        self._sql = ""
        self._comment = ""
        self._params: Row = []
        self._formats: list[int] = []
        self._statement: PreparedStatement | None = None  # None for a Query
        self._read: KnownStatement | None = None  # if it is tried at once
        self._begun_us = 0  # of that try
        self.describes = False  # the client expects RowDescription

    def learn(self, command: SqlCommand, params: Row) -> None:
        """Offers a statement that has run in the general way to the node's known statements, if it may be one."""
        if command.kind not in _KINDS:
            return
        if command.tokens or command.may_read_catalogs or len(command.sql) > CACHED_CHARACTERS:
            return
        if self._is_open() and not command.literals and length_of(params) < CACHED_CHARACTERS:
            settings = self._session.settings
            statement = Statement(command.sql, params, as_text=True, context=settings.context, times=settings.times)
            self._known.learn(settings.plan_scope, self._session.user.account.id, statement)

    def _is_open(self) -> bool:
        """Returns whether the session may take the short path.

        Its next query must read the latest rows of all shards, at a snapshot of its own. That holds outside a block,
        and in a READ COMMITTED block that may write. The session must also use UTF-8, and its user's rights must be
        fresh.
        """
        session = self._session
        if not session.settings.reads_all_latest or session.settings.encoding is not UTF8 or session.user.needs_check:
            return False
        block = session.transactions.block
        if block is None:
            return True
        is_running = block.is_explicit and not (block.is_read_only or block.is_failed)
        return is_running and session.user.account.may_write and session.transactions.is_read_committed

    def find(self) -> StatementRun | Portal | None:
        """Returns a read or a planned portal if the next messages ask for a known statement, or else None.

        The first header must have arrived.
        """
        channel = self._session.channel
        end = 1 + channel.length_at(0)
        if not HEADER_BYTES < end <= CACHED_CHARACTERS:
            return None
        data = channel.peek(end + len(_DESCRIBE_AND_EXECUTE))
        kind = data[:1]
        if len(data) < end or kind not in (QUERY, BIND) or not self._is_open():
            return None
        fields = MessageReader(data[HEADER_BYTES:end])
        self._length = end
        try:
            return self._find_query(fields) if kind == QUERY else self._find_prepared(fields, data[end:])
        except StoreError:  # the general way reports the error
            return None

    def _find_query(self, fields: MessageReader) -> StatementRun | Portal | None:
        self._statement = None
        self.describes = True
        sql, comment = split_comment(fields.string())
        fields.end()
        return self._find(sql, comment, [], [])

    def _find_prepared(self, fields: MessageReader, following: bytes) -> StatementRun | Portal | None:
        """Takes the fields of a Bind, and the bytes `following` it, which must be [Describe,] Execute and Sync."""
        self.describes = following == _DESCRIBE_AND_EXECUTE
        if not self.describes and not following.startswith(_EXECUTE):
            return None
        self._length += len(_DESCRIBE_AND_EXECUTE if self.describes else _EXECUTE)
        bind = messages.Bind(fields)
        statement = self._statement = self._session.statement(bind.statement)
        command = statement.command
        if command is None or command.kind not in _KINDS or len(command.sql) > CACHED_CHARACTERS:
            return None
        if bind.portal or len(bind.cells) != len(statement.oids) or (params := _parameters(bind, statement)) is None:
            return None
        run = self._find(command.sql, statement.comment, params, bind.result_formats)
        self._sql = command.leading_comment + command.sql
        is_outdated = self._read is not None and statement.is_described and statement.columns != self._read.columns
        return None if is_outdated else run

    def _find(self, sql: str, comment: str, params: Row, formats: list[int]) -> StatementRun | Portal | None:
        """Looks up the text among the known statements, and returns what fits the session's transaction."""
        session = self._session
        self._read = None
        block = session.transactions.block
        if block is None and not session.portals.is_empty:  # the end of the transaction may have to drop them
            return None
        statement_us = session.user.tasks.env.clock_ms() * 1000
        now_us = statement_us if block is None else block.now_us
        session.user.check_memory_limit()
        settings = session.settings
        match = self._known.find(settings.plan_scope, sql, params, now_us, statement_us, settings.application)
        if match is None:
            return None
        known, state = match
        self._sql = sql
        self._comment = comment
        self._params = params
        self._formats = formats
        run = StatementRun(session.gateway, [], session.user.account.id, 0, known=state)
        txn = None if block is None else block.txn
        # A read runs outside the transaction if it cannot meet any row that the transaction has written.
        is_beside = known.is_read and (block is None or (txn is not None and txn.may_read_beside(state.bound)))
        if is_beside and formats in _TEXT_FORMATS and known.may_read_at_once():
            self._read = known
            return run
        statement = self._statement
        if statement is None and (parsed := commands.cached(session.user.account.id, sql)):
            statement = PreparedStatement(parsed[0], [])
        if statement is None:
            return None
        portal = self._portal(statement, run, known.is_read)
        return None if portal.planned is None else portal

    def _portal(self, statement: PreparedStatement, run: StatementRun, is_read: bool) -> Portal:
        """Returns the statement's portal, which has the `run` unless it must take the general way."""
        portal = Portal(statement, self._params, is_autocommit=self._session.transactions.block is None)
        portal.formats = self._formats
        if not portal.is_autocommit or self._may_run_alone(portal, is_read):
            portal.planned = run
        return portal

    async def portal_after(self, failed: StatementRun) -> Portal:
        """Returns the portal of a read whose first run has failed. After a StoreError, its messages are gone."""
        transactions = self._session.transactions
        assert self._read is not None, "it was tried at once"
        self._read.failures += 1
        # The session then reports the timeout without a request or a transaction that would count it.
        if transactions.block is None and transactions.interrupts.is_overdue:
            self._session.gateway.host.counts.finished(RequestKind.READ, TIMED_OUT, 0)
        statement = self._statement
        if statement is None:
            try:
                statement = PreparedStatement((await self._session.split(self._sql))[0], [])
            except StoreError:
                self._take_messages()
                raise
        return self._portal(statement, failed, is_read=True)

    def _may_run_alone(self, portal: Portal, is_read: bool) -> bool:
        """Returns whether a statement outside a block is an ordinary one-shot request."""
        session = self._session
        command = portal.statement.query
        if session.settings[guc.IDEMPOTENCY_KEY]:
            return False
        if command.kind == CommandKind.READ:
            return is_read
        return not (session.transactions.is_read_only or portal.must_send_before_commit(session.settings.encoding))

    def accept(self, portal: Portal) -> bool:
        """Takes the messages of a planned portal, and answers its Bind. Returns whether there is one."""
        self._session.mark_active(self._sql, self._comment)
        if self._statement is not None:
            self._keep(portal)
        return self._take_messages()

    def _take_messages(self) -> bool:
        session = self._session
        session.channel.skip(self._length)
        is_prepared = self._statement is not None
        self._statement = None
        if is_prepared:
            session.channel.send(messages.BIND_COMPLETE)
        else:
            session.statements.drop("")  # as in PostgreSQL, a Query destroys the unnamed prepared statement
        return is_prepared

    def _keep(self, portal: Portal) -> None:
        """Keeps the unnamed portal, which outlives its Sync within a block."""
        with suppress(TooManyRequests):
            self._session.portals.put("", portal, portal.size)

    def read(self, run: StatementRun) -> Awaitable[Result | None]:
        """Tries a read at once. `answer` must follow if it has a result, and otherwise `portal_after`."""
        session = self._session
        host = session.gateway.host
        session.mark_active(self._sql, self._comment)
        self._begun_us = host.env.clock_us()
        return run.read_at_once(host.now + 1 + min(MAX_WAIT_MS, session.settings.request_timeout_ms) // TICK_MS)

    def answer(self, run: StatementRun, result: Result) -> None:
        """Sends the answer to a read, except for ReadyForQuery."""
        known = self._read
        assert known is not None, "it was tried at once"
        known.failures = 0
        self._leave_traces(run, known)
        self._take_messages()
        description = known.description if self.describes else b""
        completion = framed(b"C", f"SELECT {len(result.rows)}\0".encode())
        self._session.channel.send(description + messages.text_rows(result.rows, UTF8) + completion)

    def _leave_traces(self, run: StatementRun, known: KnownStatement) -> None:
        """Counts the read, and leaves the session in the state in which the general way would have left it."""
        session = self._session
        gateway = session.gateway
        block = session.transactions.block
        txn = None if block is None else block.txn
        seconds = (gateway.host.env.clock_us() - self._begun_us) / 1e6
        loops = session.transactions.requester.loops
        txn_id = "" if txn is None else txn.id
        gateway.statistics.record_run(run.states, session.user.account.id, txn_id, seconds, False, loops)
        gateway.host.counts.add(Tally.READ)
        gateway.host.counts.finished(RequestKind.READ, TxnState.COMMITTED, seconds)
        if block is None or txn is None:
            session.timeouts.stop()
            return
        block.has_queried = True
        txn.note_query(self._sql, run.states[0], self._begun_us)
        if self._statement is not None:
            portal = Portal(self._statement, [])
            portal.rows = ResultSet("SELECT", Result(known.columns), is_counted=True)
            self._keep(portal)


def _parameters(bind: messages.Bind, statement: PreparedStatement) -> Row | None:
    """Returns the parameters of a Bind as texts, or None if the type of a binary value would have to be looked up."""
    formats = formats_for(bind.parameter_formats, len(bind.cells))
    if FormatCode.BINARY not in formats:
        return [None if cell is None else UTF8.decode(cell) for cell in bind.cells]
    oids = oids_in(formats, statement.oids)
    if 0 in oids or max(oids) >= FIRST_TYPE_ID:
        return None
    return DecodeParameters(ValueTypes(oids, UTF8, {}), bind.cells, 0).run()
