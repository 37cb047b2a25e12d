"""Looks up roles, and says which privileges hold for an entry of the catalog (docs/architecture/sql.md#privileges).

PostgreSQL checks the privileges of statements. This module serves where it cannot: for connections, feeds, schema
changes and reads of the past (past_privileges.py). Roles are ids. An *ACL* is a tuple of grants, or None for
PostgreSQL's defaults.

One entry of the catalog has all roles. A cluster that stores no users lacks it, and there every user is ADMIN.

*Invariant*: an entry may still name a role that was deleted. The grants to and by that role then count for nobody, and
the role ORPHAN owns its objects (`Roles.effective`).
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

from msgspec.structs import replace

from nodes.sql.fragments import ALL_APPLICATIONS
from nodes.sql.schema import BIGINT, ROUTINES, ColumnDef, EntryKind, IndexDef, RolesDef, TableDef
from txstore.errors import BadRequest
from txstore.protocol.requests import StatementContext
from txstore.protocol.roles import (
    ADMIN,
    BUILT_IN,
    DATABASE_OWNER,
    FIRST_GROUP,
    FIRST_USER,
    NO_GRANTS,
    ORPHAN,
    PUBLIC,
    READ_ALL,
    WRITE_ALL,
    WRITER,
    Acl,
    Grant,
    Privileges,
    memberships,
)

ROLES_ENTRY = "txstore_system_roles"
FIRST_UNPINNED_ID = 12_000  # PUBLIC and PostgreSQL's predefined roles have lower ids
DENIED_WRITE = "writes"  # a key in the detail of a "permission denied" error, which says that the statement writes
PUBLIC_SCHEMA = "public."  # the name of its entry within a database
PUBLIC_DROPPED = "DROP SCHEMA public"  # that entry's script after a drop (nodes/postgres/catalog/public_schema.py)

# By default, everybody has these privileges on objects of these kinds.
_PUBLIC_DEFAULTS = {
    EntryKind.DATABASE: "CONNECT,TEMPORARY",
    EntryKind.TYPE: "USAGE",
    EntryKind.DOMAIN: "USAGE",
} | dict.fromkeys(ROUTINES, "EXECUTE")
# These describe the schema `public` of a database in which nobody has changed it.
_PUBLIC_ACL = (Grant(DATABASE_OWNER, DATABASE_OWNER, "USAGE,CREATE"), Grant(PUBLIC, DATABASE_OWNER, "USAGE"))
_PUBLIC = TableDef(
    0, "", 0, 1, (ColumnDef("one", BIGINT, True),), (0,), (0,), kind=EntryKind.SCHEMA, short_name="public",
    sql_name="public", script="COMMENT ON SCHEMA public IS 'standard public schema'",
    privileges=Privileges(DATABASE_OWNER, _PUBLIC_ACL),
)  # fmt: skip


class Roles:
    """Holds the roles of one `version` of their entry, which is 0 without one."""

    def __init__(self, entry: TableDef | None) -> None:
        self.version = 0 if entry is None else entry.version
        self.all = entry.detail.roles if entry is not None and isinstance(entry.detail, RolesDef) else BUILT_IN
        self.by_id = {role.id: role for role in self.all}
        self.by_name = {role.name: role for role in self.all}
        self._memberships: dict[int, frozenset[int]] = {}

    def following(self, entry: TableDef | None) -> Roles:
        """Returns the roles of this entry. These are the same object if the entry's version is unchanged."""
        return self if self.version == (0 if entry is None else entry.version) else Roles(entry)

    def of(self, role: int) -> frozenset[int]:
        """Returns the roles whose privileges `role` has. If ADMIN is among them, it has those of all roles."""
        if role not in self._memberships:
            self._memberships[role] = memberships(self.by_id, role)
        return self._memberships[role]

    def within(self, role: int, database: TableDef) -> frozenset[int]:
        """Works like `of`, but includes pg_database_owner if the role has the privileges of the database's owner."""
        own_roles = self.of(role)
        return own_roles | {DATABASE_OWNER} if database.privileges.owner in own_roles else own_roles

    def is_member(self, role: int, other: int) -> bool:
        """Returns whether `role` has the privileges of `other`."""
        return other in self.of(role) or ADMIN in self.of(role)

    def named(self, name: str, context: StatementContext) -> int:
        """Returns the id of the role with this name, which may also be a keyword such as `current_user`. Raises
        BadRequest.
        """
        if name in ("current_user", "current_role", "session_user"):
            return context.session_role_id if name == "session_user" else context.role_id
        if name not in self.by_name:
            raise BadRequest(f'role "{name[:80]}" does not exist', sqlstate="42704")
        return self.by_name[name].id

    def exists(self, role: int) -> bool:
        return role < FIRST_UNPINNED_ID or role in self.by_id

    def effective(self, stored: Privileges) -> Privileges:
        """Returns the privileges without the roles that do not exist."""
        if stored == NO_GRANTS:
            return stored
        owner = stored.owner if self.exists(stored.owner) else ORPHAN
        new_owners = {stored.owner: owner}
        columns = [(name, self._valid_grants(acl, new_owners)) for name, acl in stored.columns]
        defaults = [
            (role, kind, self._valid_grants(acl, {})) for role, kind, acl in stored.defaults if self.exists(role)
        ]
        acl = None if stored.acl is None else self._valid_grants(stored.acl, new_owners)
        return Privileges(owner, acl, tuple([column_acl for column_acl in columns if column_acl[1]]), tuple(defaults))

    def _valid_grants(self, acl: Acl, new_owners: dict[int, int]) -> Acl:
        """Leaves out the grants that a deleted role has received or made, as REVOKE … CASCADE does."""
        grants = [_reassigned(grant, new_owners) for grant in acl]
        return tuple([grant for grant in grants if self.exists(grant.grantee) and self.exists(grant.grantor)])

    def holds(self, role: int, privilege: str, entry: TableDef, database: TableDef) -> bool:
        """Returns whether the role has a privilege such as "SELECT" on an entry of this database.

        It does not know that everybody may by default use types and routines, for which `with_default_acl` writes out
        the ACL.
        """
        return self.allows(role, privilege, self.effective(entry.privileges), database)

    def allows(self, role: int, privilege: str, effective: Privileges, database: TableDef) -> bool:
        """Works like `holds`, for an object with these `effective` privileges."""
        own_roles = self.within(role, database)
        if ADMIN in own_roles or (READ_ALL in own_roles and privilege in ("SELECT", "USAGE")):
            return True
        if effective.acl is None:
            # By default, everybody may use a database, and only its owner any other entry.
            return privilege in ("CONNECT", "TEMPORARY") or effective.owner in own_roles
        return any(
            (grant.grantee == PUBLIC or grant.grantee in own_roles) and privilege in grant.privileges
            for grant in effective.acl
        )

    def may_select(self, role: int, table: TableDef, columns: tuple[int, ...], database: TableDef) -> bool:
        """Returns whether the role has SELECT on the table, or on each of these columns."""
        acls = dict(table.privileges.columns)
        column_privileges = [
            Privileges(table.privileges.owner, acls.get(table.columns[position].name, ())) for position in columns
        ]
        has_columns = all(
            self.holds(role, "SELECT", replace(table, privileges=privileges), database)
            for privileges in column_privileges
        )
        return has_columns or self.holds(role, "SELECT", table, database)

    def may_see_key(self, role: int, table: TableDef, index: TableDef | None, database: TableDef) -> bool:
        """Returns whether the error of a duplicate may show the role the key of this index, or else the primary key.

        PostgreSQL asks for SELECT on the key's columns, and on the whole table if the key has an expression.
        """
        if index is None or not isinstance(index.detail, IndexDef):
            return self.may_select(role, table, table.primary_key, database)
        if all(key.column >= 0 for key in index.detail.keys):
            return self.may_select(role, table, tuple([key.column for key in index.detail.keys]), database)
        return self.holds(role, "SELECT", table, database)

    def may_write(self, role: int, privileges: tuple[str, ...], table: TableDef, database: TableDef) -> bool:
        """Returns whether the role has one of these privileges on the table, or on any of its columns."""
        columns = [replace(table, privileges=replace(table.privileges, acl=acl)) for _, acl in table.privileges.columns]
        grants = product(privileges, [table, *columns])
        return WRITE_ALL in self.of(role) or any(self.holds(role, name, entry, database) for name, entry in grants)

    def all_users(self) -> tuple[int, ...]:
        """Returns the `Revocation.users` that include everybody. The user 0 stands for the cluster's own programs."""
        return (0, ALL_APPLICATIONS, *[role - FIRST_USER for role in self.by_id if FIRST_USER < role < FIRST_GROUP])

    def users_of(self, is_included: Callable[[frozenset[int]], bool], database: TableDef) -> tuple[int, ...]:
        """Returns the `Revocation.users` for whose roles `is_included` holds. It leaves out the superusers."""
        users = {role: role - FIRST_USER for role in self.by_id if FIRST_USER < role < FIRST_GROUP}
        users[WRITER] = ALL_APPLICATIONS
        return tuple(
            [
                id
                for role, id in users.items()
                if ADMIN not in self.of(role) and is_included(self.within(role, database))
            ]
        )


def takes_away(old: TableDef, new: TableDef) -> bool:
    """Returns whether some role has a privilege on the `old` entry that it lacks on the `new` one."""
    has_new_owner = old.privileges.owner != new.privileges.owner
    return has_new_owner or not rights_in(with_default_acl(old)) <= rights_in(with_default_acl(new))


def with_default_acl(entry: TableDef) -> Privileges:
    """Returns the entry's privileges. If it has no ACL, the result has one with what PUBLIC may do by default, such as
    EXECUTE for a routine.
    """
    privileges = entry.privileges
    if privileges.acl is not None or entry.kind not in _PUBLIC_DEFAULTS:
        return privileges
    return replace(privileges, acl=(Grant(PUBLIC, privileges.owner, _PUBLIC_DEFAULTS[entry.kind]),))


def rights_in(privileges: Privileges) -> set[tuple[int, str, str]]:
    """Returns each grantee with a column, or "" for the whole object, and with a privilege or a grant option."""
    rights = set()
    for column, acl in [("", privileges.acl or ()), *privileges.columns]:
        for grant in acl:
            options = [f"GRANT {name}" for name in grant.grantable.split(",") if name]
            rights |= {(grant.grantee, column, name) for name in grant.privileges.split(",") + options}
    return rights


def public_schema(lookup: Callable[[str], TableDef | None], namespace: str) -> TableDef:
    """Returns the entry of the schema `public` in a namespace. Until it is changed, that is a default with the id 0."""
    return lookup(namespace + PUBLIC_SCHEMA) or replace(_PUBLIC, name=namespace + PUBLIC_SCHEMA)


def with_owner(old: Privileges, owner: int) -> Privileges:
    """Returns a database's privileges after OWNER TO, in which the new owner takes the place of the old one."""
    grants = [grant for grant in old.acl or () if grant.grantee != owner or owner == old.owner]
    return replace(
        old, owner=owner, acl=old.acl and tuple([_reassigned(grant, {old.owner: owner}) for grant in grants])
    )


def _reassigned(grant: Grant, new_owners: dict[int, int]) -> Grant:
    return replace(
        grant,
        grantee=new_owners.get(grant.grantee, grant.grantee),
        grantor=new_owners.get(grant.grantor, grant.grantor),
    )
