"""Defines the *row image*, which describes one changed row.

A shard's leader evaluates statements into images, and its replicas apply these without running the statements.
Log entries store images by position, so a new field comes last and has a default.
"""

from __future__ import annotations

from typing import Any

import msgspec

WIDE_BYTES = 4 << 10  # moving a larger version to the history takes noticeable time and room


class Image(msgspec.Struct, array_like=True, gc=False, omit_defaults=True):
    """A row image describes one changed row and names the version that it replaces.

    `old_key` and `old_ts` identify that version. For an insert, `old_key` is None and the new key must be free. `row`
    has all column values in order, or is None for a delete. If the key changes, `row` has the new key.
    See docs/architecture/storage.md#row-images.
    """

    table: int
    old_key: list[Any] | None
    old_ts: int
    row: list[Any] | None
    old_bytes: int = 0  # the size of the old version if that is over WIDE_BYTES, and otherwise 0
    is_reinsert: bool = False  # the old row was deleted, and `row` is another one that has taken its key
