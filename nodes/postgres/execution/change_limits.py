"""Limits the changes that one evaluation holds in memory. A statement with more of them uses files (external.py)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from nodes.core.limits import overflow
from nodes.sql.gather import changes
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.read_context import ReadContext
from txstore.errors import TooLarge
from txstore.protocol.limits import MAX_ROW_BYTES

MAX_CHANGED_ROWS = 50_000
MAX_CHANGED_BYTES = 5 * MAX_ROW_BYTES // 2


def encoded_steps(context: ReadContext, changed: list[TableDelta], shown_keys: Sequence[int] = ()) -> list[msgspec.Raw]:
    """Returns the steps that write these changes. Raises TooLarge if they have too many bytes.

    Each is encoded by itself, so that the gateway can decode one at a time, and its event loop is never busy for long.
    """
    steps = [msgspec.msgpack.encode(step) for step in changes.steps(context, changed, shown_keys=shown_keys)]
    if sum(map(len, steps)) > MAX_CHANGED_BYTES:
        raise too_many_changes()
    return [msgspec.Raw(step) for step in steps]


def too_many_changes() -> TooLarge:
    message = f"this statement may change {MAX_CHANGED_ROWS} rows or {MAX_CHANGED_BYTES >> 20} MiB at once"
    return overflow(f"{message}; it had no effect. Split it into several statements")
