"""Commits or rolls back the parts that dead processes left prepared. Any number of processes may do so at once. Those
of one machine take turns, so that together they check about once a second.

For each prepared part that is older than GRACE_S, recovery fences its key or vetoes its row. Afterwards no decision
can arrive, so the part is committed if its decision exists, and rolled back otherwise. A coordinator that is alive
but slower than GRACE_S learns that its transaction did not happen.

The process that commits a part also deletes its decision. If it dies first, recovery does: it reads the decisions and
then the parts. A part is prepared before it is decided, so one that is missing by then has been committed.

*Invariant*: recovery never touches prepared transactions of other programs or database users. It reports old ones.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.conf import settings
from django.db import Error, connections

from txstore.atomic import closing, commands, deadlocks, decisions, group_commit
from txstore.atomic.closing import Committed, committed
from txstore.atomic.databases import IDENTITY, of_postgresql
from txstore.atomic.turns import Turns
from txstore.client import Cluster
from txstore.client.django_settings import cluster
from txstore.client.threads import refuse_gevent
from txstore.errors import StoreError
from txstore.protocol.requests import ABORTED, COMMITTED, EXPIRED

logger = logging.getLogger(__name__)

GRACE_S = 2.5
FOREIGN_S = 60.0  # older prepared transactions of other programs are reported, because they block writers and vacuum
ROUND_S = 1.0
ROUNDS_OF_DELETION = 15  # old decisions are deleted once in this many rounds, on average
HERE = f"{IDENTITY} AND NOT pg_is_in_recovery()"
# PostgreSQL lets only the owner or a superuser finish a prepared transaction; `is_ours` checks that.
PREPARED = """SELECT gid, prepared, extract(epoch FROM clock_timestamp() - prepared)::float8,
        owner = current_user OR (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS is_ours
    FROM pg_prepared_xacts WHERE database = current_database() AND NOT pg_is_in_recovery()"""

_threads: dict[str, threading.Thread] = {}  # by name
_watched: list[str] = []  # the aliases that have a recovery thread
_lock = threading.Lock()


class Settled(NamedTuple):
    """Counts what one round settled. `foreign` maps other programs' old transactions to when they were prepared."""

    committed: int
    rolled_back: int
    foreign: dict[str, datetime]


def settle(alias: str, grace_s: float = GRACE_S) -> Settled:
    """Commits or rolls back the parts in this database that are older than `grace_s`."""
    store, counts, foreign = cluster(), Counter[str](), dict[str, datetime]()
    with connections[alias].cursor() as cursor:
        cursor.execute(PREPARED)
        found = cursor.fetchall()
        prefix = decisions.prefix(store) if found else ""
        for name, since, age_s, is_ours in found:
            if not is_ours or not decisions.is_part(name, prefix):
                if age_s > FOREIGN_S:
                    foreign[name] = since
            elif age_s > grace_s:
                counts[_settle(store, alias, name, since)] += 1
    return Settled(counts["COMMIT"], counts["ROLLBACK"], foreign)


def _settle(store: Cluster, alias: str, name: str, since: datetime) -> str:
    """Returns COMMIT or ROLLBACK, or "" if the outcome is not final yet or another process was quicker."""
    key, row = decisions.parse(name)
    fate = store.fence(key) if key else None
    if fate is None:
        decisions.veto(store, row, alias)
    elif fate.state not in (COMMITTED, ABORTED, EXPIRED):  # the store no longer accepts an expired id
        return ""
    verb = "COMMIT" if decisions.is_commit(store, row) else "ROLLBACK"
    if not commands.finish(connections[alias], verb, name):
        return ""
    if verb == "COMMIT":
        decided = decisions.Decided(fate.transaction or fate.id if fate else decisions.transaction_of(store, row))
        committed.append(Committed(row, decided, alias, since, decisions.now(), "by recovery"))
    return verb


def delete_decisions(alias: str) -> None:
    """Deletes the decisions that dead processes left behind for this database's committed parts."""
    store = cluster()
    with connections[alias].cursor() as cursor:
        cursor.execute(HERE)
        for (database,) in cursor.fetchall():
            prefix = decisions.prefix(store)
            decided = decisions.older_than(store, timedelta(seconds=GRACE_S), database)
            cursor.execute(PREPARED)
            held = {decisions.parse(name)[1] for name, *_ in cursor.fetchall() if decisions.is_part(name, prefix)}
            decisions.delete(store, decided - held)


def watch(**_: Any) -> None:
    """Starts any missing background threads, also for newly added databases. A forked process must call it again."""
    with _lock:
        _start("writes decisions", group_commit.write_forever)
        _start("deletes decisions", closing.close_forever)
        _start("ends deadlocks", deadlocks.watch, _watched)
        _watched[:] = of_postgresql()
        for alias in _watched:
            _start(f"settles {alias}", _watch, alias)


def _start(name: str, work: Callable[..., None], *args: Any) -> None:
    """Starts the thread unless it is running. After a fork or a failed start, it is not."""
    if name not in _threads or not _threads[name].is_alive():
        refuse_gevent()
        _threads[name] = threading.Thread(target=work, args=args, name=name, daemon=True)
        _threads[name].start()


def _forget_lock() -> None:
    """Replaces the lock, because another thread may have held it during the fork."""
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_forget_lock)


def _watch(alias: str) -> None:
    """Settles one database in rounds. It disconnects after each, so that it never blocks dropping a test database."""
    told: set[str] = set()
    while alias in connections.settings:
        turns = _turns(alias)  # the database may be unregistered during the pause
        time.sleep(random.uniform(0.5, 1.0) * ROUND_S)
        if not turns.is_due():
            continue
        words = []
        try:
            words = reports(alias, settle(alias))
            turns.done()
            if random.random() < 1 / ROUNDS_OF_DELETION:
                delete_decisions(alias)
        except (Error, StoreError) as error:
            words = [f"prepared transactions in {alias} cannot be settled now: {error}"]
        except Exception:
            logger.exception("prepared transactions in %s cannot be settled", alias)
        finally:
            connections[alias].close()
        for each in set(words) - told:
            logger.warning(each)
        told = set(words)
    watch()  # takes the alias off the list


def _turns(alias: str) -> Turns:
    """Returns the schedule shared by all processes that use this database and the same cluster."""
    of_database = [connections[alias].settings_dict[name] for name in ("HOST", "PORT", "NAME", "USER")]
    of_cluster = [getattr(settings, name, "") for name in ("TXSTORE_NODES_AT", "STORE_CLIENT")]
    return Turns(repr([*of_database, *of_cluster]), ROUND_S / 2)


def reports(alias: str, settled: Settled) -> list[str]:
    """Returns a warning for each old prepared transaction of another program."""
    return [
        f"{alias} holds the prepared transaction {name!r} of another program since {since}; its locks stay until that"
        " program, or you, end it with COMMIT PREPARED or ROLLBACK PREPARED"
        for name, since in settled.foreign.items()
    ]
