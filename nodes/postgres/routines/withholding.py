"""Keeps a caller from computing with what another role's function returns on too few rows.

A SECURITY DEFINER function may return a secret unless it finds a row, such as an embargo. In an early run that row is
missing. The run's result is dropped, but its caller could sleep or lock a row by the secret.

So a statement is *guarded* if the caller can compute with such results: in a DO block, in an object that it owns,
or in an expression of its text. As soon as a run has any row that is *withheld* from the caller, the tables that the
code of other roles may use are *closed* until they are read whole. PostgreSQL reports a plan that scans a closed table,
and then refuses to start it. A table stays open if the caller may read, insert and delete its rows, because the caller
could then take them away itself.

A table that was read by some keys stays open, but gets a *sentinel table*: an empty and closed child table, whose CHECK
excludes these keys. PostgreSQL leaves the sentinel out of a plan only if it can prove that the scan needs no other
keys.

A constraint can withhold a secret too, by its error. So the run also stops once at each statement that writes one of
these tables. The next run checks the foreign keys itself, and has the whole table if a key may be a duplicate.

*Invariant*: a guarded run with withheld rows neither scans nor writes these tables unless it has the rows for that.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterable
from functools import cached_property

from nodes.graphs import closure
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.routines.recorder import functions_in
from nodes.sql import routines, tree
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.nested import KeyValues, Lookup, assigned_columns
from nodes.sql.plans.gathered import ForeignKeyRef, IndexedTable
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from nodes.sql.tree import CmdType, CoercionForm, Node, RTEKind
from txstore.protocol.roles import ADMIN

MAX_KEYS = 200  # of a sentinel; each planning compares its constants with all of them
MAX_STOPS = 16  # after a statement's runs have stopped so often, the tables at which they stop are read whole

_BYPASSES_GATES = re.compile(r"\bpg_inherits\b|(?:\b(?:from|join|update|into|using|table)|,)\s*only\b", re.I)
_CASTS = (CoercionForm.COERCE_EXPLICIT_CAST, CoercionForm.COERCE_IMPLICIT_CAST)
_PASSIVE = {"TARGETENTRY", "VAR", "CONST", "AGGREF"}  # these nodes only hand on the columns of a result
# A trigger's function may change any column if it assigns NEW as a whole, or returns another row.
_REPLACES_ROW = re.compile(
    r"\bnew\s*:?=|\b(?:into|strict|for|foreach)\s+new\b(?!\.)|\bcall\b|\balias\b|\breturn\b(?!\s+(?:new|null)\s*;)",
    re.I,
)
_NEW_KEY = re.compile(r"(\w+\.)?(nextval|gen_random_uuid|uuidv[47]|uuid_generate_v(1|1mc|4))")


class Guard:
    """Knows which tables one run must close if it is guarded.

    `reached` has the entries that the statement may use, and `with_rows` the tables of which the run has rows.
    `has_own_code` says whether the caller has code among these entries, or sends a DO block, and `writes` whether the
    statement is known to write. The run sets `closed_ids` to the ids of its closed tables and sentinels.
    """

    def __init__(
        self,
        database: EmbeddedDatabase,
        reached: list[TableDef],
        with_rows: list[TableDef],
        has_own_code: bool,
        writes: bool,
    ) -> None:
        self._database = database
        self._reached = reached
        self._has_own_code = has_own_code
        self._writes = writes
        self.has_withheld_rows = any(_lacks_privilege(database, table, ["SELECT"]) for table in with_rows)
        self.closed_ids: list[str] = []

    @cached_property
    def tables(self) -> set[str]:
        """Returns the names of the tables that the code of other roles may use, and that the caller does not control.

        A view counts as such code only if the caller's code can query it. The rows of the statement's own plan are
        complete before any run has withheld rows, and that plan fires no trigger unless it writes.
        """
        names = tuple([entry.name for entry in self._reached])
        key = Guard, names, self._has_own_code, self._writes, self._database.context
        return self._database.derived(key, self._find_tables, sum(map(len, names)))

    def _find_tables(self) -> set[str]:
        database = self._database
        kinds = (*ROUTINES, EntryKind.VIEW) if self._has_own_code else ROUTINES
        foreign = [entry for entry in self._reached if entry.kind in kinds and not _is_own(database, entry)]
        if not (self._has_own_code or self._writes):
            foreign = [entry for entry in foreign if not routines.returns_trigger(entry.script)]
        used = closure(foreign, self._used_by)
        if any("execute" in routines.names_in(entry.script) for entry in used if entry.kind in ROUTINES):
            used = self._reached
        return {entry.name for entry in used if entry.kind == EntryKind.TABLE and not _is_controlled(database, entry)}

    def _used_by(self, entry: TableDef) -> list[TableDef]:
        """A trigger often has the name of its function, which does not use the trigger's table for that."""
        catalog = self._database.entries
        named = [other for other in routines.named_by(catalog, entry) if other.kind != EntryKind.TRIGGER]
        return [*catalog.dependencies(entry), *catalog.parts(entry), *named]

    def with_related(self, keys: Iterable[ForeignKeyRef]) -> set[str]:
        """Returns `tables`, and the other table of each of these foreign keys that has one of them."""
        pairs = [self._database.entries.by_name[reference.key.name].depends_on[:2] for reference in keys]
        return self.tables.union(*[pair for pair in pairs if self.tables.intersection(pair)])

    def stops(self, statement: Node) -> bool:
        """Returns whether a plan scans a closed table or a sentinel."""
        return bool(self.closed_ids) and not scanned_ids(statement).isdisjoint(self.closed_ids)


def _is_own(database: EmbeddedDatabase, entry: TableDef) -> bool:
    return database.roles.is_member(database.context.role_id, database.roles.effective(entry.privileges).owner)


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
    if not routines.SLEEPS.isdisjoint(map(database.names.function, functions)):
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


def _is_controlled(database: EmbeddedDatabase, table: TableDef) -> bool:
    """Returns whether the caller may read, insert and delete the rows of the table, and of its parents and children."""
    entries = database.entries
    related = [entries.by_name[name] for key in entries.foreign_keys(table) for name in key.depends_on[:2]]
    return not any(_lacks_privilege(database, other, ["SELECT", "INSERT", "DELETE"]) for other in (table, *related))


def _lacks_privilege(database: EmbeddedDatabase, table: TableDef, privileges: list[str]) -> bool:
    entries = database.entries
    if table.kind != EntryKind.TABLE or (current := entries.table(table.name)) is None:
        return False
    role = database.context.role_id
    return not all(database.roles.holds(role, privilege, current, entries.database) for privilege in privileges)


def sentinels(lookups: list[Lookup], loaded: list[TableDef]) -> dict[str, list[KeyValues]]:
    """Returns the `Lookup.values` of each table that can get a sentinel, given all entries that the code may use."""
    if not lookups:
        return {}
    if any(_BYPASSES_GATES.search(entry.script) for entry in loaded if entry.kind in (*ROUTINES, EntryKind.VIEW)):
        return {}
    by_table: dict[str, list[KeyValues]] = {}
    for lookup in lookups:
        by_table.setdefault(lookup.table, []).append(lookup.values)
    return {name: group for name, group in by_table.items() if sum(map(_key_count, group)) <= MAX_KEYS}


def _key_count(values: KeyValues) -> int:
    return math.prod(map(len, values.values()))


def scanned_ids(statement: Node) -> set[str]:
    """Returns the ids of the relations that the scans of a plan read."""
    nodes = tree.walk([statement["planTree"], statement["subplans"]])
    ranges = [statement["rtable"][int(node["scanrelid"]) - 1] for node in nodes if node.get("scanrelid", "0") != "0"]
    return {item["relid"] for item in ranges if item["rtekind"] == RTEKind.RTE_RELATION}


def may_be_duplicate(database: EmbeddedDatabase, stored: IndexedTable, write: Node, inserts: list[Node]) -> bool:
    """Returns whether the statement of a MODIFYTABLE node may write a unique key that another row has, in this or a
    later execution. `inserts` has the parse trees of the run's INSERTs.

    It cannot if it leaves the key alone, or always takes a part of it from a sequence or a new UUID.
    """
    table = stored.table
    keys = [set(detail.columns) for detail in map(detail_of, stored.indexes) if detail.is_unique]
    keys += [] if table.has_hidden_key else [set(table.primary_key)]
    if write["operation"] == CmdType.CMD_UPDATE:
        computed = {column for column in table.visible if table.columns[column].is_generated}
        changed = assigned_columns(table, write) | computed | _set_by_triggers(database, table, "UPDATE")
        return any(key & changed for key in keys)
    if write["operation"] == CmdType.CMD_INSERT:
        values = zip(table.visible, write["lefttree"]["targetlist"] or (), strict=False)
        generated = {column for column, target in values if _is_new_key(database, _unwrapped(target["expr"]))}
        generated -= _set_by_triggers(database, table, "INSERT")
        # A plan shows only what the present values of the variables have left of an expression such as coalesce.
        for insert in inserts:
            generated -= _given_columns(database, table, insert)
        return not all(key & generated for key in keys)
    return write["operation"] == CmdType.CMD_MERGE and bool(keys)


def has_ambiguous_writes(table: TableDef, code: list[TableDef]) -> bool:
    """Returns whether two of these routines have the same name and may write the table in SQL. The digest of a write
    cannot tell them apart, because PostgreSQL's stack has only that name.
    """
    writers = {
        routine.name: routine.short_name
        for routine in code
        if " LANGUAGE sql" in routines.head_of(routine.script).splitlines() and routines.may_write(routine, table)
    }
    return len(set(writers.values())) < len(writers)


def _set_by_triggers(database: EmbeddedDatabase, table: TableDef, event: str) -> set[int]:
    """Returns the positions of the columns that the table's BEFORE triggers for this event may change."""
    entries = database.entries
    pattern = re.compile(rf" BEFORE (?:.* OR )?{event} .* FOR EACH ROW ", re.S)
    triggers = [part for part in entries.parts(table) if part.kind == EntryKind.TRIGGER and pattern.search(part.script)]
    scripts = [used.script for part in triggers for used in entries.dependencies(part) if used.kind in ROUTINES]
    if any(map(_REPLACES_ROW.search, scripts)):
        return set(table.visible)
    names = set[str]().union(*map(routines.names_in, scripts))
    return {column for column in table.visible if table.columns[column].name in names}


def _given_columns(database: EmbeddedDatabase, table: TableDef, insert: Node) -> set[int]:
    """Returns the positions of the table's columns to which a parsed INSERT may give something else than their
    defaults or new keys.
    """
    target = database.entry_of(insert["rtable"][int(insert["resultRelation"]) - 1]["relid"])
    given = [int(item["resno"]) for item in insert["targetList"] or () if _is_given(database, insert, item["expr"])]
    if target is None or not given:
        return set()
    if target.kind == EntryKind.VIEW:  # its columns have other numbers
        is_based = any(used.name == table.name for used in closure([target], database.entries.dependencies))
        return set(table.visible) if is_based else set()
    return {column for number, column in enumerate(table.visible, 1) if target.name == table.name and number in given}


def _is_given(database: EmbeddedDatabase, query: Node, value: Node) -> bool:
    value = _unwrapped(value)
    if value[""] == "VAR" and value["varlevelsup"] == "0":
        source = query["rtable"][int(value["varno"]) - 1]
        position = int(value["varattno"]) - 1
        if source["rtekind"] == RTEKind.RTE_SUBQUERY and position >= 0 and not source["subquery"]["setOperations"]:
            return _is_given(database, source["subquery"], source["subquery"]["targetList"][position]["expr"])
    return value[""] != "SETTODEFAULT" and not _is_new_key(database, value)


def _is_new_key(database: EmbeddedDatabase, value: Node) -> bool:
    if value[""] != "FUNCEXPR":
        return bool(value[""] == "NEXTVALUEEXPR")
    return not database.entry_of(value["funcid"]) and bool(_NEW_KEY.fullmatch(database.names.function(value["funcid"])))
