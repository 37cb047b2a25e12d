"""Defines the entry of a replicated log."""

from __future__ import annotations

import msgspec


class Entry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An entry keeps the `epoch` in which it was first proposed. Empty `data` makes it a no-op."""

    slot: int
    epoch: int
    data: bytes
