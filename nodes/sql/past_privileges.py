"""Gives the catalog of an old snapshot the privileges that hold for reading it (docs/architecture/sql.md#privileges).

*Invariant*: a role may read something at a past time only if it could read it then, and can read it today. So a grant
does not open the past, and a REVOKE closes it.

PostgreSQL checks a read of the past like any other, but it has only today's roles. So the entries get ACLs that give
the right answer with these. A group that the reader has joined since then loses its grants, which is why the result
serves only one `Reader`.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from nodes.graphs import closure
from nodes.sql.catalog import Catalog
from nodes.sql.databases import database_def, require_database
from nodes.sql.privileges import ROLES_ENTRY, Roles, public_schema, with_default_acl
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from txstore.errors import BadRequest
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import StatementContext
from txstore.protocol.roles import ADMIN, PUBLIC, READ_ALL, Acl, Grant, Privileges

# A read needs these privileges on an entry of each kind.
_READ_PRIVILEGES = {
    EntryKind.TABLE: ("SELECT",),
    EntryKind.VIEW: ("SELECT",),
    EntryKind.SEQUENCE: ("SELECT", "USAGE"),
    EntryKind.SCHEMA: ("USAGE",),
} | dict.fromkeys(ROUTINES, ("EXECUTE",))


class Reader(NamedTuple):
    """Says who reads the past, and in which database. The fields are as in `StatementContext`."""

    session_role_id: int
    role_id: int
    database: str
    namespace: str

    @classmethod
    def of(cls, context: StatementContext) -> Reader:
        return cls(context.session_role_id, context.role_id, context.database, context.namespace)


def past_catalog(past: list[TableDef], today: list[TableDef], reader: Reader, is_for_tools: bool) -> list[TableDef]:
    """Returns the `past` entries with today's roles, and with the owners and privileges that hold for the reader.

    With `is_for_tools`, the entries keep the owners and privileges of their snapshot, which a dump must show. That is
    safe, because the embedded database that answers tools such as pg_dump never gets rows.

    Raises BadRequest if the reader may not read that time at all.
    """
    by_name = {entry.name: entry for entry in past}
    current = {entry.name: entry for entry in today}
    database = require_database(by_name.get, reader.database, reader.namespace)
    comparison = _Comparison(by_name, current, database, reader)
    comparison.check_reader()
    if not is_for_tools:
        by_name |= {entry.name: entry for entry in comparison.narrowed_entries()}
    if ROLES_ENTRY in current:
        by_name[ROLES_ENTRY] = current[ROLES_ENTRY]
    return list(by_name.values())


class _Access:
    """Says what the roles could do in one database at one time."""

    def __init__(self, entries: dict[str, TableDef], database: TableDef) -> None:
        self.roles = Roles(entries.get(ROLES_ENTRY))
        self.database = database
        self.public_schema = public_schema(entries.get, database_def(database).namespace)

    def memberships(self, role: int) -> frozenset[int]:
        return self.roles.within(role, self.database)

    def privileges(self, entry: TableDef) -> Privileges:
        return self.roles.effective(with_default_acl(entry))

    def allows(self, role: int, privilege: str, privileges: Privileges, column: str) -> bool:
        """Returns whether the role has a privilege on a whole object, or else on this column of it."""
        acls = [privileges.acl, dict(privileges.columns).get(column, ())]
        return any(self.roles.allows(role, privilege, Privileges(privileges.owner, acl), self.database) for acl in acls)


class _Comparison:
    """Compares the access to the reader's database at the snapshot, `_then`, with that of today, `_now`."""

    def __init__(
        self, past: dict[str, TableDef], today: dict[str, TableDef], database: TableDef, reader: Reader
    ) -> None:
        self._reader = reader
        self._current = {entry.first_id or entry.id: entry for entry in today.values()}
        self._then = _Access(past, database)
        self._now = _Access(today, self._current.get(database.id) or today.get(database.name, database))
        namespace = database_def(database).namespace
        self._entries = [entry for entry in past.values() if namespace_of(entry.name) == namespace]
        # The reader has joined these roles since the snapshot, so it must get nothing through them.
        self._withheld = self._joined(reader.session_role_id) | self._joined(reader.role_id)
        # Apart from the grantees, a statement may act as these roles.
        self._actors = {PUBLIC, ADMIN, *self._now.memberships(reader.session_role_id), reader.role_id}
        self._actors |= {entry.privileges.owner for entry in self._entries}

    def _joined(self, role: int) -> frozenset[int]:
        """Returns the roles that `role` has joined since the snapshot, unless it could read all tables before."""
        before = self._then.memberships(role)
        return frozenset() if READ_ALL in before else self._now.memberships(role) - before

    def check_reader(self) -> None:
        """Raises BadRequest if the reader could not connect then, or has since got a right that no ACL can limit."""
        then = self._then
        login = self._reader.session_role_id
        may_connect = then.roles.exists(login) and then.roles.holds(login, "CONNECT", then.database, then.database)
        if not may_connect or READ_ALL in self._withheld:
            raise BadRequest(f'permission denied for database "{self._reader.database}"', sqlstate="42501")

    def narrowed_entries(self) -> list[TableDef]:
        """Returns the entries whose privileges differ from those of the snapshot.

        A reader who could read all tables then simply gets today's privileges.
        """
        public = self._now.public_schema
        pairs = [
            (old, self._current.get(old.first_id or old.id) or _dropped(old))
            for old in self._entries
            if old.kind in _READ_PRIVILEGES and old.name != public.name
        ]
        if public.id:  # it may have had no entry then, and only the default
            pairs.append((replace(self._then.public_schema, id=public.id), public))
        if all(
            READ_ALL in self._then.memberships(role) for role in (self._reader.session_role_id, self._reader.role_id)
        ):
            return [
                replace(old, privileges=_todays(old, new)) for old, new in pairs if old.privileges != new.privileges
            ]
        closed = self._closed_names(pairs)
        entries = []
        for old, new in pairs:
            if old.name in closed:
                entries.append(replace(old, privileges=Privileges(old.privileges.owner, ())))
            elif old.privileges != new.privileges or not self._withheld.isdisjoint(_mentioned_roles(old.privileges)):
                entries.append(replace(old, privileges=self._narrowed(old, new)))
        return entries

    def _closed_names(self, pairs: list[tuple[TableDef, TableDef]]) -> set[str]:
        """Returns the names of the views and SECURITY DEFINER routines whose owner may reach other things today than
        then, because it is another role or has joined one. The views that use these are included.
        """
        privileged = {READ_ALL}.union(*[_mentioned_roles(old.privileges) for old, _ in pairs])
        changed = []
        for old, new in pairs:
            if _runs_as_owner(old):
                owner = self._then.privileges(old).owner
                if owner != self._now.privileges(new).owner or not privileged.isdisjoint(self._joined(owner)):
                    changed.append(old)
        if not changed:
            return set()
        return {entry.name for entry in closure(changed, Catalog(0, self._entries).dependents) if _runs_as_owner(entry)}

    def _narrowed(self, old: TableDef, new: TableDef) -> Privileges:
        """Returns today's owner, with the privileges for reading that hold both for `old` then and for `new` today."""
        then = self._then.privileges(old)
        now = self._now.privileges(new)
        acl = [grant for name in _READ_PRIVILEGES[old.kind] for grant in self._common_grants(name, then, now)]
        names = _same_columns(old, new) & {name for name, _ in (*then.columns, *now.columns)}
        columns = [(name, self._common_grants("SELECT", then, now, name)) for name in sorted(names)]
        return Privileges(now.owner, tuple(acl), tuple([(name, grants) for name, grants in columns if grants]))

    def _common_grants(self, privilege: str, then: Privileges, now: Privileges, column: str = "") -> Acl:
        """Returns grants to the roles that had a privilege then and have it today, even if in different ways."""
        candidates = (self._actors | _mentioned_roles(then) | _mentioned_roles(now)) - self._withheld
        holders = {
            role
            for role in candidates
            if self._then.allows(role, privilege, then, column) and self._now.allows(role, privilege, now, column)
        }
        # A role that inherits the privilege needs no grant of its own, which keeps the ACL short.
        needed = [role for role in sorted(holders) if holders.isdisjoint({PUBLIC, *self._now.roles.of(role)} - {role})]
        return tuple([Grant(role, now.owner, privilege) for role in needed])


def _mentioned_roles(privileges: Privileges) -> set[int]:
    return {privileges.owner, *[grant.grantee for grant in privileges.grants]}


def _runs_as_owner(entry: TableDef) -> bool:
    return entry.kind == EntryKind.VIEW or (entry.kind in ROUTINES and "SECURITY DEFINER" in entry.script)


def _todays(old: TableDef, new: TableDef) -> Privileges:
    """Returns today's privileges, as far as they fit the old version of the entry."""
    names = _same_columns(old, new) if new.privileges.columns else set()
    return replace(
        new.privileges, columns=tuple([(name, acl) for name, acl in new.privileges.columns if name in names])
    )


def _dropped(entry: TableDef) -> TableDef:
    """Returns what stands for a dropped entry today. Nobody can revoke anything on it, so it has no grants to others
    than its owner. Only a routine that runs as its caller keeps its default ACL.
    """
    if entry.privileges.acl is None and not _runs_as_owner(entry):
        return replace(entry, privileges=Privileges(entry.privileges.owner))
    owner = entry.privileges.owner
    return replace(entry, privileges=Privileges(owner, (Grant(owner, owner, ",".join(_READ_PRIVILEGES[entry.kind])),)))


def _same_columns(old: TableDef, new: TableDef) -> set[str]:
    """Returns the names that certainly mean the same column in both versions of a table or a view."""
    if old.kind != EntryKind.TABLE:
        return {name for name, _ in (*old.privileges.columns, *new.privileges.columns) if old.script == new.script}
    pairs = zip(old.columns, new.columns, strict=False)
    return {
        before.name
        for before, after in pairs
        if before.name == after.name and not (before.is_hidden or after.is_hidden)
    }
