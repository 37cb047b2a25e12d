"""Reads who has which rights from the rows of the shared tables, as they are before or after a transaction.

Users and groups are both *roles* here, and have the ids of txstore/protocol/roles.py.
"""

import json
from collections import defaultdict
from collections.abc import Callable
from enum import StrEnum
from functools import cache, cached_property
from typing import Any, NamedTuple

from monitoring.server.models import CREATE_DATABASE, READ, WRITE
from monitoring.server.state.tables import Rows, shared_tables
from txstore.protocol.roles import ADMIN, BUILT_IN, FIRST_GROUP, FIRST_USER, LINKS, PERMISSION, READ_ALL

Row = dict[str, Any]

USERS = "auth_user"
GROUPS = "auth_group"
TOKENS = "knox_authtoken"
ROLE_OPTIONS = "txstore_roleoptions"
DATABASES = "databases_database"


class RightKind(StrEnum):
    """Says what a `Right` refers to. The values appear in messages."""

    STATUS = "status"
    PERMISSION = "permission"
    ROLE = "role"
    DATABASE = "registered database"


class Right(NamedTuple):
    """Names what a role has. `key` is the name of a status or a permission, or the id of a role or a database."""

    kind: RightKind
    key: str | int


SUPERUSER = Right(RightKind.STATUS, "superuser")
STAFF = Right(RightKind.STATUS, "staff")
_CREATES_DATABASES = Right(RightKind.PERMISSION, CREATE_DATABASE)

_FIRST_ROLE = {"user_id": FIRST_USER, "group_id": FIRST_GROUP}
# A role with one of these permissions is a member of that built-in role: pg_read_all_data, or postgres.
_BUILT_IN_ROLES = {READ: READ_ALL, WRITE: ADMIN}
RIGHTS_TABLES = frozenset({USERS, GROUPS, ROLE_OPTIONS, DATABASES, *LINKS})  # these say who has which rights


class Accounts:
    """One state of the shared tables. `read` returns the rows of a table, and is called when they are first needed."""

    def __init__(self, read: Callable[[str], Rows]) -> None:
        self.rows = cache(read)

    @classmethod
    def present(cls) -> Accounts:
        """Returns the accounts as this thread's connection sees them."""
        return cls(lambda name: shared_tables()[name].rows())

    def row(self, table: str, key: object) -> Row | None:
        text = self.rows(table).get(str(key))
        return None if text is None else json.loads(text)

    def all(self, table: str) -> list[Row]:
        return [json.loads(text) for text in self.rows(table).values()]

    @cached_property
    def users(self) -> dict[int, Row]:
        """Returns the users by their ids as roles."""
        return {FIRST_USER + user["id"]: user for user in self.all(USERS)}

    @cached_property
    def names(self) -> dict[int, str]:
        """Returns the names of all users and groups, by their ids as roles."""
        groups = {FIRST_GROUP + group["id"]: group["name"] for group in self.all(GROUPS)}
        return {id: user["username"] for id, user in self.users.items()} | groups

    @cached_property
    def settings(self) -> dict[int, dict[str, str]]:
        """Returns the settings that ALTER ROLE … SET has given each role."""
        return defaultdict(dict, {row["role"]: json.loads(row["settings"]) for row in self.all(ROLE_OPTIONS)})

    @cached_property
    def direct_rights(self) -> dict[int, set[Right]]:
        """Returns the rights that each role has itself, and not through another role."""
        rights: dict[int, set[Right]] = defaultdict(set)
        for id, user in self.users.items():
            rights[id] = {right for right in (SUPERUSER, STAFF) if user[f"is_{right.key}"]}
        for table, (holder, held) in LINKS.items():
            for link in self.all(table):
                rights[_FIRST_ROLE[holder] + link[holder]].add(_right(held, link[held]))
        member_of = {row["role"]: json.loads(row["member_of"]) for row in self.all(ROLE_OPTIONS)}
        for id, roles in (member_of | {role.id: role.member_of for role in BUILT_IN}).items():
            rights[id] |= {Right(RightKind.ROLE, role) for role in roles if role < FIRST_USER or role in self.names}
        return rights

    def rights(self, role: int) -> set[Right]:
        """Returns all that a role has, or gives to its members. That includes the role itself.

        Django's permissions and registered databases pass only from a group to its users, but roles pass on and on.
        """
        rights = {Right(RightKind.ROLE, role), *self.direct_rights[role]}
        for group in _roles_in(rights) if role in self.users else ():
            if group >= FIRST_GROUP:
                rights |= self.direct_rights[group]
        reached = set[int]()
        while pending := _roles_in(rights) - reached:
            reached |= pending
            for id in pending:
                rights |= {Right(RightKind.ROLE, other) for other in self.member_of(id)}
                if _CREATES_DATABASES in self.direct_rights[id]:  # its members get that by SET ROLE
                    rights.add(_CREATES_DATABASES)
        return rights

    def has_directly(self, role: int, permission: str) -> bool:
        """Returns whether the role itself has the permission, as each superuser does."""
        return not self.direct_rights[role].isdisjoint({SUPERUSER, Right(RightKind.PERMISSION, permission)})

    def member_of(self, role: int) -> set[int]:
        """Returns a role's direct memberships in SQL: from GRANT, from Django's groups, and from its permissions."""
        built_in = {id for permission, id in _BUILT_IN_ROLES.items() if self.has_directly(role, permission)}
        return _roles_in(self.direct_rights[role]) | built_in

    def title(self, role: int) -> str:
        """Returns a text such as "user ada"."""
        return f"{'group' if role >= FIRST_GROUP else 'user'} {self.names[role]}"

    def describe(self, right: Right) -> str:
        """Returns a text such as "permission txstore.read"."""
        if right.kind == RightKind.STATUS:
            return f"{right.key} status"
        if right.kind == RightKind.DATABASE:
            return f"{right.kind} {(self.row(DATABASES, right.key) or {}).get('name')}"
        if right.kind == RightKind.ROLE:
            return f"{right.kind} {({role.id: role.name for role in BUILT_IN} | self.names)[int(right.key)]}"
        return f"{right.kind} {right.key}"


class Transition:
    """The accounts `before` and `after` a transaction, which may have changed the `tables` with these names."""

    def __init__(self, before: Accounts, after: Accounts, tables: set[str]) -> None:
        self.before = before
        self.after = after
        self.tables = tables

    def changed(self, table: str) -> list[tuple[Row | None, Row | None]]:
        """Returns the old and the new version of each changed row, with None for a missing one."""
        if table not in self.tables:
            return []
        old = self.before.rows(table)
        new = self.after.rows(table)
        keys = [key for key in old | new if old.get(key) != new.get(key)]
        return [(self.before.row(table, key), self.after.row(table, key)) for key in keys]

    @cached_property
    def changed_roles(self) -> list[int]:
        """Returns the ids of the users and groups that are new, deleted, or changed in any way."""
        if RIGHTS_TABLES.isdisjoint(self.tables):
            return []

        def state(accounts: Accounts, id: int) -> object:
            return accounts.names.get(id), accounts.users.get(id), accounts.direct_rights[id], accounts.settings[id]

        ids = sorted(self.before.names | self.after.names)
        return [id for id in ids if state(self.before, id) != state(self.after, id)]


def is_active_superuser(user: Row) -> bool:
    return bool(user["is_active"] and user["is_superuser"])


def _right(column: str, value: Any) -> Right:
    if column == PERMISSION:
        app, _model, codename = value.split(".", 2)
        return Right(RightKind.PERMISSION, f"{app}.{codename}")
    return Right(RightKind.ROLE, FIRST_GROUP + value) if column == "group_id" else Right(RightKind.DATABASE, value)


def _roles_in(rights: set[Right]) -> set[int]:
    return {int(key) for kind, key in rights if kind == RightKind.ROLE}
