"""Finds out from the catalog what the routines of users may do.

PostgreSQL does not record what a body needs, so every word in it counts as a name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

from nodes.sql.catalog import Catalog, closure, name_in_catalog
from nodes.sql.schema import DOMAIN, INDEX, ROUTINES, TABLE, TRIGGER, TYPE, VIEW, TableDef
from nodes.sql.text import identifiers_in
from txstore.protocol.lexer import name, tokenize

_CATCHING = {"others", "sqlstate", "integrity_constraint_violation", "unique_violation", "foreign_key_violation",
             "exclusion_violation"}  # fmt: skip
_CATCHING_LOCKS = {"others", "sqlstate", "lock_not_available", "object_not_in_prerequisite_state"}
# These run the CHECK of a domain that a value chooses, so no dependency shows it.
_CONVERTS_TO_ANY_TYPE = re.compile(r"\b(pg_input_\w+|(domain|array|record|range|multirange)_in)\(")
_OWN_PATH = re.compile(r"^ SET search_path TO (.*)", re.M)
_WRITING = {"insert", "update", "delete", "merge", "execute"}


@lru_cache(maxsize=1_000)
def names_in(code: str) -> frozenset[str]:
    return frozenset().union(*map(identifiers_in, [code, *_bodies(code)]))


def _bodies(code: str) -> list[str]:
    return [code[it.start : it.end].split("$", 2)[-1].rsplit("$", 2)[0] for it in tokenize(code) if it.text[0] == "$"]


def unrecorded_names(script: str) -> set[str]:
    """Returns the names in a routine's script that neither follow a rename nor prevent a drop."""
    return set[str]().union(*map(identifiers_in, [*_bodies(script), *_OWN_PATH.findall(script)]))


def named_by(entries: Catalog, entry: TableDef) -> list[TableDef]:
    return entries.mentioned(names_in(entry.script)) if entry.kind in ROUTINES else []


def may_undo_setting(entries: Catalog, routine: TableDef, setting: str) -> bool:
    """Returns whether the routine has a SET clause for the setting, and may call `set_config` under it."""
    if not re.search(rf'^ SET "?{re.escape(setting)}"? TO ', routine.script.partition("\nAS $")[0], re.M | re.I):
        return False
    return any("set_config" in names_in(each.script) for each in closure([routine], lambda it: named_by(entries, it)))


def has_triggers(entries: Catalog, table: TableDef) -> bool:
    return entries.has_code and any(each.kind == TRIGGER for each in entries.parts(table))


def needs_routine(entries: Catalog, dependents: Iterable[TableDef]) -> bool:
    needed = closure(dependents, entries.dependencies) if entries.has_code else []
    return any(each.kind in ROUTINES or (each.kind == DOMAIN and _may_use_any_domain(each)) for each in needed)


def _may_use_any_domain(entry: TableDef) -> bool:
    return _CONVERTS_TO_ANY_TYPE.search(entry.script) is not None


def has_index_with_code(entries: Catalog, table: TableDef) -> bool:
    indexes = [entry for entry in entries.dependents(table) if entry.kind == INDEX] if entries.has_code else []
    return needs_routine(entries, [needed for index in indexes for needed in entries.dependencies(index)[1:]])


def is_checked_by_routine(entries: Catalog, table: TableDef) -> bool:
    """Returns whether a CHECK or a domain of the table may call a routine."""
    if not entries.has_code:
        return False
    if _may_use_any_domain(entries.by_name[table.name]):
        return True
    has_check = any(not each.expression for each in entries.by_name[table.name].checks)
    return needs_routine(entries, [e for e in entries.dependencies(table) if has_check or e.kind not in ROUTINES])


def with_stored_results(entries: Catalog, callers: Iterable[TableDef]) -> list[TableDef]:
    """Returns the routines that the indexes or generated columns among `callers` may call, also through a domain."""

    def called_by(entry: TableDef) -> list[TableDef]:
        used = [*entries.dependencies(entry), *named_by(entries, entry)]
        return [each for each in used if each.kind in (*ROUTINES, DOMAIN, TYPE)]

    found = []
    for entry in [each for each in callers if each.kind in (INDEX, TABLE)]:
        generated = names_in(" ".join([each.default_sql for each in entry.columns if each.is_generated]))
        found += [each for each in called_by(entry) if entry.kind == INDEX or each.short_name in generated]
    return [each for each in closure(found, called_by) if each.kind in ROUTINES]


def unrecorded_relations(entries: Catalog, routine: TableDef) -> list[TableDef]:
    """Returns the tables and views that only its body names, with their schemas. An index has no search path."""
    words = [name(token.text) for body in _bodies(routine.script) for token in tokenize(body)]
    paths = [words[at - 1 : at + 2] for at in range(1, len(words) - 1) if words[at] == "."]
    found = [entries.table(entries.namespace + name_in_catalog(TABLE, path[0], path[2])) for path in paths]
    return [it for it in found if it is not None and it.kind in (TABLE, VIEW) and it.name not in routine.depends_on]


def needs_no_table(entries: Catalog, entry: TableDef) -> bool:
    return all(each.kind not in (TABLE, VIEW) for each in closure([entry], entries.dependencies))


def may_catch_violations(entries: Catalog, code: str) -> bool:
    """Returns whether the code may have an exception handler for the constraints that its writes violate."""
    names = names_in(code)
    if "exception" not in names or names.isdisjoint(_CATCHING):
        return False
    called = closure(entries.mentioned(names), lambda each: named_by(entries, each))
    return any(_WRITING & names_in(each) for each in [code, *[e.script for e in called if e.kind in ROUTINES]])


def may_catch_lock_errors(code: str) -> bool:
    names = names_in(code)
    return "exception" in names and not names.isdisjoint(_CATCHING_LOCKS)
