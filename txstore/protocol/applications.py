"""Defines the rights and the user numbers of applications (docs/how-to/access.md).

An application's certificate has its name as CN, and each right as an OU. Its user number follows from the name, so its
transactions, idempotency keys and decisions stay its own when it gets a new certificate.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

from txstore.protocol.roles import ADMIN, READER, WRITER

READ = "read"
WRITE = "write"
SCHEMA = "schema"
MONITOR = "monitor"
ATOMIC = "atomic"
LOCKS = "locks"
FEEDS = "feeds"
MAPREDUCE = "mapreduce"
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


def role_right(role: int) -> str:
    """Returns the mark of an application that has only the privileges of this role."""
    return f"role-{role}"


@lru_cache(maxsize=1_000)
def role_of(rights: frozenset[str]) -> int:
    named = [int(each.removeprefix("role-")) for each in rights if each.startswith("role-")]
    return named[0] if named else ADMIN if SCHEMA in rights else WRITER if WRITE in rights else READER


def decision_prefix(user: int) -> str:
    """Returns the beginning of the ids of an application's decisions, or "" for user 0, who may write all."""
    return f"app{user}-" if user else ""


def decision_owner(id: str) -> int:
    found = re.match(r"app([1-9][0-9]{6,7})-", id)
    return int(found[1]) if found and int(found[1]) in USERS else 0
