"""Seals the cursor of a page for its way through the client.

A cursor has the key of a row, which the role may not be allowed to read, and the time that `now()` shows. AES-SIV
(RFC 5297) hides both and detects any change. It needs no nonce, so the simulator stays deterministic.
"""

from __future__ import annotations

import hmac

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from nodes.sql.gather.pages import invalid_cursor

_SEALED = b"\2"  # this first byte tells a sealed cursor from END_OF_SHARD and SPOOLED (txstore/protocol/requests.py)
_PURPOSE = b"txstore: the cursor of a page"  # the secret has other uses, so cursors get a key of their own


def seal(secret: bytes, cursor: bytes) -> bytes:
    """Returns the cursor encrypted and authenticated. All nodes of a cluster pass the same `secret`."""
    return _SEALED + _cipher(secret).encrypt(cursor, [_SEALED])


def unseal(secret: bytes, sealed: bytes) -> bytes:
    """Inverts `seal`. Raises BadRequest for anything that this cluster has not sealed."""
    try:
        return _cipher(secret).decrypt(sealed[1:], [sealed[:1]])
    except InvalidTag, ValueError:
        raise invalid_cursor() from None


def _cipher(secret: bytes) -> AESSIV:
    return AESSIV(hmac.digest(secret, _PURPOSE, "sha512"))
