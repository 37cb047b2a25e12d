"""Lists the messages that a node understands, so that nodes and clients of different versions can work together.

A node closes a connection on which an unknown message arrives, and ignores unknown fields at the end of a known one.
So it announces its vocabulary in the handshake, and senders leave out what it lacks. docs/upgrading.md has the rules.
"""

from __future__ import annotations

from typing import Any, get_args

import msgspec

Fields = dict[int, int]
"""Maps the tag of each message to its number of fields."""


class Vocabulary(msgspec.Struct, array_like=True, frozen=True):
    from_nodes: Fields
    from_clients: Fields


def fields_of(union: Any) -> Fields:
    return {kind.__struct_config__.tag: len(kind.__struct_fields__) for kind in get_args(union)}


def can_answer(known: Fields, question: Any) -> bool:
    """Returns whether a node knows the question and each field that it sets. A node that ignored a field, such as a
    filter, would give a wrong answer."""
    count = known.get(question.__struct_config__.tag)
    if count is None:
        return False
    if count >= len(question.__struct_fields__):
        return True
    as_read = type(question)(**{name: getattr(question, name) for name in question.__struct_fields__[:count]})
    return bool(as_read == question)


# Version 0.1.0 announces nothing. Delete this when it is no longer the previous release.
OF_0_1_0 = Vocabulary(
    from_nodes={
        1: 10, 2: 4, 3: 5, 4: 11, 5: 4, 6: 6, 7: 4, 8: 2, 9: 3, 10: 3, 11: 6, 12: 4, 13: 7, 14: 7, 15: 3, 16: 6,
        17: 4, 18: 3, 19: 2, 20: 2, 21: 3, 22: 5, 23: 5, 24: 7, 25: 2, 26: 3, 27: 2, 28: 2, 60: 4, 61: 1, 62: 1,
        63: 2, 64: 1, 65: 1, 66: 2, 70: 4, 71: 3, 72: 2, 73: 4, 74: 3, 75: 6, 76: 3, 77: 3, 78: 5, 79: 3, 80: 4,
        85: 4, 86: 3, 87: 2, 88: 2, 90: 6, 91: 2, 92: 1, 93: 3, 94: 2, 95: 1, 100: 3, 101: 3, 102: 4, 103: 2, 104: 5,
        105: 2, 106: 4, 107: 3, 108: 3, 109: 1, 110: 1, 111: 1, 150: 2, 151: 3, 152: 2, 153: 5, 154: 3, 155: 3,
        156: 3, 157: 4, 158: 2, 159: 1, 160: 2, 161: 1,
    },
    from_clients={
        1: 5, 5: 6, 7: 3, 9: 3, 11: 8, 20: 5, 22: 3, 24: 3, 30: 6, 32: 2, 34: 5, 36: 7,
    },
)  # fmt: skip
