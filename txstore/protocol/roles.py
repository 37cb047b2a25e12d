"""Defines roles, owners and privileges (docs/architecture/sql.md#privileges).

A role's id is its object id in PostgreSQL. It follows from the id of Django's user or group, which is never reused. So
a name that is deleted and created again inherits nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping

import msgspec

from txstore.errors import BadRequest

# These are the ids of PostgreSQL's own roles: PUBLIC, pg_database_owner, pg_read_all_data and pg_write_all_data.
PUBLIC = 0
DATABASE_OWNER = 6171
READ_ALL = 6181
WRITE_ALL = 6182
# These three are PostgreSQL's too, but open nothing of the embedded one (nodes/postgres/setup/65-monitoring.sql).
MONITOR = 3373
READ_ALL_STATS = 3375
SIGNAL_BACKEND = 4200

ADMIN = 99_000_000  # is named `postgres`, and is a member of all other roles
ORPHAN = ADMIN + 1  # owns the objects of deleted roles
# Applications with the rights `read` and `write` run as these two.
READER = ADMIN + 2
WRITER = ADMIN + 3
# The id of a user's or a group's role is one of these plus its id in Django.
FIRST_USER = 100_000_000
FIRST_GROUP = 200_000_000
NAME_BYTES = 63  # PostgreSQL's limit for a name
STATE_TABLE = "txstore_system_state"  # the servers keep the users there
PERMISSION = "permission_id"  # In the store, this column has the permission's name.
# These many-to-many relations give rights. Each has the column of the holder, and that of what it holds.
LINKS = {
    "auth_user_groups": ("user_id", "group_id"),
    "auth_user_user_permissions": ("user_id", PERMISSION),
    "auth_group_permissions": ("group_id", PERMISSION),
    "databases_database_users": ("user_id", "database_id"),
    "databases_database_groups": ("group_id", "database_id"),
}

# Only the cluster's own programs may send these statements. A string with JSON follows.
SET_ROLES = "ALTER SYSTEM ROLES"
SET_PRIVILEGES = "ALTER SYSTEM PRIVILEGES"


class Role(msgspec.Struct, array_like=True, frozen=True):
    """A role as the nodes know it: a user, a group, or a built-in one. `member_of` has only its direct memberships."""

    id: int
    name: str
    member_of: tuple[int, ...] = ()
    may_log_in: bool = False
    may_create_databases: bool = False
    is_superuser: bool = False


BUILT_IN = (
    Role(ADMIN, "postgres", (READ_ALL, WRITE_ALL, MONITOR), may_create_databases=True),
    Role(ORPHAN, "txstore_orphan"),
    Role(READER, "txstore_reader", (READ_ALL,)),
    Role(WRITER, "txstore_writer", (READ_ALL, WRITE_ALL)),
    Role(READ_ALL, "pg_read_all_data"),
    Role(WRITE_ALL, "pg_write_all_data"),
    Role(MONITOR, "pg_monitor", (READ_ALL_STATS,)),
    Role(READ_ALL_STATS, "pg_read_all_stats"),
    Role(SIGNAL_BACKEND, "pg_signal_backend"),
)


class Grant(msgspec.Struct, array_like=True, frozen=True):
    """One entry of an access control list: the role `grantor` gives `privileges` such as "INSERT,SELECT" to `grantee`.

    The grantee may pass on those that are `grantable`.
    """

    grantee: int
    grantor: int
    privileges: str
    grantable: str = ""


Acl = tuple[Grant, ...]


class Privileges(msgspec.Struct, array_like=True, frozen=True):
    """Says who owns an object, and who may use it. Without an `acl`, it has PostgreSQL's defaults.

    `columns` has the grants on single columns, by name. A schema or a database also has the `defaults` for new objects,
    each with the creating role and PostgreSQL's letter for a kind of object.
    """

    owner: int = ADMIN
    acl: Acl | None = None
    columns: tuple[tuple[str, Acl], ...] = ()
    defaults: tuple[tuple[int, str, Acl], ...] = ()

    @property
    def grants(self) -> list[Grant]:
        """Returns all grants: those on the object, on its columns, and for new objects."""
        acls = [self.acl or (), *[acl for _, acl in self.columns], *[acl for _, _, acl in self.defaults]]
        return [grant for acl in acls for grant in acl]


NO_GRANTS = Privileges()


class AccessSummary(msgspec.Struct, array_like=True, frozen=True):
    """Sums up what some roles may do, in answer to an AccessRequest.

    `object` names an object that one of them owns or has a privilege on, or is "". They `may_write` if they may do more
    than read. The nodes' list of roles has this `version`, or 0 if there is none yet.
    """

    object: str = ""
    may_write: bool = False
    version: int = 0


class RolesVersion(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the nodes' list of roles. Both fields are empty if there is none yet."""

    version: int
    digest: str


def is_reserved(name: str) -> bool:
    """Returns whether no role may have this name. "#" is reserved for the names that `role_name` makes."""
    return name in ("public", "none", "txstore") or name.startswith(("pg_", "txstore_")) or "#" in name


def role_name(name: str, id: int, is_taken: bool = False) -> str:
    """Returns the SQL name of a user or group.

    A name that is reserved, too long or `is_taken` gets the role's id in front, as in "100000007#public".
    """
    if is_taken or is_reserved(name) or len(name.encode()) > NAME_BYTES:
        return f"{id}#{name}".encode()[:NAME_BYTES].decode(errors="ignore")
    return name


def memberships(roles: Mapping[int, Role], id: int) -> frozenset[int]:
    """Returns a role together with those that it is a member of, directly or not."""
    reached = set[int]()
    pending = [id]
    while pending:
        if (role_id := pending.pop()) not in reached and role_id in roles:
            reached.add(role_id)
            pending += roles[role_id].member_of
    return frozenset(reached)


def digest_of(roles: tuple[Role, ...]) -> str:
    """Returns the `RolesVersion.digest` of a list of roles."""
    return hashlib.sha256(msgspec.msgpack.encode(roles)).hexdigest()


def system_statement(command: str, argument: object) -> str:
    """Returns a command such as SET_ROLES with its argument as a string of JSON."""
    # JSON's escape for an apostrophe keeps that from ending the SQL string.
    quoted = msgspec.json.encode(argument).decode().replace("'", "\\u0027")
    return f"{command} '{quoted}'"


def check_signal(own_roles: Collection[int], role: int, is_superuser: bool, terminates: bool) -> None:
    """Raises PostgreSQL's error unless a sender with `own_roles`, who is no superuser, may signal a session of `role`.

    `is_superuser` describes the session's role.
    """
    if is_superuser:
        needed = "a superuser may signal a superuser"
    elif SIGNAL_BACKEND not in own_roles and role not in own_roles:
        needed = "roles with the privileges of the session's role, or of pg_signal_backend, may signal it"
    else:
        return
    action = "terminate process" if terminates else "cancel query"
    raise BadRequest(f"permission denied to {action}", sqlstate="42501", detail={"more": f"Only {needed}."})
