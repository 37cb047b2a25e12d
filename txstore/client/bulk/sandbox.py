"""Reads a file that an untrusted client has sent, in a process with little memory, time and priority.

A small Parquet file can unpack to gigabytes, and parsing holds the GIL. So a web server must not do either itself.
"""

from __future__ import annotations

import io
import logging
import os
import resource
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import msgspec

from txstore.client.bulk import formats
from txstore.client.bulk.layout import FileFormat
from txstore.client.bulk.records import Record
from txstore.errors import ErrorInfo, StoreError, TooLarge, Unavailable
from txstore.protocol.limits import MAX_MESSAGE_BYTES

# One request may load this many rows, which may have this many bytes as JSON objects.
MAX_ROWS = 50_000
MAX_BYTES = MAX_MESSAGE_BYTES
# These limit the reading process.
MEMORY_BYTES = 512 << 20
CPU_S = 5
TIMEOUT_S = 30
# Without these settings, Arrow's allocator and thread pools would use up MEMORY_BYTES with their reservations.
LOW_MEMORY_ENV = {"ARROW_DEFAULT_MEMORY_POOL": "system", "OMP_NUM_THREADS": "1"}

_log = logging.getLogger("txstore.api")
_decode = msgspec.msgpack.Decoder(tuple[list[tuple[int, list[str], bytes]], ErrorInfo | None]).decode


def read_in_process(format: FileFormat, data: bytes) -> list[Record]:
    """Parses a file's `data` in this process. Raises the errors of the readers, and TooLarge above MAX_ROWS or
    MAX_BYTES.

    A record has `names` only if they differ from those of the previous one, which keeps the sandbox's output small.
    """
    records: list[Record] = []
    names: Collection[str] = ()
    size = 0
    for record in formats.reader(format, io.BytesIO(data)):
        records.append(Record(record.line, () if record.names == names else record.names, record.text))
        names = record.names
        size = size + len(record.text)
        if len(records) > MAX_ROWS or size > MAX_BYTES:
            message = f"one request loads at most {MAX_ROWS} rows, which may have {MAX_BYTES >> 20} MiB as JSON lines"
            raise TooLarge(f"{message}: split the file", detail={"line": record.line})
    return records


def read_in_sandbox(format: FileFormat, data: bytes) -> list[Record]:
    """Works like `read_in_process`, in a new process that gets none of this one's environment variables.

    It also raises TooLarge if that process fails, as at its limits of memory and CPU time, and Unavailable if it cannot
    start or takes longer than TIMEOUT_S.
    """
    environment = {"PYTHONPATH": str(Path(__file__).resolve().parents[3]), **LOW_MEMORY_ENV}
    command = [sys.executable, "-P", "-m", __name__, format]
    try:
        process = subprocess.run(command, input=data, capture_output=True, env=environment, timeout=TIMEOUT_S)
    except (subprocess.TimeoutExpired, OSError) as error:
        raise Unavailable("this machine is too busy to read the file; nothing happened") from error
    if process.returncode:
        _log.warning("a reader of %s ended with %s: %s", format, process.returncode, process.stderr.splitlines()[-1:])
        raise TooLarge("reading the file takes too much memory or time: split it; nothing happened")
    records, failure = _decode(process.stdout)
    if failure is not None:
        raise StoreError.of(failure)
    return [Record(*fields) for fields in records]


def main() -> None:
    """Runs in the sandbox: parses standard input in the format `argv[1]`, and writes (records, error) as msgpack."""
    os.nice(10)
    for limit, value in ((resource.RLIMIT_DATA, MEMORY_BYTES), (resource.RLIMIT_CPU, CPU_S), (resource.RLIMIT_CORE, 0)):
        resource.setrlimit(limit, (value, value))
    try:
        answer = msgspec.msgpack.encode((read_in_process(FileFormat(sys.argv[1]), sys.stdin.buffer.read()), None))
    except StoreError as error:
        answer = msgspec.msgpack.encode(([], error.info))
    sys.stdout.buffer.write(answer)


if __name__ == "__main__":
    main()
