"""A replica tells a waiting gateway when a table has changed (docs/architecture/features.md#change-feeds).

An answer is only a hint to read the feed now. A lost or needless one costs time, but never a change.
"""

from __future__ import annotations

from nodes.core.txn.messages import WatchTable

WATCH_TTL_TICKS = 40  # a gateway repeats its message well within this time
MAX_TABLES = 10_000  # beyond this many changed tables, one timestamp stands for all of them


class Watches:
    """Keeps the gateways' watches on one replica, and finds those whose table has changed. A *watch* is a WatchTable
    request that is not answered yet.

    `newest` is the largest commit timestamp that the replica had applied before this object was made. The caller
    answers and removes the (gateway, request_id) pairs in `due`.
    """

    def __init__(self, newest: int) -> None:
        self.due: list[tuple[int, int]] = []
        self._low_water_ts = newest  # any table may have changed up to this timestamp
        self._changed_at: dict[int, int] = {}  # the timestamp of the last commit, by table
        self._waiting: dict[int, dict[tuple[int, int], int]] = {}  # the tick at which each watch expires, by table
        self._sweep_at = 0

    def add(self, watch: WatchTable, now: int) -> None:
        """Makes the watch due if its table may have changed since `watch.ts`, and otherwise keeps it."""
        if self.last_commit(watch.table) > watch.ts:
            self.due.append((watch.gateway, watch.request_id))
        else:
            self._waiting.setdefault(watch.table, {})[watch.gateway, watch.request_id] = now + WATCH_TTL_TICKS

    def last_commit(self, table: int) -> int:
        """Returns a timestamp after which no applied commit has changed the table."""
        return max(self._low_water_ts, self._changed_at.get(table, 0))

    def record(self, table: int, commit_ts: int) -> None:
        """Notes a commit to `table`, which makes all its watches due."""
        if commit_ts > self._changed_at.get(table, 0):
            self._changed_at[table] = commit_ts
        if table in self._waiting:
            self.due.extend(self._waiting.pop(table))

    def on_split(self) -> None:
        """Answers all watches from now on. Their gateways then read, and so learn of the children."""
        self._low_water_ts = 1 << 63  # exceeds every timestamp
        while self._waiting:
            self.due.extend(self._waiting.popitem()[1])

    def tick(self, now: int) -> None:
        """Forgets the expired watches from time to time, and the tables' timestamps if these are too many."""
        if now < self._sweep_at:
            return
        self._sweep_at = now + WATCH_TTL_TICKS
        for table, watches in list(self._waiting.items()):
            self._waiting[table] = {watch: expires_at for watch, expires_at in watches.items() if expires_at > now}
            if not self._waiting[table]:
                del self._waiting[table]
        if len(self._changed_at) > MAX_TABLES:
            self._low_water_ts = max(self._low_water_ts, *self._changed_at.values())
            self._changed_at = {}
