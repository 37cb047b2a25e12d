"""Records in the data directory how far a load has come, so that the same command continues it after any signal.

*Invariant*: the record has the load's key before the first batch is sent, and lags by at most one batch. The key keeps
that batch from being committed twice, but only while the store keeps the key. So the record's time is never later than
the first sending of that batch.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import IO
from uuid import UUID

import msgspec

from txstore.client.bulk.options import LoadOptions


class Position(msgspec.Struct):
    """Says that a load with this `key` and these `options` has committed the file's first `rows`.

    The next batch may have been sent, but not before `sent_since`. That is None if the store has refused the batch.
    """

    key: UUID
    options: LoadOptions
    rows: int
    sent_since: datetime | None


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
        record = self._path.read_bytes()
        self._size = len(record)
        self.stopped_at: Position | None = None
        with suppress(msgspec.DecodeError):  # the record is new
            self.stopped_at = msgspec.json.decode(record, type=Position)

    def save(self, position: Position) -> None:
        """Replaces the record with a single write, which a signal cannot cut short.

        It keeps `stopped_at` while the batch that is in doubt there has no outcome.
        """
        old = self.stopped_at
        if not (old and old.sent_since and old.key == position.key and position.rows <= old.rows):
            self._size = os.pwrite(self._descriptor, msgspec.json.encode(position).ljust(self._size), 0)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self._descriptor)
