"""Keeps the batches of a file until all of it is read, so that a file that cannot be read stores nothing."""

from __future__ import annotations

from collections.abc import Iterator
from tempfile import SpooledTemporaryFile, gettempdir

from msgspec import msgpack

from txstore.client.bulk.batches import LoadBatch

MEMORY_BYTES = 16 << 20  # a longer spool is in a temporary file, which has no name and so outlasts no signal

_decode = msgpack.Decoder(LoadBatch).decode


class Spool:
    """Takes batches with `add`, and then yields them in that order. Together they have `row_count` rows."""

    def __init__(self) -> None:
        self.row_count = 0
        self._file = SpooledTemporaryFile(MEMORY_BYTES)  # noqa: SIM115  # `close` closes it
        self._sizes = list[int]()

    def add(self, batch: LoadBatch) -> None:
        """Raises OSError if the temporary directory cannot take the batch."""
        try:
            self._sizes.append(self._file.write(msgpack.encode(batch)))
        except OSError as error:
            advice = f"a load first keeps all rows in {gettempdir()}, and TMPDIR can name another directory"
            raise OSError(error.errno, f"{error.strerror}: {advice}") from error
        self.row_count += len(batch.rows)

    def __iter__(self) -> Iterator[LoadBatch]:
        self._file.seek(0)
        return (_decode(self._file.read(size)) for size in self._sizes)

    def close(self) -> None:
        self._file.close()
