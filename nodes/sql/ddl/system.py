"""Plans the statements with which the cluster's own programs replace the roles, and publish a restore.

Such a statement is one of COMMANDS, followed by JSON in single quotes. PostgreSQL never sees it.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nodes.sql.catalog import Catalog
from nodes.sql.ddl import introspection, publishing
from nodes.sql.ddl.planner import DdlPlan, DdlRequest, planned_change
from nodes.sql.privileges import ROLES_ENTRY
from nodes.sql.schema import EntryKind, RolesDef, TableDef
from txstore.errors import BadRequest
from txstore.protocol.restoring import ADOPT_ROWS, PUBLISH_OBJECTS
from txstore.protocol.roles import SET_PRIVILEGES, SET_ROLES, Privileges, Role

COMMANDS = (SET_ROLES, SET_PRIVILEGES, ADOPT_ROWS, PUBLISH_OBJECTS)


def is_system_change(request: DdlRequest) -> bool:
    return len(request.statements) == 1 and request.statements[0].startswith(COMMANDS)


def plan_system_change(request: DdlRequest, entries: Catalog) -> DdlPlan:
    """Plans a request for which `is_system_change` holds. Raises BadRequest for an invalid argument.

    `entries` has those of all databases, and the request's as its `database`. The plan names a system entry as
    changed, so the gateway refuses it to every user.
    """
    command, _, argument = request.statements[0][:-1].partition(" '")
    try:
        if command == ADOPT_ROWS:
            return publishing.plan_adoption(request, entries, *msgspec.json.decode(argument, type=tuple[str, str]))
        if command == PUBLISH_OBJECTS:
            return publishing.plan_publication(request, entries, *msgspec.json.decode(argument, type=tuple[str, bool]))
        put = _roles(argument, entries) if command == SET_ROLES else _privileges(argument, entries)
    except (msgspec.DecodeError, KeyError) as error:
        raise BadRequest(f"the statement has an invalid argument ({error}); nothing happened") from None
    if put and put[0].detail == RolesDef(()):  # the cluster has no users any more
        return DdlPlan(planned_change(request, entries, [], put if put[0].id else []), [ROLES_ENTRY])
    return DdlPlan(planned_change(request, entries, put, []), [ROLES_ENTRY])


def _roles(argument: str, entries: Catalog) -> list[TableDef]:
    """Returns the entry with the new roles. The argument has these, and the version of the entry that they replace. If
    the entry has another version, it returns [], and nothing changes.
    """
    version, roles = msgspec.json.decode(argument, type=tuple[int, tuple[Role, ...]])
    blank = introspection.entry(introspection.PgObject(EntryKind.ROLE, ROLES_ENTRY, ROLES_ENTRY, ROLES_ENTRY))
    old = entries.table(ROLES_ENTRY) or blank
    return [replace(old, detail=RolesDef(roles))] if old.version == version else []


def _privileges(argument: str, entries: Catalog) -> list[TableDef]:
    """Returns the entries that the argument names, with their new privileges."""
    by_name = msgspec.json.decode(argument, type=dict[str, Privileges])
    return [replace(entries.by_name[name], privileges=privileges) for name, privileges in by_name.items()]
