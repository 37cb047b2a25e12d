"""Previews and carries out the undo of one transaction.

    read its changes ── preview ── BEGIN ── record ── judge all rows ── write ── COMMIT

A preview judges the rows without locks. The undo judges them again under locks, before its first write.

*Invariant*: a transaction is undone at most once, because the undo inserts its commit timestamp into a system table in
the same transaction. That table is in the backups, so the record lasts as long as the undo's rows do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

import msgspec

from monitoring.server.backups import configured
from monitoring.server.backups.archive import Archive, time_text
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.models import Via
from monitoring.server.operations import audit
from monitoring.server.undo import worksheet as worksheets
from monitoring.server.undo.history import ChangeReader, Show, Table, commit_timestamp, refusal
from monitoring.server.undo.replacements import ReplacementFinder
from monitoring.server.undo.report import OLD_CHANGES, OTHER_DATABASES, Report, describe_table
from txstore.client import Cluster, Transaction
from txstore.errors import UNDEFINED_TABLE, Forbidden, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import MAX_TIMEOUT_MS, Request, Result, Statement, StatementContext
from txstore.protocol.undo import JUDGE_UNDO, UNDO_ROWS, ChangedRows, Findings
from txstore.protocol.versions import DefinitionVersion
from txstore.protocol.visibility import EVERYTHING
from txstore.wording import counted

DEFAULT_LIMIT = 10
KEEP_ALIVE_S = 5.0  # a node ends a transaction that is idle for `interactive_idle_ms`
MAX_TIMESTAMP_DIGITS = 18

_CREATE = """CREATE TABLE IF NOT EXISTS txstore_system_undone
    (commit_ts BIGINT PRIMARY KEY, undone_in TEXT NOT NULL, undone_by TEXT NOT NULL)"""
_FIND = "SELECT undone_in, undone_by FROM txstore_system_undone WHERE commit_ts = $1"
_RECORD = "INSERT INTO txstore_system_undone VALUES ($1, $2, $3)"


class Undone(NamedTuple):
    """The outcome of an undo: the id of its own transaction, and how many rows it has reversed and skipped."""

    id: str
    rows: int
    skipped: int

    def __str__(self) -> str:
        skipped = f" and skipped {self.skipped:,}" if self.skipped else ""
        return f"undid {counted(self.rows, 'row')}{skipped}, in the transaction {self.id}"


def parse_transaction(text: str) -> str:
    """Returns the usual spelling of a transaction's id or a commit timestamp. Raises ValueError for other texts."""
    if text.isascii() and text.isdecimal() and len(text) <= MAX_TIMESTAMP_DIGITS and int(text) > 1:
        return str(int(text))
    return ids.to_text(ids.from_text(text))


def configured_archive() -> Archive | None:
    return configured.open_for_reading(place) if (place := configured.location()) else None


@contextmanager
def open_undo(
    cluster: Cluster,
    archive: Archive | None,
    transaction: str,
    show: Show = lambda step, rows: None,
    limit: int = DEFAULT_LIMIT,
) -> Iterator[Undo]:
    """Yields the undo of a transaction, which `parse_transaction` has accepted. It then deletes its temporary file."""
    with worksheets.temporary_worksheet() as worksheet:
        yield Undo(cluster, archive, transaction, worksheet, show, limit)


class Undo:
    """The undo of one transaction. Its methods raise a StoreError, whose outcome says whether anything has changed.

    `report` describes the last judgement of the rows, with up to `limit` rows and conflicts of each table. `show` gets
    the progress. `confirmed_skips` is the number of conflicts that the operator has seen and agreed to skip, or None if
    nobody was asked. Skipped rows can never be undone, so more conflicts than that stop the undo. The
    transaction may have changed only databases that `visibility` shows. `namespaces` are those of the databases
    that the report or an error tells of. `assumes_updates` is as in `ReplacementFinder`.
    """

    def __init__(
        self,
        cluster: Cluster,
        archive: Archive | None,
        transaction: str,
        worksheet: worksheets.Worksheet,
        show: Show,
        limit: int,
    ) -> None:
        self.report: Report | None = None
        self.show = show
        self.confirmed_skips: int | None = None
        self.visibility = EVERYTHING
        self.namespaces: list[str] = []
        self.assumes_updates = False
        self._cluster = cluster
        self._archive = archive
        self._transaction = transaction
        self._worksheet = worksheet
        self._limit = limit
        self._ts = 0
        self._warning = ""
        self._catalog: dict[int, DefinitionVersion] = {}
        self._tables: list[Table] = []
        self._earlier: dict[int, DefinitionVersion] = {}  # all tables from before the commit
        self._is_archived = False

    def preview(self) -> Report:
        """Returns what an undo would do at present. It takes no locks, and changes nothing."""
        self._read()
        timeout_ms = round(TIMEOUT_S * 1000)
        return self._judge(lambda statements: self._cluster.submit(Request(statements, timeout_ms)).results)

    def apply(self, skips_conflicts: bool, by: str) -> Undone:
        """Undoes the transaction for the operator `by`. A conflict stops that, unless it `skips_conflicts`."""
        self._read()
        self._cluster.execute(_CREATE, timeout=TIMEOUT_S)
        # Only the nodes' `txn_timeout_ms` limits its time.
        return self._cluster.run(self._reverse, skips_conflicts, by, timeout=MAX_TIMEOUT_MS / 1000)

    def apply_and_log(self, skips_conflicts: bool, by: str, via: Via) -> Undone:
        """Works like `apply`, and writes the attempt and its outcome to the log of operations."""
        what = f"undo {self._transaction}{' --skip-conflicts' if skips_conflicts else ''}"
        if self.assumes_updates:
            what += " --assume-updates"
        return audit.logged(what, by, via, lambda: self.apply(skips_conflicts, by), str)

    def _read(self) -> None:
        """Fills the worksheet, unless that is done."""
        if self._tables:
            return
        self._ts = commit_timestamp(self._cluster, self._archive, self._transaction)
        try:
            _refuse_repeat(self._cluster.execute(_FIND, [self._ts], timeout=TIMEOUT_S))
        except StoreError as error:
            if error.info.sqlstate != UNDEFINED_TABLE:  # nothing was ever undone
                raise
        reader = ChangeReader(self._cluster, self._ts, self._worksheet, self.show)
        try:
            tables = reader.read(self._archive)
        finally:  # a refusal names tables too
            if not self.visibility.shows_namespaces(reader.namespaces):
                raise Forbidden("the transaction has changed a database to which you may not connect")
            self.namespaces = sorted(reader.namespaces)
        if self.assumes_updates:
            self._worksheet.assume_updates()
        self._tables = tables
        self._earlier = reader.tables
        self._is_archived = reader.is_archived
        self._catalog = reader.present
        self._warning = OTHER_DATABASES if reader.spans_other_databases else ""

    def _reverse(self, txn: Transaction, skips_conflicts: bool, by: str) -> Undone:
        """Does all the work of the undoing transaction. It runs again if that loses a conflict or its node."""
        self.report = None
        _refuse_repeat(txn.execute(f"{_FIND} FOR UPDATE", [self._ts]))  # a second operator waits here
        txn.execute(_RECORD, [self._ts, txn.id, by])
        keep_alive = _KeepAlive(txn)
        with self._worksheet.calling(keep_alive):
            report = self._judge(txn.submit, keep_alive)
            if not report.undoable:
                raise refusal("all rows of the transaction conflict with later changes")
            if report.conflicts and not skips_conflicts:
                conflicts = counted(report.conflicts, "row")
                raise refusal(f"{conflicts} would conflict with later changes: resolve the conflicts, or skip them")
            if self.confirmed_skips is not None and report.conflicts > self.confirmed_skips:
                conflicts = counted(report.conflicts, "row")
                reason = f"{conflicts} would conflict by now, but you agreed to skip {self.confirmed_skips:,}"
                raise refusal(f"{reason}: look at them, and confirm again")
            for query in (worksheets.FIRST_WRITES, worksheets.LAST_WRITES):
                for _, statement in self._statements("undoing", UNDO_ROWS, query):
                    txn.submit([statement])
        self.show("committing", report.undoable)
        return Undone(txn.id, report.undoable, report.conflicts)

    def _judge(
        self, submit: Callable[[list[Statement]], list[Result]], on_busy: Callable[[], None] = lambda: None
    ) -> Report:
        """Has the nodes judge all rows, and finds the conflicts. It calls `on_busy` while it reads later changes."""

        def show(step: str, rows: int) -> None:
            on_busy()
            self.show(step, rows)

        worksheet = self._worksheet
        worksheet.forget_findings()
        for row_ids, statement in self._statements("looking for conflicts", JUDGE_UNDO, worksheets.ALL):
            (result,) = submit([statement])
            answer = [msgspec.msgpack.decode(encoded, type=Findings) for (encoded,) in result.rows]
            worksheet.add_findings(row_ids, answer)
        # In a transaction, the rows and their parents are locked by now, so no later commit can replace them.
        archive = self._archive if self._is_archived else None
        finder = ReplacementFinder(
            self._cluster, archive, self._ts, self._earlier, worksheet, show, self.assumes_updates
        )
        finder.mark(self._tables)
        worksheet.find_conflicts()
        tables = [describe_table(worksheet, table, self._catalog, self._limit) for table in self._tables]
        self.report = Report(time_text(self._ts), tables, self._warning)
        if finder.has_doubts and self.report.conflicts:
            self.report.warning = f"{self._warning} {OLD_CHANGES}".lstrip()
        return self.report

    def _statements(self, step: str, command: str, query: str) -> Iterator[tuple[list[int], Statement]]:
        """Yields a statement for each batch of the changes that the worksheet's `query` finds, with their ids."""
        count = 0
        for old_id, definition, database, columns in self._tables:
            table = definition.object
            positions = [column.position for column in columns.values()]
            context = StatementContext(database=database)
            deletions = 0
            for batch in self._worksheet.batches(query, old_id):
                self.show(step, count)
                rows = list(batch.values())
                changed = msgspec.msgpack.encode(ChangedRows(table.id, positions, rows, table.id != old_id, deletions))
                yield list(batch), Statement(command + table.local_name, [changed], context=context, is_restore=True)
                count += len(batch)
                deletions += sum(change.after is None for change in rows)


def _refuse_repeat(records: Result) -> None:
    for undone_in, undone_by in records.rows:
        raise refusal(f"{undone_by} has already undone it, in the transaction {undone_in}")


class _KeepAlive:
    """A function that keeps a transaction from being idle, if it is called often."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn
        self._due_at = time.monotonic() + KEEP_ALIVE_S

    def __call__(self) -> None:
        if time.monotonic() >= self._due_at:
            with suppress(StoreError):  # the transaction's next call raises it again
                self._txn.execute(_FIND, [0])
            self._due_at = time.monotonic() + KEEP_ALIVE_S
