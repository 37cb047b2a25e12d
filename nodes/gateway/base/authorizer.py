"""Decides as which role a statement runs. PostgreSQL checks that role's privileges when it plans (decision 020).

*Invariant*: the ids in a statement's context come from this node, never from a client.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.gateway.base.catalog import Catalog
from nodes.sql.databases import all_databases, database_def, require_database
from nodes.sql.privileges import ROLES_ENTRY, Roles, public_schema
from nodes.sql.schema import INDEX, SCHEMA, SEQUENCE, TableDef
from txstore.errors import BadRequest
from txstore.protocol import applications, temporary
from txstore.protocol.ids import MAX_USER
from txstore.protocol.messages import ChangesRequest
from txstore.protocol.namespaces import DATABASE_PREFIX, namespace_of
from txstore.protocol.requests import Statement, StatementContext
from txstore.protocol.roles import (
    ADMIN,
    FIRST_USER,
    READ_ALL,
    READER,
    STATE_TABLE,
    WRITE_ALL,
    AccessSummary,
    RolesVersion,
    digest_of,
)

MAX_CONTEXTS = 4_096
# The access levels: a role may use only what is granted, or read all tables, or also write them.
GRANTED, READS_ALL, WRITES_ALL = range(3)


class Authorizer:
    """Its answers are as new as this node's catalog."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._version = -1
        self._roles = Roles(None)
        self._contexts: dict[tuple[int, StatementContext], tuple[StatementContext, int]] = {}
        self._used: dict[int, tuple[bool, str]] | None = None

    def _follow(self) -> None:
        if self._version != self._catalog.version or len(self._contexts) > MAX_CONTEXTS:
            self._version = self._catalog.version
            self._roles = self._roles.following(self._catalog.table(ROLES_ENTRY))
            self._contexts = {}
            self._used = None

    def assign_roles(self, statements: list[Statement], user: int) -> int:
        """Completes their contexts, and returns the lowest access level of their roles. Raises BadRequest."""
        self._follow()
        least = WRITES_ALL
        for each in statements:
            key = 0 if each.is_internal else user, each.context
            found = self._contexts.get(key)
            if found is None:
                found = self._contexts[key] = self._resolve(key[0], key[1])
            each.context = found[0]
            least = min(least, found[1])
        return least

    def _resolve(self, user: int, context: StatementContext) -> tuple[StatementContext, int]:
        roles = self._roles
        role = login = self.connect(user, context.session_role_id, context.database)
        if context.is_definer:  # a worker has chosen the owner; rights.py refuses this from others
            role = context.role_id
        elif context.role:
            if context.role not in roles.by_name:
                raise BadRequest(f'role "{context.role[:80]}" does not exist', sqlstate="22023")
            role = roles.by_name[context.role].id
            if not roles.is_member(login, role):
                raise denied(f'to set role "{context.role}"')
        level = GRANTED if READ_ALL not in roles.of(role) else WRITES_ALL if WRITE_ALL in roles.of(role) else READS_ALL
        return replace(context, role_id=role, session_role_id=login), level

    def _login(self, user: int, certified: int) -> int:
        """An application's role is `certified` by nodes/runtime/rights.py. The invariants run as MAX_USER. In a
        cluster that stores no users, `user` is only a label that a program with the cluster secret has chosen."""
        if user in applications.USERS:
            role = certified
        elif user <= 0 or (not self._roles.version and self._catalog.table(STATE_TABLE) is None):
            role = ADMIN
        else:
            role = READER if user == MAX_USER else FIRST_USER + user
        if role not in self._roles.by_id:
            raise denied(f"for the user {user}, whose role was deleted or has not reached the nodes yet")
        return role

    def reads_all(self, user: int, certified: int) -> bool:
        self._follow()
        try:
            return READ_ALL in self._roles.of(self._login(user, certified))
        except BadRequest:
            return False

    def may_read(self, user: int, context: StatementContext | None, entry: TableDef) -> bool:
        """Returns whether the user has SELECT on this table, or on the table of this index. `context` is that
        of one of its own statements, if it has sent any."""
        if context is None:
            return self.reads_all(user, 0)
        if self.reads_all(user, context.session_role_id):
            return True
        table = self._catalog.table(entry.depends_on[0]) if entry.kind == INDEX and entry.depends_on else entry
        try:
            role = self._login(user, context.session_role_id)
            database = require_database(self._catalog.table, context.database)
        except BadRequest:
            return False
        return table is not None and self._roles.holds(role, "SELECT", table, database)

    def connect(self, user: int, certified: int, name: str) -> int:
        """Returns the user's own role. Raises BadRequest unless it may connect to the database."""
        self._follow()
        role = self._login(user, certified)
        if ADMIN not in self._roles.of(role):
            database = require_database(self._catalog.table, name)
            if not self._roles.holds(role, "CONNECT", database, database):
                raise denied(f'for database "{name}"')
        return role

    def check_feed(self, table: TableDef, request: ChangesRequest) -> None:
        """A feed needs SELECT on the whole table, and USAGE on its schema. Raises BadRequest."""
        role = self.connect(request.user, request.role_id, request.database)
        lookup = self._catalog.table
        database = require_database(lookup, request.database)
        schemas = [each for each in map(lookup, table.depends_on) if each is not None and each.kind == SCHEMA]
        for each in [*(schemas or [public_schema(lookup, database_def(database).namespace)]), table]:
            if not self._roles.holds(role, "SELECT" if each is table else "USAGE", each, database):
                raise denied(f"for {each.kind} {each.short_name or each.name}")

    def roles_version(self) -> RolesVersion:
        self._follow()
        return RolesVersion(self._roles.version, digest_of(self._roles.all) if self._roles.version else "")

    def summary(self, roles: list[int]) -> AccessSummary:
        self._follow()
        if self._used is None:
            self._used = _uses(_lasting(list(self._catalog.objects)))
        may_write, name = max([self._used.get(each, (False, "")) for each in roles], default=(False, ""))
        return AccessSummary(name, may_write, self._roles.version)


def _lasting(entries: list[TableDef]) -> list[TableDef]:
    """Leaves out temporary objects, and those of a dropped database, which are purged in the background."""
    namespaces = {DATABASE_PREFIX, *[database_def(database).namespace for database in all_databases(entries)]}
    return [each for each in entries if namespace_of(each.name) in namespaces and not temporary.schema_of(each.name)]


def _uses(entries: list[TableDef]) -> dict[int, tuple[bool, str]]:
    """Maps each role to whether it may do more than read, and to an object that names it."""
    found: dict[int, tuple[bool, str]] = {}
    for entry in entries:
        reading = {"SELECT"} if entry.kind == SEQUENCE else {"SELECT", "USAGE", "CONNECT"}
        uses = [(each.grantee, not reading.issuperset(each.privileges.split(","))) for each in entry.privileges.grants]
        for role, writes in [
            (entry.privileges.owner, True),
            *uses,
            *[(it[0], False) for it in entry.privileges.defaults],
        ]:
            if role not in found or (writes and not found[role][0]):
                found[role] = writes, f"{entry.kind} {entry.sql_name}"
    return found


def denied(what: str) -> BadRequest:
    return BadRequest(f"permission denied {what}", sqlstate="42501")
