"""Defines roles, owners and privileges (decision 020).

A role's id is its object id in PostgreSQL. It follows from the id of Django's user or group, which is never reused. So
a name that is deleted and created again inherits nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import msgspec

# PostgreSQL's own
PUBLIC = 0
DATABASE_OWNER = 6171
READ_ALL = 6181
WRITE_ALL = 6182
ADMIN = 99_000_000  # is named `postgres`, and is a member of all other roles
ORPHAN = ADMIN + 1  # owns the objects of deleted roles
# applications with the rights `read` and `write` run as these
READER = ADMIN + 2
WRITER = ADMIN + 3
FIRST_USER = 100_000_000
FIRST_GROUP = 200_000_000
STATE_TABLE = "txstore_system_state"  # the servers keep the users there

# Only the cluster's own programs may send these statements. A string with JSON follows.
SET_ROLES = "ALTER SYSTEM ROLES"
SET_PRIVILEGES = "ALTER SYSTEM PRIVILEGES"


class Role(msgspec.Struct, array_like=True, frozen=True):
    id: int
    name: str
    member_of: tuple[int, ...] = ()
    may_log_in: bool = False
    may_create_databases: bool = False


BUILT_IN = (
    Role(ADMIN, "postgres", (READ_ALL, WRITE_ALL), may_create_databases=True),
    Role(ORPHAN, "txstore_orphan"),
    Role(READER, "txstore_reader", (READ_ALL,)),
    Role(WRITER, "txstore_writer", (READ_ALL, WRITE_ALL)),
    Role(READ_ALL, "pg_read_all_data"),
    Role(WRITE_ALL, "pg_write_all_data"),
)


class Grant(msgspec.Struct, array_like=True, frozen=True):
    """Gives `privileges` such as "INSERT,SELECT". The `grantee` may pass on those that are `grantable`."""

    grantee: int
    grantor: int
    privileges: str
    grantable: str = ""


Acl = tuple[Grant, ...]


class Privileges(msgspec.Struct, array_like=True, frozen=True):
    """Says who owns an object, and who may use it. Without an `acl`, it has PostgreSQL's defaults. A schema or a
    database also has the `defaults` for new objects, each with the creating role and PostgreSQL's letter for a kind."""

    owner: int = ADMIN
    acl: Acl | None = None
    columns: tuple[tuple[str, Acl], ...] = ()
    defaults: tuple[tuple[int, str, Acl], ...] = ()

    @property
    def grants(self) -> list[Grant]:
        acls = [self.acl or (), *[acl for _, acl in self.columns], *[acl for _, _, acl in self.defaults]]
        return [grant for acl in acls for grant in acl]


NO_GRANTS = Privileges()


class AccessSummary(msgspec.Struct, array_like=True, frozen=True):
    """Names an `object` that one of some roles owns or has a privilege on, or "". They `may_write` if they may do more
    than read. The nodes' list of roles has this `version`, or 0 if there is none yet."""

    object: str = ""
    may_write: bool = False
    version: int = 0


class RolesVersion(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the nodes' list of roles. Both fields are empty if there is none yet."""

    version: int
    digest: str


def memberships(roles: Mapping[int, Role], id: int) -> frozenset[int]:
    """Returns a role together with those that it is a member of, directly or not."""
    found = set[int]()
    pending = [id]
    while pending:
        if (each := pending.pop()) not in found and each in roles:
            found.add(each)
            pending += roles[each].member_of
    return frozenset(found)


def digest_of(roles: tuple[Role, ...]) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(roles)).hexdigest()


def system_statement(command: str, argument: object) -> str:
    quoted = msgspec.json.encode(argument).decode().replace("'", "\\u0027")
    return f"{command} '{quoted}'"
