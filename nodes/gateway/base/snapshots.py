"""Tracks the snapshots that clients read in several requests, as dumps, paged reads and READ ONLY blocks do.

Clients never close a snapshot. They name it with `as_of`, at any node, until they need it no more. A load or a
restore also consists of many requests that name one timestamp, so it is listed and cancelled in the same way.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.retention import Holds
from nodes.gateway.base.host import GatewayHost
from txstore.errors import TransactionAborted

HEARTBEATS_PER_READ = 3  # because one may be lost
MAX_SNAPSHOTS = 2_000  # limits those that are listed, and those that are cancelled; any number can hold history
SQL_CHARACTERS = 500
LONG_TICKS = 2_000 // TICK_MS  # a snapshot is listed once its reads span this time
IDLE_TICKS = 30_000 // TICK_MS  # and until this long after the last one


class SnapshotUsage:
    """Adds up one user's reads of one snapshot at this gateway. `sql` is the beginning of the last one."""

    def __init__(self, user: int, ts: int, now: int) -> None:
        self.user = user
        self.ts = ts
        self.begun_at = self.used_at = now
        self.rows_read = self.bytes_read = self.rows_written = 0
        self.sql = ""


class SnapshotRegistry:
    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._held_ms = HEARTBEATS_PER_READ * host.constants.hold_every_ms
        self._holds = Holds(self._held_ms)
        self._usages: dict[tuple[int, int], SnapshotUsage] = {}  # by (user, ts), least recently read first
        self._cancelled: dict[tuple[int, int], None] = {}  # oldest first

    def on_read(self, user: int, ts: int, sql: str, rows_read: int, bytes_read: int) -> None:
        """Records a successful request with `as_of`."""
        self.hold(ts)
        usage = self._use(user, ts, sql)
        usage.rows_read += rows_read
        usage.bytes_read += bytes_read

    def on_batch(self, user: int, load_ts: int, sql: str, rows_written: int) -> None:
        """Records a committed batch of a load."""
        self._use(user, load_ts, sql).rows_written += rows_written

    def _use(self, user: int, ts: int, sql: str) -> SnapshotUsage:
        usage = self._usages.pop((user, ts), None) or SnapshotUsage(user, ts, self._host.now)
        usage.used_at = self._host.now
        usage.sql = sql[:SQL_CHARACTERS]
        self._usages[user, ts] = usage
        if len(self._usages) > MAX_SNAPSHOTS:
            del self._usages[next(iter(self._usages))]
        return usage

    def hold(self, ts: int) -> None:
        """Makes the next heartbeats cover this snapshot."""
        self._holds.add(ts, self._host.now)

    def oldest(self) -> int:
        """Returns the timestamp for a heartbeat, or 0 if none is needed."""
        return self._holds.oldest(self._held_ms, self._host.now)

    def in_long_use(self) -> list[SnapshotUsage]:
        """Returns the snapshots for the list of running work, oldest first."""
        recent = [each for each in self._usages.values() if self._host.now - each.used_at <= IDLE_TICKS]
        return sorted([each for each in recent if each.used_at - each.begun_at >= LONG_TICKS], key=lambda each: each.ts)

    def cancel(self, user: int, ts: int) -> SnapshotUsage | None:
        """Refuses the user's further reads of the snapshot, even if only other nodes have served it so far."""
        self._cancelled[user, ts] = None
        if len(self._cancelled) > MAX_SNAPSHOTS:
            del self._cancelled[next(iter(self._cancelled))]
        return self._usages.pop((user, ts), None)

    def refuse_cancelled(self, user: int, ts: int) -> None:
        if (user, ts) in self._cancelled:
            raise TransactionAborted("its user or an operator cancelled this dump, load or read", sqlstate="57014")
