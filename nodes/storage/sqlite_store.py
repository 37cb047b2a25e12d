"""What every SQLite file of a replica has, whatever it holds: the applied slot, the way in, the sync and the copy.

The file is in WAL mode with `synchronous=NORMAL`: a crash of the machine may lose the last commits, alone and from the
end, and the journal replays them. `sync` says up to which slot that can no longer happen.

*Invariants*: each local transaction moves the applied slot from n to m over every slot between; after a failed step
nothing commits until `rollback`; what is cached of the file is what its last commit holds, after a rollback too.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw

from nodes.core.engine import StoreBlocked
from nodes.core.membership import Configuration, Members, decode_members, encode_members
from nodes.errors import Corrupt, ReplicaStopped, SyncFailed
from nodes.storage.sqlite_connection import demand_checksums, keep_checksums, open_file
from nodes.storage.sqlite_errors import BROKEN, failure

FORMAT = 7
WITHOUT_CHECKSUMS = 6  # the same but for these
PAGE_RECORDS, PAGE_BYTES = 500, 256 << 10

_STATE_TABLE = """
CREATE TABLE engine_state (one INTEGER PRIMARY KEY CHECK (one = 1), format INTEGER NOT NULL, applied INTEGER NOT NULL,
    epoch INTEGER NOT NULL, largest_ts INTEGER NOT NULL) STRICT, WITHOUT ROWID;
"""
# Made when the members change first: files of the founding have none.
_MEMBERS_TABLE = """
CREATE TABLE IF NOT EXISTS group_members (one INTEGER PRIMARY KEY CHECK (one = 1), slot INTEGER NOT NULL,
    members BLOB NOT NULL) STRICT, WITHOUT ROWID;
"""


class SqliteStore:
    """A `Store` of nodes/core/engine.py over one SQLite file, or in memory (`path` None).

    `tables` is the DDL of what else a new file holds. `clock` gives seconds that never fall. StoreDamaged if the file
    does not hold what was written, Corrupt if it is of another format.
    """

    def __init__(self, path: Path | None, tables: str, clock: Callable[[], float] = time.thread_time) -> None:
        self.path, self._clock = path, clock
        self._main = open_file(path, clock)
        self._copies = 0
        self._copying = threading.Lock()
        self._applying = False
        self._failed = ""  # why the local transaction must not commit
        self.trouble = ""
        try:
            if not list(self._main.execute("SELECT 1 FROM sqlite_master WHERE name = 'engine_state'")):
                self._bootstrap(tables)
            self._load()
        except (*BROKEN, ReplicaStopped) as error:
            self._main.close()
            raise failure(error, self.path) from error

    def _bootstrap(self, tables: str) -> None:
        execute = self._main.execute
        execute("BEGIN IMMEDIATE")
        execute(_STATE_TABLE + tables)
        execute("INSERT INTO engine_state VALUES (1, ?, 0, 0, 0)", (FORMAT,))
        execute("COMMIT")

    def _load(self) -> None:
        """Read what is cached."""
        formats = list(self._main.execute("SELECT format FROM engine_state"))
        if formats == [(WITHOUT_CHECKSUMS,)]:
            self._write_checksums()
        elif formats != [(FORMAT,)]:
            words = f"this program reads {FORMAT}: start the version of txstore that wrote it"
            raise Corrupt(f"{self.path} has engine format {formats[0][0] if formats else 'none'}, {words}")
        if self.path is not None:
            demand_checksums(self._main.db)
        self._applied: int
        self._epoch: int
        self._largest_ts: int  # the largest commit_ts applied, where there are any: it moves with nearly every commit
        state = self._main.execute("SELECT applied, epoch, largest_ts FROM engine_state")
        ((self._applied, self._epoch, self._largest_ts),) = state
        self._slot, self._newest = self._applied, self._epoch  # as of the last `advance`
        self._newest_ts = self._largest_ts
        self._configuration = self._changed = self._read_members()

    def _write_checksums(self) -> None:
        """The file comes from a version that had none: SQLite writes all of it anew, once."""
        self._main.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)  # the new one, for the time being
        self._main.execute("VACUUM")
        self._main.limit(apsw.SQLITE_LIMIT_ATTACHED, 0)
        self._main.execute("UPDATE engine_state SET format = ?", (FORMAT,))
        self._main.db.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_FULL)  # pages get them when they reach the file itself

    def _read_members(self) -> Configuration | None:
        if not list(self._main.execute("SELECT 1 FROM sqlite_master WHERE name = 'group_members'")):
            return None
        ((slot, members),) = self._main.execute("SELECT slot, members FROM group_members")
        return Configuration(slot, decode_members(bytes(members)))

    # -- what is known
    @property
    def applied(self) -> int:
        return self._applied

    @property
    def epoch(self) -> int:
        return self._epoch

    @property
    def configuration(self) -> Configuration | None:
        return self._configuration

    def _records_before(self, table: str, txn: bytes) -> list[tuple[bytes, bytes]]:
        """Returns one page of the ids below `txn` and their records, newest first. It is short enough for the loop."""
        sql = f"SELECT txn, record FROM {table} WHERE txn < ? ORDER BY txn DESC LIMIT {PAGE_RECORDS}"
        page: list[tuple[bytes, bytes]] = []
        size = 0
        try:
            with closing(self._main.db.execute(sql, (txn,))) as rows:
                for found, record in rows:
                    page.append((found, record))
                    size += len(record)
                    if size >= PAGE_BYTES:
                        break
        except BROKEN as error:
            raise failure(error, self.path) from error
        return page

    # -- apply
    def begin(self) -> None:
        assert not self._applying, "a local transaction is open already"
        self._roll_back()  # that of evaluations
        self._apply("BEGIN IMMEDIATE")
        self._applying = True

    def commit(self) -> None:
        """ReplicaStopped if a step of this local transaction failed, or SQLite cannot commit, StoreBlocked if it cannot
        for now; then `rollback`."""
        assert self._applying, "there is no local transaction to commit"
        if self._failed:
            raise ReplicaStopped(f"nothing can be committed after: {self._failed}")
        if self._slot != self._applied or self._newest_ts != self._largest_ts:
            moved = (self._slot, self._newest, self._newest_ts, self._applied)
            self._apply("UPDATE engine_state SET applied = ?, epoch = ?, largest_ts = ? WHERE applied = ?", moved)
            if self._main.db.changes() != 1:
                raise self._fail(f"the file is not at the applied slot {self._applied}")
        self._apply("COMMIT")
        self.trouble = ""
        self._applied, self._epoch, self._largest_ts = self._slot, self._newest, self._newest_ts
        self._configuration = self._changed
        self._applying = False

    def rollback(self) -> None:
        """Back to the last commit, caches included. Harmless when SQLite has rolled back by itself."""
        self._roll_back()
        self._slot, self._newest, self._newest_ts = self._applied, self._epoch, self._largest_ts
        self._changed = self._configuration
        self._applying, self._failed = False, ""

    def advance(self, slot: int, epoch: int) -> None:
        assert self._applying, "an entry is applied between begin and commit"
        if slot != self._slot + 1:
            raise self._fail(f"slot {slot} cannot follow the applied slot {self._slot}")
        self._slot, self._newest = slot, max(self._newest, epoch)

    def set_members(self, slot: int, members: Members) -> None:
        assert self._applying, "an entry is applied between begin and commit"
        self._apply(_MEMBERS_TABLE)
        self._apply("INSERT OR REPLACE INTO group_members VALUES (1, ?, ?)", (slot, encode_members(members)))
        self._changed = Configuration(slot, members)

    def _apply(self, sql: str, params: Sequence[Any] = ()) -> None:
        try:
            self._main.execute(sql, params)
        except apsw.Error as error:
            raise self._fail(error) from error

    def _many(self, sql: str, rows: Iterable[tuple[bytes | int, ...]]) -> None:
        """A step of the local transaction, once for each."""
        assert self._applying, "records are kept between begin and commit"
        try:
            self._main.cursor.executemany(sql, rows)
        except apsw.Error as error:
            raise self._fail(error) from error

    def _fail(self, why: str | Exception) -> ReplicaStopped | StoreBlocked:
        error = ReplicaStopped(why) if isinstance(why, str) else failure(why, self.path)
        self._failed = self._failed or str(error)
        if isinstance(error, StoreBlocked):
            self.trouble = f"{why} ({self.path})"
        return error

    def _roll_back(self) -> None:
        if self._main.db.in_transaction:
            self._main.execute("ROLLBACK")

    # -- what outlives a crash of the machine, and what leaves the machine
    def sync(self) -> int:
        """A checkpoint (passive: it holds up nobody) of all that was committed when it began. See Store."""
        applied = self._applied
        if self.path is None:
            return applied
        checkpointer = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            checkpointer.pragma("schema_version")  # only who has read the file knows of its write-ahead log
            frames, moved = checkpointer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.BusyError:  # the apply's own checkpoint runs
            return 0
        except BROKEN as error:
            if getattr(error, "extendedresult", 0) in (apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_IOERR_DIR_FSYNC):
                raise SyncFailed(f"{self.path}: {error}") from error
            raise failure(error, self.path) from error
        finally:
            checkpointer.close()
        return applied if 0 <= frames == moved else 0  # a read of an older state may hold some back

    def copy(self) -> StoreCopy:
        """See Store."""
        if self.path is None:
            return StoreCopy(self._main.db.serialize("main"))
        with self._copying:
            self._copies += 1
            target = self.path.with_name(f"{self.path.name}.copy-{self._copies}")
        target.unlink(missing_ok=True)
        source = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READONLY)
        copied = apsw.Connection(str(target))
        try:
            copied.pragma("synchronous", "OFF")
            keep_checksums(copied)
            copied.pragma("user_version", 1)  # a file gets them in those pages that are written after its first one
            with copied.backup("main", source, "main") as backup:
                backup.step()  # all pages in one read transaction
        except BaseException as error:
            target.unlink(missing_ok=True)  # on a full disk a part of a copy would stay there for nothing
            if isinstance(error, BROKEN):
                raise failure(error, self.path) from error
            raise
        finally:
            copied.close()
            source.close()
        return StoreCopy(target)

    def close(self) -> None:
        self._main.close()


class StoreCopy:
    """One consistent copy of a store, as bytes: a file that goes with `close`, or memory."""

    def __init__(self, content: bytes | Path) -> None:
        self._path = content if isinstance(content, Path) else None
        self._bytes = content if isinstance(content, bytes) else b""
        self._fd = os.open(content, os.O_RDONLY) if isinstance(content, Path) else -1
        self.size = os.fstat(self._fd).st_size if self._path else len(self._bytes)

    def read(self, offset: int, most: int) -> bytes:
        """At most `most` bytes from `offset` on."""
        return os.pread(self._fd, most, offset) if self._path else self._bytes[offset : offset + most]

    def close(self) -> None:
        if self._path is not None:
            os.close(self._fd)
            self._path.unlink(missing_ok=True)
            self._path = None
