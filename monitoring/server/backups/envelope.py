"""Compresses the files of an archive, and protects them with a checksum or with authenticated encryption.

A file has one of these two layouts, in which the body is the compressed content:
    PLAIN      | SHA-256 of the name and the body | body
    ENCRYPTED  | random salt                      | body under AES-256-GCM, with the name as associated data

HKDF derives each file's key and nonce from the operator's key and the salt.

*Invariants*: a file opens only under the name that it was written with, so files cannot be swapped unnoticed. With a
key, only encrypted files open, because anybody who can write to the archive could forge a plain one. archive.py
decides which files are older than the key.
"""

import hashlib
import os
import zlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PLAIN = b"txstore2p"
ENCRYPTED = b"txstore2e"
SALT_BYTES = KEY_BYTES = 32  # the checksum has this size too
NONCE_BYTES = 12
NOT_ENCRYPTED = "is not encrypted, although there is a key for it: if you trust it, set TXSTORE_BACKUP_KEY=none"


def seal(name: str, content: bytes, key: str) -> bytes:
    """Returns the bytes to store for the file with this name. An empty `key` means a checksum instead of encryption."""
    body = zlib.compress(content, 1)
    if not key:
        return PLAIN + _checksum(name, body) + body
    salt = os.urandom(SALT_BYTES)
    cipher, nonce = _cipher(key, salt)
    return ENCRYPTED + salt + cipher.encrypt(nonce, body, name.encode())


def unseal(name: str, data: bytes, key: str) -> bytes:
    """Verifies the stored bytes of the file with this name, and returns its content.

    Raises ValueError, whose message continues a sentence that begins with the file's name.
    """
    body_start = len(PLAIN) + SALT_BYTES
    kind = data[: len(PLAIN)]
    header = data[len(PLAIN) : body_start]
    body = data[body_start:]
    if kind == ENCRYPTED:
        return zlib.decompress(_decrypt(name, header, body, key))
    if kind != PLAIN:
        raise ValueError("is damaged, or needs a newer version of txstore")
    if key:
        raise ValueError(NOT_ENCRYPTED)
    if header != _checksum(name, body):
        raise ValueError("is damaged, because it does not have its checksum")
    return zlib.decompress(body)


def _decrypt(name: str, salt: bytes, body: bytes, key: str) -> bytes:
    if not key:
        raise ValueError("is encrypted: set TXSTORE_BACKUP_KEY")
    cipher, nonce = _cipher(key, salt)
    try:
        return cipher.decrypt(nonce, body, name.encode())
    except InvalidTag:
        raise ValueError("is damaged, or TXSTORE_BACKUP_KEY is not the key that it was encrypted with") from None


def _cipher(key: str, salt: bytes) -> tuple[AESGCM, bytes]:
    """Returns the cipher and the nonce for the file with this salt."""
    derived = HKDF(SHA256(), KEY_BYTES + NONCE_BYTES, salt, ENCRYPTED).derive(os.fsencode(key))
    return AESGCM(derived[:KEY_BYTES]), derived[KEY_BYTES:]


def _checksum(name: str, body: bytes) -> bytes:
    return hashlib.sha256(name.encode() + b"\0" + body).digest()
