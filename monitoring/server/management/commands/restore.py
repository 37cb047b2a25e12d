"""`manage.py restore` restores a point in time, lists what can be restored, or tries it (docs/how-to/backups.md)."""

import time
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DatabaseError
from django.utils import timezone

from monitoring import shared_log
from monitoring.server import store
from monitoring.server.accounts import actors
from monitoring.server.backups import logins
from monitoring.server.backups.archive import SECOND, BackupError, Inventory, Span, time_text
from monitoring.server.backups.destination import IncompleteRestore
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.restore import restore
from monitoring.server.backups.targets import Target, TargetFinder
from monitoring.server.backups.terminal import one_line
from monitoring.server.backups.transactions import largest_commits, same_named_tables
from monitoring.server.management import bulk
from monitoring.server.operations import audit, credentials
from txstore.client import Cluster
from txstore.client.pool import request_origin
from txstore.config.data_dir import MANAGE, DataDir
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.revoked_access import LaterAccess
from txstore.testing import temporary_cluster

LISTED_SPAN = 3_600 * SECOND
MAX_TIMESTAMP_DIGITS = 18


class Command(BaseCommand):
    """Restores from an archive into the running cluster or a temporary one, or lists what the archive has."""

    help = "Restore the whole store into an empty cluster, or one database or table, and compare all rows."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        bulk.add_backup_arguments(parser)
        point = parser.add_mutually_exclusive_group()
        mode = parser.add_mutually_exclusive_group()
        point.add_argument(
            "--time", type=_moment, default=Target(), help="such as 2026-11-27T18:00:00Z (default: the end)"
        )
        point.add_argument("--before", type=_transaction, metavar="ID", help="stop just before this transaction")
        parser.add_argument("--table", default="", help="only this table, by the name that it had then")
        parser.add_argument("--database", default="", help="only this database, or the table in it")
        parser.add_argument("--as", dest="new_name", default="", help="the name of the restored table or database")
        parser.add_argument("--cluster", default="", metavar="ID", help="choose among several clusters in the archive")
        parser.add_argument("--keep-password", action="store_true", help="leave admin the password of the backup")
        parser.add_argument(
            "--revive-access",
            action="store_true",
            help="also bring back the grants, owners, users, passwords and tokens that were taken away later",
        )
        parser.add_argument(
            "--for-recovery",
            type=Path,
            metavar="FILE",
            help="for `recover`, which reports and audits by itself: what the survivors know of later revocations",
        )
        mode.add_argument("--drill", action="store_true", help="restore into a temporary cluster instead")
        mode.add_argument("--list", action="store_true", help="show the ranges, and the largest transactions")
        parser.add_argument("--since", type=_timestamp, default=0, help="list from this time on (default: for an hour)")
        parser.add_argument("--limit", type=bulk.positive, default=20, help="list this many (default: %(default)s)")

    def handle(self, *, archive: str | None, jobs: int, new_name: str, drill: bool, **options: Any) -> None:
        target = _target(new_name, options)
        if drill:
            action = "drill"
        elif options["list"]:
            action = "listing"
        else:
            action = "restore"
        failed = f"The {action} has failed"
        end_entry = None
        if action == "restore" and not options["for_recovery"]:
            end_entry = audit.begin_command(_command_line(target, new_name, options["revive_access"]))
            shared_log.catch_up()

        def record(outcome: TxnOutcome, message: str) -> None:
            if end_entry:
                end_entry(outcome, message)
                shared_log.catch_up()

        try:
            finder = TargetFinder(bulk.open_archive(archive), target, store.cluster)
            if options["list"]:
                self._list(finder, target, options["since"], options["limit"])
                return
            with bulk.jobs_with_progress(jobs) as runner, request_origin.set(actors.current().origin):
                summary = _restore(finder, runner, target.table, new_name, drill, options)
        except IncompleteRestore as error:
            record(TxnOutcome.UNKNOWN, "has failed while it was publishing")
            raise CommandError(f"{failed}: {error}.") from error
        except (BackupError, ImproperlyConfigured, StoreError, OSError) as error:
            record(TxnOutcome.DID_NOT_HAPPEN, "has failed, and restored nothing")
            raise CommandError(f"{failed}: {error}. Nothing was restored.") from error
        except KeyboardInterrupt:
            record(TxnOutcome.UNKNOWN, "was stopped")
            message = (
                "Stopped. Nothing was restored, unless it was being published." if action == "restore" else "Stopped."
            )
            raise CommandError(message, returncode=bulk.INTERRUPTED) from None
        self.stdout.write(summary)
        record(TxnOutcome.HAPPENED, summary.splitlines()[0])

    def _list(self, finder: TargetFinder, target: Target, since: int, limit: int) -> None:
        """Prints the times that each cluster in the archive can restore, and its `limit` largest commits up to the
        target.
        """
        if not (inventories := finder.current_inventories()):
            self.stdout.write("The archive has no backup.")
        for inventory in inventories:
            self.stdout.write(f"Cluster {inventory.timeline.cluster} can restore {inventory.describe()}.")
            until = target.ts or inventory.end
            span = Span(since or until - LISTED_SPAN, until)
            commits = largest_commits(inventory, span, target.table, limit)
            if not commits:
                self.stdout.write(_nothing_listed(inventory, span, target.table))
            for commit in commits:
                self.stdout.write(f"{time_text(commit.ts)}  {commit.id or commit.ts}  {commit.changes}")


def _command_line(target: Target, new_name: str, revives_access: bool) -> str:
    """Describes a restore for the audit log."""
    names = {"--database": target.database, "--table": target.table, "--as": new_name}
    words = ["restore", *(f"{option} {name}" for option, name in names.items() if name)]
    return " ".join([*words, "--revive-access"] if revives_access else words)


def _nothing_listed(inventory: Inventory, span: Span, table: str) -> str:
    """Says that no commit matches, and what the user may have meant."""
    what = f"a table named {table}" if table else "a table"
    message = f"Its log has no transaction since {time_text(span.after)} that has changed {what}."
    if table and (names := same_named_tables(inventory, span, table)):
        return one_line(f"{message} Did you mean {' or '.join(names)}?")
    return one_line(f"{message} To look further back, give --since.")


def _target(new_name: str, options: dict[str, Any]) -> Target:
    """Returns what the options ask to restore. Raises CommandError if they do not fit together."""
    moment = options["time"]
    ts = moment.ts
    before = options["before"] or ""
    table = options["table"]
    if options["list"] and (before or new_name or options["database"]):
        raise CommandError("--list takes none of --before, --as and --database. Nothing was done.", returncode=2)
    if not options["list"] and (bool(table or options["database"]) != bool(new_name) or options["since"]):
        raise CommandError(
            "--table and --as need each other, as do --database and --as, and --since needs --list. Nothing was done.",
            returncode=2,
        )
    if before.isdecimal():  # It is a commit timestamp, and not a transaction's id, so the target is the one before it.
        ts = max(1, int(before) - 1)
        before = ""
    return Target(ts, before, table, options["cluster"], options["database"], moment.is_time)


def _restore(
    finder: TargetFinder,
    jobs: ParallelJobs,
    table: str,
    new_name: str,
    is_drill: bool,
    options: dict[str, Any],
) -> str:
    """Restores the target, and compares the restored rows with the source. Returns the summary for the user.

    A *drill* restores into a temporary cluster, to prove that the archive can be restored.
    """
    start = time.monotonic()
    file = options["for_recovery"]
    survived = msgspec.json.decode(file.read_bytes(), type=LaterAccess) if file else None
    source, opening = finder.open(jobs, prefers_running=is_drill or bool(new_name))
    with opening as snapshot, _temporary_client(jobs) if is_drill else nullcontext(store.cluster()) as cluster:
        loss = "" if is_drill or new_name or options["for_recovery"] else f"\n{finder.describe_loss(snapshot)}"
        restored = restore(cluster, snapshot, jobs, table, new_name, options["revive_access"], survived)
    what = f"{table} as {new_name}" if table else f"{restored.tables} tables"
    where = f"of {what}, as of {time_text(snapshot.ts)}, from {source}{' in a temporary cluster' if is_drill else ''}"
    notes = [*restored.notes, *(_login_notes(options["keep_password"]) if restored.has_users and not is_drill else ())]
    return "\n".join([bulk.summary("Restored and compared", restored.rows, where, start) + loss, *notes])


def _login_notes(keeps_password: bool) -> list[str]:
    """Says how to log in after a whole restore. That has succeeded, so a failure here is only reported."""
    try:
        return logins.settle(keeps_password) + _certificate_notes()
    except (StoreError, DatabaseError, OSError) as error:
        return [
            f"The users are back, but this host could not check their credentials: {error}.",
            f"If the file admin-password does not work, set its password with `{MANAGE} changepassword admin`.",
        ]


def _certificate_notes() -> list[str]:
    """Names the applications whose certificates the cluster accepts. It has some if it has kept its authority."""
    names = {
        record.name
        for record in credentials.listed(store.cluster())
        if record.role == CredentialRole.APPLICATION and not record.is_revoked and record.expires > timezone.now()
    }
    note = f"These applications have valid certificates: {', '.join(sorted(names))}."
    return [note] if names else []


@contextmanager
def _temporary_client(jobs: ParallelJobs) -> Iterator[Cluster]:
    """Starts a temporary cluster for a drill, and yields its client."""
    jobs.show("starting a temporary cluster", 0)
    with temporary_cluster() as (path, _):
        data_dir = DataDir(path)
        with Cluster.connect(",".join(data_dir.node_addresses()), secret=data_dir.cluster_secret_file) as cluster:
            yield cluster


def _moment(text: str) -> Target:
    """Parses the argument of --time."""
    return Target(_timestamp(text), is_time=not text.isdecimal())


def _timestamp(text: str) -> int:
    """Parses a timestamp of the store, or an ISO 8601 time with its offset. The result is at least 1, because 0 means
    none.
    """
    if text.isdecimal() and len(text) <= MAX_TIMESTAMP_DIGITS:
        return max(1, int(text))
    try:
        return max(1, ids.timestamp_at(datetime.fromisoformat(text)))
    except ValueError, TypeError:  # a time without an offset raises TypeError
        raise ArgumentTypeError(f"{text!r} is not a time with its offset, such as 2026-11-27T18:00:00Z") from None


def _transaction(text: str) -> str:
    """Parses the argument of --before, which is a transaction's id or a commit timestamp."""
    try:
        return str(_timestamp(text)) if text.isdecimal() else ids.to_text(ids.from_text(text))
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None
