"""Defines the entry of a replicated log."""

from __future__ import annotations

import msgspec


class Entry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Holds the record at one `slot` of a log. It keeps the `epoch` (Raft's term or Paxos' ballot) in which it was
    first proposed. Empty `data` makes it a no-op.
    """

    slot: int
    epoch: int
    data: bytes
