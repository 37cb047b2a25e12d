"""Implements what all SQLite stores share: the applied slot, local transactions, syncing and copying.

A *store* holds the state of one replica as of the *applied slot*, which is the position of the last log entry that it
reflects. engine.py extends it for shards, and decisions.py for coordinator groups. A *local transaction* is one of
SQLite, from `begin` to `commit` or `rollback`.

The file uses WAL mode with `synchronous=NORMAL`. A machine crash may lose the most recent commits, but leaves no gaps,
and the journal replays them. `sync` returns the slot up to which no commit can be lost.

*Invariants*: a local transaction advances the applied slot without skipping any. After a failed step, nothing commits
until `rollback`. Cached values reflect the last commit, also after a rollback.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import apsw

from nodes.core.engine import StoreBlocked
from nodes.core.membership import Configuration, Members, decode_members, encode_members
from nodes.storage.sqlite.connection import BUSY_MS, PROGRESS_STEPS, open_file, require_checksums, set_page_format
from nodes.storage.sqlite.errors import STORAGE_ERRORS, storage_error
from txstore.errors import Corrupt, ReplicaStopped, SyncFailed

FORMAT = 7  # a file with another format number is refused

# These limit a page of `_records_before`.
PAGE_RECORDS = 500
PAGE_BYTES = 256 << 10
SHRINK_PAGES = 1_000  # `shrink` gives back at most this many, because it runs on the event loop
SYNC_WAL_BYTES = 12 << 20  # a WAL of this size wants a checkpoint in a thread
MAX_WAL_BYTES = 32 << 20  # at this size, the commit itself copies what those checkpoints have left
COPY_SHARE = 0.8  # a copy may take this much of the free space

_STATE_TABLE = """
CREATE TABLE engine_state (one INTEGER PRIMARY KEY CHECK (one = 1), format INTEGER NOT NULL, applied INTEGER NOT NULL,
    epoch INTEGER NOT NULL, largest_ts INTEGER NOT NULL) STRICT, WITHOUT ROWID;
"""
# The first membership change creates this table.
_MEMBERS_TABLE = """
CREATE TABLE IF NOT EXISTS group_members (one INTEGER PRIMARY KEY CHECK (one = 1), slot INTEGER NOT NULL,
    members BLOB NOT NULL) STRICT, WITHOUT ROWID;
"""


class SqliteStore:
    """Implements `Store` (nodes/core/engine.py) with one SQLite file, or in memory if `path` is None.

    `tables` is the additional DDL for a new file. `clock` measures the time budgets of statements, in seconds. Raises
    StoreDamaged for a damaged file, and Corrupt for one of another format.
    """

    def __init__(self, path: Path | None, tables: str, clock: Callable[[], float] = time.thread_time) -> None:
        self.path = path
        self._clock = clock
        self._main = open_file(path, clock)
        self._copies = 0  # counts the copies, so that each has its own file name
        self._measured = (-1, 0)  # the count of changed rows when the size was last read, and that size
        self._copying = threading.Lock()  # guards `_copies`
        self._applying = False  # true between `begin` and the commit or rollback
        self._failed = ""  # why the local transaction must not commit
        self.write_error = ""
        self._wal_bytes = 0  # after the last commit
        try:
            self._page_bytes: int = self._main.db.pragma("page_size")
            self._main.db.set_wal_hook(self._on_wal_commit)  # this replaces SQLite's automatic checkpoints
            if not list(self._main.execute("SELECT 1 FROM sqlite_master WHERE name = 'engine_state'")):
                self._bootstrap(tables)
            self._load()
        except (*STORAGE_ERRORS, ReplicaStopped) as error:
            self._main.close()
            raise storage_error(error, self.path) from error

    def _bootstrap(self, tables: str) -> None:
        execute = self._main.execute
        execute("BEGIN IMMEDIATE")
        execute(_STATE_TABLE + tables)
        execute("INSERT INTO engine_state VALUES (1, ?, 0, 0, 0)", (FORMAT,))
        execute("COMMIT")

    def _load(self) -> None:
        """Checks the format and loads the cached values."""
        formats = list(self._main.execute("SELECT format FROM engine_state"))
        if formats != [(FORMAT,)]:
            message = f"this program reads {FORMAT}: start the version of txstore that wrote it"
            raise Corrupt(f"{self.path} has engine format {formats[0][0] if formats else 'none'}, {message}")
        if self.path is not None:
            require_checksums(self._main.db)
        self._applied: int
        self._epoch: int
        self._largest_ts: int  # a shard's largest applied commit_ts, which changes with nearly every commit
        state = self._main.execute("SELECT applied, epoch, largest_ts FROM engine_state")
        ((self._applied, self._epoch, self._largest_ts),) = state
        # The pending values are those of the open local transaction, and take effect when it commits.
        self._pending_slot = self._applied
        self._pending_epoch = self._epoch
        self._pending_ts = self._largest_ts
        self._configuration = self._pending_config = self._read_members()

    def _read_members(self) -> Configuration | None:
        if not list(self._main.execute("SELECT 1 FROM sqlite_master WHERE name = 'group_members'")):
            return None
        ((slot, members),) = self._main.execute("SELECT slot, members FROM group_members")
        return Configuration(slot, decode_members(bytes(members)))

    def report_progress(self, callback: Callable[[], None]) -> None:
        """Has SQLite call `callback` again and again while a statement runs. It must not use the store."""

        def on_progress() -> bool:
            callback()
            return False  # the statement goes on

        self._main.db.set_progress_handler(on_progress, PROGRESS_STEPS, id="progress")

    # -- queries
    @property
    def applied(self) -> int:
        return self._applied

    @property
    def epoch(self) -> int:
        return self._epoch

    @property
    def configuration(self) -> Configuration | None:
        return self._configuration

    def used_bytes(self) -> int:
        try:
            if (changes := self._main.db.total_changes()) != self._measured[0]:
                ((pages,),) = self._main.execute("PRAGMA main.page_count")
                ((free_pages,),) = self._main.execute("PRAGMA main.freelist_count")
                ((page_bytes,),) = self._main.execute("PRAGMA main.page_size")
                self._measured = (changes, (pages - free_pages) * page_bytes)
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error
        return self._measured[1]

    def unused_bytes(self) -> int:
        if self.path is None:
            return 0
        size = 0
        with suppress(FileNotFoundError):
            size += self.path.stat().st_size
            size += os.stat(f"{self.path}-wal").st_size
        return max(0, size - self.used_bytes())

    def shrink(self) -> None:
        assert not self._applying, "a store does not shrink between begin and commit"
        db = self._main.db
        db.set_busy_timeout(0)  # the checkpoint must not wait for a worker that reads
        try:
            self._roll_back()
            # Without any room, the pages cannot be moved. The checkpoint then makes some for the next call.
            with suppress(apsw.FullError):
                list(self._main.execute(f"PRAGMA main.incremental_vacuum({SHRINK_PAGES})"))
            db.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except STORAGE_ERRORS as error:
            raise self._checkpoint_error(error) from error
        finally:
            db.set_busy_timeout(BUSY_MS)

    def check_applied(self) -> None:
        try:
            ((slot,),) = self._main.execute("SELECT applied FROM engine_state")
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error
        if slot != self._applied:
            raise self._fail(f"the file is not at the applied slot {self._applied}, but at {slot}")

    def _records_before(self, table: str, txn: bytes) -> list[tuple[bytes, bytes]]:
        """Returns one page of the ids below `txn` and their records, newest first. A page is short enough to be read on
        the event loop.
        """
        sql = f"SELECT txn, record FROM {table} WHERE txn < ? ORDER BY txn DESC LIMIT {PAGE_RECORDS}"
        page: list[tuple[bytes, bytes]] = []
        size = 0
        try:
            with closing(self._main.db.execute(sql, (txn,))) as rows:
                for older_txn, record in rows:
                    page.append((older_txn, record))
                    size += len(record)
                    if size >= PAGE_BYTES:
                        break
        except STORAGE_ERRORS as error:
            raise storage_error(error, self.path) from error
        return page

    # -- apply
    def begin(self) -> None:
        assert not self._applying, "a local transaction is open already"
        self._roll_back()  # ends the transaction that a shard's evaluations leave open (engine.py)
        self._apply("BEGIN IMMEDIATE")
        self._applying = True

    def commit(self) -> None:
        """Commits the local transaction together with the new applied slot.

        Raises ReplicaStopped if an earlier step or the commit failed, or StoreBlocked if the failure is temporary. The
        caller must then call `rollback`.
        """
        assert self._applying, "there is no local transaction to commit"
        if self._failed:
            raise ReplicaStopped(f"nothing can be committed after: {self._failed}")
        if self._pending_slot != self._applied or self._pending_ts != self._largest_ts:
            params = (self._pending_slot, self._pending_epoch, self._pending_ts, self._applied)
            self._apply("UPDATE engine_state SET applied = ?, epoch = ?, largest_ts = ? WHERE applied = ?", params)
            if self._main.db.changes() != 1:
                raise self._fail(f"the file is not at the applied slot {self._applied}")
        self._apply("COMMIT")
        self.write_error = ""
        self._applied = self._pending_slot
        self._epoch = self._pending_epoch
        self._largest_ts = self._pending_ts
        self._configuration = self._pending_config
        self._applying = False

    def rollback(self) -> None:
        """Restores the last commit, including cached values. This is harmless if SQLite has already rolled back."""
        self._roll_back()
        self._pending_slot = self._applied
        self._pending_epoch = self._epoch
        self._pending_ts = self._largest_ts
        self._pending_config = self._configuration
        self._applying = False
        self._failed = ""

    def advance(self, slot: int, epoch: int) -> None:
        assert self._applying, "an entry is applied between begin and commit"
        if slot != self._pending_slot + 1:
            raise self._fail(f"slot {slot} cannot follow the applied slot {self._pending_slot}")
        self._pending_slot = slot
        self._pending_epoch = max(self._pending_epoch, epoch)

    def set_members(self, slot: int, members: Members) -> None:
        assert self._applying, "an entry is applied between begin and commit"
        self._apply(_MEMBERS_TABLE)
        self._apply("INSERT OR REPLACE INTO group_members VALUES (1, ?, ?)", (slot, encode_members(members)))
        self._pending_config = Configuration(slot, members)

    def _apply(self, sql: str, params: Sequence[Any] = ()) -> None:
        """Runs a statement of the local transaction. After an error, that transaction cannot commit."""
        try:
            self._main.execute(sql, params)
        except apsw.Error as error:
            raise self._fail(error) from error

    def _apply_many(self, sql: str, rows: Iterable[tuple[bytes | int, ...]]) -> None:
        """Runs a statement of the local transaction once for each row."""
        assert self._applying, "records are written between begin and commit"
        try:
            self._main.cursor.executemany(sql, rows)
        except apsw.Error as error:
            raise self._fail(error) from error

    def _fail(self, reason: str | Exception) -> ReplicaStopped | StoreBlocked:
        """Marks the local transaction as failed, so that it cannot commit, and returns the error to raise."""
        error = ReplicaStopped(reason) if isinstance(reason, str) else storage_error(reason, self.path)
        self._failed = self._failed or str(error)
        if isinstance(error, StoreBlocked):
            self.write_error = f"{reason} ({self.path})"
        return error

    def _roll_back(self) -> None:
        """Ends SQLite's open transaction, if any. Unlike `rollback`, it leaves the cached values alone."""
        if self._main.db.in_transaction:
            self._main.execute("ROLLBACK")

    # -- syncing and copying
    def _on_wal_commit(self, db: apsw.Connection, schema: str, frames: int) -> int:
        """Notes the WAL's size, and limits it. SQLite begins it anew only after a checkpoint that no commit has
        overtaken, which one in a thread cannot ensure.
        """
        self._wal_bytes = frames * self._page_bytes
        if self._wal_bytes >= MAX_WAL_BYTES:
            with suppress(apsw.Error):  # as in SQLite's own hook: the commit stands, and the next one tries again
                db.wal_checkpoint(schema, apsw.SQLITE_CHECKPOINT_PASSIVE)
        return apsw.SQLITE_OK

    @property
    def wants_sync(self) -> bool:
        return self._wal_bytes >= SYNC_WAL_BYTES

    def sync(self) -> int:
        """Makes all earlier commits durable by a checkpoint. Returns their applied slot, or 0 if the checkpoint was
        incomplete. Raises SyncFailed if the disk refuses the sync.

        The checkpoint is passive, so it blocks no other connection. It has a connection of its own, because it runs in
        another thread.
        """
        # This is read first, because the event loop goes on committing, and the checkpoint may miss those commits.
        applied = self._applied
        if self.path is None:
            return applied
        checkpointer = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            checkpointer.pragma("schema_version")  # a connection finds the write-ahead log only by reading the file
            frames, checkpointed = checkpointer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.BusyError:  # the main connection is running its own checkpoint
            return 0
        except STORAGE_ERRORS as error:
            raise self._checkpoint_error(error) from error
        finally:
            checkpointer.close()
        return applied if 0 <= frames == checkpointed else 0  # a reader of an older state may hold back some frames

    def _checkpoint_error(self, error: Exception) -> Exception:
        if getattr(error, "extendedresult", 0) in (apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_IOERR_DIR_FSYNC):
            return SyncFailed(f"{self.path}: {error}")
        return storage_error(error, self.path)

    def has_room_for_copy(self) -> bool:
        if self.path is None:
            return True
        try:
            # A copy includes the file's unused pages. The newest pages may be only in the write-ahead log.
            return _has_room(self.path, max(self.path.stat().st_size, self._measured[1]))
        except OSError:
            return True  # `copy` reports what is wrong with the file

    def copy(self) -> StoreCopy:
        """Returns a consistent copy of the store, made by SQLite's backup API. Any thread may call it.

        Raises StoreBlocked if the copy would fill the disk, which would block the node's journal and all its stores.
        """
        if self.path is None:
            return StoreCopy(self._main.db.serialize("main"))
        with self._copying:
            self._copies += 1
            target = self.path.with_name(f"{self.path.name}.copy-{self._copies}")
        target.unlink(missing_ok=True)
        source = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READONLY)
        destination = apsw.Connection(str(target))
        try:
            size = source.pragma("page_count") * source.pragma("page_size")
            if not _has_room(self.path, size):
                raise StoreBlocked(f"the disk has no room for a copy of {self.path}, which has {size:,} bytes")
            destination.pragma("synchronous", "OFF")
            set_page_format(destination, source.pragma("page_size"))  # another size would put checksums within rows
            # This writes the file's first page. Checksums are computed only after that page has announced them.
            destination.pragma("user_version", 1)
            with destination.backup("main", source, "main") as backup:
                backup.step()  # copies all pages in one read transaction
        except BaseException as error:
            target.unlink(missing_ok=True)  # a partial copy would waste space on a full disk
            if isinstance(error, STORAGE_ERRORS):
                raise storage_error(error, self.path) from error
            raise
        finally:
            destination.close()
            source.close()
        return StoreCopy(target)

    def close(self) -> None:
        self._main.close()


def _has_room(path: Path, size: int) -> bool:
    """Returns whether a copy of `size` bytes may be made next to the file."""
    return size <= COPY_SHARE * shutil.disk_usage(path.parent).free


class StoreCopy:
    """Holds a consistent copy of a store, in memory or in a file that `close` deletes."""

    def __init__(self, content: bytes | Path) -> None:
        self._path = content if isinstance(content, Path) else None
        self._bytes = content if isinstance(content, bytes) else b""
        self._fd = os.open(content, os.O_RDONLY) if isinstance(content, Path) else -1
        self.size = os.fstat(self._fd).st_size if self._path else len(self._bytes)

    def read(self, offset: int, limit: int) -> bytes:
        return os.pread(self._fd, limit, offset) if self._path else self._bytes[offset : offset + limit]

    def close(self) -> None:
        if self._path is not None:
            os.close(self._fd)
            self._path.unlink(missing_ok=True)
            self._path = None
