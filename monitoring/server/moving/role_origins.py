"""Remembers which role of the store stands for a role of a source, in the table of the records (record.py).

A move's own rows end with its record. Those about the roles that a move has created belong to no database, and stay. So
a second database of the same server, or a second try, finds its roles again.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from monitoring.server.moving.access import submit
from monitoring.server.moving.record import TIMEOUT_S
from txstore.client import Cluster
from txstore.errors import UNDEFINED_TABLE, StoreError
from txstore.protocol.requests import Statement

ALL_MOVES = ""  # takes the place of a database

_PREFIX = "role "
_READ = f"SELECT part, value FROM txstore_system_host_moves WHERE database = $1 AND starts_with(part, '{_PREFIX}')"
_SAVE = """INSERT INTO txstore_system_host_moves SELECT $1, key, value FROM json_each_text($2::text::json)
    ON CONFLICT (database, part) DO UPDATE SET value = excluded.value"""


class StoreRole(NamedTuple):
    """A role of the store, with the name that it had when it was saved."""

    id: int
    name: str


def read(cluster: Cluster, database: str) -> dict[str, StoreRole]:
    """Returns the store's roles by the origins of the source's. Raises a StoreError."""
    try:
        rows = cluster.execute(_READ, [database], timeout=TIMEOUT_S).rows
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:  # nothing was ever moved
            raise
        return {}
    return {part.removeprefix(_PREFIX): msgspec.json.decode(value, type=StoreRole) for part, value in rows}


def save(cluster: Cluster, database: str, by_origin: dict[str, StoreRole]) -> None:
    parts = msgspec.json.encode({_PREFIX + origin: role for origin, role in by_origin.items()})
    submit(cluster, [Statement(_SAVE, [database, parts.decode()])], TIMEOUT_S)
