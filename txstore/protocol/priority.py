"""Signs the priority of a transaction, so that a caller can send it back but cannot forge one to win locks.

The text is the priority and the first 12 bytes of its HMAC-SHA256, in hexadecimal. The key is derived from the client
credential, because clients sign the priorities of their own requests. A priority ends with its user's number, so the
signature covers that too. REST and the details of errors call this text `age`.

*Left out*: how old a priority may be, and who may use it (nodes/runtime/clients.py).
"""

from __future__ import annotations

import hmac

from txstore.protocol import ids
from txstore.protocol.credentials import parse_secrets

SIGNATURE_BYTES = 12
TEXT_CHARS = 2 * (ids.PRIORITY_BYTES + SIGNATURE_BYTES)
_PURPOSE = b"txstore: the age of a transaction"


class PrioritySigner:
    """`secrets` has one secret per line, and a signature from any of them is valid. New signatures use the last line,
    because during a rotation some nodes may not have the new secret yet."""

    def __init__(self, secrets: bytes) -> None:
        self._keys = [hmac.digest(secret, _PURPOSE, "sha256") for secret in parse_secrets(secrets)]

    def to_text(self, priority: bytes) -> str:
        return (priority + _sign(self._keys[-1], priority)).hex()

    def from_text(self, text: str) -> bytes:
        """Inverts `to_text`. Raises ValueError unless the signature is valid."""
        data = bytes.fromhex(text) if len(text) == TEXT_CHARS else b""
        priority, signature = data[: ids.PRIORITY_BYTES], data[ids.PRIORITY_BYTES :]
        if not any(hmac.compare_digest(signature, _sign(key, priority)) for key in self._keys):
            raise ValueError("the cluster never issued this age")
        return priority


def _sign(key: bytes, priority: bytes) -> bytes:
    return hmac.digest(key, priority, "sha256")[:SIGNATURE_BYTES]
