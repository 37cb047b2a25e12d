"""Commits or rolls back the branches that dead processes left prepared. Any number of processes may do so at once.
Those of one machine take turns, so that together they check about once a second.

A *branch* is the part of a distributed transaction in one database. decisions.py explains fences and abort records.

For each prepared branch that is older than GRACE_S, recovery fences its key or records an abort. Afterwards no decision
can arrive, so the branch is committed if its decision exists, and rolled back otherwise. A coordinator that is alive
but slower than GRACE_S learns that its transaction did not happen.

The process that commits a branch also deletes its decision. If it dies first, recovery does: it reads the decisions and
then the branches. A branch is prepared before it is decided, so one that is missing by then has been committed. That
holds only for the run of the server in which it was prepared. Any other run may be a copy, while the original still
holds the branch. So if recovery commits or misses a branch there, it keeps the decision (decisions.py).

A branch whose name has a predecessor holds locks for it (coordinator.py), and is committed only after it.

A cluster that has lost its majority is rebuilt by `recover` (docs/how-to/lost-majority.md). A branch from before that
is committed if its decision exists, and is otherwise left to an operator. Rolling it back would be unsafe, because the
decision may have been lost after another database had committed.

*Invariant*: recovery finishes only prepared transactions that are named as branches of this cluster, and that its
database user owns or may finish as a superuser. It reports the others once they are old. An application rolls back only
its own branches, and the cluster's own programs settle those of all applications.
"""

from __future__ import annotations

import logging
import os
import random
import tempfile
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from django.conf import settings
from django.db import Error, connections, transaction

from txstore.atomic import commands, deadlocks, decisions, group_commit
from txstore.atomic.databases import IDENTITY, name_of, postgresql_aliases
from txstore.client import Cluster
from txstore.client.threads import check_no_gevent
from txstore.conf import library_cluster
from txstore.errors import StoreError
from txstore.protocol.applications import decision_owner
from txstore.protocol.requests import MAX_ANNOTATIONS, TxnState
from txstore.protocol.workload import owner_of

logger = logging.getLogger(__name__)

CLEANUP_INTERVAL_S = 2.0
CLEANUP_BATCH_SIZE = MAX_ANNOTATIONS // 2  # each branch has two annotations
GRACE_S = 2.5
FOREIGN_S = 60.0  # older prepared transactions of other programs are reported, because they block writers and vacuum
ROUND_S = 1.0
ROUNDS_PER_GC = 15  # old decisions are deleted once in this many rounds, on average
PRIMARY_IDENTITY = f"SELECT {IDENTITY} WHERE NOT pg_is_in_recovery()"  # returns no row on a standby
# PostgreSQL lets only the owner or a superuser finish a prepared transaction; `is_ours` checks that. The time is a
# number, because psycopg cannot read a timestamp in every DateStyle.
PREPARED = """SELECT gid, extract(epoch FROM prepared), extract(epoch FROM clock_timestamp() - prepared)::float8,
        owner = current_user OR (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS is_ours
    FROM pg_prepared_xacts WHERE database = current_database() AND NOT pg_is_in_recovery()"""
_threads: dict[str, threading.Thread] = {}  # by name
_watched: list[str] = []  # the aliases that have a recovery thread
_lock = threading.Lock()


class CommittedBranch(NamedTuple):
    """A branch that its database has committed, so that its row of the decision can be deleted.

    `prepared` and `at` are the times of its PREPARE and its commit, for the trace of the transaction `decided`. `by` is
    "by recovery", or "" if the program committed it. The row stays if it `is_kept`.
    """

    row: decisions.DecisionKey
    decided: decisions.DecisionRef
    alias: str
    prepared: datetime
    at: datetime
    by: str = ""
    is_kept: bool = False


cleanup_queue: deque[CommittedBranch] = deque()


def clean_up_forever() -> None:
    """Calls `clean_up` every CLEANUP_INTERVAL_S, in a background thread."""
    while True:
        time.sleep(CLEANUP_INTERVAL_S)
        try:
            clean_up()
        except StoreError as error:
            logger.info("finished decisions are left to recovery: %s", error)
        except Exception:
            logger.exception("finished decisions cannot be deleted")


def clean_up() -> None:
    """Deletes the decisions of the branches committed so far, and adds their times to the traces."""
    waiting = [cleanup_queue.popleft() for _ in range(len(cleanup_queue))]
    for start in range(0, len(waiting), CLEANUP_BATCH_SIZE):
        branches = waiting[start : start + CLEANUP_BATCH_SIZE]
        annotations = defaultdict[int, list[Any]](list)
        decisions.delete(library_cluster(), [branch.row for branch in branches if not branch.is_kept])
        for branch in branches:
            txn_id, position = branch.decided
            # Several decisions may share a transaction. Its trace shows the second one's database as "billing (2)".
            name = f"{name_of(branch.alias)} ({position + 1})" if position else name_of(branch.alias)
            if txn_id:  # recovery may not have found the transaction
                owner = owner_of(txn_id) if decision_owner(branch.row[0]) else 0
                # Each is a step for the trace: the transaction, its time, its name, the database, and who did it.
                annotations[owner] += [
                    (txn_id, _us(branch.prepared), "prepared", name, ""),
                    (txn_id, _us(branch.at), "committed", name, branch.by),
                ]
        for owner, steps in annotations.items():  # an application names the owner, who may be its SQL user
            library_cluster().on_behalf_of(owner).annotate(steps)


def _us(at: datetime) -> int:
    """Returns the time in microseconds since 1970."""
    return int(at.timestamp() * 1_000_000)


class SharedSchedule:
    """Lets the processes of one machine take turns at a periodic task.

    The `task` is due unless one of them finished it in the last `every_s` seconds. A file's modification time records
    that. If the file is unusable or belongs to another user, each process runs the task.
    """

    def __init__(self, task: str, every_s: float) -> None:
        name = f"txstore-{os.getuid()}-{sha256(task.encode()).hexdigest()[:16]}"
        self._file = Path(tempfile.gettempdir(), name)
        self._every_s = every_s

    def is_due(self) -> bool:
        """Returns whether this process should run the task now."""
        with suppress(OSError):
            stat = self._file.lstat()
            return stat.st_uid != os.getuid() or not 0 <= time.time() - stat.st_mtime < self._every_s
        return True

    def done(self) -> None:
        """Records that this process has just finished the task."""
        with suppress(OSError):
            file = os.open(self._file, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600)
            try:
                os.utime(file)
            finally:
                os.close(file)


class RecoveryResult(NamedTuple):
    """Counts what one round settled. `foreign` maps other programs' old transactions to when they were prepared."""

    committed: int
    rolled_back: int
    foreign: dict[str, datetime]


def settle(alias: str, grace_s: float = GRACE_S) -> RecoveryResult:
    """Commits or rolls back the branches in this database that are older than `grace_s` seconds.

    Raises Django's database errors, or a StoreError.
    """
    store = library_cluster()
    counts = Counter[str]()
    foreign = dict[str, datetime]()
    prepared = _prepared(alias)
    prefix = decisions.prefix(store) if prepared else ""
    for name, since, age_s, is_ours in prepared:
        if is_ours and decisions.is_inherited(name, prefix):
            # The branch is from before the cluster was rebuilt. Its decision may be lost, so it is never rolled back.
            if decisions.is_commit(store, decisions.parse(name)[1]):
                counts["COMMIT"] += commands.finish(connections[alias], "COMMIT", name)
            else:
                foreign[name] = since
        elif not is_ours or not decisions.may_settle(store, name):
            if age_s > FOREIGN_S:
                foreign[name] = since
        elif age_s > grace_s:
            counts[_settle(store, alias, name, since)] += 1
    return RecoveryResult(counts["COMMIT"], counts["ROLLBACK"], foreign)


def _settle(store: Cluster, alias: str, name: str, since: datetime) -> str:
    """Makes the outcome of one branch final, and then finishes the branch. `since` is when it was prepared.

    Returns "COMMIT" or "ROLLBACK", or "" if the branch must wait or another process was quicker.
    """
    key, row = decisions.parse(name)
    status = store.on_behalf_of(decision_owner(row[0])).fence(key) if key else None
    if status is None:
        decisions.record_abort(store, row, alias)
    elif status.state not in (
        TxnState.COMMITTED,
        TxnState.ABORTED,
        TxnState.EXPIRED,
    ):  # the store no longer accepts an expired id
        return ""
    command = "COMMIT" if decisions.is_commit(store, row) else "ROLLBACK"
    if command == "COMMIT" and not _settle_predecessor(store, name):
        return ""
    if not commands.finish(connections[alias], command, name):
        return ""
    if command == "COMMIT":
        # This id is only for the trace. If the key was an idempotency key, `status.transaction` has committed under it.
        txn_id = (status.transaction or status.id) if status else decisions.transaction_of(store, row)
        decided = decisions.DecisionRef(txn_id)
        is_kept = decisions.find(store, row) not in (None, _location(alias))
        if is_kept:
            decisions.keep(store, row, alias)
        cleanup_queue.append(CommittedBranch(row, decided, alias, since, decisions.now(), "by recovery", is_kept))
    return command


def _settle_predecessor(store: Cluster, name: str) -> bool:
    """Tries to commit the branch that must commit before this one. Returns whether none is left to wait for."""
    row = decisions.predecessor(name)
    if row is None:
        return True
    database = decisions.unfinished_in(store, row)
    for alias in postgresql_aliases():
        if name_of(alias) == database:
            with suppress(Error):  # that database's own round reports it
                if branch := _branches(alias).get(row):
                    _settle(store, alias, *branch)
                clean_up()
                delete_decisions(alias)
    return not decisions.unfinished_in(store, row)


def _branches(alias: str) -> dict[decisions.DecisionKey, tuple[str, datetime]]:
    """Returns the name of each branch of this cluster in the database, and when it was prepared, by its row."""
    prefix = decisions.prefix(library_cluster())
    return {
        decisions.parse(name)[1]: (name, since)
        for name, since, *_ in _prepared(alias)
        if decisions.is_branch(name, prefix) or decisions.is_inherited(name, prefix)
    }


def _prepared(alias: str) -> list[tuple[str, datetime, float, bool]]:
    """Returns each prepared transaction's name, its time, its age in seconds, and whether this user may finish it."""
    with connections[alias].cursor() as cursor:
        cursor.execute(PREPARED)
        rows = cursor.fetchall()
    return [(name, datetime.fromtimestamp(float(at_s), UTC), age_s, is_ours) for name, at_s, age_s, is_ours in rows]


def _location(alias: str) -> decisions.Location | None:
    """Returns what a decision says about a branch that is prepared in this database now, or None for a standby."""
    with connections[alias].cursor() as cursor:
        cursor.execute(PRIMARY_IDENTITY)
        return next((decisions.Location(database, name_of(alias)) for (database,) in cursor.fetchall()), None)


def delete_decisions(alias: str) -> None:
    """Deletes or keeps the decisions that dead processes left behind for this database's committed branches."""
    store = library_cluster()
    decisions.prefix(store)  # creates the table
    # The transaction makes a pooler ask the same server both times.
    with transaction.atomic(alias):
        if (location := _location(alias)) is None:
            return
        # The decisions must be read before the branches (see the module docstring).
        decided = decisions.older_than(store, timedelta(seconds=GRACE_S), location)
        missing = decided.keys() - _branches(alias).keys()
    committed = {row for row in missing if decided[row] == location}
    decisions.delete(store, committed)
    for row in missing - committed:
        decisions.keep(store, row, alias)


def watch(**_: Any) -> None:
    """Starts any missing background threads, also for newly added databases. A forked process must call it again.

    It ignores keywords, so that it can receive Django's signal `request_started` (apps.py).
    """
    with _lock:
        _start("writes decisions", group_commit.write_forever)
        _start("deletes decisions", clean_up_forever)
        _start("ends deadlocks", deadlocks.watch, _watched)
        _watched[:] = postgresql_aliases()
        for alias in _watched:
            _start(f"settles {alias}", _recover_forever, alias)


def _start(name: str, work: Callable[..., None], *args: Any) -> None:
    """Starts the thread with this name unless it is running. It is not running after a fork or a failed start."""
    if name not in _threads or not _threads[name].is_alive():
        check_no_gevent()
        _threads[name] = threading.Thread(target=work, args=args, name=name, daemon=True)
        _threads[name].start()


def _reset_after_fork() -> None:
    """Replaces the lock, because another thread may have held it during the fork."""
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_after_fork)


def _recover_forever(alias: str) -> None:
    """Settles one database in rounds. It disconnects after each, so that it never blocks dropping a test database."""
    logged: set[str] = set()
    while alias in connections.settings:
        schedule = _schedule(alias)  # the database may be unregistered during the pause
        time.sleep(random.uniform(0.5, 1.0) * ROUND_S)
        if not schedule.is_due():
            continue
        warnings = []
        try:
            warnings = foreign_warnings(alias, settle(alias))
            schedule.done()
            if random.random() < 1 / ROUNDS_PER_GC:
                delete_decisions(alias)
        except (Error, StoreError) as error:
            warnings = [f"prepared transactions in {alias} cannot be settled now: {error}"]
        except Exception:
            logger.exception("prepared transactions in %s cannot be settled", alias)
        finally:
            connections.close_all()
        # A warning that lasts for many rounds is logged once.
        for warning in set(warnings) - logged:
            logger.warning(warning)
        logged = set(warnings)
    watch()  # takes the alias off the list


def _schedule(alias: str) -> SharedSchedule:
    """Returns the schedule shared by all processes that use this database with the same cluster and credential."""
    config = connections[alias].settings_dict
    database_key = [*(config[name] for name in ("HOST", "PORT", "NAME", "USER")), config["OPTIONS"].get("service")]
    cluster_key = [getattr(settings, name, "") for name in ("TXSTORE_NODES_AT", "TXSTORE_SECRET", "STORE_CLIENT")]
    return SharedSchedule(repr([*database_key, *cluster_key]), ROUND_S / 2)


def foreign_warnings(alias: str, settled: RecoveryResult) -> list[str]:
    """Returns a warning for each old prepared transaction of another program."""
    return [
        f"{alias} holds the prepared transaction {name!r} of another program since {since}; its locks stay until that"
        " program, or you, end it with COMMIT PREPARED or ROLLBACK PREPARED"
        + (
            ". If it is another application's, run `settle_prepared` with that credential instead"
            "; if txstore was rebuilt, see docs/how-to/lost-majority.md"
            if name.startswith(decisions.GID_PREFIX)
            else ""
        )
        for name, since in settled.foreign.items()
    ]
