"""Encodes keys as bytes for locks, the shard hash and comparison (docs/architecture/transactions.md#locks).

*Invariants*:
- For a given list of types, `encode` is injective and preserves order. Integers sort by value, text and bytes bytewise,
  and false before true. -0.0 equals 0.0, and NaN comes last. Keys never contain NULL.
- All integers encode alike, so a key does not depend on the width of its column.
- No encoded value is empty or a prefix of another value of its type. So the encoding of some leading columns is a
  prefix of exactly the keys with those values, and every node of the lock tree has a unique name (b"" is the table).
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable, Sequence
from functools import lru_cache

import xxhash

from nodes.sql.schema import BOOLEAN, BYTEA, SHARD_SLOTS, UUID
from nodes.sql.values.doubles import NAN
from nodes.sql.values.types import FLOATS, STORED_AS_INTEGERS, TEXTS
from txstore.protocol.requests import Value

_SIGN = 1 << 63

Encoder = Callable[[Sequence[Value]], bytes]
PathEncoder = Callable[[Sequence[Value]], list[bytes]]


def _integer(value: Value) -> bytes:
    """Adds 2**63, so that the bytes of negative numbers sort first."""
    return int(value + _SIGN).to_bytes(8, "big")


def _text(value: Value) -> bytes:
    """Terminates the text with NUL, which no text contains and which sorts before every other byte."""
    return str(value).encode() + b"\0"


def _boolean(value: Value) -> bytes:
    return b"\1" if value else b"\0"


def _double(value: Value) -> bytes:
    """Flips the sign bit of a positive number and all bits of a negative one, so that the bytes sort by value."""
    if value == NAN:
        return b"\xff" * 8
    (bits,) = struct.unpack(">Q", struct.pack(">d", value + 0.0))  # adding 0.0 turns -0.0 into 0.0
    return int(bits ^ (_SIGN if bits < _SIGN else 2 * _SIGN - 1)).to_bytes(8, "big")


def _bytes(value: Value) -> bytes:
    """Escapes a zero byte as 0 255 and terminates with 0 0, which sorts before any continuation."""
    return bytes(value).replace(b"\0", b"\0\xff") + b"\0\0"


def _uuid(value: Value) -> bytes:
    return bytes.fromhex(value.replace("-", ""))


_PARTS: dict[str, Callable[[Value], bytes]] = {
    **dict.fromkeys(STORED_AS_INTEGERS, _integer),
    **dict.fromkeys(TEXTS, _text),
    **dict.fromkeys(FLOATS, _double),
    BOOLEAN: _boolean,
    BYTEA: _bytes,
    UUID: _uuid,
}
TYPES = frozenset(_PARTS)  # the types that a key can have


Reader = Callable[[bytes], tuple[Value, bytes]]  # returns the first value of a key, and the rest of the key


def _fixed(width: int, value_of: Callable[[bytes], Value]) -> Reader:
    """Returns the reader for values of `width` bytes."""
    return lambda key: (value_of(key[:width]), key[width:])


def _read_integer(part: bytes) -> Value:
    return int.from_bytes(part, "big") - _SIGN


def _read_double(part: bytes) -> Value:
    bits = int.from_bytes(part, "big")
    if part == b"\xff" * 8:
        return NAN
    return struct.unpack(">d", struct.pack(">Q", bits ^ (_SIGN if bits >= _SIGN else 2 * _SIGN - 1)))[0]


def _read_text(key: bytes) -> tuple[Value, bytes]:
    text, _, rest = key.partition(b"\0")
    return text.decode(), rest


def _read_bytes(key: bytes) -> tuple[Value, bytes]:
    end = key.index(b"\0\0")  # a zero of the value is followed by 255
    return key[:end].replace(b"\0\xff", b"\0"), key[end + 2 :]


_READERS: dict[str, Reader] = {
    **dict.fromkeys(STORED_AS_INTEGERS, _fixed(8, _read_integer)),
    **dict.fromkeys(TEXTS, _read_text),
    **dict.fromkeys(FLOATS, _fixed(8, _read_double)),
    BOOLEAN: _fixed(1, lambda part: part == b"\1"),
    BYTEA: _read_bytes,
    UUID: _fixed(16, lambda part: str(uuid.UUID(bytes=part))),
}


@lru_cache(maxsize=4096)
def encoder(types: tuple[str, ...]) -> Encoder:
    """Returns `encode`, specialized for these types."""
    parts = [_PARTS[name] for name in types]
    if len(parts) == 1:
        part = parts[0]
        return lambda values: part(values[0])
    return lambda values: b"".join([part(value) for part, value in zip(parts, values, strict=True)])


def encode(types: Sequence[str], values: Sequence[Value]) -> bytes:
    """Encodes a key. The `values` must match `types` and must not be None."""
    return encoder(tuple(types))(values)


@lru_cache(maxsize=4096)
def path_encoder(types: tuple[str, ...]) -> PathEncoder:
    """Returns a function that encodes every prefix of a key, shortest first. It ignores surplus values."""
    parts = [_PARTS[name] for name in types]
    if len(parts) == 1:
        part = parts[0]
        return lambda values: [part(values[0])]

    def path(values: Sequence[Value]) -> list[bytes]:
        key = b""
        prefixes: list[bytes] = []
        for encode_part, value in zip(parts, values, strict=False):
            key += encode_part(value)
            prefixes.append(key)
        return prefixes

    return path


def decode(types: Sequence[str], key: bytes) -> list[Value]:
    """Decodes a key or a key prefix. `types` describes the full key."""
    values = []
    for name in types:
        if not key:
            break
        value, key = _READERS[name](key)
        values.append(value)
    return values


def slot_of(key: bytes) -> int:
    """Hashes an encoded shard key to a slot from 0 to SHARD_SLOTS - 1."""
    return int(xxhash.xxh3_64_intdigest(key) % SHARD_SLOTS)


def shard_slot(types: Sequence[str], values: Sequence[Value]) -> int:
    """Returns the hash slot of the shard key with these values. shard_map.py says which shard owns it."""
    return slot_of(encode(types, values))
