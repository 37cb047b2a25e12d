"""A small value in the binary format cannot grow into a huge text."""

from __future__ import annotations

import struct

import pytest

from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.encodings import UTF8
from nodes.pgwire.types import MAX_DEPTH, TEXT, TypeKind, UserType
from txstore.errors import TooLarge

FIRST_ID = 20_000


def unpack_nested(depth: int, backslashes: int) -> str:
    """Unpacks a text of backslashes within `depth` records."""
    types = {}
    id = TEXT
    data = b"\\" * backslashes
    for outer_id in range(FIRST_ID, FIRST_ID + depth):
        types[outer_id] = UserType("nested", TypeKind.COMPOSITE, [id], may_change=False)
        data = struct.pack(">iii", 1, id, len(data)) + data
        id = outer_id
    return BinaryCodecs(UTF8, types).unpacked(id, data)


def test_records_whose_escapes_double_with_each_level_are_refused() -> None:
    assert unpack_nested(2, 1) == r'("(\"\\\\\")")'
    with pytest.raises(TooLarge, match="times its size"):
        unpack_nested(MAX_DEPTH, 100)
