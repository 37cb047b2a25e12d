"""Says where a node runs, so that the replicas of a group can be kept from failing together."""

from __future__ import annotations

import msgspec


class Locality(msgspec.Struct, array_like=True, frozen=True):
    """Nodes with the same `host` share a machine. `zone` is a rack or a data centre, or "" if the node names none."""

    host: str
    zone: str = ""
