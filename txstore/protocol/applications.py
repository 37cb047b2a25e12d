"""Defines the rights and the user numbers of applications (docs/how-to/access.md).

An *application* is a program that connects to the nodes with a certificate of its own. That has its name as the common
name (CN), and each right as an organizational unit (OU). Its user number follows from the name, so its transactions,
idempotency keys and decisions stay its own when it gets a new certificate. A *decision* is the row that records the
commit of a transaction across other databases (docs/architecture/features.md#other-databases).
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

from txstore.protocol.roles import ADMIN, READER, WRITER

# These are the rights, which docs/how-to/access.md describes.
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
USERS = range(9_000_000, 16_000_000)  # the user numbers of applications; Django's users have lower ones
CREDENTIALS_TABLE = "txstore_system_credentials"
# This lists the recorded certificates. Each of its rows has the parameters for SAVE_CREDENTIAL.
READ_CREDENTIALS = f"""SELECT serial, role, name, rights, authority, expires, is_revoked FROM {CREDENTIALS_TABLE}
    WHERE part = 0"""
SAVE_CREDENTIAL = f"""INSERT INTO {CREDENTIALS_TABLE} AS c VALUES (0, $1, $2, $3, $4, $5, $6, $7)
    ON CONFLICT (part, serial) DO UPDATE SET is_revoked = c.is_revoked OR excluded.is_revoked"""


def user_of(name: str) -> int:
    """Returns the user number of the application with this name."""
    return USERS[int.from_bytes(hashlib.sha256(name.encode()).digest()) % len(USERS)]


def sql_user_right(user: int) -> str:
    """Returns the right to add decisions to the transactions of this user of the SQL server."""
    return f"sql-user-{user}"


def role_right(role: int) -> str:
    """Returns the right that limits an application to the privileges of this role."""
    return f"role-{role}"


@lru_cache(maxsize=1_000)
def role_of(rights: frozenset[str]) -> int:
    """Returns the id of the role as which an application runs: the one that its rights name, or else a built-in one."""
    named_roles = [int(right.removeprefix("role-")) for right in rights if right.startswith("role-")]
    if named_roles:
        return named_roles[0]
    if SCHEMA in rights:
        return ADMIN
    return WRITER if WRITE in rights else READER


def decision_prefix(user: int) -> str:
    """Returns the beginning of the ids of an application's decisions.

    It is "" for user 0, which stands for the cluster's own programs, and may write all decisions.
    """
    return f"app{user}-" if user else ""


def decision_owner(id: str) -> int:
    """Returns the user number of the application whose `decision_prefix` begins this id, or 0 if there is none."""
    match = re.match(r"app([1-9][0-9]{6,7})-", id)
    return int(match[1]) if match and int(match[1]) in USERS else 0
