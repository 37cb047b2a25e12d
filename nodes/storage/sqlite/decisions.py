"""Stores a coordinator group's decisions, unacknowledged commits, idempotency keys and watermarks.

A *decision* says whether a two-phase commit has committed or aborted
(docs/architecture/transactions.md#two-phase-commit). nodes/core/txn/coordinator/state.py writes many decisions to this
file at once, to keep each of them cheap. Until then they are only in the group's log and in memory. `DecisionStore`
(nodes/core/engine.py) documents the methods.

*Invariants*: the local transaction that writes decisions also moves the applied slot past their log entries (store.py).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from nodes.core.engine import CoordinatorWatermarks
from nodes.storage.sqlite.store import SqliteStore
from txstore.protocol import ids

# `undone` lists the commits that some shard has yet to acknowledge. `client_key` has the idempotency keys, each with a
# timestamp as its `date`. In `marks`, `forgotten` is the `outcome_horizon` of the `CoordinatorWatermarks`.
_TABLES = """
CREATE TABLE decision (txn BLOB PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE undone (txn BLOB PRIMARY KEY) STRICT, WITHOUT ROWID;
CREATE TABLE client_key (key BLOB PRIMARY KEY, date INTEGER NOT NULL, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE INDEX client_key_date ON client_key (date);
CREATE TABLE marks (one INTEGER PRIMARY KEY CHECK (one = 1), reserved INTEGER NOT NULL, forgotten INTEGER NOT NULL)
    STRICT, WITHOUT ROWID;
INSERT INTO marks VALUES (1, 0, 0);
"""


class SqliteDecisions(SqliteStore):
    """Implements `DecisionStore` (nodes/core/engine.py) with one SQLite file, or in memory if `path` is None."""

    def __init__(self, path: Path | None, clock: Callable[[], float] = time.thread_time) -> None:
        super().__init__(path, _TABLES, clock)

    def watermarks(self) -> CoordinatorWatermarks:
        ((reserved, outcome_horizon),) = self._main.read("SELECT reserved, forgotten FROM marks")
        return CoordinatorWatermarks(reserved, outcome_horizon)

    def unacknowledged(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the id and record of each unacknowledged commit, ordered by id."""
        sql = "SELECT txn, record FROM undone JOIN decision USING (txn) ORDER BY txn"
        return iter(self._main.read(sql))

    def decision(self, txn: bytes) -> bytes | None:
        """Returns the encoded decision about a transaction, or None if the file has none."""
        for (record,) in self._main.read("SELECT record FROM decision WHERE txn = ?", (txn,)):
            return bytes(record)
        return None

    def decisions_before(self, txn: bytes) -> list[tuple[bytes, bytes]]:
        return self._records_before("decision", txn)

    def newest(self) -> int:
        ((txn,),) = self._main.read("SELECT max(txn) FROM decision")
        ((date,),) = self._main.read("SELECT max(date) FROM client_key")
        return max(ids.time_of(txn or b""), date or 0)

    def put(
        self,
        decided: Iterable[tuple[bytes, bytes]],
        unacked: Iterable[bytes],
        done: Iterable[bytes],
        watermarks: CoordinatorWatermarks,
    ) -> None:
        """Writes new decisions as (id, record), and the watermarks. `unacked` lists the new ones that are
        unacknowledged, and `done` the older ones that have been acknowledged since.
        """
        self._apply_many("INSERT INTO decision VALUES (?, ?)", decided)
        self._apply_many("INSERT INTO undone VALUES (?)", ((txn,) for txn in unacked))
        self._apply_many("DELETE FROM undone WHERE txn = ?", ((txn,) for txn in done))
        self._apply("UPDATE marks SET reserved = ?, forgotten = ?", (watermarks.reserved, watermarks.outcome_horizon))

    def key(self, key: bytes) -> bytes | None:
        """Returns the record of an idempotency key, or None if the file has none."""
        for (record,) in self._main.read("SELECT record FROM client_key WHERE key = ?", (key,)):
            return bytes(record)
        return None

    def put_keys(self, records: Iterable[tuple[bytes, int, bytes]]) -> None:
        """Stores (idempotency key, timestamp, record) triples, and replaces existing ones."""
        self._apply_many("INSERT OR REPLACE INTO client_key VALUES (?, ?, ?)", records)

    def collect_garbage(self, limit: int) -> bool:
        """Deletes up to `limit` decisions, and as many idempotency keys, from at or below `outcome_horizon`. Returns
        True if more may remain.
        """
        outcome_horizon = self.watermarks().outcome_horizon
        bound = (outcome_horizon + 1).to_bytes(8, "big")  # an id begins with its timestamp
        decisions = "SELECT txn FROM decision WHERE txn < ? ORDER BY txn LIMIT ?"
        keys = "SELECT key FROM client_key WHERE date <= ? ORDER BY date LIMIT ?"
        try:
            self.begin()
            self._apply(f"DELETE FROM decision WHERE txn IN ({decisions})", (bound, limit))
            removed = self._main.db.changes()
            self._apply(f"DELETE FROM client_key WHERE key IN ({keys})", (outcome_horizon, limit))
            removed = max(removed, self._main.db.changes())
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return removed >= limit
