"""Keeps a client's messages, so that a transaction can read them again. Many of them go to a temporary file."""

from __future__ import annotations

import struct
from contextlib import suppress
from tempfile import SpooledTemporaryFile

MAX_MEMORY_BYTES = 1 << 20
_HEAD = struct.Struct(">cI")


class Spool:
    """After `rewind`, it is read like a Channel for as long as it `has_unread` messages. Only then may it grow."""

    def __init__(self) -> None:
        self.size = 0
        self._file = SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
        self._head = b""  # of the next unread message

    def append(self, kind: bytes, body: bytes) -> None:
        """Raises OSError, and so does `rewind`."""
        self._file.writelines((_HEAD.pack(kind, len(body)), body))
        self.size += _HEAD.size + len(body)

    def rewind(self) -> None:
        self._file.seek(0)
        self._head = self._file.read(_HEAD.size)

    def close(self) -> None:
        with suppress(OSError):  # the disk is full
            self._file.close()

    @property
    def has_unread(self) -> bool:
        return bool(self._head)

    async def next_type(self) -> bytes:
        return self._head[:1]

    async def next_length(self) -> int:
        return int.from_bytes(self._head[1:], "big")

    async def is_sync_next(self) -> bool:
        """The Sync that ends a transaction stays in the channel until the last attempt is over."""
        return False

    async def message(self, _: int) -> tuple[bytes, bytes]:
        kind, length = _HEAD.unpack(self._head)
        body = self._file.read(length)
        self._head = self._file.read(_HEAD.size)
        return kind, body
