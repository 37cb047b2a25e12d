"""Reads a file that an untrusted client has sent, in a process with little memory, time and priority.

A small Parquet or .xlsx file can unpack to gigabytes, and parsing holds the GIL. So a web server must not do
either itself.
"""

from __future__ import annotations

import io
import logging
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

from txstore.client.bulk import formats
from txstore.client.bulk.batches import LoadBatch, batches
from txstore.client.bulk.layout import FileFormat, TableLayout
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import Record
from txstore.errors import ErrorInfo, StoreError, TooLarge, Unavailable
from txstore.protocol.limits import MAX_MESSAGE_BYTES

# One request may load this many rows, which may have this many bytes as CSV.
MAX_ROWS = 50_000
MAX_BYTES = MAX_MESSAGE_BYTES
# These limit the reading process.
MEMORY_BYTES = 512 << 20
CPU_S = 5
TIMEOUT_S = 30
# Without these settings, Arrow's allocator and thread pools would use up MEMORY_BYTES with their reservations.
LOW_MEMORY_ENV = {"ARROW_DEFAULT_MEMORY_POOL": "system", "OMP_NUM_THREADS": "1"}

_LIMITS = f"one request loads at most {MAX_ROWS} rows, which may have {MAX_BYTES >> 20} MiB as CSV: split the file"
_log = logging.getLogger("txstore.api")
_decode = msgspec.msgpack.Decoder(tuple[LoadBatch | None, ErrorInfo | None]).decode


def read_in_process(layout: TableLayout, format: FileFormat, data: bytes, options: LoadOptions) -> LoadBatch | None:
    """Parses a file's `data` in this process. Returns all rows as one batch, or None if there is no row.

    Raises the errors of the readers, and TooLarge above MAX_ROWS or MAX_BYTES.
    """
    records = _limited(formats.reader(format, io.BytesIO(data), layout, options))
    batch = next(batches(layout, records, skip=0, max_rows=0, date_order=options.date_order), None)
    if batch is not None and sum(len(row.text) + 1 for row in batch.rows) > MAX_BYTES:
        raise TooLarge(_LIMITS)
    return batch


def _limited(records: Iterator[Record]) -> Iterator[Record]:
    for count, record in enumerate(records, 1):
        if count > MAX_ROWS:
            raise TooLarge(_LIMITS, detail={"line": record.line})
        yield record


def read_in_sandbox(layout: TableLayout, format: FileFormat, data: bytes, options: LoadOptions) -> LoadBatch | None:
    """Works like `read_in_process`, in a new process that gets none of this one's environment variables.

    It also raises TooLarge if that process fails, as at its limits of memory and CPU time, and Unavailable if it cannot
    start or takes longer than TIMEOUT_S.
    """
    environment = {"PYTHONPATH": str(Path(__file__).resolve().parents[3]), **LOW_MEMORY_ENV}
    command = [sys.executable, "-P", "-m", __name__]
    task = msgspec.msgpack.encode((layout.name, layout.described, format, data, options))
    try:
        process = subprocess.run(command, input=task, capture_output=True, env=environment, timeout=TIMEOUT_S)
    except (subprocess.TimeoutExpired, OSError) as error:
        raise Unavailable("this machine is too busy to read the file; nothing happened") from error
    if process.returncode:
        _log.warning("a reader of %s ended with %s: %s", format, process.returncode, process.stderr.splitlines()[-1:])
        raise TooLarge("reading the file takes too much memory or time: split it; nothing happened")
    batch, failure = _decode(process.stdout)
    if failure is not None:
        raise StoreError.of(failure)
    return batch


def main() -> None:
    """Runs in the sandbox: reads its task from standard input, and writes (batch, error). Both are msgpack."""
    os.nice(10)
    for limit, value in ((resource.RLIMIT_DATA, MEMORY_BYTES), (resource.RLIMIT_CPU, CPU_S), (resource.RLIMIT_CORE, 0)):
        resource.setrlimit(limit, (value, value))
    table, described, format, data, options = msgspec.msgpack.decode(sys.stdin.buffer.read())
    try:
        batch = read_in_process(TableLayout(table, described), FileFormat(format), data, LoadOptions(**options))
        answer = msgspec.msgpack.encode((batch, None))
    except StoreError as error:
        answer = msgspec.msgpack.encode((None, error.info))
    sys.stdout.buffer.write(answer)


if __name__ == "__main__":
    main()
