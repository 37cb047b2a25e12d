"""Imitates the client with an in-memory store that breaks one guarantee, which the self-check must detect."""

from __future__ import annotations

import re
import sqlite3
import threading
from collections.abc import Callable, Iterable
from typing import Any

from txstore.client import Cluster
from txstore.errors import BadRequest, ExpectationFailed, OutcomeUnknown
from txstore.protocol.requests import Reply, Result, Statement, TxnState, TxnStatus

CORRECT = "keeps its promises"
STALE_READS = "snapshots are those of some transactions ago"
LOST_WRITES = "some of what it acknowledged is not there"
NOT_ATOMIC = "a request is carried out in two parts"
NO_CONFLICT_CHECK = "interactive transactions write on what they saw at their beginning"
FALSE_ABORTS = "some of what it refused is there"
LOST_REPLIES = "some answers are lost, and the fence tells what became of them"
NO_CONSTRAINTS = "unique constraints and foreign keys refuse nothing"
FAULT_PERIOD = 7
INTERLEAVE_S = 0.02

Steps = Iterable[tuple[Any, ...]]


class BrokenStore(Cluster):
    """Keeps one SQLite database behind a lock."""

    def __init__(self, fault: str = CORRECT) -> None:
        self.fault = fault
        self.lock = threading.RLock()
        self.db = _database()
        self.old = _database()
        self.count = 0
        self.statuses: dict[str, str] = {}
        self.interleaving = threading.Condition()
        self.interleavings = 0

    def tables(self, after: str = "", limit: int | None = None, timeout: float | None = None) -> list[Any]:
        return []

    def execute_many(self, statements: Steps, *_: Any, **__: Any) -> Reply:  # type: ignore[override]
        steps = [Statement(sql, params, *rest) for sql, params, *rest in statements]
        for step in steps if self.fault == NO_CONSTRAINTS else ():
            step.sql = re.sub(r" UNIQUE(?=,)| ON CONFLICT .*| REFERENCES [^,)]*", "", step.sql)
        if all(step.sql.startswith("SELECT") for step in steps):
            with self.lock:
                return self._reply(_run(self.old if self.fault == STALE_READS else self.db, steps))
        if "selfcheck" not in steps[0].sql or not steps[0].sql.startswith(("UPDATE", "INSERT", "SELECT")):
            return self._run_atomically(steps)
        return self._write(steps)

    def _write(self, steps: list[Statement]) -> Reply:
        with self.lock:
            self.count += 1
            is_faulty = self.count % FAULT_PERIOD == 0 and len(steps[0].sql) < 400  # spares a workload's initial rows
        if self.fault == NOT_ATOMIC and len(steps) > 1:
            first = self._run_atomically(steps[:1])
            self._interleave()
            return self._reply([*first.results, *self._run_atomically(steps[1:]).results])
        if self.fault == LOST_WRITES and is_faulty:
            with self.lock:
                copy = _database()
                self.db.backup(copy)
                return self._reply(_run(copy, steps))
        reply = self._run_atomically(steps)
        if self.fault == FALSE_ABORTS and is_faulty:
            raise ExpectationFailed("it did not happen, it says")
        if self.fault == LOST_REPLIES and is_faulty:
            self.statuses[f"t{self.count}"] = TxnState.COMMITTED
            raise OutcomeUnknown("perhaps", transaction=f"t{self.count}")
        return reply

    def fence(self, id: str, *_: Any, **__: Any) -> TxnStatus:  # type: ignore[override]
        return TxnStatus(id, self.statuses.get(id, TxnState.ABORTED), "")

    def run(self, function: Callable[..., Any], *_: Any, **__: Any) -> Any:
        if self.fault != NO_CONFLICT_CHECK:
            with self.lock:
                return function(FakeTxn(self.db, self))
        with self.lock:
            snapshot = _database()
            self.db.backup(snapshot)
        session = FakeTxn(snapshot, self)
        result = function(session)
        self._interleave()
        with self.lock:
            _run(self.db, session.written)
        return result

    def _interleave(self) -> None:
        """Pauses briefly, so that another transaction can interleave."""
        with self.interleaving:
            self.interleavings += 1
            self.interleaving.notify_all()
            self.interleaving.wait(INTERLEAVE_S)

    def _run_atomically(self, steps: list[Statement]) -> Reply:
        with self.lock:
            results = _run(self.db, steps)
            if self.count % FAULT_PERIOD == 0:
                self.db.backup(self.old)
            return self._reply(results)

    def _reply(self, results: list[Result]) -> Reply:
        return Reply("", TxnState.COMMITTED, 1, 1, [], results)


class FakeTxn:
    """Imitates an interactive transaction."""

    def __init__(self, db: sqlite3.Connection, store: BrokenStore) -> None:
        self.db = db
        self.store = store
        self.written: list[Statement] = []

    def submit(self, statements: list[Statement]) -> list[Result]:
        self.written += [each for each in statements if not each.sql.startswith("SELECT")]
        return _run(self.db, statements)


def _database() -> sqlite3.Connection:
    db = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
    db.execute("PRAGMA foreign_keys = ON")
    return db


def _run(db: sqlite3.Connection, steps: list[Statement]) -> list[Result]:
    """Runs the statements atomically."""
    results = []
    db.execute("BEGIN")
    try:
        for step in steps:
            sql = re.sub(r" SHARD BY \(\w+\)| CASCADE$", "", step.sql)
            cursor = db.execute(sql, {str(index): value for index, value in enumerate(step.params, 1)})
            rows = [list(row) for row in cursor.fetchall()]
            count = len(rows) if sql.startswith("SELECT") else cursor.rowcount
            if step.expect_rows not in (-1, count):
                raise ExpectationFailed(f"{count} rows")
            results.append(Result([], rows, count))
        db.commit()  # this checks deferred constraints
    except sqlite3.IntegrityError as error:
        raise ExpectationFailed(str(error)) from error
    except sqlite3.Error as error:
        raise BadRequest(str(error)) from error
    finally:
        db.rollback()
    return results
