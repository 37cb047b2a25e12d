"""Defines the rights and the user numbers of applications (docs/how-to/access.md).

An application's certificate has its name as CN, and each right as an OU. Its user number follows from the name, so its
transactions, idempotency keys and decisions stay its own when it gets a new certificate.
"""

from __future__ import annotations

import hashlib
import re

READ, WRITE, SCHEMA, MONITOR = "read", "write", "schema", "monitor"
ATOMIC, LOCKS, FEEDS, MAPREDUCE = "atomic", "locks", "feeds", "mapreduce"
DEFAULT_RIGHTS = (READ, WRITE, ATOMIC, LOCKS, FEEDS)
RIGHTS = (*DEFAULT_RIGHTS, SCHEMA, MAPREDUCE, MONITOR)
USERS = range(9_000_000, 16_000_000)  # Django's users have lower numbers
CREDENTIALS_TABLE = "txstore_system_credentials"


def user_of(name: str) -> int:
    return USERS[int.from_bytes(hashlib.sha256(name.encode()).digest()) % len(USERS)]


def limit_of(user: int, limit: int) -> int:
    """Scales a limit of each user. An application serves many people, so it gets ten times as much."""
    return 10 * limit if user in USERS else limit


def sql_user_right(user: int) -> str:
    """Returns the right to add decisions to the transactions of this user of the SQL server."""
    return f"sql-user-{user}"


def decision_prefix(user: int) -> str:
    """Returns the beginning of the ids of an application's decisions, or "" for user 0, who may write all."""
    return f"app{user}-" if user else ""


def decision_owner(id: str) -> int:
    found = re.match(r"app([1-9][0-9]{6,7})-", id)
    return int(found[1]) if found and int(found[1]) in USERS else 0
