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
