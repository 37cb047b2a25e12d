"""Defines the types with which nodes describe their workload: what runs now, what ran lately, and how large the tables
are.

nodes/reports/workload.py fills them in, and a `Workload` holds the answers of all nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from math import log2

import msgspec

from txstore.protocol import ids
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE
from txstore.protocol.totals import NodeTotals

COORDINATION_TABLES = ("txstore_feeds", "txstore_locks", "txstore_map_tasks", "txstore_notifications")
"""Programs create these tables when they first need them. Users must not lock them, because that would stop others."""
PRIVATE_TABLES = ("txstore_feeds", "txstore_map_tasks", "txstore_notifications")
"""Users must not read these tables, because they have keys, queries, results and messages of all databases."""
SYSTEM_PREFIX = "txstore_system_"
"""Only the cluster's own programs may read or change tables with this prefix, and listings leave them out."""
CANARY_TABLE = "txstore_canary"  # the monitoring tries out real transactions on it (monitoring/checks/canary.py)
CREATE_CANARY = f"CREATE TABLE {CANARY_TABLE} (id BIGINT PRIMARY KEY, turns BIGINT NOT NULL)"
PROBE_USER = (
    "txstore-health-check"  # the probes of the servers log in as this user (monitoring/server/worker/probes.py)
)
OTHER_STATEMENTS = "(other statements)"  # the statistics count under this text what a period has no room for
SEVERAL_APPLICATIONS = "(several applications)"  # stands for the senders of a text that there is no room to tell apart
BINS_PER_DOUBLING = 4  # of a latency histogram; the middle of a bin is then at most 9 % off


class RequestState(StrEnum):
    """The state of an ActiveRequest."""

    PLANNING = "planning"
    READING = "reading"
    EXECUTING = "executing"
    COMMITTING = "committing"
    IDLE = "idle in transaction"
    ON_SNAPSHOT = "using a snapshot"
    LOADING = "loading"

    __repr__ = str.__repr__  # users see a plain string


class EvaluatedBy(StrEnum):
    """Says what has evaluated a statement (docs/architecture/sql.md)."""

    SHARDS = "shards"
    GATEWAY = "gateway"  # its event loop, by an inline plan
    POSTGRES = "postgres"  # the embedded one, in a worker process

    __repr__ = str.__repr__  # users see a plain string


class ActiveRequest(msgspec.Struct, array_like=True):
    """A request or an open transaction at the gateway `node`. `statements` are its current or last ones, shortened.

    `id` is a transaction id. A request without one, such as a read, has an id of the same form that begins with "r".
    A series of requests that read one snapshot, or that belong to one bulk load, is also listed under such an id, by
    each node that has served some of them.

    `rows_read` counts the rows that these requests have returned, or that a schema change has passed over.
    `bytes_read` came from snapshots of the shards. `rows_written` includes index entries, and writes that were undone.
    """

    id: str
    node: int
    user: int
    state: RequestState
    age_ms: int
    statements: list[str]
    rows_read: int = 0
    bytes_read: int = 0
    rows_written: int = 0
    plans: list[str] = []  # the outlines for `statements`, while these run (nodes/sql/outline.py)
    idle_ms: int = 0  # for how long it has been in the state IDLE
    namespaces: tuple[str, ...] = ("",)  # those of the databases of its statements (namespaces.py)


class TableLock(msgspec.Struct, array_like=True, frozen=True):
    """A lock on a table in the database with this `namespace`. `oid` is as in pg_class, and `mode` is such as IX."""

    oid: int
    namespace: str
    mode: str


class TxnLocks(msgspec.Struct, array_like=True):
    """Describes the locks of the transaction `id` on one `shard`. It holds `count`, and `held` describes the first few.

    If it has a `blocker`, it has waited `waited_ms` for that transaction to release `wanted`.

    A request for `table_locks` gets `tables` and the next three fields in place of `held` and `wanted`. They
    have no keys. `wanted_table` is None if it waits for rows, and `wait_start_ms` counts from 1970.
    """

    id: str
    shard: str
    count: int
    held: list[str]
    blocker: str = ""
    wanted: str = ""
    waited_ms: int = 0
    row_table: str = ""  # the table or index of `wanted`, unless the lock is on all of it
    tables: list[TableLock] = []
    blockers: list[str] = []
    wanted_table: TableLock | None = None
    wait_start_ms: int = 0
    namespaces: tuple[str, ...] = ("",)  # those of the tables in `held` and `wanted` (namespaces.py)


class SlowCall(msgspec.Struct, array_like=True, frozen=True):
    """An example of a slow call, without its values. It ended `at_ms` since 1970, by its gateway's clock."""

    seconds: float
    at_ms: int
    txn: str = ""  # a read outside a transaction has no id


class StatementCounts(msgspec.Struct, array_like=True):
    """Totals of one normalized text, as one `role` and `application` have run it in one `database`.

    It `is_own` if txstore itself has sent it. Statements of one request run together, so they share its time equally.
    """

    text: str
    calls: int = 0
    rows: int = 0
    aborts: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0  # of a whole request with this statement
    lock_wait_s: float = 0.0
    plan: str = ""  # the outline of its last plan (nodes/sql/outline.py)
    database: str = ""
    application: str = ""
    role: str = ""
    is_own: bool = False
    rows_read: int = 0  # the rows and index entries that it has looked at
    latencies: dict[int, int] = {}  # see `latency_bin`
    slow_calls: list[SlowCall] = []  # a period has only that of `longest_s`
    namespace: str = UNKNOWN_NAMESPACE  # identifies the database, whose name may pass to another one
    plans: int = 0  # how often its node has had no plan for it, so that it has waited for one
    planning_s: float = 0.0  # the time of these waits
    evaluators: dict[EvaluatedBy, int] = {}  # its calls by what has evaluated them


class ShardCounts(msgspec.Struct, array_like=True):
    """Counts the statements that read or wrote `table` on `shard`."""

    table: str
    shard: str
    reads: int = 0
    writes: int = 0


class TableCounts(msgspec.Struct, array_like=True):
    """Counts the use of the table or index that was created with the id `first_id`.

    `scans` are the statements that have read it without a key, and `rows_scanned` estimates the rows that they looked
    at. `searches` are those that had a key. The last three count rows.
    """

    first_id: int
    scans: int = 0
    rows_scanned: int = 0
    searches: int = 0
    inserted: int = 0
    updated: int = 0
    deleted: int = 0


class KeyCounts(msgspec.Struct, array_like=True):
    """Estimates the `calls` of statements that named this primary key, or this prefix of one."""

    table: str
    key: str
    calls: int


class ScanCounts(msgspec.Struct, array_like=True):
    """Counts the successful `calls` of a statement whose plan would use an index on these `columns` of `table`.

    They have read `rows_read` of the table, of which they needed `rows`. The table had this `version`, which grows
    when it gets an index. `ddl` creates the index.
    """

    text: str
    database: str
    table: str
    version: int
    columns: tuple[str, ...]
    ddl: str
    calls: int = 0
    rows: int = 0
    rows_read: int = 0
    namespace: str = UNKNOWN_NAMESPACE  # see `StatementCounts`


class LoopCounts(msgspec.Struct, array_like=True):
    """Counts the `loops` in which SQL sessions have repeated `text` after the statement `before`, or "".

    They have made `calls` in all, which took `total_s`. `view` is from a comment of sqlcommenter, or "".
    """

    text: str
    database: str
    before: str
    view: str
    loops: int = 0
    calls: int = 0
    total_s: float = 0.0
    namespace: str = UNKNOWN_NAMESPACE  # see `StatementCounts`


class StatisticsPeriod(msgspec.Struct, array_like=True):
    """The statistics of the gateway `node` for about ten seconds. `number` grows, also across restarts."""

    node: int
    number: int
    statements: list[StatementCounts]
    shards: list[ShardCounts]
    keys: list[KeyCounts]
    age_ms: int = 0  # since its end
    tables: list[TableCounts] = []
    scans: list[ScanCounts] = []
    loops: list[LoopCounts] = []


class TableSize(msgspec.Struct, array_like=True):
    """The size of `table` in one replica of `shard`. `history_bytes` hold the old versions of rows."""

    table: str
    shard: str
    rows: int
    bytes: int
    history_bytes: int
    id: int = 0  # of the table's entry in the catalog


class Workload(msgspec.Struct, array_like=True):
    """The answers of all nodes to one request. `omitted` counts younger requests that `running` does not list.

    `measuring` counts the shards that are measuring new `sizes` now.
    """

    running: list[ActiveRequest] = []
    locks: list[TxnLocks] = []
    periods: list[StatisticsPeriod] = []
    sizes: list[TableSize] = []
    omitted: int = 0
    unreachable: list[int] = []
    omitted_locks: int = 0  # counts the shards whose `table_locks` are incomplete
    measuring: int = 0
    measured: list[str] = []  # the shards whose `sizes` are there
    totals: list[NodeTotals] = []


class TxnSearch(msgspec.Struct, array_like=True, frozen=True):
    """Selects transactions whose statements contain `statement`, in any case, and that used `table`.

    `key` needs a table. It has the values of the primary key, or of its first columns, as one line of CSV.
    """

    statement: str = ""
    table: str = ""
    key: str = ""


def latency_bin(seconds: float) -> int:
    """Returns the bin of a latency histogram that counts this duration. Bin 0 begins at one microsecond.

    A *latency histogram* maps bins to counts. All have the same bins, so two are merged by adding their counts.
    """
    return int(BINS_PER_DOUBLING * log2(max(seconds * 1e6, 1.0)))


def percentile(latencies: Mapping[int, int], percent: int) -> float | None:
    """Returns the seconds within which this share of a histogram's calls have ended, or None if it has no calls."""
    total = sum(latencies.values())
    counted = 0
    for number, calls in sorted(latencies.items()):
        counted += calls
        if 100 * counted >= percent * total:
            return float(2 ** ((number + 0.5) / BINS_PER_DOUBLING)) / 1e6
    return None


def is_transaction(id: str) -> bool:
    """Returns whether the id of an `ActiveRequest` is that of a transaction."""
    return not id.startswith("r")


def owner_of(id: str) -> int:
    """Returns the user in the id of an `ActiveRequest`. Raises ValueError for a malformed id."""
    return ids.owner_of(ids.from_text(id if is_transaction(id) else f"t{id[1:]}"))
