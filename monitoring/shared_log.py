"""Gives all hosts the same alerts and the same audit log, through one append-only system table of the store.

A host writes these rows (`LoggedRow` in models.py) into its own SQLite file, which needs no store. `sync` then reads
the *entries* that the log has gained, merges them into the local rows, and appends an entry for each row that still
differs from the log. An entry has a whole row, so only the newest one of each row counts.
docs/architecture/servers.md#monitoring has the reasons.

A transaction of the store may also leave *pending* entries (txstore/protocol/audit.py), which `sync` moves to the end.

*Invariants*:

- A host appends only right after the last entry that it has read, and the primary key refuses a second writer. So
  nobody appends without having merged all earlier entries.
- A row counts as delivered only when its entry has been read back. So a write with an unknown outcome is neither lost
  nor repeated.
- A host that no longer finds the last entry that it has read, as after a restore or a recovery, reads the whole log
  again, and delivers the rows that it lacks.
- An entry that cannot be read is skipped, so it stops neither the later entries nor the notifications.
- While no row changes, nothing is written to the store.
"""

import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import F
from django.utils import timezone
from msgspec import DecodeError

from monitoring import collect, peers
from monitoring.models import IDS_PER_MS, LogCursor, LoggedRow
from txstore.errors import ConstraintViolation, ExpectationFailed, StoreError
from txstore.protocol.audit import CREATE_TABLE, PENDING, TABLE
from txstore.protocol.requests import Reply, Statement

PAGE_ENTRIES = 100  # for one request, and for one transaction of SQLite
MAX_APPENDS = 20  # in one `sync`; the next one continues
# After a failure, pages and commands do not wait for the store for this long.
RETRY_AFTER = timedelta(seconds=10)
# A replaced entry stays this long, so that its position is still taken when an outdated writer tries it.
REPLACED_RETENTION = timedelta(days=1)
PRUNE_TIMEOUT_S = 30.0
NO_HOST = IDS_PER_MS - 1  # the id of a row that was pending ends with this, in place of a host's number

_READ = f"""SELECT position, token, kind, id, data FROM {TABLE} WHERE log = 0 AND position >= $1
    ORDER BY position LIMIT {PAGE_ENTRIES}"""
_APPEND = f"INSERT INTO {TABLE} VALUES (0, $1, $2, $3, $4, $5, $6)"
_READ_PENDING = f"""SELECT position, token, kind, id, data FROM {TABLE} WHERE log = {PENDING}
    ORDER BY id, position LIMIT {PAGE_ENTRIES}"""
_DELETE_PENDING = f"DELETE FROM {TABLE} WHERE log = {PENDING} AND position = ANY($1::bigint[])"
_PRUNE = f"""DELETE FROM {TABLE} WHERE log = 0 AND kind = $1 AND written_s < $2 AND (written_s < $3
    OR position NOT IN (SELECT max(position) FROM {TABLE} WHERE log = 0 AND kind = $1 GROUP BY id))"""

logger = logging.getLogger(__name__)
_asks_any_node = False  # instead of this host's own one


class Entry(NamedTuple):
    """One version of a row. `kind` is the label of its model, and `data` has its shared fields as JSON.

    `token` is random. It tells this entry from one that has the same position after a restore.
    """

    position: int
    token: str
    kind: str
    id: int
    data: str


def sync() -> None:
    """Exchanges changes with the store. If that fails, it only records the time, and the next call makes up for it."""
    global _asks_any_node
    if not _has_cluster():
        return
    try:
        end = _pull()
        for _ in range(MAX_APPENDS):
            if not (_append(end) or _append_pending(end)):
                break
            end = _pull()
    except StoreError as error:  # The health checks report that.
        logger.info("alerts and the audit log are not shared for now: %s", error)
        LogCursor.objects.update_or_create(pk=1, defaults={"failed_at": timezone.now()})
        # This host's node may be what hangs, and the others should hear of that. So the attempts take turns.
        _asks_any_node = not _asks_any_node


def catch_up() -> None:
    """Does what `sync` does for a user who waits, and so skips it if it has just failed. It raises no error."""
    with suppress(DatabaseError):  # A host with a full disk still shows what it has.
        if not has_failed_within(RETRY_AFTER, timezone.now()):
            sync()


def has_failed_within(period: timedelta, now: datetime) -> bool:
    """Returns whether `sync` has failed lately, so that this host may not know what the others know."""
    failed_at = _cursor().failed_at
    return failed_at is not None and abs(now - failed_at) < period


def prune(model: type[LoggedRow], retention: timedelta, now: datetime) -> None:
    """Deletes the model's entries that have been replaced, and those older than `retention`. Raises StoreError."""
    if not _has_cluster():
        return
    limits_s = [int((now - age).timestamp()) for age in (REPLACED_RETENTION, retention)]
    peers.submit([Statement(_PRUNE, [model._meta.label_lower, *limits_s])], CREATE_TABLE, PRUNE_TIMEOUT_S)


def _has_cluster() -> bool:
    """Returns False for a database in memory, such as that of Django's test runner."""
    return not connection.is_in_memory_db()  # type: ignore[attr-defined]  # only the backend for SQLite has it


def _models() -> dict[str, type[LoggedRow]]:
    return {model._meta.label_lower: model for model in apps.get_models() if issubclass(model, LoggedRow)}


def _cursor() -> LogCursor:
    return LogCursor.objects.first() or LogCursor()


def _submit(statements: list[Statement]) -> Reply:
    return peers.submit(statements, CREATE_TABLE, client=collect.cluster(any_node=_asks_any_node))


# -- from the store to this host


def _pull() -> LogCursor:
    """Merges the entries that this host has not seen into its rows, and returns the cursor at the end of the log."""
    while not _try_pull(cursor := _cursor()):
        pass
    return cursor


def _try_pull(cursor: LogCursor) -> bool:
    """Moves the cursor to the end of the log. Returns False if another thread or process has moved it meanwhile."""
    entries = _read_from(cursor.position)
    if cursor.position and entries and entries[0].token == cursor.token:
        del entries[0]
    elif cursor.position:
        entries = _read_from(0)
        with transaction.atomic():
            if not _advance(cursor, 0, ""):
                return False
            _forget_missing(entries)
    # Older versions are skipped, because an alert that is long resolved must not fire here for a moment.
    newest = sorted({(entry.kind, entry.id): entry for entry in entries}.values())
    for start in range(0, len(newest), PAGE_ENTRIES):
        page = newest[start : start + PAGE_ENTRIES]
        with transaction.atomic():
            if not _advance(cursor, page[-1].position, page[-1].token):
                return False
            for entry in page:
                _merge(entry)
    return True


def _read_from(position: int) -> list[Entry]:
    entries: list[Entry] = []
    while True:
        page = _submit([Statement(_READ, [position])]).results[0].rows
        entries += [Entry(*row) for row in page]
        if len(page) < PAGE_ENTRIES:
            return entries
        position = entries[-1].position + 1


def _advance(cursor: LogCursor, position: int, token: str) -> bool:
    """Moves the cursor. Returns False if another thread or process of this host has done so since it was read."""
    if _cursor().token != cursor.token:
        return False
    cursor.position = position
    cursor.token = token
    LogCursor.objects.update_or_create(pk=1, defaults={"position": position, "token": token})
    return True


def _forget_missing(entries: Sequence[Entry]) -> None:
    """Marks the rows as never delivered that are not among the `entries`, which are the whole log."""
    present = {(entry.kind, entry.id) for entry in entries}
    for kind, model in _models().items():
        for id in list(model._default_manager.values_list("pk", flat=True)):
            if (kind, id) not in present:
                model._default_manager.filter(pk=id).update(logged="", is_logged=False)


def _merge(entry: Entry) -> None:
    try:
        model = _models()[entry.kind]
        with transaction.atomic():
            row = model._default_manager.filter(pk=entry.id).first() or model()
            row.pk = entry.id
            row.merge(entry.data)
    # Any other error of the database, such as a full disk, is not the entry's fault, so the entry is read again.
    except (LookupError, TypeError, ValueError, OverflowError, DecodeError, ValidationError, IntegrityError) as error:
        logger.error("entry %d of %s cannot be read, so it is skipped: %r", entry.position, TABLE, error)


# -- from this host to the store


def _append(end: LogCursor) -> bool:
    """Tries to append the oldest rows that differ from the log after its `end`. Returns False if there are none."""
    if not any(model.undelivered().exists() for model in _models().values()):
        return False
    with transaction.atomic():
        if _cursor().token != end.token:  # Another thread has read on, so the rows belong to another position.
            return True
        rows = [row for model in _models().values() for row in model.next_to_deliver(PAGE_ENTRIES)]
    if rows:
        _try_append(end, [(row._meta.label_lower, row.pk, row.encode()) for row in rows])
    return True


def _append_pending(end: LogCursor) -> bool:
    """Tries to move the oldest pending entries behind the `end` of the log. Returns False if there are none."""
    pending = [Entry(*row) for row in _submit([Statement(_READ_PENDING)]).results[0].rows]
    if not pending:
        return False
    # This host has all rows up to `end`, so these ids are new if the append succeeds.
    earlier = _models()[pending[0].kind]._default_manager.alias(suffix=F("pk") % IDS_PER_MS).filter(suffix=NO_HOST)
    time_ms = (earlier.order_by("-pk").values_list("pk", flat=True).first() or 0) // IDS_PER_MS
    versions = []
    for entry in pending:
        time_ms = max(entry.id, time_ms + 1)
        versions.append((entry.kind, time_ms * IDS_PER_MS + NO_HOST, entry.data))
    _try_append(end, versions, Statement(_DELETE_PENDING, [[entry.position for entry in pending]], len(pending)))
    return True


def _try_append(end: LogCursor, versions: list[tuple[str, int, str]], *more: Statement) -> None:
    """Appends an entry for each kind, id and data, in one transaction with `more` statements."""
    written_s = int(timezone.now().timestamp())
    statements = [
        Statement(_APPEND, [position, secrets.token_hex(8), *version, written_s])
        for position, version in enumerate(versions, end.position + 1)
    ]
    with suppress(ConstraintViolation, ExpectationFailed):  # Another host was faster, so its entries come first.
        _submit([*statements, *more])
