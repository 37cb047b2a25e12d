"""Connects a worker process to the embedded PostgreSQL, and turns its errors into ours.

Two sessions that fill the same row into one table would block each other. So each connection has a database of its own,
which outlives it and serves the next one. A worker reserves a database by locking its *slot*, which is a file of the
same name in the server's socket directory. That file is empty unless the database may have rolled-back rows, so this
mark survives a worker that is killed.

PostgreSQL's notices carry more than messages for the client: the trees of statements, and the reports of our functions
in setup/. The connection passes them on to the sandbox, or collects them.

A request is either a script (`run`) or a pipeline of prepared statements (`fetch`, and prepared.py).
"""

from __future__ import annotations

import fcntl
import io
import itertools
import os
import re
import select
import signal
import time
from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import IO

import psutil
import psycopg
from psycopg import pq
from psycopg.pq import DiagnosticField, ExecStatus

from nodes.core.limits import MAX_BYTES, overflow
from nodes.postgres.client import sandbox
from nodes.postgres.client.builds import explained, refuse_missing_locale
from nodes.postgres.client.prepared import Command, PreparedStatements
from nodes.postgres.client.routine_plans import RoutinePlans
from nodes.postgres.client.temp_files import CACHE_DATABASE, CACHE_DATABASE_ID, CACHE_DATABASE_IDS, space
from nodes.sql.schema import Locale
from nodes.sql.values.engine_literals import literal
from txstore.errors import (
    IS_STATEMENT_TIMEOUT,
    BadRequest,
    ConstraintViolation,
    DiskFull,
    LockNotAvailable,
    NotSupported,
    StoreError,
    TooLarge,
    Unavailable,
    truncate_message,
)

CONNECT_S = 60.0  # how long a new connection waits for the server
FULL_DISK_CONNECT_S = 3.0  # the same on a disk that is almost full, where the server may never come
RETRY_S = 0.01  # the pause between its attempts
SUPERUSER = "txstore_superuser"
CODE_LOGIN = "txstore_login"  # has no privileges of its own (setup/30-roles.sql)
MAX_CLAIMS = 200  # attempts to take over a database; each waits for 50 ms
CHUNK_ROWS = 100  # libpq delivers a result in chunks of this many rows
MAX_WARNINGS = 100
DROP_TIMEOUT_MS = 2_000
SPACE_CHECK_S = 0.25  # how often a running statement looks at the disk space
FIRST_USER_ID = sandbox.FIRST_USER_ID
MEMORY_CHECK_S = 0.05  # how often `is_bloated` looks at most
MAX_DATABASES = 48  # beyond this many, unused ones are dropped; an empty one takes 8 MB of disk
MAX_BACKEND_BYTES = 200 << 20  # see `is_bloated`
COLLATIONS_DATABASE = "collations"  # see catalog/collations.py

C_LOCALE = Locale()

Result = pq.abc.PGresult
CopyData = bytes | Iterator[bytes]
Cells = list[list[bytes | None]]  # rows of values in PostgreSQL's text form; None is NULL

# These are our errors by the class of a SQLSTATE. Any other class gives a BadRequest.
_CLASSES: dict[str, type[StoreError]] = {
    "0A": NotSupported, "23": ConstraintViolation, "44": ConstraintViolation, "53": TooLarge, "54": TooLarge,
}  # fmt: skip
# setup/ denies the functions that the store does not have. Those for files are denied as in PostgreSQL.
FILE_FUNCTIONS = "pg_(?:read_|ls_|stat_file)|lo_..port"
_DENIED = re.compile(rf"permission denied for function (?!{FILE_FUNCTIONS})(\w+)")
_SYSTEM = re.compile(r"permission denied for (table pg_(?!authid)\w+|schema pg_catalog)")
_CROSS_DATABASE = re.compile(r'cross-database references are not implemented: "?(.*?)"?')
_NOT_GRANTED = ("01006", "01007")  # the warnings privilege_not_revoked and privilege_not_granted
_SLOT = re.compile(r"[a-z]+\d+_[0-9a-f]{16}")  # the slots with a suffix (`suffix_of` in catalog/databases.py)

_DATABASE_ID = "SELECT oid FROM txstore_real_pg_database WHERE datname = txstore_real_current_database()"
_TAKE_ROLE = b"""CALL txstore_lend_role('txstore'); SET ROLE txstore; CALL txstore_lend_role(NULL);
    CALL txstore_allow_authorization(true); SET SESSION AUTHORIZATION txstore;
    CALL txstore_allow_authorization(false)"""

# These map our names to the fields of PostgreSQL's messages. An error has the `_RAISED` ones only if it comes from a
# user's routine.
_DETAILS = {
    "more": DiagnosticField.MESSAGE_DETAIL,
    "hint": DiagnosticField.MESSAGE_HINT,
    "table": DiagnosticField.TABLE_NAME,
    "column": DiagnosticField.COLUMN_NAME,
    "constraint": DiagnosticField.CONSTRAINT_NAME,
}
_RAISED = {
    "schema": DiagnosticField.SCHEMA_NAME,
    "type": DiagnosticField.DATATYPE_NAME,
    "where": DiagnosticField.CONTEXT,
}
_NOTICE = {"severity": DiagnosticField.SEVERITY, "sqlstate": DiagnosticField.SQLSTATE,
    "message": DiagnosticField.MESSAGE_PRIMARY, **_DETAILS, **_RAISED}  # fmt: skip


_process = lru_cache(maxsize=1)(psutil.Process)  # creating one costs more than reading its memory


class PostgresLost(Unavailable):
    """The connection has ended. Nothing that ran on it had any effect, so the work can be repeated."""


class PostgresConnection:
    """A session in one database of the embedded PostgreSQL.

    The constructor connects to the server whose socket is in `socket_dir`, and waits for it if it is starting. If
    `database` is given, it waits until that one is free. Otherwise it takes any free one. Each database of the store
    has its own `suffix` for these names, and its `locale`.

    The constructor and all methods raise PostgresLost if the server is gone. A statement that fails raises a StoreError
    with PostgreSQL's message, and one that the sandbox refuses raises NotSupported and closes the connection.
    """

    def __init__(self, socket_dir: Path, database: str = "", suffix: str = "", locale: Locale = C_LOCALE) -> None:
        self.trees: list[str] = []  # holds the last tree that PostgreSQL printed outside of any function
        self.sandbox = sandbox.Sandbox()
        self.is_watched = False  # see `watch`
        self.on_reconnected: Callable[[], None] = lambda: None  # `pid` has changed
        self._refusal = ""  # the feature that the sandbox has refused
        self.effects: list[bytes] = []  # the encoded reports for session/effects.py
        self.clock_readings: list[int] = []  # see setup/61-clock.sql
        self.missing_extensions: list[str] = []  # see builds.py
        self.routines: Container[str] = ()  # the names of the users' own routines
        self.store_database = ""  # the name by which the users know this database
        self.warnings: list[dict[str, str]] = []  # each tells that a GRANT or a REVOKE has not done all that it says
        begun = time.monotonic()
        while True:
            try:
                self._slot, connection = _open(socket_dir, database, suffix, locale)
                self._adopt(connection)
                break
            except OSError as error:
                refuse_missing_locale(str(error))
                waited_s = time.monotonic() - begun
                if waited_s > FULL_DISK_CONNECT_S and space.is_disk_low():
                    raise _disk_full(str(error).strip()) from error
                if waited_s > CONNECT_S:
                    message = f"this node's private PostgreSQL does not start, see its log ({error}); nothing happened"
                    raise PostgresLost(message) from error
                select.select([], [], [], RETRY_S)  # time.sleep fails under libfaketime
        self.database = database
        self.row_count = 0  # of the last `stream`
        self._check_at = 0.0  # when the disk space is checked next
        self._measure_at = 0.0  # when `is_bloated` looks next
        self._database_id = 0  # the next query may already need it for `_check_space`
        self._database_id = int(self.rows(_DATABASE_ID)[0][0])

    def _adopt(self, connection: pq.abc.PGconn) -> None:
        self._connection = connection
        connection.notice_handler = self._on_notice
        self.pid = connection.backend_pid
        self.prepared = PreparedStatements()
        # These describe the running pipeline. In `_unread`, None stands for preparing or closing a statement.
        self._unread: deque[Command | None] = deque()
        self._unconfirmed: list[Command] = []  # it prepares these, unless it fails
        self._syncs = 0  # its synchronization points that have not been read
        self._must_succeed = False  # the session ends if it fails
        self._owes_rollback = False
        self.is_at_savepoint = False  # see `roll_back_to`
        self.routine_plans = RoutinePlans()
        self._readable = select.poll()
        self._readable.register(connection.socket, select.POLLIN)

    def _log_in_for_code(self) -> None:
        """Replaces the session with one of CODE_LOGIN in the same database, whose slot it must hold."""
        path = Path(self._slot.name)
        self._connection.finish()
        connection = _connect(path.parent, CODE_LOGIN, path.name)
        with suppress(psycopg.OperationalError):  # the claim fails then too
            connection.exec_(_TAKE_ROLE)
        if not any(_claim(connection) for _ in range(MAX_CLAIMS)):
            connection.finish()
            raise _lost()
        self._adopt(connection)
        if int(self.rows(_DATABASE_ID)[0][0]) != self._database_id:  # the server has started again
            self.close()
            raise _lost()

    def close(self) -> None:
        """Stops a running statement, and leaves the database to `shrink_abandoned` or to the next connection."""
        # These cycles would keep `trees` until a full garbage collection.
        self._connection.notice_handler = None
        self.on_reconnected = lambda: None
        self._connection.finish()
        self._slot.close()

    def release(self) -> None:
        """Lets other workers take the database. Whoever does so ends this session first (`txstore_claim`)."""
        self.settle()
        self._slot.close()

    def reacquire(self) -> None:
        """Undoes `release`, or else closes the connection. If it stays open, nobody has used the database meanwhile."""
        if self._slot.closed and self.is_open:
            path = Path(self._slot.name)
            try:
                self._slot, _ = _slot(path.parent, path.name, fcntl.LOCK_NB)
                path.touch()  # see `_drop_unused`
                self.run("")
            except OSError, PostgresLost:
                self.close()

    @contextmanager
    def reopened(self) -> Iterator[None]:
        """Lets the catalogs be read once more after `close`. No code may run meanwhile."""
        path = Path(self._slot.name)
        self.is_watched = False
        self._refusal = ""
        try:
            self._slot, _ = _slot(path.parent, path.name, fcntl.LOCK_NB)
        except OSError as error:  # another worker has taken it
            raise _lost() from error
        try:
            self._log_in_for_code()
            yield
        finally:
            self.close()

    def _on_notice(self, notice: Result) -> None:
        """Handles a notice, and remembers the first refusal."""
        if not self._refusal:
            # libpq ignores an exception, such as MemoryError, so a report counts as refused until it was examined.
            self._refusal = "code whose statements are too large to be examined"
            self._refusal = self._examine(notice)

    def _examine(self, notice: Result) -> str:
        """Passes a notice to whoever needs it. Returns the feature that the sandbox refuses, or ""."""
        # This is an effect on the session (setup/60-session.sql), unless a user's code has forged it.
        if notice.error_field(DiagnosticField.SQLSTATE) == b"TX001":
            if sandbox.is_raised_by("txstore_report", _field(notice, DiagnosticField.CONTEXT)):
                self.effects.append(notice.error_field(DiagnosticField.MESSAGE_PRIMARY) or b"")
            return ""
        if notice.error_field(DiagnosticField.SQLSTATE) == b"TX007":
            if sandbox.is_raised_by("txstore_read_clock", _field(notice, DiagnosticField.CONTEXT)):
                self.clock_readings.append(int(_field(notice, DiagnosticField.MESSAGE_PRIMARY)))
            return ""
        # This is any other message that is not a tree.
        if notice.error_field(DiagnosticField.SOURCE_FUNCTION) != b"elog_node_display":
            fields = {name: text for name, code in _NOTICE.items() if (text := _field(notice, code))}
            if fields["sqlstate"] in _NOT_GRANTED and "where" not in fields and len(self.warnings) < MAX_WARNINGS:
                self.warnings.append(fields)
            stack = fields.get("where", "")
            if fields["sqlstate"] == sandbox.REFUSAL and sandbox.is_raised_by("txstore_refuse", stack):
                return self.sandbox.on_refusal(truncate_message(fields.get("message", "")), stack)
            self.sandbox.on_message(fields)
            return ""
        # This is a tree that one of the settings `debug_print_*` has asked for.
        tree = (notice.error_field(DiagnosticField.MESSAGE_DETAIL) or b"").decode("latin1")
        title = _field(notice, DiagnosticField.MESSAGE_PRIMARY)
        stack = _field(notice, DiagnosticField.CONTEXT)
        if not stack:
            self.trees[:] = [tree]
        elif title == sandbox.PARSED:
            self.routine_plans.note(stack)
        return self.sandbox.on_tree(title, tree.replace("\n", " "), stack) if self.is_watched else ""

    def watch(self) -> None:
        """Turns the sandbox on, and logs in so that code cannot change its role. Call it outside a transaction, before
        any code of users can run.
        """
        if not self.is_watched:
            if self.database != CACHE_DATABASE:  # no code runs there
                self.run("")  # waits for an earlier `send`
                self._log_in_for_code()
                self.on_reconnected()
            self.run(sandbox.WATCH_SQL)
            self.is_watched = True

    def _check_sandbox(self) -> None:
        """Ends the session and raises NotSupported if the sandbox has refused something."""
        if self._refusal:
            if self.is_open:  # the code may have switched off the check for a closed connection
                with suppress(OSError):
                    os.kill(self.pid, signal.SIGTERM)
            self.close()
            raise NotSupported(self._refusal)

    def commit(self, script: str, copies: Sequence[CopyData] = ()) -> None:
        """Runs our own statements in a transaction, and commits it. They may call a user's function, so the COMMIT is
        sent only after the sandbox has seen all reports.
        """
        try:
            self.run(f"BEGIN; {script}", copies)
        finally:
            if self.is_open:
                self.run("COMMIT")  # after an error, this rolls back

    def run(self, script: str, copies: Sequence[CopyData] = ()) -> list[Result]:
        """Runs our own statements. Each COPY FROM STDIN among them gets the next of `copies` as its data. Returns the
        results that have columns.
        """
        self._begin(self._connection.send_query, script.encode())
        return [result for result in self._results(iter(copies)) if result.status == ExecStatus.TUPLES_OK]

    def rows(self, query: str) -> list[list[str]]:
        """Runs our own query, and returns the `texts` of its rows. A SELECT leaves a transaction at its savepoint."""
        if not (self.is_at_savepoint and query.startswith("SELECT ")):
            return texts(self.run(query)[-1])
        self.resume()
        try:
            result = self.run(query)[-1]
        finally:
            self._owes_rollback = True
        self.is_at_savepoint = True
        return texts(result)

    def send(self, script: str) -> None:
        """Sends statements that run no code of users, without waiting. The next call skips their results."""
        self._begin(self._connection.send_query, script.encode())

    def send_each(self, statements: Sequence[Command]) -> None:
        """Works like `send`, but no two of the statements share an implicit transaction, as VACUUM requires."""
        self._begin(self._send_pipeline, [[statement] for statement in statements])
        self._unread.clear()

    def roll_back(self) -> None:
        """Has the transaction rolled back before the next request, or by `settle`, so that no answer waits for that."""
        self._start(lambda: None)
        self.routine_plans.end_transaction()
        self._owes_rollback = True

    def roll_back_to(self, savepoint: str) -> None:
        """Rolls back to a savepoint, without waiting. The rest is as after `roll_back`, unless `resume` comes first."""
        self._start(self._send_rollback, savepoint)
        self.routine_plans.end_transaction()
        self._owes_rollback = self.is_at_savepoint = True

    def resume(self) -> None:
        """Lets the transaction that `is_at_savepoint` go on."""
        assert self.is_at_savepoint, "another request has ended the transaction"
        self._owes_rollback = self.is_at_savepoint = False

    def settle(self) -> None:
        """Sends the rollback that is due, without waiting. If that fails, the next request finds the session lost."""
        if self._owes_rollback and self.is_open:
            self._owes_rollback = self.is_at_savepoint = False
            try:
                self._start(self._send_rollback, "")
            except PostgresLost:
                self.close()

    def _send_rollback(self, savepoint: str) -> None:
        rollback = Command(f"ROLLBACK TO {savepoint}" if savepoint else "ROLLBACK")
        self._send_required([rollback, *self.routine_plans.after_rollback(is_to_savepoint=bool(savepoint))])

    def _send_required(self, commands: Sequence[Command]) -> None:
        self._send_pipeline([commands])
        self._must_succeed = True

    def fetch(self, commands: Sequence[Command]) -> list[Result]:
        """Runs our own commands in one round trip, and returns the results that have columns. If they are the next
        ones that were sent ahead, it only reads their results.
        """
        if list(itertools.islice(filter(None, self._unread), len(commands))) != list(commands):
            self.send_ahead(commands)
        results = []
        for command in commands:
            self._advance_to(command)
            results += [result for result in self._results() if result.status == ExecStatus.TUPLES_OK]
        return results

    def send_ahead(self, commands: Sequence[Command]) -> None:
        """Starts the commands without waiting. `fetch` and `receive` then read their results in order. Any other
        request skips the remaining results, and an error skips the remaining commands.
        """
        self._begin(self._send_pipeline, [commands])

    def _send_pipeline(self, groups: Sequence[Sequence[Command]]) -> None:
        """Sends each group of commands, followed by a synchronization point."""
        connection = self._connection
        connection.enter_pipeline_mode()
        try:
            while self.prepared.dropped:
                connection.send_close_prepared(self.prepared.dropped.pop())
                self._unread.append(None)
            for group in groups:
                for command in group:
                    self._send_command(command)
                connection.pipeline_sync()
                self._syncs += 1
        except BaseException:  # the next request would wait for the end of this pipeline for ever
            self.close()
            raise

    def _send_command(self, command: Command) -> None:
        connection = self._connection
        values = _encoded(command.params)
        if command.is_described:
            connection.send_prepare(b"", command.sql.encode())
            self._unread.append(None)
            connection.send_describe_prepared(b"")
        elif command.scope is None:
            connection.send_query_params(command.sql.encode(), values)
        else:
            if (name := self.prepared.name_of(command)) is None:
                name = self.prepared.add(command)
                connection.send_prepare(name, command.sql.encode())
                self._unconfirmed.append(command)
                self._unread.append(None)
            connection.send_query_prepared(name, values)
        if command.flushes:
            connection.send_flush_request()
        self._unread.append(command)

    def _advance_to(self, command: Command) -> None:
        """Reads what comes before the results of this command, which must be the next one of the pipeline."""
        while (unread := self._unread.popleft()) is None:
            list(self._results())
        assert unread == command, "the results of a pipeline are read in order"

    def _give_up_pipeline(self) -> None:
        """Notes that a command has failed, so that PostgreSQL skips the later ones."""
        self._unread.clear()
        self.prepared.drop(self._unconfirmed)

    def _skip_results(self) -> None:
        """Waits until the last request has ended, and discards its remaining results."""
        connection = self._connection
        while (result := connection.get_result()) is not None or (self._syncs and self.is_open):
            if result is not None and result.status == ExecStatus.PIPELINE_SYNC:
                self._syncs -= 1
            elif result is not None and result.status == ExecStatus.FATAL_ERROR:
                if self._must_succeed:
                    self.close()
                    raise _lost()
                self._give_up_pipeline()
        connection.exit_pipeline_mode()
        self._must_succeed = False
        self._unread.clear()
        self._unconfirmed.clear()

    def describe(self, sql: str, before: Sequence[Command] = ()) -> Result:
        """Has PostgreSQL analyse a client's statement, and returns the types of its parameters and its columns. Our own
        commands `before` it share its round trip.
        """
        command = Command(sql, is_described=True)
        self.send_ahead([*before, command])
        self.fetch(before)
        self._advance_to(command)
        return list(self._results())[-1]

    def execute(self, sql: str, params: Sequence[str | None] = (), max_bytes: int = 0) -> tuple[Cells, int]:
        """Runs a client's statement, and returns its rows and its row count. Raises TooLarge, and closes the
        connection, if the rows exceed a nonzero `max_bytes`.
        """
        rows: Cells = []
        size = 0
        for chunk in self.stream(sql, params):
            rows += chunk
            size += sum(map(size_of, chunk))
            if 0 < max_bytes < size:
                self.close()
                raise result_too_large()
        return rows, self.row_count

    def stream(self, sql: str, params: Sequence[str | None], chunk_rows: int = CHUNK_ROWS) -> Iterator[Cells]:
        """Runs a client's statement, and yields its rows in chunks. A caller that stops early must `close`."""
        self._begin(self._connection.send_query_params, sql.encode(), _encoded(params))
        return self._chunks(chunk_rows)

    def receive(self, command: Command, chunk_rows: int = CHUNK_ROWS) -> Iterator[Cells]:
        """Works like `stream` for a client's statement that is the next command that was sent ahead."""
        self._advance_to(command)
        return self._chunks(chunk_rows)

    def _chunks(self, chunk_rows: int) -> Iterator[Cells]:
        self._connection.set_chunked_rows_mode(chunk_rows)
        count = 0
        try:
            for result in self._results():
                count += result.ntuples
                self.row_count = max(result.command_tuples or 0, count)
                yield cells(result)
        except MemoryError:
            self.close()
            raise overflow(str(result_too_large())) from None

    @property
    def is_open(self) -> bool:
        return _is_open(self._connection)

    @property
    def is_bloated(self) -> bool:
        """Returns whether the server's process keeps much memory. Some of its caches never shrink, such as that of
        time zones, so one user could leave nothing for the next. It cannot grow by much within MEMORY_CHECK_S."""
        if (now := time.monotonic()) < self._measure_at:
            return False
        self._measure_at = now + MEMORY_CHECK_S
        try:
            return bool(_process(self.pid).memory_info().data > MAX_BACKEND_BYTES)
        except OSError, psutil.Error:
            return False

    def _begin(self, send: object, *arguments: object) -> None:
        """Works like `_start` for any request but a rollback. It may have to forget plans first (routine_plans.py)."""
        if self.routine_plans.must_forget:
            self._start(self._send_forgetting)
        self._start(send, *arguments)

    def _send_forgetting(self) -> None:
        is_idle = self._connection.transaction_status == pq.TransactionStatus.IDLE
        self._send_required(self.routine_plans.forget_kept(is_in_transaction=not is_idle))

    def _start(self, send: object, *arguments: object) -> None:
        """Discards the results of an earlier `send`, and calls this function of libpq to start a request."""
        self.settle()
        self._check_sandbox()
        try:
            self._skip_results()
            self._check_at = time.monotonic() + SPACE_CHECK_S
            send(*arguments)  # type: ignore[operator]
        except psycopg.OperationalError as error:
            raise _lost() from error

    def _results(self, copies: Iterator[CopyData] | None = None) -> Iterator[Result]:
        """Yields the results of the running request, and feeds its COPYs. Raises its first error after all results are
        read.
        """
        failure = None
        try:
            while (result := self._next_result()) is not None:
                if result.status == ExecStatus.COPY_IN and copies is not None:
                    self._copy(next(copies))
                elif result.status == ExecStatus.FATAL_ERROR:
                    if not result.error_field(DiagnosticField.SQLSTATE) and b"memory" in result.error_message:
                        raise MemoryError  # libpq itself has none left
                    failure = failure or result
                else:
                    yield result
        except psycopg.OperationalError as error:
            raise _lost() from error
        if failure is not None:
            self._give_up_pipeline()
            if not self.is_open:
                raise _lost()
            raise explained(_error_of(failure, self.routines, self.store_database), self.missing_extensions)

    def _next_result(self) -> Result | None:
        """Waits for the next result, and checks the sandbox and the disk space meanwhile. Returns None after the last
        one.
        """
        while self._connection.is_busy():
            self._check_sandbox()
            self._readable.poll(SPACE_CHECK_S * 1000)
            self._check_space()
            try:
                self._connection.consume_input()
            except psycopg.OperationalError as error:
                if "memory" in str(error):
                    raise MemoryError from error
                raise
        self._check_sandbox()
        return self._connection.get_result()

    def _copy(self, data: CopyData) -> None:
        try:
            for part in [data] if isinstance(data, bytes) else data:
                self._connection.put_copy_data(part)
                self._check_space()
        except BaseException:
            self.close()
            raise
        self._connection.put_copy_end()

    def _check_space(self) -> None:
        if time.monotonic() > self._check_at:
            try:
                space.check_backend(self._database_id, self.pid)
            except TooLarge:
                self.close()
                raise
            self._check_at = time.monotonic() + SPACE_CHECK_S


def _encoded(params: Sequence[str | None]) -> list[bytes | None]:
    return [None if value is None else value.encode() for value in params]


def size_of(row: list[bytes | None]) -> int:
    """Estimates the bytes of a row in a result: the texts of its values, and some overhead for each value and for the
    row.
    """
    return sum(map(len, filter(None, row))) + 8 * len(row) + 4


def result_too_large() -> TooLarge:
    return TooLarge(f"a result has at most {MAX_BYTES} bytes at once: read it in pages, or ask for less")


def cells(result: Result) -> Cells:
    get = result.get_value
    columns = range(result.nfields)
    return [[get(row, column) for column in columns] for row in range(result.ntuples)]


def texts(result: Result) -> list[list[str]]:
    """Returns the rows of our own query. NULL becomes ""."""
    return [[(cell or b"").decode() for cell in row] for row in cells(result)]


def _disk_full(reason: str) -> DiskFull:
    message = f"the disk for this node's temporary files is full ({reason}); nothing happened"
    return DiskFull(message, detail={"hint": "Free some space, or connect again, to another node."})


def _lost() -> PostgresLost:
    return PostgresLost("this node's private PostgreSQL has ended during the statement; nothing happened")


def _field(result: Result, name: DiagnosticField) -> str:
    return (result.error_field(name) or b"").decode(errors="replace")


def missing_function(name: str) -> NotSupported:
    """Returns the error for a built-in function of PostgreSQL that the store does not offer."""
    if name == "txstore_real_set_config":  # the view's rule calls it
        return NotSupported(f"UPDATE of pg_settings, which needs the function {name}: use SET or set_config")
    if name == "pg_export_snapshot":  # the general advice would not help, because pg_dump has written the statement
        return NotSupported(f"the function {name} is not supported: run pg_dump without --jobs")
    return NotSupported(
        f"the function {name} is not supported: remove it from this statement, or from the view, CHECK or default"
        " that calls it (ALTER TABLE … ALTER … DROP DEFAULT); see docs/reference/sql.md"
    )


def _error_of(result: Result, routines: Container[str] = (), store_database: str = "") -> StoreError:
    """Returns our error for one of PostgreSQL. Where it comes from a restriction of the embedded server, the error
    names the unsupported feature instead. `routines` are the names of the users' own, and `store_database` is
    that of the current database.
    """
    field = partial(_field, result)
    sqlstate = field(DiagnosticField.SQLSTATE)
    message = field(DiagnosticField.MESSAGE_PRIMARY)
    detail: dict[str, object] = {name: truncate_message(field(code)) for name, code in _DETAILS.items() if field(code)}
    if position := field(DiagnosticField.STATEMENT_POSITION):
        detail["position"] = int(position)
    if sandbox.user_frames(field(DiagnosticField.CONTEXT)):
        detail |= {name: truncate_message(field(code)) for name, code in _RAISED.items() if field(code)}
        detail["where"] = truncate_message(sandbox.as_written(field(DiagnosticField.CONTEXT)))
    if sqlstate == "55P03" and sandbox.is_raised_by_store(field(DiagnosticField.CONTEXT)):
        return LockNotAvailable(message)
    # Nothing cancels a statement of the embedded server but its own timeout.
    if sqlstate == "57014" and field(DiagnosticField.SOURCE_FUNCTION) == "ProcessInterrupts":
        detail[IS_STATEMENT_TIMEOUT] = True
    # The server itself is well if a statement has timed out, or if a user's RAISE has chosen such a code.
    if sqlstate == "57014" or (sqlstate[:1] == "5" and field(DiagnosticField.SOURCE_FUNCTION) == "exec_stmt_raise"):
        return BadRequest(message, sqlstate=sqlstate, detail=detail)
    if message in ("permission denied for language c", "permission denied for language internal"):
        return NotSupported("a function in another language than SQL or PL/pgSQL")
    if (crossing := _CROSS_DATABASE.fullmatch(message)) and crossing[1].startswith(f"{store_database}."):
        return NotSupported(f"the current database in front of a name in code or in a value ({crossing[1]}): omit it")
    if message == "invalid transaction termination":
        return NotSupported("COMMIT or ROLLBACK in a procedure or a DO block: end the transaction in the client")
    if sqlstate == "42501" and (denied := _DENIED.fullmatch(message)) and denied[1] not in routines:
        return missing_function(denied[1])
    if sqlstate == "42501" and (denied := _SYSTEM.fullmatch(message)):
        cause = "has no statistics" if denied[1].startswith("table pg_statistic") else "is read-only"
        return NotSupported(f"this use of the system's {denied[1]}: the catalog {cause}")
    if message.startswith("permission denied to create temporary tables"):
        return NotSupported("a temporary object at this place: create it by a statement of its own, in an SQL session")
    if message == "must be superuser to create a base type":
        return NotSupported("a base type of your own: use a domain, an enum or a composite type")
    if sqlstate == "53100":
        return _disk_full(message)
    # These are a shutdown, a system error, and an error of libpq itself.
    if sqlstate[:2] in ("57", "58", ""):
        return PostgresLost(f"this node's private PostgreSQL failed ({message}); nothing happened")
    return _CLASSES.get(sqlstate[:2], BadRequest)(message, sqlstate=sqlstate, detail=detail)


def _open(socket_dir: Path, dbname: str, suffix: str, locale: Locale) -> tuple[IO[str], pq.abc.PGconn]:
    """Returns a slot and a connection to its database, which it creates if necessary. An empty `dbname` takes any free
    one. Raises OSError while the server is not there.
    """
    # All workers share these two databases, so they get a dummy slot.
    if dbname == COLLATIONS_DATABASE:
        return io.StringIO(), _open_collations(socket_dir)
    if dbname == CACHE_DATABASE:
        return io.StringIO(), _open_cache(socket_dir, suffix, locale)
    candidates = [_slot(socket_dir, dbname + suffix)] if dbname else _free_slots(socket_dir, suffix)
    for slot, database in candidates:
        connection = _connect(socket_dir, "txstore", database)
        if b"does not exist" in connection.error_message:
            _create(socket_dir, database, locale)
            connection = _connect(socket_dir, "txstore", database)
        claimed = _claim(connection)
        if claimed:
            slot.truncate(1)  # marks the database as used
            return slot, connection
        reason = connection.error_message.decode(errors="replace")
        connection.finish()
        slot.close()
        if claimed is None:
            raise ConnectionError(reason)
    raise ConnectionError(f"an earlier session still uses the database {dbname}")


def _open_cache(socket_dir: Path, suffix: str, locale: Locale) -> pq.abc.PGconn:
    """Connects to the database of execution/table_cache.py, which all workers share. Its `lock_timeout` is short,
    because dropping a table there must not wait for a long SELECT.
    """
    options = "options='-c lock_timeout=200 -c default_statistics_target=100 -c random_page_cost=1.5'"
    connection = _connect(socket_dir, "txstore", CACHE_DATABASE + suffix, options)
    if b"does not exist" in connection.error_message:
        # temp_files.py tells the files of a cache from others by this id. A suffix is "_" and a hash.
        id = CACHE_DATABASE_ID + int(suffix[1:] or "0", 16) % CACHE_DATABASE_IDS
        _create(socket_dir, CACHE_DATABASE + suffix, locale, f"OWNER txstore OID {id}")
        connection = _connect(socket_dir, "txstore", CACHE_DATABASE + suffix, options)
    if not _is_open(connection):
        raise ConnectionError(connection.error_message.decode(errors="replace"))
    return connection


def _open_collations(socket_dir: Path) -> pq.abc.PGconn:
    connection = _connect(socket_dir, "txstore", COLLATIONS_DATABASE)
    if b"does not exist" in connection.error_message:
        _create(socket_dir, COLLATIONS_DATABASE, C_LOCALE)
    if not _is_open(connection):
        raise ConnectionError(connection.error_message.decode(errors="replace"))  # the caller tries again
    return connection


def shrink_abandoned(socket_dir: Path) -> None:
    """Frees the disk space in databases that workers have left, because one may have been killed while it was writing.
    A database that cannot be reached yet keeps its mark for the next call."""
    for path in socket_dir.glob("worker*"):
        with suppress(OSError, psycopg.OperationalError), path.open("a") as slot:
            if os.fstat(slot.fileno()).st_size:
                fcntl.flock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if _shrink(socket_dir, path.name):
                    slot.truncate(0)


def _shrink(socket_dir: Path, database: str) -> bool:
    """Frees the space in one abandoned database, and returns whether nothing remains to be done."""
    connection = _connect(socket_dir, "txstore", database, "connect_timeout=2")
    try:
        if not _claim(connection):
            return b"does not exist" in connection.error_message  # a restart of the server has removed it
        return connection.exec_(b"CALL txstore_shrink(NULL)").status == ExecStatus.COMMAND_OK
    finally:
        connection.finish()


def _claim(connection: pq.abc.PGconn) -> bool | None:
    """Takes over the connection's database, and returns True. Returns False while an earlier session uses the database,
    and None if the server does not answer.
    """
    with suppress(psycopg.OperationalError):
        if _is_open(connection) and (rows := cells(connection.exec_(b"CALL txstore_claim(NULL)"))):
            return rows == [[b"t"]]
    return None


def _is_open(connection: pq.abc.PGconn) -> bool:
    return connection.status == pq.ConnStatus.OK


def _connect(socket_dir: Path, user: str, database: str, more: str = "") -> pq.abc.PGconn:
    settings = "client_encoding=UTF8 options='' port=5432 sslmode=disable gssencmode=disable"  # whatever PG* says
    return pq.PGconn.connect(f"host='{socket_dir}' user={user} dbname={database} {settings} {more}".encode())


def _slot(socket_dir: Path, database: str, flags: int = 0) -> tuple[IO[str], str]:
    """Locks a database's slot, and returns that file and the database's name. With LOCK_NB among the `flags`, it raises
    BlockingIOError instead of waiting.
    """
    slot = (socket_dir / database).open("a")
    try:
        fcntl.flock(slot, fcntl.LOCK_EX | flags)
        if not os.fstat(slot.fileno()).st_nlink:
            raise BlockingIOError(f"the database {database} has just been dropped")
    except OSError:
        slot.close()
        raise
    return slot, database


def _free_slots(socket_dir: Path, suffix: str) -> Iterator[tuple[IO[str], str]]:
    """Yields the workers' slots that nobody holds, locked, without end."""
    for number in itertools.count():
        with suppress(BlockingIOError):
            yield _slot(socket_dir, f"worker{number}{suffix}", fcntl.LOCK_NB)


def _create(socket_dir: Path, database: str, locale: Locale, options: str = "") -> None:
    """Tries to create a database as a copy of the template. The copy gets its name last, together with its locale,
    because the worker may be killed in between.
    """
    columns = ", ".join(
        [f"{name} = {literal(value)}" for name, value in {**locale.columns, "datname": database}.items()]
    )
    with _in_template(socket_dir) as connection:
        _drop_unused(socket_dir, connection)
        connection.exec_(b"DROP DATABASE IF EXISTS unfinished")
        connection.exec_(f"CREATE DATABASE unfinished {options} STRATEGY file_copy".encode())
        connection.exec_(f"UPDATE txstore_real_pg_database SET {columns} WHERE datname = 'unfinished'".encode())


def drop_database(socket_dir: Path, database: str) -> bool:
    """Tries to drop a database, and returns whether it is gone. It gives up after DROP_TIMEOUT_MS, because PostgreSQL
    waits for all its processes, of which one may be stuck.
    """
    status = None
    with _in_template(socket_dir) as connection:
        connection.exec_(f"SET statement_timeout = {DROP_TIMEOUT_MS}".encode())
        status = connection.exec_(f"DROP DATABASE IF EXISTS {database} (FORCE)".encode()).status
    return status == ExecStatus.COMMAND_OK


def _drop_unused(socket_dir: Path, connection: pq.abc.PGconn) -> None:
    """Drops the free databases that were opened longest ago, down to MAX_DATABASES. It counts and drops only those
    whose names have a suffix, so the store's default database keeps its own.
    """
    slots = [path for path in socket_dir.iterdir() if _SLOT.fullmatch(path.name)]
    excess = len(slots) - MAX_DATABASES
    for path in sorted(slots, key=lambda slot: slot.stat().st_mtime):
        if excess <= 0:
            return
        with suppress(BlockingIOError), _slot(socket_dir, path.name, fcntl.LOCK_NB)[0]:
            dropped = connection.exec_(f"DROP DATABASE IF EXISTS {path.name} (FORCE)".encode())
            if dropped.status == ExecStatus.COMMAND_OK:
                path.unlink()
            excess -= 1


@contextmanager
def _in_template(socket_dir: Path) -> Iterator[pq.abc.PGconn]:
    """Yields a superuser's connection to the template, and suppresses the error if it breaks. A file lock admits one
    worker at a time, because nobody else may be connected to the template while it is copied.
    """
    with (socket_dir / "template").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        connection = _connect(socket_dir, SUPERUSER, "template1")
        try:
            with suppress(psycopg.OperationalError):
                yield connection
        finally:
            connection.finish()
