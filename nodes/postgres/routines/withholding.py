"""Keeps a caller from computing with what another role's function returns on too few rows (decision 021).

A SECURITY DEFINER function may return a secret unless it finds a row, such as an embargo. In an early run that row is
missing. The run's result is dropped, but its caller could sleep or lock a row by the secret.

So a statement is *guarded* if the caller can compute with such results: in a DO block, in an object that it owns,
or in an expression of its text. As soon as a run has any row that the caller may not read, all such tables are *closed*
until they are read whole. PostgreSQL reports a plan that scans a closed table, and then refuses to start it.

A table that was read by some keys stays open, but gets a *gate*: an empty and closed child table, whose CHECK excludes
these keys. PostgreSQL leaves the gate out of a plan only if it can prove that the scan needs no other keys.

*Invariant*: in a guarded run that has withheld rows, no scan of a withheld table starts unless it has all its rows.
"""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterable

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.routines.recorder import functions_in
from nodes.sql import tree
from nodes.sql.gather.nested import Lookup
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from nodes.sql.tree import CoercionForm, Node, RTEKind
from txstore.protocol.roles import ADMIN

MAX_KEYS = 200  # of a gate; each planning compares its constants with all of them
MAX_STOPS = 16  # after a statement's runs have stopped so often, the tables at which they stop are read whole

_BYPASSES_GATES = re.compile(r"\bpg_inherits\b|(?:\b(?:from|join|update|into|using|table)|,)\s*only\b", re.I)
_SLEEPS = {"2626", "3935", "3936"}  # the ids of pg_sleep, pg_sleep_for and pg_sleep_until
_CASTS = (CoercionForm.COERCE_EXPLICIT_CAST, CoercionForm.COERCE_IMPLICIT_CAST)
_PASSIVE = {"TARGETENTRY", "VAR", "CONST", "AGGREF"}  # these nodes only hand on the columns of a result


def has_own_code(database: EmbeddedDatabase, reached: Iterable[TableDef], written: Container[str]) -> bool:
    """Returns whether the caller owns one of these entries that has expressions. Those of a table count if its name is
    among the `written` ones, or if it or one of its parts calls a routine.
    """
    entries = database.entries
    roles = database.roles

    def computes(entry: TableDef) -> bool:
        if entry.kind != EntryKind.TABLE:
            return entry.kind in (*ROUTINES, EntryKind.VIEW, EntryKind.DOMAIN)
        needed = [used for part in (entry, *entries.parts(entry)) for used in entries.dependencies(part)]
        return entry.name in written or any(used.kind in ROUTINES for used in needed)

    context = database.context
    callers = [role for role in (context.role_id, context.session_role_id) if not roles.is_member(role, ADMIN)]
    owners = {roles.effective(entry.privileges).owner for entry in reached if computes(entry)}
    return any(roles.is_member(caller, owner) for caller in callers for owner in owners)


def computes_with_results(database: EmbeddedDatabase, printed: str) -> bool:
    """Returns whether the client's own statement, whose parse tree is `printed`, sleeps or computes with the result of
    a routine. It does not if it only returns or stores that, as `SELECT f(id) FROM t` and `SELECT * FROM f(1)` do.
    """
    functions = functions_in(printed)
    if functions & _SLEEPS:
        return True
    if not any(map(database.entry_of, functions)):
        return False
    query = tree.parse(printed, is_wrapped=False)
    nodes = list(tree.walk(query))
    if sum(node[""] == "QUERY" for node in nodes) > 1:
        return True
    sources = [_unwrapped(node["funcexpr"]) for node in nodes if node[""] == "RANGETBLFUNCTION"]
    results = [target["expr"] for target in query["targetList"] or ()]
    results += [node["funcexpr"] for node in nodes if node[""] == "CALLSTMT"]
    outermost = {id(_unwrapped(result)) for result in (*sources, *results)}
    calls = [node for node in nodes if node[""] == "FUNCEXPR" and database.entry_of(node["funcid"])]
    if any(id(call) not in outermost for call in calls):
        return True
    later = [query["returningList"], query["onConflict"]]  # these parts get the results of the calls
    if any(call is source for call in calls for source in sources):
        later += [query["targetList"], query["jointree"]["quals"], query["havingQual"]]
        if len(query["rtable"]) > 1:
            return True
    return any(node[""] not in _PASSIVE for node in tree.walk(later))


def _unwrapped(node: Node) -> Node:
    """Returns an expression without the casts around it, and without the choice of a field."""
    while True:
        if node[""] in ("RELABELTYPE", "COERCEVIAIO", "FIELDSELECT"):
            node = node["arg"]
        elif node[""] == "FUNCEXPR" and node["funcformat"] in _CASTS:
            node = node["args"][0]
        else:
            return node


def is_withheld(database: EmbeddedDatabase, table: TableDef) -> bool:
    """Returns whether the entry is a table that the caller may not read."""
    entries = database.entries
    if table.kind != EntryKind.TABLE or (current := entries.table(table.name)) is None:
        return False
    return not database.roles.holds(database.context.role_id, "SELECT", current, entries.database)


def gates(lookups: list[Lookup], loaded: list[TableDef]) -> dict[str, list[dict[str, list[int | str]]]]:
    """Returns the `Lookup.values` of each table that can get a gate, given all entries that the code may use."""
    if not lookups:
        return {}
    if any(_BYPASSES_GATES.search(entry.script) for entry in loaded if entry.kind in (*ROUTINES, EntryKind.VIEW)):
        return {}
    by_table: dict[str, list[dict[str, list[int | str]]]] = {}
    for lookup in lookups:
        by_table.setdefault(lookup.table, []).append(lookup.values)
    return {name: group for name, group in by_table.items() if sum(map(_key_count, group)) <= MAX_KEYS}


def _key_count(values: dict[str, list[int | str]]) -> int:
    return math.prod(map(len, values.values()))


def scanned_ids(statement: Node) -> set[str]:
    """Returns the ids of the relations that the scans of a plan read."""
    nodes = tree.walk([statement["planTree"], statement["subplans"]])
    ranges = [statement["rtable"][int(node["scanrelid"]) - 1] for node in nodes if node.get("scanrelid", "0") != "0"]
    return {item["relid"] for item in ranges if item["rtekind"] == RTEKind.RTE_RELATION}
