"""Has PostgreSQL check a role's privileges when a statement is planned, because most plans never reach it again.

The plan records the versions of the entries that gave the role its privileges, and the shards confirm these when it
runs (docs/architecture/sql.md#privileges). `refuse_unauthorized` checks the changes of an evaluation once more, without
PostgreSQL.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from nodes.graphs import closure
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import OWNED_KINDS
from nodes.sql import tree
from nodes.sql.gather.changes import TableDelta
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.kinds import QueryPlan
from nodes.sql.privileges import DENIED_WRITE, ROLES_ENTRY
from nodes.sql.schema import EntryKind, TableDef
from nodes.sql.tree import Node
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.roles import ADMIN

_BARRIER = re.compile("security_barrier=(?!false|off)")
# Each of these functions needs one of these privileges on its sequence.
_SEQUENCE_PRIVILEGES = {"nextval": "USAGE, UPDATE", "setval": "UPDATE"}
# These tables, by id, describe the embedded server. PostgreSQL would let pg_read_all_data read them, so we refuse them.
_HIDDEN_TABLES = {
    "1260": "pg_authid",
    "2619": "pg_statistic",
    "2840": "pg_toast_2619",
    "3429": "pg_statistic_ext_data",
    "3430": "pg_toast_3429",
}
_WRITES = ("INSERT", "UPDATE", "DELETE")


def check(
    database: EmbeddedDatabase,
    plan: QueryPlan,
    query: Node,
    loaded: list[TableDef],
    explain: Callable[[], Node],
    is_dry_run: bool,
) -> QueryPlan:
    """Returns the plan with its `grants`, and with a `denial` if a privilege is missing.

    `loaded` has the entries that the statement may use. `explain` returns its generic plan, and thereby starts
    PostgreSQL's executor, which checks the privileges. An EXPLAIN without ANALYZE `is_dry_run`.
    """
    _refuse_hidden_tables(query)
    # A view uses the privileges of its owner.
    has_views = any(entry.kind == EntryKind.VIEW and entry.privileges.owner != ADMIN for entry in loaded)
    grants: list[tuple[str, int, int]] = []
    if {database.context.session_role_id, database.context.role_id} != {ADMIN} or has_views:
        roles_entry = database.entries.table(ROLES_ENTRY)
        grants = [(ROLES_ENTRY, roles_entry.id if roles_entry else 0, database.roles.version)]
    if database.is_admin and not has_views:
        return replace(plan, grants=grants)
    owned = [entry for entry in loaded if entry.kind in OWNED_KINDS]
    grants += [
        (entry.name, entry.id, entry.version) for entry in (*owned, database.public_schema, database.entries.database)
    ]
    try:
        _check_sequences(database, explain())
    except BadRequest as error:
        if error.info.sqlstate != "42501":
            raise
        # The error's detail tells the gateway that the denied statement was a write.
        if not is_dry_run and any(_writes(database, node) for node in tree.walk(query)):
            error.info.detail = {**error.info.detail, DENIED_WRITE: True}
        return replace(plan, grants=grants, denial=error.info, is_reusable=False)
    return replace(plan, grants=grants)


def refuse_explaining_barriers(database: EmbeddedDatabase, relation_ids: set[str]) -> None:
    """Raises NotSupported if the relations include a security_barrier view whose tables the role may not read. Our
    EXPLAIN runs the statement and counts the rows that it reads, also those that a view hides.
    """
    entries = database.entries
    used = closure(filter(None, map(database.entry_of, relation_ids)), entries.dependencies)
    barriers = [entry for entry in used if entry.kind == EntryKind.VIEW and _BARRIER.search(entry.script)]
    for table in [entry for entry in closure(barriers, entries.dependencies) if entry.kind == EntryKind.TABLE]:
        if not database.roles.holds(database.context.role_id, "SELECT", table, entries.database):
            raise NotSupported("EXPLAIN of a security_barrier view without SELECT on its tables: ask its owner")


def acting_roles(
    database: EmbeddedDatabase, plan: GatherPlan, used: list[TableDef], deferring: Iterable[int] = ()
) -> set[int]:
    """Returns the ids of all roles as which a statement may write.

    These are its own role, and the owners of the SECURITY DEFINER functions, of the tables with cascading foreign keys,
    and of the writable views among the `used` entries. The `deferring` roles, who have queued the triggers that it
    fires, count too.
    """
    acting = [entry for entry in used if entry.kind != EntryKind.VIEW and "SECURITY DEFINER" in entry.script]
    cascades = [key for key in plan.references if key.detail.has_action and key.parent in plan.written]
    acting += [database.entries.by_name[plan.tables[key.child].table.name] for key in cascades]
    roles = database.roles
    role_ids = [plan.context.role_id, *deferring, *[roles.effective(entry.privileges).owner for entry in acting]]
    views = [entry for entry in used if entry.kind == EntryKind.VIEW]
    for role in role_ids:  # it grows, because a view may write through another one
        for view in views:
            owner = roles.effective(view.privileges).owner
            if owner not in role_ids and roles.may_write(role, _WRITES, view, database.entries.database):
                role_ids.append(owner)
    return set(role_ids)


def refuse_unauthorized(database: EmbeddedDatabase, roles: set[int], delta: TableDelta) -> None:
    """Raises BadRequest unless one of the roles may make the change. It does not rely on the embedded PostgreSQL."""
    table = database.entries.by_name[delta.table.name]
    # A materialized view that is being filled needs no privilege for that.
    if database.context.refilled == table.sql_name:
        return
    for changed_rows, privileges in ((delta.removed, ("UPDATE", "DELETE")), (delta.added, ("UPDATE", "INSERT"))):
        if changed_rows and not any(_may_write(database, role, privileges, table) for role in roles):
            raise BadRequest(f"permission denied for table {table.short_name}", sqlstate="42501")


def _may_write(database: EmbeddedDatabase, role: int, privileges: tuple[str, ...], table: TableDef) -> bool:
    decide = partial(database.roles.may_write, role, privileges, table, database.entries.database)
    return database.derived((_may_write, role, privileges, table.name), decide)


def _writes(database: EmbeddedDatabase, node: Node) -> bool:
    """Returns whether a node of the tree writes or locks rows, or changes a sequence."""
    if node[""] == "FUNCEXPR":
        return database.names.function(node["funcid"]) in _SEQUENCE_PRIVILEGES
    return node[""] == "QUERY" and (node["resultRelation"] != "0" or bool(node["rowMarks"]))


def _check_sequences(database: EmbeddedDatabase, statement: Node) -> None:
    """Raises BadRequest if the role may not use a sequence that the plan names in nextval or setval. PostgreSQL checks
    that only when it calls the function, but the gateway draws the values before that.
    """
    # These are the calls whose first argument is a constant. The first four bytes of a regclass are the object id.
    nodes = tree.operations(statement)
    calls = [node for node in nodes if node[""] == "FUNCEXPR" and "datum" in (node["args"] or [{}])[0]]
    for function, datum in {(database.names.function(call["funcid"]), call["args"][0]["datum"][:4]) for call in calls}:
        id = int.from_bytes(datum, "little")
        needed = _SEQUENCE_PRIVILEGES.get(function)
        held = f"has_sequence_privilege({database.context.role_id}, oid, '{needed}')"
        query = f"SELECT relname, {held} FROM pg_class WHERE oid = {id}"
        for name, is_held in database.connection.rows(query) if needed else ():
            if is_held != "t":
                raise BadRequest(f"permission denied for sequence {name}", sqlstate="42501")


def _refuse_hidden_tables(query: Node) -> None:
    for node in tree.operations(query):
        # The system's views may read these tables. They do so as their owner, the superuser with the id 10.
        if node[""] == "RTEPERMISSIONINFO" and node["checkAsUser"] != "10" and node["relid"] in _HIDDEN_TABLES:
            if (name := _HIDDEN_TABLES[node["relid"]]) == "pg_authid":
                raise BadRequest("permission denied for table pg_authid", sqlstate="42501")
            raise NotSupported(f"this use of the system's table {name}: the catalog has no statistics")
