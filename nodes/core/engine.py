"""Defines the interface between a replica and its local SQL database (docs/architecture/storage.md).

An engine holds the whole state of a shard: rows and their history, prepared transactions, outcomes and the applied
slot. Each local transaction does only one of three kinds of work:

- **Applying** calls `begin`, then `install`, `define` and `put_*` as needed, then `commit`. Many entries share one
  local transaction, and each log entry calls `advance` to move the applied slot from n to n+1.
- **Garbage collection** deletes a small batch of the data below the watermarks. It does not move the applied slot.
- **Evaluating** runs a user's statements and is always rolled back.

A *fragment* is one shard's part of a statement, and an *image* describes one changed row (nodes/sql/images.py). A
*spill* is a batch of uncommitted writes that a large transaction has put into the store (txn/participant/spilling.py).
In the methods about the schema, an *entry* is an object of the catalog, such as a table or an index. A coordinator
group has a `DecisionStore` instead of an engine.

*Invariants*: an image replaces exactly the version that it names, or else `install` raises `ReplicaStopped` and nothing
is committed. A version of a row is valid from the commit timestamp `_ts` until just before `_end`. Each version begins
later than the one that it replaces, and exactly where that one ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import msgspec

from nodes.core.membership import Configuration, Members
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from nodes.sql.schema import Change, TableDef, TableLifetime
from txstore.errors import ErrorInfo, Unavailable

# The log of a split's child begins after this slot, which stands for the rows that it inherits. A replica with an empty
# store is at slot 0, so it waits for those rows instead of applying the log without them.
CHILD_BASE_SLOT = 1


class TableRange(msgspec.Struct, array_like=True, frozen=True):
    """Selects the rows of a table that follow the key `after`, or all its rows if `after` is empty, for a digest.

    `table` is the table's id, and `physical` its name in SQLite.
    """

    table: int
    physical: str
    columns: list[str]
    keys: list[str]
    after: list[Any] = []


class Digest(msgspec.Struct, array_like=True, frozen=True):
    """Holds the hash of consecutive rows at one timestamp, ordered by table and key.

    The last hashed row has the key `last`, and is in the table at `index` in the list that `Evaluator.digest` got. If
    `index` equals the length of that list, no rows follow.
    """

    hash: bytes
    index: int
    last: tuple[Any, ...] = ()


class StoreBlocked(Unavailable):
    """A replica's file cannot be written or opened at the moment, because the disk is full or read-only or the node has
    run out of file descriptors. Nothing happened, and the call can be retried."""


class SchemaChangeUnwritten(StoreBlocked):
    """A shard's replica has applied all the given entries in memory, but its blocked store lacks a schema change."""


class Evaluation(msgspec.Struct):
    """Holds the rows of each evaluated fragment, and the net row images of all fragments together.

    If a statement failed, only `error` is valid, and `error.statement` is its number. Causes include a constraint
    (23505, 23502, 23514), a range (22003), a division by zero (22012) and `expect_rows` (expectation_failed).
    """

    rows: list[ShardRows]
    images: list[Image]
    error: ErrorInfo | None = None


class Watermarks(msgspec.Struct, array_like=True, frozen=True):
    """Holds the oracle timestamps that limit how much of the past a shard keeps. They never decrease.

    A transaction id contains the time at which it was created (txstore/protocol/ids.py).

    - `txn_horizon`: the shard refuses unknown ids up to this time. It deletes their outcomes, unless it is their commit
      group.
    - `outcome_horizon`: the shard deletes the outcomes of ids up to this time whose commit group it is.
    - `horizon`: the shard deletes the row versions that ended at or below this timestamp.
    - `largest_ts`: the largest commit timestamp that it has applied.
    """

    txn_horizon: int = 0
    outcome_horizon: int = 0
    horizon: int = 0
    largest_ts: int = 0


class SpillInfo:
    """Describes the uncommitted writes that one transaction has moved into the store.

    It has `count` spills that are neither committed, undone nor discarded. They change only these `tables`. The spills
    whose numbers are in `ddl` are schema changes. `rows` has the table of each other one, by number.
    """

    __slots__ = ("count", "ddl", "rows", "tables")

    def __init__(self, count: int) -> None:
        self.count = count
        self.tables: set[int] = set()
        self.ddl: set[int] = set()
        self.rows: dict[int, int] = {}


class LockFile(Protocol):
    """A temporary file with locks of one transaction (spilled_locks.py). Its methods may raise StoreBlocked."""

    def add(self, locks: Sequence[tuple[int, bytes, int, int, int]]) -> None:
        """Stores (table, key, batch, statement, mode) for each lock."""

    def find(self, table: int, key: bytes) -> list[tuple[int, ...]]:
        """Returns (batch, statement, mode) for each lock on this key."""

    def close(self) -> None: ...


class StoreSnapshot(Protocol):
    """Gives access to the bytes of a consistent copy of a store. Later commits do not change them."""

    size: int

    def read(self, offset: int, limit: int) -> bytes: ...
    def close(self) -> None: ...


class Store(Protocol):
    """A replica's local database holds the whole state of its state machine as of the applied slot.

    Only `sync` and `copy` are thread-safe, and they should run in a worker thread. A crash may lose the most recent
    commits, but it leaves no gaps and loses nothing that `sync` has confirmed.
    """

    path: Path | None
    """Other processes open the store at this path. It is None for a store in memory."""
    write_error: str
    """Explains why the last local transaction raised StoreBlocked. The next commit resets it to ""."""

    @property
    def applied(self) -> int:
        """Returns the applied slot as of the last commit, or 0."""

    @property
    def epoch(self) -> int:
        """Returns the newest epoch among the applied entries, as of the last commit."""

    @property
    def configuration(self) -> Configuration | None:
        """Returns the group's members as of the last commit, or None if they have not changed since the bootstrap."""

    def used_bytes(self) -> int:
        """Returns the size of the pages in use. This may raise ReplicaStopped or StoreBlocked."""

    def unused_bytes(self) -> int:
        """Returns how much of its files the store can fill without growing. It raises like `used_bytes`."""

    def shrink(self) -> None:
        """Gives some of the unused bytes back to the file system. Raises ReplicaStopped, StoreBlocked or SyncFailed."""

    def check_applied(self) -> None:
        """Raises ReplicaStopped unless the file is at the applied slot. A commit checks that too. This may also
        raise StoreBlocked."""

    def begin(self) -> None: ...
    def commit(self) -> None:
        """Commits the local transaction. Like every call after `begin`, this may raise ReplicaStopped, or StoreBlocked
        if a retry may succeed.
        """

    def rollback(self) -> None: ...
    def set_members(self, slot: int, members: Members) -> None:
        """Records in this local transaction that the entry at `slot` changed the members."""

    def advance(self, slot: int, epoch: int) -> None:
        """Marks an entry as applied in this local transaction. Raises ReplicaStopped unless `slot` is the next one."""

    @property
    def wants_sync(self) -> bool:
        """Returns whether so much is written that a commit will soon sync the store, unless `sync` comes first."""

    def sync(self) -> int:
        """Makes all earlier commits durable and returns their applied slot. Returns 0 if that was not possible."""

    def has_room_for_copy(self) -> bool:
        """Returns whether the store's disk has room for `copy`. It never fails."""

    def copy(self) -> StoreSnapshot:
        """Returns a consistent copy of the store, for a replica that is too far behind."""

    def close(self) -> None: ...


class CoordinatorWatermarks(msgspec.Struct, array_like=True, frozen=True):
    """These oracle timestamps of a coordinator group never decrease. The oracle has issued nothing above `reserved`.
    For ids created up to `outcome_horizon`, the group deletes its decisions and accepts no new ones."""

    reserved: int = 0
    outcome_horizon: int = 0


class DecisionStore(Store, Protocol):
    """Stores the state of a coordinator group."""

    def watermarks(self) -> CoordinatorWatermarks: ...
    def unacknowledged(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the id and record of each commit that some shard has yet to acknowledge."""

    def decision(self, txn: bytes) -> bytes | None:
        """Returns the encoded DecideTxn of a transaction, or None."""

    def decisions_before(self, txn: bytes) -> list[tuple[bytes, bytes]]:
        """Returns one short page of the ids below `txn` and their decisions, newest first."""

    def newest(self) -> int:
        """Returns the latest timestamp of any decided id or idempotency key, or 0."""

    def put(
        self,
        decided: Iterable[tuple[bytes, bytes]],
        unacked: Iterable[bytes],
        done: Iterable[bytes],
        watermarks: CoordinatorWatermarks,
    ) -> None:
        """Writes new decisions as (id, record), and the watermarks.

        `unacked` lists those of the new commits that some shard has yet to acknowledge. `done` lists the commits of
        earlier calls that all shards have acknowledged since.
        """

    def key(self, key: bytes) -> bytes | None:
        """Returns the encoded KeyRecord of an idempotency key, or None."""

    def put_keys(self, records: Iterable[tuple[bytes, int, bytes]]) -> None:
        """Stores (idempotency key, timestamp, record) triples. A newer record replaces an older one."""

    def collect_garbage(self, limit: int) -> bool:
        """Deletes up to `limit` records of each kind at or below the watermark. Returns True if more may remain."""


class NewStore(Protocol):
    """Holds a copy that will become a group's store."""

    def seal(self) -> None:
        """Makes the complete copy durable. Runs in a worker thread."""

    def install(self) -> Store:
        """Durably replaces the group's store with this copy."""

    def discard(self) -> None:
        """Deletes the copy."""


class IncomingSnapshot(NewStore, Protocol):
    """Receives a copy of another replica's store."""

    def write(self, offset: int, data: bytes) -> None: ...


class ChildStore(NewStore, Protocol):
    """Receives the rows of some hash `slots` from a shard that splits (nodes/storage/sqlite/split.py)."""

    path: str
    slots: range

    def open(self, content: bytes) -> Engine:
        """Opens what `CopySlots` has written or returned, so that it can take the parent's later changes."""


class StoreManager(Protocol):
    """Manages all stores of a node."""

    def open(self, group: str) -> Store:
        """Opens the group's store. Raises StoreDamaged if it is corrupt."""

    def incoming(self, group: str) -> IncomingSnapshot:
        """Begins to receive a copy of the group's store."""

    def child(self, parent: str, group: str, slots: range) -> ChildStore:
        """Begins the store of `group`, which gets these hash `slots` when `parent` splits."""

    def retire(self, group: str, store: Store) -> None:
        """Closes and deletes a replaced store. Runs in a worker thread, because a read may still be using it."""

    def quarantine(self, group: str) -> None:
        """Moves a damaged store away, so that `open` creates an empty one. Needs a worker thread if it is open."""

    def drop(self, group: str, store: Store | None) -> None:
        """Closes and deletes the store of a group that this node has left."""


class Evaluator(Protocol):
    """Runs users' statements on the store at `path`, either in the shard's own engine or in a worker process."""

    path: Path | None

    def evaluate(self, fragments: Sequence[Fragment], staged: Sequence[Image] = (), budget_ms: float = 0) -> Evaluation:
        """Evaluates the fragments on top of the transaction's `staged` images, and returns the images of both.

        Raises BudgetExceeded if it exceeds a nonzero `budget_ms`, but never raises for a client's mistake. It must not
        be called between `begin` and `commit`.
        """

    def read(self, fragment: Fragment, ts: int, budget_ms: float = 0) -> ShardRows:
        """Runs `fragment.snapshot_sql` at `ts`, between local transactions. Raises StoreError if the statement fails,
        its result is too large, or `ts` is below the horizon. Raises BudgetExceeded like `evaluate`."""

    def digest(self, tables: Sequence[TableRange], ts: int) -> Digest:
        """Returns the digest of the next rows after the given keys, as of `ts`. Raises StoreError like `read`."""

    @property
    def catalog_version(self) -> int:
        """Returns the catalog version of the newest DDL applied here, even if it is not committed yet."""

    def tables(self) -> list[TableDef]:
        """Returns the tables that have not been dropped, ordered by id."""

    def is_small(self, table: int) -> bool:
        """Returns whether the table has so few rows that a scan costs less than asking a worker."""

    def read_timestamp(self, table: int, ts: int) -> int:
        """Returns the timestamp up to which a snapshot at `ts` sees every change of the table.

        That is `ts`, unless the table had spills then that were not committed yet. It is then just before the first of
        them.
        """

    def last_change(self, table: int) -> int:
        """Returns the largest timestamp at which a kept version of the table's rows began or ended, or 0.

        For an index only the ends count, because its stored entries cannot be searched by their beginning.
        """

    def may_have_changed(self, table: int, prefixes: Sequence[Sequence[Any]], ts: int) -> bool:
        """Returns whether any rows with these key prefixes were changed by a commit after `ts`.

        Also returns True if they have too many versions to compare.
        """

    def table_named(self, name: str) -> TableDef | None: ...

    def tables_at(self, ts: int) -> list[TableDef]:
        """Returns the entries that existed at `ts`, as they were defined then. Raises SnapshotTooOld."""


class Engine(Store, Evaluator, Protocol):
    """Stores the state of a shard."""

    def table(self, table: int) -> TableDef | None:
        """Returns the table's last applied definition, even if it is not committed yet."""

    def knows_name(self, name: str) -> bool:
        """Returns False if no version of any entry has that name, not even an uncommitted one."""

    def had_name(self, name: str, ts: int) -> bool:
        """Returns whether an entry had that name at `ts`."""

    def defined_at(self, table: int) -> int:
        """Returns the timestamp of an entry's newest version, or 0 if the entry is unknown."""

    def ids_named(self, name: str) -> list[int]:
        """Returns the ids of the entries that may have had that name, as far as the history reaches."""

    def definitions_since(self, table: int, ts: int) -> list[TableLifetime]:
        """Returns the definitions that an entry had at `ts` and later, each with the time during which it held.

        Raises SnapshotTooOld if one of them is no longer kept.
        """

    def lifetimes(self) -> list[TableLifetime]:
        """Returns all entries, including the dropped ones whose rows are still kept."""

    def check_version(self, table: int, version: int, ts: int) -> bool:
        """Returns whether a plan for this table version may read at `ts`. Raises SnapshotTooOld if the table was
        created after `ts`."""

    # -- apply
    def install(self, images: Sequence[Image], commit_ts: int) -> None:
        """Applies the row images of a commit. Raises ReplicaStopped unless each finds the version that it replaces."""

    def define(self, ddl: Change, commit_ts: int) -> None:
        """Applies a DDL statement. A dropped table keeps its rows for earlier snapshots."""

    def put_prepared(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        """Stores prepared transactions as (id, encoded PrepareTxn)."""

    def drop_prepared(self, txns: Iterable[bytes]) -> None: ...
    def prepared(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields (id, encoded PrepareTxn) for each prepared transaction."""

    def put_outcomes(self, records: Iterable[tuple[bytes, bytes]], is_commit_group: bool) -> None:
        """Stores outcomes as (id, encoded OutcomeRecord). They are kept longer if this shard is the transactions'
        commit group.
        """

    def outcome(self, txn: bytes, is_commit_group: bool) -> bytes | None:
        """Returns the encoded OutcomeRecord of a transaction, or None."""

    def own_outcomes_before(self, txn: bytes) -> list[tuple[bytes, bytes]]:
        """Returns one short page of the ids below `txn` whose commit group this shard is, and their outcomes, newest
        first."""

    def newest_outcome(self) -> bytes:
        """Returns the greatest id that has an outcome, or b""."""

    @property
    def watermarks(self) -> Watermarks: ...
    def set_watermarks(self, watermarks: Watermarks) -> None: ...

    # -- spills of large transactions
    def spill(self, txn: bytes, number: int, images: Sequence[Image], ts: int) -> None:
        """Installs images of one table. Evaluations see them, but snapshots do not until `publish_spills`."""

    def spill_ddl(self, txn: bytes, number: int, change: Change, ts: int) -> None:
        """Applies an uncommitted schema change, which `undo_spill` can take back like a spill of images.

        Until the commit, `defined_at` returns UNCOMMITTED for the entries that it changes.
        """

    def undo_spill(self, txn: bytes, number: int) -> None:
        """Undoes the transaction's newest spill."""

    def discard_spills(self, txn: bytes, kept: int) -> None:
        """Gives up the transaction's spills after the first `kept`, all of which have rows. They stay in the store
        until they are purged, and no snapshot ever sees them.
        """

    def purge_spill(self, table: int) -> None:
        """Purges all keys of the table's oldest discarded spill, which is then gone."""

    def purge_rows(self, table: int, keys: Sequence[Sequence[Any]]) -> None:
        """Removes the discarded versions of these keys, and makes the versions before them current again."""

    def discarded(self) -> dict[int, int]:
        """Returns the number of discarded spills in each table that has any."""

    def discarded_keys(
        self, table: int, prefixes: Sequence[Sequence[Any]], are_pointers: bool
    ) -> list[list[Any]] | None:
        """Returns the keys under these prefixes that have discarded versions, or None if a prefix has too many rows to
        search them. If they `are_pointers`, the table is an index, and each stands for the entries of one row.
        """

    def new_lock_file(self) -> LockFile:
        """Returns an empty file for locks, which is no part of the replicated state."""

    def publish_spills(self, txn: bytes, commit_ts: int) -> None:
        """Shows the transaction's spills to all snapshots from `commit_ts` on."""

    def spilled(self) -> dict[bytes, SpillInfo]:
        """Returns the spills that are neither committed, undone nor discarded, by transaction id."""

    # -- garbage collection
    def collect_garbage(self, limit: int) -> bool:
        """Deletes up to `limit` records at or below the watermarks. Returns True if more may remain."""
