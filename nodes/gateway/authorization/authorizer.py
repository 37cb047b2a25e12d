"""Decides as which role a statement runs. PostgreSQL checks that role's privileges when it plans.

A *user* is the number by which a node knows its client: 0 for a program that holds the cluster secret, or that of a
user of the web server or of an application. A *role* is what PostgreSQL grants privileges to. An application's role is
*certified*: nodes/runtime/rights.py has taken it from the application's credential.

statements.py assigns the roles before it plans. Change feeds and error messages show rows without a plan, so they check
the privileges here.

*Invariant*: the ids in a statement's context come from this node, never from a client.
See docs/architecture/sql.md#privileges.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto
from itertools import pairwise

from msgspec.structs import replace

from nodes.gateway.catalog.committed import Catalog
from nodes.pgwire.settings import without_session
from nodes.sql.databases import all_databases, database_def, require_database
from nodes.sql.feed import Span
from nodes.sql.privileges import PUBLIC_SCHEMA, ROLES_ENTRY, Roles, public_schema
from nodes.sql.schema import UNCOMMITTED, EntryKind, TableDef, TableLifetime
from txstore.errors import BadRequest
from txstore.protocol import applications, temporary
from txstore.protocol.ids import MAX_USER
from txstore.protocol.messages import ChangesRequest
from txstore.protocol.namespaces import DATABASE_PREFIX, namespace_of
from txstore.protocol.requests import Statement, StatementContext, TimeSettings
from txstore.protocol.roles import (
    ADMIN,
    FIRST_USER,
    NO_GRANTS,
    READ_ALL,
    READ_ALL_STATS,
    READER,
    STATE_TABLE,
    WRITE_ALL,
    AccessSummary,
    RolesVersion,
    check_signal,
    digest_of,
)
from txstore.protocol.visibility import EVERYTHING, NOTHING, Visibility

MAX_CONTEXTS = 4_096  # the cache of resolved contexts is emptied when it has more


class AccessLevel(IntEnum):
    """Says what a role may use without a grant. A higher level allows more."""

    GRANTED = auto()  # it may use only what is granted
    READS_ALL = auto()  # it may read all tables
    WRITES_ALL = auto()  # it may also write them


class Authorizer:
    """Maps users to roles, and checks the privileges of roles. Its answers are as new as this node's catalog."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._version = -1  # the catalog version from which the following were derived
        self._roles = Roles(None)
        # Maps a user and the context that it has sent to the completed context and its access level.
        self._contexts: dict[tuple[int, StatementContext], tuple[StatementContext, AccessLevel]] = {}
        # Maps a completed context and a statement's `settings` to the context and the times that follow from them.
        self._settings: dict[tuple[StatementContext, object], tuple[StatementContext, TimeSettings]] = {}
        self._used: dict[int, tuple[bool, str]] | None = None  # the result of `_uses`, once `summary` has needed it
        self._databases: list[TableDef] | None = None  # once `visibility` has needed them

    def _follow(self) -> None:
        """Reloads the roles and empties the caches, if the catalog has changed or too many contexts are cached."""
        if self._version != self._catalog.version or len(self._contexts) > MAX_CONTEXTS:
            self._version = self._catalog.version
            self._roles = self._roles.following(self._catalog.table(ROLES_ENTRY))
            self._contexts = {}
            self._settings = {}
            self._used = None
            self._databases = None

    def assign_roles(self, statements: list[Statement], user: int) -> AccessLevel:
        """Puts the ids of the roles into each statement's context, and returns the lowest access level of these roles.
        A statement that asks for its database's settings gets them here, because "$user" depends on its role.

        Raises BadRequest if the user may not connect to the database, or may not take the role that it asks for.
        """
        self._follow()
        lowest_level = AccessLevel.WRITES_ALL
        for statement in statements:
            # An internal statement is the calling program's own, so it runs as user 0.
            key = (0 if statement.is_internal else user), statement.context
            resolved = self._contexts.get(key)
            if resolved is None:
                resolved = self._contexts[key] = self._resolve(key[0], key[1])
            statement.context, level = resolved
            lowest_level = min(lowest_level, level)
            if statement.settings is not None:
                self._assign_settings(statement, statement.settings)
        return lowest_level

    def _assign_settings(self, statement: Statement, own: tuple[tuple[str, str], ...]) -> None:
        """Gives the statement the settings of its database, with its `own` ones over them."""
        context = statement.context
        resolved = self._settings.get((context, own))
        if resolved is None:
            if len(self._settings) > MAX_CONTEXTS:
                self._settings = {}
            stored = database_def(require_database(self._catalog.table, context.database)).settings
            usual, times = without_session(stored, own, self.role_name(context.role_id))
            resolved = replace(context, search_path=usual.search_path, settings=usual.settings), times
            self._settings[context, own] = resolved
        statement.context, statement.times = resolved

    def held_roles(self, user: int, context: StatementContext) -> frozenset[int]:
        """Returns the roles whose privileges the context's current role has, as `Roles.of` does. Raises BadRequest."""
        self._follow()
        return self._roles.of(self._resolve(user, context)[0].role_id)

    def signalling_roles(self, user: int, context: StatementContext) -> frozenset[int]:
        """Returns the roles with whose rights the context's current role may signal sessions. Raises BadRequest."""
        self._follow()
        return self._signalling_roles(self._resolve(user, context)[0])

    def _signalling_roles(self, resolved: StatementContext) -> frozenset[int]:
        """Returns the roles of which both the current role and the login are members.

        A writer may take any role, which must not give it the right to stop the work of others.
        """
        roles = self._roles.of(resolved.role_id)
        login = resolved.session_role_id
        return roles if self._is_superuser(login) else roles & self._roles.of(login)

    def _is_superuser(self, role: int) -> bool:
        return role in self._roles.by_id and self._roles.by_id[role].is_superuser

    def check_termination(self, resolved: StatementContext, role: int) -> None:
        """Raises BadRequest unless a statement may end the sessions of `role`. `resolved` is from `assign_roles`."""
        self._follow()
        login = resolved.session_role_id
        if login != ADMIN and not (self._is_superuser(login) and resolved.role_id == login):
            check_signal(self._signalling_roles(resolved), role, self._is_superuser(role), terminates=True)

    def visible_roles(self, user: int, context: StatementContext) -> list[int] | None:
        """Returns the roles whose details the statistics views show the context's current role, or None for all.

        Raises BadRequest.
        """
        roles = self.held_roles(user, context)
        return None if ADMIN in roles or READ_ALL_STATS in roles else sorted(roles)

    def privilege_test(self, user: int, context: StatementContext) -> Callable[[str, TableDef], bool]:
        """Returns a function that says whether the context's current role has a privilege on a database, or on an entry
        of its own database. Raises BadRequest.
        """
        self._follow()
        role = self._resolve(user, context)[0].role_id
        database = require_database(self._catalog.table, context.database)
        return lambda privilege, entry: self._roles.holds(
            role, privilege, entry, entry if entry.kind == EntryKind.DATABASE else database
        )

    def owns_database(self, user: int, context: StatementContext) -> bool:
        """Returns whether the context's current role has the privileges of its database's owner. Raises BadRequest."""
        database = require_database(self._catalog.table, context.database)
        return database.privileges.owner in self.held_roles(user, context)

    def role_name(self, id: int) -> str:
        """Returns the name of a role, or "" if it has been dropped."""
        self._follow()
        role = self._roles.by_id.get(id)
        return "" if role is None else role.name

    def _resolve(self, user: int, context: StatementContext) -> tuple[StatementContext, AccessLevel]:
        """Returns the context with the ids of its current role and its login role, and the former's access level."""
        if context.is_mover and user:
            raise denied("to act as the mover of a database")
        roles = self._roles
        role = login = self.connect(user, context.session_role_id, context.database)
        # A replayed statement of a SECURITY DEFINER function runs as the function's owner, whose id a worker has filled
        # in (nodes/postgres/routines/replay.py). rights.py refuses such a context from an application.
        if context.is_definer:
            role = context.role_id
        elif context.role:
            if context.role not in roles.by_name:
                raise BadRequest(f'role "{context.role[:80]}" does not exist', sqlstate="22023")
            role = roles.by_name[context.role].id
            if not roles.is_member(login, role):
                raise denied(f'to set role "{context.role}"')
        if READ_ALL not in roles.of(role):
            level = AccessLevel.GRANTED
        elif WRITE_ALL in roles.of(role):
            level = AccessLevel.WRITES_ALL
        else:
            level = AccessLevel.READS_ALL
        return replace(context, role_id=role, session_role_id=login), level

    def _login(self, user: int, certified: int) -> int:
        """Returns the id of the user's own role. Raises BadRequest if the catalog does not have that role.

        - An application has the role `certified`, which nodes/runtime/rights.py has taken from its credential.
        - User 0 is the administrator. So is every user of a cluster that stores no users, because there `user` is only
          a label that a program with the cluster secret has chosen.
        - MAX_USER gets the role READER. The monitoring runs the users' invariant queries under that number
          (monitoring/invariants/snapshots.py).
        - Any other user has a role of its own, whose id follows from its number.
        """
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
        """Returns whether the user's own role may read all tables, whatever is granted."""
        self._follow()
        try:
            return READ_ALL in self._roles.of(self._login(user, certified))
        except BadRequest:
            return False

    def visibility(self, user: int, certified: int) -> Visibility:
        """Returns the databases that the user's own role may connect to, and whose statements it may therefore see."""
        self._follow()
        try:
            role = self._login(user, certified)
        except BadRequest:
            return NOTHING
        if ADMIN in self._roles.of(role):
            return EVERYTHING
        if self._databases is None:
            self._databases = all_databases(self._catalog.objects)
        allowed = [database for database in self._databases if self._roles.holds(role, "CONNECT", database, database)]
        return Visibility({database.short_name: database_def(database).namespace for database in allowed})

    def may_read(self, user: int, context: StatementContext | None, entry: TableDef) -> bool:
        """Returns whether the user has SELECT on the table `entry`, or on its table if `entry` is an index.

        `context` is that of one of the user's own statements, or None if it has sent none.
        """
        if context is None:
            return self.reads_all(user, 0)
        if self.reads_all(user, context.session_role_id):
            return True
        table = (
            self._catalog.table(entry.depends_on[0]) if entry.kind == EntryKind.INDEX and entry.depends_on else entry
        )
        try:
            role = self._login(user, context.session_role_id)
            database = require_database(self._catalog.table, context.database)
        except BadRequest:
            return False
        return table is not None and self._roles.holds(role, "SELECT", table, database)

    def connect(self, user: int, certified: int, name: str) -> int:
        """Returns the id of the user's own role. Raises BadRequest unless it may connect to the database `name`."""
        self._follow()
        role = self._login(user, certified)
        if ADMIN not in self._roles.of(role):
            database = require_database(self._catalog.table, name)
            if not self._roles.holds(role, "CONNECT", database, database):
                raise denied(f'for database "{name}"')
        return role

    def check_feed(self, table: TableDef, request: ChangesRequest) -> None:
        """Raises BadRequest unless the user may read the table's change feed.

        That takes SELECT on the whole table, and USAGE on its schema.
        """
        role = self.connect(request.user, request.role_id, request.database)
        database = require_database(self._catalog.table, request.database)
        if (entry := _keeps_from_feed(self._roles, role, table, database, self._catalog.table)) is not None:
            raise denied(f"for {entry.kind} {entry.short_name or entry.name}")

    def feed_history(self, tables: list[TableLifetime], request: ChangesRequest, ts: int) -> tuple[list[Span], int]:
        """Returns the spans of time from `ts` on during which the user could not read a table's feed, and the timestamp
        of the last change of the entries that decide this.

        `tables` has the entries that have held its rows since then (`Lineage.since`). Raises SnapshotTooOld.
        """
        role = self._login(request.user, request.role_id)
        if role == ADMIN:
            return [], 0
        catalog = self._catalog
        database = require_database(catalog.table, request.database)
        table_ids = [lifetime.table.id for lifetime in tables]
        own = catalog.definitions_since(ts, table_ids)
        names = {name for definition in own for name in definition.table.depends_on}
        names |= {ROLES_ENTRY, database.name, database_def(database).namespace + PUBLIC_SCHEMA}
        definitions = own + catalog.definitions_since(ts, [], names)
        starts = sorted({ts, *[max(ts, definition.begin) for definition in definitions]})
        spans = []
        for start, end in pairwise([*starts, UNCOMMITTED]):
            valid = [version.table for version in definitions if version.begin <= start < (version.end or UNCOMMITTED)]
            by_name = {entry.name: entry for entry in valid if not entry.job_id}
            by_id = {entry.id: entry for entry in by_name.values()}
            table = next((by_id[id] for id in table_ids if id in by_id), None)
            roles = self._roles.following(by_name.get(ROLES_ENTRY))
            # A built-in database has no entry until it is changed.
            then = by_id.get(database.id) or replace(database, privileges=NO_GRANTS)
            if table is None or not roles.exists(role) or _keeps_from_feed(roles, role, table, then, by_name.get):
                spans.append((start, end))
        return spans, max([definition.begin for definition in definitions], default=0)

    def roles_version(self) -> RolesVersion:
        """Returns the version and the digest of this node's list of roles."""
        self._follow()
        return RolesVersion(self._roles.version, digest_of(self._roles.all) if self._roles.version else "")

    def summary(self, roles: list[int]) -> AccessSummary:
        """Tells whether any of the `roles` is in use: it names one object that such a role owns or has a privilege on.

        It prefers an object that they may change. The name is "" if there is none.
        """
        self._follow()
        if self._used is None:
            self._used = _uses(_lasting(list(self._catalog.objects)))
        may_write, name = max([self._used.get(role, (False, "")) for role in roles], default=(False, ""))
        return AccessSummary(name, may_write, self._roles.version)


def _keeps_from_feed(
    roles: Roles, role: int, table: TableDef, database: TableDef, lookup: Callable[[str], TableDef | None]
) -> TableDef | None:
    """Returns the database, schema or table on which the role lacks the privilege for the table's feed, or None."""
    schemas = [entry for entry in map(lookup, table.depends_on) if entry is not None and entry.kind == EntryKind.SCHEMA]
    needed = [
        ("CONNECT", database),
        *[("USAGE", schema) for schema in schemas or [public_schema(lookup, database_def(database).namespace)]],
        ("SELECT", table),
    ]
    return next((entry for privilege, entry in needed if not roles.holds(role, privilege, entry, database)), None)


def _lasting(entries: list[TableDef]) -> list[TableDef]:
    """Returns the entries without the temporary ones, and without those of dropped databases, which are purged in the
    background.
    """
    namespaces = {DATABASE_PREFIX, *[database_def(database).namespace for database in all_databases(entries)]}
    return [
        entry for entry in entries if namespace_of(entry.name) in namespaces and not temporary.schema_of(entry.name)
    ]


def _uses(entries: list[TableDef]) -> dict[int, tuple[bool, str]]:
    """Maps the id of each role that owns an entry, or appears in its privileges, to `(may_write, example)`.

    `example` names one such entry, as in "table accounts". It is one that the role may change, if `may_write` says that
    there is any.
    """
    uses_by_role: dict[int, tuple[bool, str]] = {}
    for entry in entries:
        # USAGE on a sequence allows nextval, which writes.
        reading = {"SELECT"} if entry.kind == EntryKind.SEQUENCE else {"SELECT", "USAGE", "CONNECT"}
        uses = [
            (grant.grantee, not reading.issuperset(grant.privileges.split(","))) for grant in entry.privileges.grants
        ]
        for role, writes in [
            (entry.privileges.owner, True),
            *uses,
            *[(creator, False) for creator, _, _ in entry.privileges.defaults],
        ]:
            if role not in uses_by_role or (writes and not uses_by_role[role][0]):
                uses_by_role[role] = writes, f"{entry.kind} {entry.sql_name}"
    return uses_by_role


def denied(what: str) -> BadRequest:
    """Returns the error "permission denied …", which `what` completes."""
    return BadRequest(f"permission denied {what}", sqlstate="42501")
