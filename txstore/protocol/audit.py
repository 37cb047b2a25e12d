"""Defines how a transaction of the store adds entries to the audit log, so that they exist only if it commits.

It inserts them into the part PENDING of the hosts' shared log. That part has no order, so its writers do not conflict.
The hosts move them from there to the end of the log (monitoring/shared_log.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from random import Random
from typing import NamedTuple

import msgspec

from txstore.errors import TxnOutcome
from txstore.protocol.requests import Origin, Statement

TABLE = "txstore_system_log"
# The column `log` is 0 or PENDING. Each part is on one shard, so that reading its newest entries asks only that one.
CREATE_TABLE = f"""CREATE TABLE IF NOT EXISTS {TABLE} (log INT, position BIGINT, token TEXT NOT NULL,
    kind TEXT NOT NULL, id BIGINT NOT NULL, data TEXT NOT NULL, written_s BIGINT NOT NULL, PRIMARY KEY (log, position))
    SHARD BY (log)"""
PENDING = 1  # in this part, `id` is the time in milliseconds
MAX_TEXT = 10_000  # characters of one field
# These are values of `Origin.via`. The servers have further ones.
VIA_SQL = "SQL"
VIA_CLIENT = "client"

_INSERT = f"""INSERT INTO {TABLE} SELECT {PENDING}, position, '', 'txstore.operation', $3::bigint, data, 0
    FROM unnest($1::bigint[], $2::text[]) AS entries (position, data)"""


class AccessChange(NamedTuple):
    """One change of access. `what` names the action and its object, and `message` has the details, but no secret."""

    what: str
    message: str = ""


def insert_statement(changes: Sequence[AccessChange], origin: Origin, at: datetime, rng: Random) -> Statement:
    """Returns the statement that logs the changes. Each becomes an `Operation` (monitoring/server/models.py).

    A long message takes several of them, so that nobody can hide a grant behind many others.
    """
    common = {"at": at, "outcome": TxnOutcome.HAPPENED, **msgspec.structs.asdict(origin)}
    texts = [
        msgspec.json.encode(common | {"what": what[:MAX_TEXT], "message": message[start : start + MAX_TEXT]}).decode()
        for what, message in changes
        for start in range(0, len(message) or 1, MAX_TEXT)
    ]
    first = rng.getrandbits(62)
    positions = list(range(first, first + len(texts)))
    return Statement(_INSERT, [positions, texts, int(at.timestamp() * 1_000)], is_internal=True)
