"""Seals the age of a transaction, so that a caller can send it back but cannot forge one to win locks.

The text is the age and its seal in hexadecimal. The seal is the first 12 bytes of an HMAC-SHA256. Its key is derived
from the client credential, because clients seal the ages of their own requests. An age ends with its user's number, so
the seal covers that too.

*Left out*: how old an age may be, and who may use it (nodes/runtime/clients.py).
"""

from __future__ import annotations

import hmac

from txstore.protocol import ids
from txstore.protocol.credentials import lines_of

SEAL_BYTES = 12
TEXT_CHARS = 2 * (ids.AGE_BYTES + SEAL_BYTES)
_PURPOSE = b"txstore: the age of a transaction"


class Ages:
    """`secrets` has one secret per line, and a seal from any of them is valid. New seals use the last line, because
    during a rotation some nodes may not have the new secret yet."""

    def __init__(self, secrets: bytes) -> None:
        self._keys = [hmac.digest(secret, _PURPOSE, "sha256") for secret in lines_of(secrets)]

    def to_text(self, age: bytes) -> str:
        return (age + _seal(self._keys[-1], age)).hex()

    def from_text(self, text: str) -> bytes:
        """Inverts `to_text`. Raises ValueError unless the seal is valid."""
        data = bytes.fromhex(text) if len(text) == TEXT_CHARS else b""
        age, seal = data[: ids.AGE_BYTES], data[ids.AGE_BYTES :]
        if not any(hmac.compare_digest(seal, _seal(key, age)) for key in self._keys):
            raise ValueError("the cluster never issued this age")
        return age


def _seal(key: bytes, age: bytes) -> bytes:
    return hmac.digest(key, age, "sha256")[:SEAL_BYTES]
