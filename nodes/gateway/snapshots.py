"""Tracks the snapshots that clients read in several requests, as dumps, paged reads and READ ONLY blocks do.

Clients never close a snapshot. They name it with `as_of`, at any node, until they need it no more. Each read *holds*
the snapshot for a while: heartbeats.py then tells the shards to keep the old versions that it needs. A snapshot in long
use also appears in the list of running work, where its user or an operator can cancel it.

A load or a restore also consists of many requests. They all carry one timestamp as a label (`Request.load_ts`), so the
load is listed and cancelled in the same way.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.retention import Holds
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.host import GatewayHost
from txstore.errors import TransactionAborted
from txstore.protocol.requests import Statement

HEARTBEATS_PER_READ = 3  # a read is covered by several heartbeats, because one may be lost
MAX_SNAPSHOTS = 2_000  # limits those that are listed, and those that are cancelled; any number can hold history
SQL_CHARACTERS = 500  # the list shows this much of a statement
LONG_TICKS = 2_000 // TICK_MS  # a snapshot is listed once its reads span this time
IDLE_TICKS = 30_000 // TICK_MS  # it stays listed for this long after its last read


class SnapshotUsage:
    """Adds up one user's reads of one snapshot at this gateway.

    `begun_at` and `used_at` are the ticks of the first and the last read. `sql` is the beginning of the last statement,
    and `namespace` is that of its database.
    """

    def __init__(self, user: int, ts: int, now: int) -> None:
        self.user = user
        self.ts = ts
        self.begun_at = self.used_at = now
        self.rows_read = self.bytes_read = self.rows_written = 0
        self.sql = self.namespace = ""


class SnapshotRegistry:
    """Keeps one gateway's record of the snapshots that are held, in use, or cancelled."""

    def __init__(self, host: GatewayHost, catalog: Catalog) -> None:
        self._host = host
        self._catalog = catalog
        self._held_ms = HEARTBEATS_PER_READ * host.constants.hold_every_ms
        self._holds = Holds(self._held_ms)
        self._usages: dict[tuple[int, int], SnapshotUsage] = {}  # by (user, ts), least recently read first
        self._cancelled: dict[tuple[int, int], None] = {}  # a set of (user, ts), oldest first

    def on_read(self, user: int, ts: int, statement: Statement, rows_read: int, bytes_read: int) -> None:
        """Records a successful request with `as_of`."""
        self.hold(ts)
        usage = self._use(user, ts, statement)
        usage.rows_read += rows_read
        usage.bytes_read += bytes_read

    def on_batch(self, user: int, load_ts: int, statement: Statement, rows_written: int) -> None:
        """Records a committed batch of a load."""
        self._use(user, load_ts, statement).rows_written += rows_written

    def _use(self, user: int, ts: int, statement: Statement) -> SnapshotUsage:
        """Returns the snapshot's record, which it creates if necessary, and marks as the most recently used."""
        usage = self._usages.pop((user, ts), None) or SnapshotUsage(user, ts, self._host.now)
        usage.used_at = self._host.now
        usage.sql = statement.sql[:SQL_CHARACTERS]
        usage.namespace = self._catalog.namespace_for(statement.context.database)
        self._usages[user, ts] = usage
        if len(self._usages) > MAX_SNAPSHOTS:
            del self._usages[next(iter(self._usages))]
        return usage

    def hold(self, ts: int) -> None:
        """Makes the next heartbeats cover this snapshot."""
        self._holds.add(ts, self._host.now)

    def oldest(self) -> int:
        """Returns the oldest timestamp that is still held, which the next heartbeat names, or 0 if there is none."""
        return self._holds.oldest(self._held_ms, self._host.now)

    def in_long_use(self) -> list[SnapshotUsage]:
        """Returns the snapshots for the list of running work, oldest first."""
        recent = [usage for usage in self._usages.values() if self._host.now - usage.used_at <= IDLE_TICKS]
        long_used = [usage for usage in recent if usage.used_at - usage.begun_at >= LONG_TICKS]
        return sorted(long_used, key=lambda usage: usage.ts)

    def cancel(self, user: int, ts: int) -> SnapshotUsage | None:
        """Refuses the user's further reads of the snapshot, even if only other nodes have served it so far.

        Returns the snapshot's record, or None if this gateway has none.
        """
        self._cancelled[user, ts] = None
        if len(self._cancelled) > MAX_SNAPSHOTS:
            del self._cancelled[next(iter(self._cancelled))]
        return self._usages.pop((user, ts), None)

    def refuse_cancelled(self, user: int, ts: int) -> None:
        """Raises TransactionAborted if the user's snapshot was cancelled."""
        if (user, ts) in self._cancelled:
            raise TransactionAborted("its user or an operator cancelled this dump, load or read", sqlstate="57014")
