"""Records in the data directory how far a load has come, so that the same command continues it after any signal.

*Invariant*: the record has the load's key before the first batch is sent, and lags by at most one batch. The key keeps
that batch from being committed twice.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import IO
from uuid import UUID

import msgspec

KEY_LIFETIME_S = 3_600  # by default, the store keeps an idempotency key this long
_RECORD_BYTES = 128


class Position(msgspec.Struct):
    """Says that a load with this `key` had committed the file's first `rows` at `saved_at`, in seconds since 1970."""

    key: UUID
    rows: int
    saved_at: float

    @property
    def is_expired(self) -> bool:
        return time.time() - self.saved_at > KEY_LIFETIME_S


class Checkpoint:
    """The record of the load of one content into one `target`. `stopped_at` is where an earlier run has left it.

    It reads `source`, which must be seekable. It raises BlockingIOError while another process runs the same load.
    """

    def __init__(self, folder: Path, target: list[str], source: IO[bytes]) -> None:
        start = source.tell()
        digest = hashlib.sha256(msgspec.json.encode(target))
        while block := source.read(1 << 20):
            digest.update(block)
        source.seek(start)
        folder.mkdir(mode=0o700, exist_ok=True)
        self._path = folder / digest.hexdigest()
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_DSYNC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.close()
            raise
        self.stopped_at: Position | None = None
        with suppress(msgspec.DecodeError):  # the record is new
            self.stopped_at = msgspec.json.decode(os.read(self._descriptor, _RECORD_BYTES), type=Position)

    def save(self, key: UUID, rows: int) -> None:
        """Replaces the record with a single write, which a signal cannot cut short."""
        os.pwrite(self._descriptor, msgspec.json.encode(Position(key, rows, time.time())).ljust(_RECORD_BYTES), 0)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self._descriptor)
