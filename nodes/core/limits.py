"""Checks the limits on the time and size of what a transaction evaluates, writes and returns on one shard.

A statement runs *inline* if the node's event loop evaluates it, and not a worker process. A *fragment* is one shard's
part of a statement, and an *image* is one changed row (nodes/sql/images.py). The `check_` functions return the error
for the client, or None if the limit is kept. After such an error the gateway may try a searching statement again, page
by page (`StatementRun` in nodes/gateway/execution/executor.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from txstore.errors import IS_STATEMENT_TIMEOUT, ErrorInfo, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES, NUMBER_BYTES

INLINE_BUDGET_MS = 5.0  # a statement may block the event loop this long; a worker process runs slower ones
# Each row of a `Fragment.batch` adds this much to the budget. Sending such rows to a worker would take the event loop
# longer than writing them itself.
BATCH_ROW_MS = 0.03
MAX_INLINE_FRAGMENTS = 100  # more fragments go to a worker at once
MAX_INLINE_SCANS = 8  # the event loop tries up to this many scans of small tables
MAX_INLINE_VALUES = 2_000  # measured: an INSERT of more values hardly ever ends within INLINE_BUDGET_MS
MAX_IMAGES = 10_000  # limits the rows that a one-shot request changes on each shard
MAX_BYTES = MAX_MESSAGE_BYTES  # limits a transaction's log entry, and the rows that it returns, on each shard
MAX_LOW_DISK_BYTES = 4 << 20  # limits the rows that a one-shot request deletes on a shard whose disks are low
STATEMENT_TIMEOUT = TooLarge(
    "canceling statement due to statement timeout: it took too long",
    sqlstate="57014",
    detail={IS_STATEMENT_TIMEOUT: True},
).info


def may_run_inline(fragments: Sequence[Fragment]) -> bool:
    """Returns whether to try the event loop first, because there are few fragments and all use keys."""
    return is_small_batch(fragments) and all(fragment.point or fragment.is_narrow for fragment in fragments)


def scans_few_rows(fragments: Sequence[Fragment], is_small: Callable[[int], bool]) -> bool:
    """Returns whether the fragments have only a few scans, all of tables whose id `is_small`. The event loop tries
    these too, because a worker costs more than such a scan.
    """
    scans = [fragment for fragment in fragments if not (fragment.point or fragment.is_narrow)]
    if not 0 < len(scans) <= MAX_INLINE_SCANS or not is_small_batch(fragments):
        return False
    if any(scan.ddl is not None or scan.since is not None or scan.versions is not None for scan in scans):
        return False
    return all(is_small(table) for scan in scans for table, _ in scan.tables)


def budget_ms(fragments: Sequence[Fragment]) -> float:
    """Returns how long the event loop may evaluate the fragments."""
    return INLINE_BUDGET_MS + BATCH_ROW_MS * sum([len(fragment.batch) for fragment in fragments])


def is_small_batch(fragments: Sequence[Fragment]) -> bool:
    """Returns whether the fragments are few enough for the event loop. If there are several, their parameters count
    too.
    """
    if len(fragments) > 1 and sum([len(fragment.params) for fragment in fragments]) > MAX_INLINE_VALUES:
        return False
    return len(fragments) <= MAX_INLINE_FRAGMENTS


def check_limits(images: Sequence[Image], replies: Sequence[ShardRows]) -> ErrorInfo | None:
    """Returns an error if a transaction changes too many rows, or its statements together return too many bytes."""
    if len(images) > MAX_IMAGES:
        message = f"the transaction changes {len(images)} rows on one shard; at most {MAX_IMAGES} are allowed: split it"
        return ErrorInfo("too_large", message, "54000")
    size = sum(map(bytes_of, replies)) if len(replies) > 1 else 0  # the engine limits a single result
    return check_reply_size(size)


def check_replaced_size(images: Sequence[Image], is_disk_low: bool) -> ErrorInfo | None:
    """Returns an error if a one-shot request deletes or replaces too many bytes. The gateway then runs it in pages.

    However small its entry is, each replica must copy these rows to the history in one local transaction. If that did
    not fit on the disks, the shard could never apply another entry, not even a DROP.
    """
    size = sum([image.old_bytes for image in images])
    limit = MAX_LOW_DISK_BYTES if is_disk_low else MAX_BYTES
    if size <= limit:
        return None
    message = f"the transaction replaces {size} bytes on one shard; at most {limit} are allowed at once: split it"
    return ErrorInfo("too_large", message, "54000")


def check_reply_size(size: int) -> ErrorInfo | None:
    """Returns an error if the results of all statements together, of `size` bytes, are too large."""
    if size <= MAX_BYTES:
        return None
    message = f"the statements return over {MAX_BYTES} bytes of rows on one shard: ask for less at once"
    return ErrorInfo("too_large", message, "54000")


def bytes_of(reply: ShardRows) -> int:
    """Estimates the size of the rows in a message."""
    return sum([_size(value) for row in reply.rows for value in row])


def _size(value: object) -> int:
    if isinstance(value, str):
        return len(value) if value.isascii() else len(value.encode())
    return len(value) if isinstance(value, bytes) else NUMBER_BYTES


def check_entry_size(entry: bytes) -> ErrorInfo | None:
    """Returns an error if the entry is too large, because every replica has to receive and write it."""
    if len(entry) <= MAX_BYTES:
        return None
    message = f"the transaction writes and reads {len(entry)} bytes on one shard; at most {MAX_BYTES} are allowed"
    return ErrorInfo("too_large", f"{message}: split it", "54000")


def check_step_size(size: int) -> ErrorInfo | None:
    """Returns an error if one evaluation adds too many bytes of images."""
    if size <= MAX_BYTES:
        return None
    message = f"the statements write {size} bytes on one shard; at most {MAX_BYTES} are allowed at once: split them"
    return ErrorInfo("too_large", message, "54000")


def overflow(message: str) -> TooLarge:
    """Returns the error for rows that do not fit in memory. The gateway then runs the statement through temporary
    files, if it can.
    """
    return TooLarge(message, detail={"overflow": True})


def is_overflow(error: ErrorInfo) -> bool:
    """Returns whether the error was made by `overflow`."""
    return "overflow" in error.detail
