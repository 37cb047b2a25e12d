"""Lists the messages that a node understands, so that nodes and clients of different versions can work together.

A node closes a connection on which an unknown message arrives, and ignores unknown fields at the end of a known one.
So it announces its capabilities in the handshake, and senders leave out what it lacks. docs/how-to/upgrading.md has the
rules.
"""

from __future__ import annotations

from typing import Any, get_args

import msgspec

FieldCounts = dict[int, int]
"""Maps the tag of each message to its number of fields."""


class Capabilities(msgspec.Struct, array_like=True, frozen=True):
    from_nodes: FieldCounts
    from_clients: FieldCounts


def fields_of(union: Any) -> FieldCounts:
    return {kind.__struct_config__.tag: len(kind.__struct_fields__) for kind in get_args(union)}


def is_supported(supported: FieldCounts, request: Any) -> bool:
    """Returns whether a node knows the request and each field that it sets. A node that ignored a field, such as a
    filter, would give a wrong answer."""
    count = supported.get(request.__struct_config__.tag)
    if count is None:
        return False
    if count >= len(request.__struct_fields__):
        return True
    as_read = type(request)(**{name: getattr(request, name) for name in request.__struct_fields__[:count]})
    return bool(as_read == request)
