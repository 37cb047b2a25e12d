"""Signs the priority of a transaction, so that a caller can send it back but cannot forge one to win locks.

A priority says how old a transaction is. The older one wins a conflict, and a retry keeps its first attempt's priority,
so that it cannot starve.

The text is the priority and the first 12 bytes of its HMAC-SHA256, in hexadecimal. Only nodes know the key.
A priority ends with its user's number, so the signature covers that too. REST and the details of errors call this text
`age`.

*Left out*: how old a priority may be, and who may use it (nodes/runtime/clients.py).
"""

from __future__ import annotations

import hmac

from txstore.protocol import ids

SIGNATURE_BYTES = 12
TEXT_CHARS = 2 * (ids.PRIORITY_BYTES + SIGNATURE_BYTES)
_PURPOSE = b"txstore: the age of a transaction"


class PrioritySigner:
    """Converts priorities to signed texts and back. All nodes of a cluster pass the same `secret`."""

    def __init__(self, secret: bytes) -> None:
        # The secret has other uses, so priorities get a key of their own.
        self._key = hmac.digest(secret, _PURPOSE, "sha256")

    def to_text(self, priority: bytes) -> str:
        return (priority + _sign(self._key, priority)).hex()

    def from_text(self, text: str) -> bytes:
        """Inverts `to_text`. Raises ValueError unless the signature is valid."""
        data = bytes.fromhex(text) if len(text) == TEXT_CHARS else b""
        priority = data[: ids.PRIORITY_BYTES]
        signature = data[ids.PRIORITY_BYTES :]
        if not hmac.compare_digest(signature, _sign(self._key, priority)):
            raise ValueError("the cluster never issued this age")
        return priority


def _sign(key: bytes, priority: bytes) -> bytes:
    return hmac.digest(key, priority, "sha256")[:SIGNATURE_BYTES]
