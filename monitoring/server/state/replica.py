"""Copies the shared rows from the store into this host's SQLite file, and sends this host's changes to the store.

That file is the *replica*. A *head* has the version of each shared table (remote.py), so comparing the replica's head
with the store's shows which tables are outdated. docs/architecture/servers.md#shared-state describes the protocol.

*Invariants*:
- Once it is filled, the replica has the rows that the store had under the replica's head, plus those of new migrations.
- A change reaches the store before SQLite commits it. After a crash between the two, the next `pull` brings it back.
- Of two concurrent changes, the later one fails if they have a row in common, or together violate a constraint.
- A replica is copied into the store only if that has no shared rows at all.
"""

import logging
import os
import secrets
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from django.apps import apps
from django.conf import settings
from django.db import IntegrityError, OperationalError, connection, transaction

from monitoring import periodic_tasks
from monitoring.server.accounts.encryption import encrypt
from monitoring.server.state import remote
from monitoring.server.state.remote import Head, Snapshot, Version
from monitoring.server.state.tables import (
    ADMIN_TOKEN,
    Changes,
    Rows,
    decrypted,
    difference,
    execute,
    last_id,
    shared_tables,
    skip_ids,
)
from txstore.config.data_dir import write_atomically
from txstore.errors import Conflict, Forbidden, OutcomeUnknown, StoreError, TxnOutcome, Unavailable
from txstore.protocol.requests import Statement

# These are prefixes of table names: of those that the roles follow from, and of all that decide who may log in.
ROLE_TABLES = ("auth_", "txstore_roleoptions")
ACCESS_TABLES = (*ROLE_TABLES, "knox_", "txstore_sqlpassword", ADMIN_TOKEN)
CONFLICT = "Another host has changed the same thing at the same time, so nothing was changed: try again."
_MIGRATIONS = "(SELECT count(*) FROM django_migrations)"
# Under this key, a head has the newest migration of monitoring whose periodic tasks the store has received.
_TASKS_MIGRATION = "monitoring migration"
_TASKS_OF_0_4_0 = Version("0001_squashed_0017", 0)  # a head of 0.4.0 lacks that key

Review = Callable[[dict[str, Rows], set[str]], list[Statement]]  # see access/review.py

logger = logging.getLogger(__name__)

has_stale_users = False
"""This process has seen newer users or tokens in the store, and could not write them to the replica."""


def require_current_users() -> None:
    """Raises Unavailable if the replica lacks a known change of users or tokens, which may be a revocation."""
    if has_stale_users:
        raise Unavailable("this host cannot save changed users, so nothing was done: check its disk, or use another")


def head() -> Head:
    """Returns the replica's head, which is empty until its first contact with the store."""
    rows = execute("SELECT head FROM txstore_replicastate")
    return remote.decode(rows[0][0]) if rows else {}


def _save_head(head: Head) -> None:
    upsert = "ON CONFLICT (id) DO UPDATE SET head = excluded.head"
    sql = f"INSERT INTO txstore_replicastate (id, head, migrations) VALUES (1, %s, {_MIGRATIONS}) {upsert}"
    execute(sql, remote.encode(head))


def _outdated(local: Head, snapshot: Snapshot) -> list[str]:
    """Returns the names of the tables whose versions differ between the head `local` and the store."""
    return [name for name in shared_tables() if local.get(name) != snapshot.head.get(name)]


@contextmanager
def _explained() -> Iterator[None]:
    """Turns an error of the store into one that tells the user whether the change may have happened."""
    try:
        yield
    except Conflict, Forbidden:
        raise
    except StoreError as error:
        if error.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
            raise OutcomeUnknown(f"The store has not confirmed the change; look whether it appears: {error}") from error
        raise Unavailable(f"This needs the store, so nothing was changed; try again when it serves: {error}") from error


# -- from the store to the replica


@_explained()
def pull(timeout_s: float) -> None:
    """Brings the replica up to date, or fills a store that has no shared rows. Raises StoreError."""
    global has_stale_users
    while True:
        local = head()
        snapshot = Snapshot(timeout_s)
        # If another host or thread gets in between, the loop begins again with a new snapshot.
        if not snapshot.head:
            with transaction.atomic():
                if _fill_store():
                    return
        elif local == snapshot.head or _copy(local, snapshot):
            break
    has_stale_users = False
    # Migrations have run since this host last sent their rows to the store.
    if execute(f"SELECT 1 FROM txstore_replicastate WHERE migrations <> {_MIGRATIONS}"):
        _publish_migrated_rows()
    if _tasks_migration_of(head()) < _newest_tasks_migration():
        _add_newer_tasks()


def _copy(local: Head, snapshot: Snapshot) -> bool:
    """Copies the outdated tables from the snapshot into the replica.

    Returns False if another thread has changed the replica meanwhile, because the snapshot may be older.
    """
    global has_stale_users
    try:
        return _copy_tables(local, snapshot, _outdated(local, snapshot))
    except IntegrityError:  # rows of a migration refer to others that have just been replaced
        return _copy_tables(local, snapshot, list(shared_tables()))
    except OperationalError as error:
        # The lowest byte is SQLite's primary result code. A busy database is no lasting fault, unlike a full disk.
        if getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF != sqlite3.SQLITE_BUSY:
            has_stale_users = any(name.startswith(ACCESS_TABLES) for name in _outdated(local, snapshot))
        raise


def _copy_tables(local: Head, snapshot: Snapshot, names: list[str]) -> bool:
    fetched = {name: snapshot.rows(name) for name in names}  # nobody waits for SQLite's lock meanwhile
    with transaction.atomic():
        if head() != local:
            return False
        for name, rows in fetched.items():
            _apply(name, difference(shared_tables()[name].rows(), rows), snapshot)
        _save_head(snapshot.head)
    return True


def _apply(name: str, changes: Changes, snapshot: Snapshot) -> None:
    """Writes changes from the store into one table of the replica, and tells those who depend on that table."""
    table = shared_tables()[name]
    table.apply(changes)
    if name in snapshot.head:
        skip_ids(name, snapshot.head[name].last_id)
    if changes and table.model._meta.app_label == "django_celery_beat":
        apps.get_model("django_celery_beat.PeriodicTasks").update_changed()  # beat then reads its schedule again
    if changes and name == ADMIN_TOKEN:
        _write_token_file()


def _write_token_file() -> None:
    """Copies the shared admin token into the file from which the web server takes it.

    An error is only logged, because a container may have that file read-only.
    """
    data_dir = settings.DATA_DIR
    for (token,) in execute(f"SELECT encrypted FROM {ADMIN_TOKEN}"):
        try:
            if data_dir.api_token_file.exists() and data_dir.api_token() != decrypted(token):
                write_atomically(data_dir.api_token_file, decrypted(token))
        except OSError as error:
            logger.error("the admin token has changed, but this host keeps the one in its file: %s", error)


# -- from the replica to the store


@_explained()
def publish(before: dict[str, Rows], review: Review = lambda before, written: []) -> None:
    """Sends the changes of SQLite's open transaction. `before` has the former rows of the tables that it has written.
    After a StoreError or an IntegrityError, the caller must roll back."""
    if not (changes := _changes_since(before)):
        return
    connection.check_constraints(list(shared_tables()))
    deadline = time.monotonic() + remote.TIMEOUT_S
    while not _try_publish(before, changes, review):
        if time.monotonic() > deadline:
            raise Conflict(CONFLICT)


def _changes_since(before: dict[str, Rows]) -> dict[str, Changes]:
    tables = shared_tables()
    return {name: changed for name, rows in before.items() if (changed := difference(rows, tables[name].rows()))}


def _try_publish(before: dict[str, Rows], changes: dict[str, Changes], review: Review) -> bool:
    """Makes one attempt to send the changes. Returns False if another host has written first, so the caller must repeat
    it.
    """
    snapshot = Snapshot(remote.read_timeout_s())
    if snapshot.head and snapshot.head != head():
        try:
            _merge(before, changes, snapshot)
        except IntegrityError as error:
            raise Conflict(CONFLICT) from error
    # The review sees the rows that the store will have. What it writes holds only for those, so a retry undoes that.
    execute("SAVEPOINT review")
    effects = review(before, set(changes))
    is_written = _write(snapshot.head, _changes_since(before), effects) if snapshot.head else _fill_store(effects)
    if not is_written:
        execute("ROLLBACK TO review")
    return is_written


def _merge(before: dict[str, Rows], ours: dict[str, Changes], snapshot: Snapshot) -> None:
    """Adds the changes of other hosts to the open transaction, and makes `before` have the store's rows.

    `ours` has this transaction's changes by table. Raises Conflict if another host has changed one of those rows.
    """
    for name in _outdated(head(), snapshot):
        former = before[name] if name in before else shared_tables()[name].rows()
        before[name] = snapshot.rows(name)
        theirs = difference(former, before[name])
        if theirs.keys() & ours.get(name, {}).keys():
            raise Conflict(CONFLICT)
        _apply(name, theirs, snapshot)
    connection.check_constraints(list(shared_tables()))
    _save_head(snapshot.head)


def _write(
    before: Head, changes: dict[str, Changes], effects: Sequence[Statement] = (), *, has_newest_tasks: bool = False
) -> bool:
    """Writes the changes to the store, with new versions of their tables. Returns False if its head is not `before` any
    more. With `has_newest_tasks`, the head records that the store has received the periodic tasks of all migrations.
    """
    after = before | {name: Version(secrets.token_hex(8), last_id(name)) for name in changes}
    if has_newest_tasks:
        after[_TASKS_MIGRATION] = Version(_newest_tasks_migration(), 0)
    if is_written := remote.write(before, after, changes, effects):
        _save_head(after)
    return is_written


def _fill_store(effects: Sequence[Statement] = ()) -> bool:
    """Copies the whole replica into a store that has no shared rows. Returns False if another host was faster.

    The admin's API token is added first, so that the hosts share it.
    """
    if os.access(settings.DATA_DIR.api_token_file, os.W_OK):  # if it is read-only, the operator manages the token
        execute(f"INSERT OR IGNORE INTO {ADMIN_TOKEN} VALUES (1, %s)", encrypt(settings.DATA_DIR.api_token()))
    everything: dict[str, Changes] = {name: dict(table.rows()) for name, table in shared_tables().items()}
    return _write({}, everything, effects, has_newest_tasks=True)


def _publish_migrated_rows() -> None:
    """Sends the shared rows that migrations have changed, such as a new check.

    Migrations run before the nodes start, so the first upgraded host does this later. Tables with secrets are left out,
    because secrets that this host cannot decrypt would seem changed.
    """
    snapshot = Snapshot(remote.TIMEOUT_S)
    stored = {name: snapshot.rows(name) for name, table in shared_tables().items() if not table.secret}
    with transaction.atomic():
        if head() == snapshot.head:
            # With the store's rows as the former ones, `publish` sends exactly what differs in the replica.
            publish(stored)
            execute(f"UPDATE txstore_replicastate SET migrations = {_MIGRATIONS}")


def _tasks_migration_of(head: Head) -> str:
    return head.get(_TASKS_MIGRATION, _TASKS_OF_0_4_0).id


def _newest_tasks_migration() -> str:
    """Returns the name of the newest migration of monitoring that this host has applied."""
    return str(execute("SELECT max(name) FROM django_migrations WHERE app = 'monitoring'")[0][0])


def _add_newer_tasks() -> None:
    """Adds the periodic tasks that are newer than the store's rows, as after a restore of an older version's backup.

    The head then records the migration, so a task that the admin deletes later stays deleted.
    """
    tables = [table for table in shared_tables().values() if table.model._meta.app_label == periodic_tasks.BEAT]
    with transaction.atomic():
        local = head()
        before = {table.name: table.rows() for table in tables}
        periodic_tasks.add_tasks_after(_tasks_migration_of(local))
        changes = {table.name: changed for table in tables if (changed := difference(before[table.name], table.rows()))}
        if not _write(local, changes, has_newest_tasks=True):
            transaction.set_rollback(True)  # Another host has written first, so the next `pull` looks again.
