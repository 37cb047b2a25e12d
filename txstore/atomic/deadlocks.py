"""Ends deadlocks that no single database can see: A waits for B in one database, and B waits for A in another.

When a statement of this process takes longer than DEADLOCK_TIMEOUT_S, a thread reads the lock waits of all databases. A
cycle that appears in two readings is a deadlock, because a waiting transaction releases nothing in between. The process
of the youngest transaction in the cycle cancels its own statement, which then raises PostgreSQL's usual deadlock error.

*Left out*: two kinds of cycles. One through rows of txstore's own tables ends only by the store's time limit. One
through a session of another database user needs `lock_timeout`, because PostgreSQL hides that session's statements, and
with them the label that names its transaction (statements.py).
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django.db import Error, connections

from txstore.atomic.statements import StatementTracker, active_trackers

logger = logging.getLogger(__name__)

DEADLOCK_TIMEOUT_S = 1.0
CHECK_INTERVAL_S = 0.5
# This expression extracts the label that statements.py has put into a session's latest statement.
LABEL = r"substring({}.query FROM '/\*txstore:([0-9a-f]+-[0-9a-f]+)\*/')"
WAITS = f"""SELECT waiter.pid, waiter.query_start::text, {LABEL.format("waiter")},
        blocker.pid, {LABEL.format("blocker")}
    FROM pg_stat_activity waiter
    CROSS JOIN LATERAL unnest(pg_blocking_pids(waiter.pid)) AS found (pid)
    JOIN pg_stat_activity blocker ON blocker.pid = found.pid
    WHERE waiter.datname = current_database() AND waiter.wait_event_type = 'Lock'"""
# The conditions ensure that the session still waits, and within the same statement.
CANCEL = """SELECT pg_cancel_backend(pid) FROM pg_stat_activity
    WHERE pid = %s AND query_start::text = %s AND wait_event_type = 'Lock'"""


class LockWait(NamedTuple):
    """Says that one session waits for a lock of another, in the database `alias`.

    `pid` is the waiting session's process, and `since` is the start of its statement. `waiter` and `blocker` are the
    labels of the two transactions, or "ALIAS PID" for a session outside `distributed_atomic`.
    """

    alias: str
    pid: int
    since: str
    waiter: str
    blocker: str


def watch(aliases: Sequence[str]) -> None:
    """Checks for deadlocks every CHECK_INTERVAL_S, and never returns."""
    while True:
        time.sleep(CHECK_INTERVAL_S)
        try:
            if slow := _slow():
                resolve(aliases, slow)
        except Exception:
            logger.exception("the check for deadlocks between databases failed")


def _slow() -> list[StatementTracker]:
    """Returns the transactions of this process whose current statement has run for longer than DEADLOCK_TIMEOUT_S."""
    now = time.monotonic()
    return [
        tracker
        for tracker in list(active_trackers)
        if tracker.since is not None and now - tracker.since > DEADLOCK_TIMEOUT_S
    ]


def resolve(aliases: Sequence[str], slow: Iterable[StatementTracker]) -> None:
    """Cancels each transaction in `slow` that is the youngest in a deadlock."""
    try:
        waits = _waits(aliases)
        suspects = [(tracker, cycle) for tracker in slow if (cycle := find_cycle(tracker.label, waits))]
        if not suspects:
            return
        rechecked = set(_waits(aliases))
        for tracker, cycle in suspects:
            if rechecked.issuperset(cycle):
                _cancel_victim(tracker, cycle[0])
    finally:
        for alias in aliases:
            connections[alias].close()


def _cancel_victim(tracker: StatementTracker, wait: LockWait) -> None:
    """Cancels the waiting statement. The transaction counts as the victim only if that statement was still waiting."""
    tracker.is_victim = True  # the flag must be set before the cancelled statement raises
    with connections[wait.alias].cursor() as cursor:
        cursor.execute(CANCEL, [wait.pid, wait.since])
        tracker.is_victim = cursor.fetchone() is not None


def _waits(aliases: Sequence[str]) -> list[LockWait]:
    """Returns the lock waits of all databases that answer."""
    waits = []
    for alias in aliases:
        try:
            with connections[alias].cursor() as cursor:
                cursor.execute(WAITS)
                rows = cursor.fetchall()
        except Error as error:
            logger.warning("the check for deadlocks between %s and other databases failed: %s", alias, error)
            continue
        for pid, since, waiter, blocker_pid, blocker in rows:
            waits.append(LockWait(alias, pid, since, waiter or f"{alias} {pid}", blocker or f"{alias} {blocker_pid}"))
    return waits


def find_cycle(label: str, waits: Sequence[LockWait]) -> list[LockWait]:
    """Returns the shortest cycle of waits that spans several databases and in which this transaction is the youngest,
    or [] if there is none. The cycle begins with the transaction's own wait."""
    # This is a breadth-first search. It may visit a transaction again by a path through other databases, because only
    # some sets of databases make a cycle count.
    paths = deque([[wait] for wait in waits if wait.waiter == label])
    seen = set[tuple[str, frozenset[str]]]()
    while paths:
        path = paths.popleft()
        blocker = path[-1].blocker
        aliases = frozenset(wait.alias for wait in path)
        if blocker == label:
            if len(aliases) > 1:
                return path  # PostgreSQL itself ends a cycle within one database
            continue
        if (blocker, aliases) in seen or _is_younger(blocker, label):
            continue
        seen.add((blocker, aliases))
        paths.extend([*path, wait] for wait in waits if wait.waiter == blocker)
    return []


def _is_younger(candidate: str, label: str) -> bool:
    """Returns whether the transaction `candidate` began after the one with this label. Labels sort by age.

    A session outside distributed transactions has a space in its name. It has no age, so it never becomes the victim.
    """
    return " " not in candidate and candidate > label
