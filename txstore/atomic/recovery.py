"""Settles what processes left prepared when they died. Any number of processes may do so at once; those of one machine
take turns, so that together they look about once a second.

For each prepared part that is older than GRACE_S, recovery fences its key or vetoes its row. Afterwards no decision
can come any more: the part is committed if its decision is there, and rolled back if not. A coordinator that is alive
but slower than that is told that its transaction did not happen.

A decision is deleted when its database does not hold the part any more. The process that has committed the part knows
that. Where it has died, recovery reads the decisions and then the parts: a part is prepared before it is decided, so
one that is missing then has been committed.

*Invariant*: prepared transactions of other programs, and of other database users, are never touched; old ones are
reported.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections import Counter
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.conf import settings
from django.db import Error, connections

from nodes.client import Cluster
from nodes.errors import StoreError
from nodes.requests import ABORTED, COMMITTED, EXPIRED
from txstore.atomic import closing, commands, deadlocks, decisions, group_commit
from txstore.atomic.closing import Committed, committed
from txstore.atomic.databases import IDENTITY, of_postgresql
from txstore.atomic.turns import Turns
from txstore.client import cluster

logger = logging.getLogger(__name__)

GRACE_S = 2.5
FOREIGN_S = 60.0  # a prepared transaction of others blocks writers and vacuum, so its age is reported
ROUND_S = 1.0
ROUNDS_OF_DELETION = 15  # about so many rounds lie between two looks at old decisions
HERE = f"{IDENTITY} AND NOT pg_is_in_recovery()"
# `is_ours`: PostgreSQL lets nobody else finish it.
PREPARED = """SELECT gid, prepared, extract(epoch FROM clock_timestamp() - prepared)::float8,
        owner = current_user OR (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS is_ours
    FROM pg_prepared_xacts WHERE database = current_database() AND NOT pg_is_in_recovery()"""

_watching = 0  # the process that does
_watched: list[str] = []  # what it settles
_lock = threading.Lock()


class Settled(NamedTuple):
    """What one look at a database has done. `foreign`: what others left prepared, and since when."""

    committed: int
    rolled_back: int
    foreign: dict[str, datetime]


def settle(alias: str, grace_s: float = GRACE_S) -> Settled:
    """Settle the parts in this database that are older than that."""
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
    """Deletes the rows that dead processes left of this database's committed parts, and old vetoes."""
    store = cluster()
    with connections[alias].cursor() as cursor:
        cursor.execute(HERE)
        for (database,) in cursor.fetchall():
            prefix = decisions.prefix(store)
            decided = decisions.older_than(store, timedelta(seconds=GRACE_S), database)
            cursor.execute(PREPARED)
            held = {decisions.parse(name)[1] for name, *_ in cursor.fetchall() if decisions.is_part(name, prefix)}
            decisions.delete(store, (decided - held) | decisions.older_than(store, decisions.VETO_KEPT, decisions.VETO))


def watch(**_: Any) -> None:
    """Start to settle in this process, also in databases that are new in `connections`, unless it does so already. A
    process that was forked has to be told again."""
    global _watching
    with _lock:
        if _watching != os.getpid():
            _watching = os.getpid()
            _watched.clear()
            threading.Thread(target=group_commit.write_forever, name="writes decisions", daemon=True).start()
            threading.Thread(target=closing.close_forever, name="deletes decisions", daemon=True).start()
            threading.Thread(target=deadlocks.watch, args=[_watched], name="ends deadlocks", daemon=True).start()
        for alias in set(of_postgresql()) - set(_watched):
            _watched.append(alias)
            threading.Thread(target=_watch, args=[alias], name=f"settles {alias}", daemon=True).start()


def _forget_lock() -> None:
    """Another thread may have had it as this process was forked."""
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_forget_lock)


def _watch(alias: str) -> None:
    """Between the looks no connection is kept, so that nobody has to wait for this thread to drop a test database."""
    told: set[str] = set()
    while alias in connections.settings:
        turns = _turns(alias)  # before the pause, in which a registration may go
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
    _watched.remove(alias)


def _turns(alias: str) -> Turns:
    """Of all processes that settle the same parts: in this database, decided by the same cluster."""
    of_database = [connections[alias].settings_dict[name] for name in ("HOST", "PORT", "NAME", "USER")]
    of_cluster = [getattr(settings, name, "") for name in ("TXSTORE_NODES_AT", "STORE_CLIENT")]
    return Turns(repr([*of_database, *of_cluster]), ROUND_S / 2)


def reports(alias: str, settled: Settled) -> list[str]:
    """In words, what somebody else has to settle."""
    return [
        f"{alias} holds the prepared transaction {name!r} of another program since {since}; its locks stay until that"
        " program, or you, end it with COMMIT PREPARED or ROLLBACK PREPARED"
        for name, since in settled.foreign.items()
    ]
