"""`manage.py undo` shows what a transaction has changed, and reverses that (docs/how-to/backups.md)."""

import getpass
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server import store
from monitoring.server.backups.terminal import one_line
from monitoring.server.management import bulk
from monitoring.server.management.questions import UNCHANGED, confirm
from monitoring.server.models import Via
from monitoring.server.undo.report import Report
from monitoring.server.undo.reversal import DEFAULT_LIMIT, Undo, configured_archive, open_undo, parse_transaction
from txstore.errors import StoreError, TxnOutcome
from txstore.server.management.bulk import progress_bar
from txstore.wording import counted

REPEAT = "Run the command again: it says whether the undo has happened, and never applies it twice."


class Command(BaseCommand):
    """Previews an undo, asks for confirmation, and applies it."""

    help = "Reverse the changes of one transaction, and keep all later work."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("transaction", type=_transaction, help="its id or its commit timestamp")
        mode = parser.add_mutually_exclusive_group()
        mode.add_argument("--yes", action="store_true", help="do not ask")
        mode.add_argument("--dry-run", action="store_true", help="only show the changes and the conflicts")
        parser.add_argument("--skip-conflicts", action="store_true", help="leave those rows, and undo the others")
        parser.add_argument(
            "--assume-updates",
            action="store_true",
            help="trust that no transaction from before txstore 0.6.0 has deleted a row and inserted its key again",
        )
        parser.add_argument(
            "--limit",
            type=bulk.positive,
            default=DEFAULT_LIMIT,
            help="list this many rows and conflicts of each table (default: %(default)s)",
        )

    def handle(
        self,
        *,
        transaction: str,
        yes: bool,
        dry_run: bool,
        skip_conflicts: bool,
        assume_updates: bool,
        limit: int,
        **_: Any,
    ) -> None:
        is_applying = False
        try:
            with (
                store.operator_client() as cluster,
                open_undo(cluster, configured_archive(), transaction, limit=limit) as undo,
            ):
                undo.assumes_updates = assume_updates
                if not yes:
                    with _progress(undo):
                        preview = undo.preview()
                    self._print(preview)
                    if dry_run:
                        return
                    self._confirm(preview, skip_conflicts)
                    undo.confirmed_skips = preview.conflicts
                is_applying = True
                self._apply(undo, skip_conflicts)
        except StoreError as error:
            advice = UNCHANGED if error.info.outcome == TxnOutcome.DID_NOT_HAPPEN or not is_applying else REPEAT
            # The error may have the name of a user's table, or come from a user's function.
            raise CommandError(f"The undo has failed: {one_line(str(error))}. {advice}") from error
        except KeyboardInterrupt:
            message = f"Stopped. {REPEAT if is_applying else UNCHANGED}"
            raise CommandError(message, returncode=bulk.INTERRUPTED) from None

    def _confirm(self, preview: Report, skip_conflicts: bool) -> None:
        """Raises CommandError unless the undo is possible, and the operator agrees."""
        if not preview.undoable:
            raise CommandError(f"All rows conflict with later changes. {UNCHANGED}")
        if preview.conflicts and not skip_conflicts:
            advice = "Resolve them, or leave them as they are with --skip-conflicts."
            conflicts = counted(preview.conflicts, "row")
            raise CommandError(f"{conflicts} would conflict with later changes. {UNCHANGED} {advice}")
        skipped = f", and skip {preview.conflicts:,} for good" if preview.conflicts else ""
        confirm(f"Undo {counted(preview.undoable, 'row')}{skipped}?")

    def _apply(self, undo: Undo, skip_conflicts: bool) -> None:
        """Applies the undo. It prints the changes unless the preview has shown the same."""
        preview = undo.report
        try:
            with _progress(undo):
                undone = undo.apply_and_log(skip_conflicts, getpass.getuser(), Via.COMMAND)
        finally:
            if undo.report is not None and undo.report != preview:
                self._print(undo.report)
        self.stdout.write(f"Done: {undone}.")

    def _print(self, report: Report) -> None:
        lines = [f"The transaction of {report.time} has changed:"]
        for table in report.tables:
            lines.append(f"{table.name}: {table.summary}")
            lines += [f"  {row}" for row in table.rows]
            if table.unlisted_rows:
                lines.append(f"  and {table.unlisted_rows:,} more")
            lines += [f"  CONFLICT {conflict}" for conflict in table.conflicts]
            if table.unlisted_conflicts:
                lines.append(f"  and {table.unlisted_conflicts:,} more conflicts, which a higher --limit lists")
        if report.warning:
            lines.append(report.warning)
        self.stdout.write("\n".join(lines))


@contextmanager
def _progress(undo: Undo) -> Iterator[None]:
    with progress_bar("beginning") as show:
        undo.show = lambda step, rows: show(rows, title=step)
        yield


def _transaction(text: str) -> str:
    try:
        return parse_transaction(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None
