"""Has PostgreSQL check a role's privileges when a statement is planned, because most plans never reach it again."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import OWNED_KINDS
from nodes.sql import tree
from nodes.sql.catalog import closure
from nodes.sql.gather.changes import TableDelta
from nodes.sql.plan import GatherPlan, Plan
from nodes.sql.privileges import DENIED_WRITE, ROLES_ENTRY
from nodes.sql.schema import TABLE, VIEW, TableDef
from nodes.sql.tree import Node
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.roles import ADMIN

_BARRIER = re.compile("security_barrier=(?!false|off)")
_SEQUENCE_PRIVILEGES = {"nextval": "USAGE, UPDATE", "setval": "UPDATE"}
# The role pg_read_all_data may read these tables, which describe the embedded server.
_HIDDEN_TABLES = {"1260": "pg_authid", "2619": "pg_statistic", "3429": "pg_statistic_ext_data"}
_WRITES = ("INSERT", "UPDATE", "DELETE")


def check(
    database: EmbeddedDatabase, plan: Plan, query: Node, loaded: list[TableDef], explain: Callable[[], Node]
) -> None:
    """Sets `plan.grants`, and `plan.denial` if a privilege is missing. `explain` starts PostgreSQL's executor."""
    _refuse_hidden_tables(query)
    role = database.context.role_id
    # A view uses the privileges of its owner.
    has_views = any(each.kind == VIEW and each.privileges.owner != ADMIN for each in loaded)
    if role != ADMIN or has_views:
        roles_entry = database.entries.table(ROLES_ENTRY)
        plan.grants = [(ROLES_ENTRY, roles_entry.id if roles_entry else 0, database.roles.version)]
    if database.is_admin and not has_views:
        return
    owned = [each for each in loaded if each.kind in OWNED_KINDS]
    plan.grants += [
        (each.name, each.id, each.version) for each in (*owned, database.public_schema, database.entries.database)
    ]
    try:
        _check_sequences(database, explain())
    except BadRequest as error:
        if error.info.sqlstate != "42501":
            raise
        if not plan.is_explained and any(_writes(database, node) for node in tree.walk(query)):
            error.info.detail = {**error.info.detail, DENIED_WRITE: True}
        plan.denial = error.info
        plan.is_reusable = False


def refuse_explaining_barriers(database: EmbeddedDatabase, relation_ids: set[str]) -> None:
    """Our EXPLAIN runs the statement and counts the rows that it reads, also those that a view hides."""
    entries = database.entries
    used = closure(filter(None, map(database.entry_of, relation_ids)), entries.dependencies)
    barriers = [entry for entry in used if entry.kind == VIEW and _BARRIER.search(entry.script)]
    for table in [entry for entry in closure(barriers, entries.dependencies) if entry.kind == TABLE]:
        if not database.roles.holds(database.context.role_id, "SELECT", table, entries.database):
            raise NotSupported("EXPLAIN of a security_barrier view without SELECT on its tables: ask its owner")


def acting_roles(
    database: EmbeddedDatabase, plan: GatherPlan, used: list[TableDef], deferring: Iterable[int] = ()
) -> set[int]:
    """Returns the role of a statement, and the owners of its definers, its cascades and its writable views.
    The `deferring` roles have queued the triggers that it fires."""
    acting = [entry for entry in used if entry.kind != VIEW and "SECURITY DEFINER" in entry.script]
    cascades = [key for key in plan.references if key.detail.has_action and key.parent in plan.written]
    acting += [database.entries.by_name[plan.tables[key.child].table.name] for key in cascades]
    roles = database.roles
    found = [plan.context.role_id, *deferring, *[roles.effective(entry.privileges).owner for entry in acting]]
    views = [entry for entry in used if entry.kind == VIEW]
    for role in found:  # it grows, because a view may write through another one
        for view in views:
            owner = roles.effective(view.privileges).owner
            if owner not in found and roles.may_write(role, _WRITES, view, database.entries.database):
                found.append(owner)
    return set(found)


def refuse_unauthorized(database: EmbeddedDatabase, roles: set[int], delta: TableDelta) -> None:
    """Raises BadRequest unless one of the roles may make the change. It does not rely on the embedded PostgreSQL."""
    table = database.entries.by_name[delta.table.name]
    if database.context.refilled == table.sql_name:
        return
    for changed_rows, privileges in ((delta.removed, ("UPDATE", "DELETE")), (delta.added, ("UPDATE", "INSERT"))):
        permitted = (database.roles.may_write(role, privileges, table, database.entries.database) for role in roles)
        if changed_rows and not any(permitted):
            raise BadRequest(f"permission denied for table {table.short_name}", sqlstate="42501")


def _writes(database: EmbeddedDatabase, node: Node) -> bool:
    if node[""] == "FUNCEXPR":
        return database.function(node["funcid"]) in _SEQUENCE_PRIVILEGES
    return node[""] == "QUERY" and (node["resultRelation"] != "0" or bool(node["rowMarks"]))


def _check_sequences(database: EmbeddedDatabase, statement: Node) -> None:
    """PostgreSQL checks only when it calls the function, but the gateway draws the values before that."""
    calls = [node for node in tree.walk(statement) if node[""] == "FUNCEXPR" and "datum" in (node["args"] or [{}])[0]]
    for function, datum in {(database.function(each["funcid"]), each["args"][0]["datum"][:4]) for each in calls}:
        id = int.from_bytes(datum, "little")
        needed = _SEQUENCE_PRIVILEGES.get(function)
        held = f"has_sequence_privilege({database.context.role_id}, oid, '{needed}')"
        query = f"SELECT relname, {held} FROM pg_class WHERE oid = {id}"
        for name, is_held in database.connection.rows(query) if needed else ():
            if is_held != "t":
                raise BadRequest(f"permission denied for sequence {name}", sqlstate="42501")


def _refuse_hidden_tables(query: Node) -> None:
    for node in tree.walk(query):
        if node[""] == "RTEPERMISSIONINFO" and node["checkAsUser"] != "10" and node["relid"] in _HIDDEN_TABLES:
            if (name := _HIDDEN_TABLES[node["relid"]]) == "pg_authid":
                raise BadRequest("permission denied for table pg_authid", sqlstate="42501")
            raise NotSupported(f"this use of the system's table {name}: the catalog has no statistics")
