"""Finds out from the catalog what the routines of users may do.

PostgreSQL does not record what a body needs, so every word in it counts as a name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

from nodes.sql.catalog import Catalog, closure
from nodes.sql.schema import INDEX, ROUTINES, TABLE, TRIGGER, VIEW, TableDef
from nodes.sql.text import identifiers_in
from txstore.protocol.lexer import tokenize

_CATCHING = {"others", "sqlstate", "integrity_constraint_violation", "unique_violation", "foreign_key_violation",
             "exclusion_violation"}  # fmt: skip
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


def has_triggers(entries: Catalog, table: TableDef) -> bool:
    return entries.has_code and any(each.kind == TRIGGER for each in entries.parts(table))


def needs_routine(entries: Catalog, dependents: Iterable[TableDef]) -> bool:
    return entries.has_code and any(each.kind in ROUTINES for each in closure(dependents, entries.dependencies))


def is_checked_by_routine(entries: Catalog, table: TableDef) -> bool:
    """Returns whether a CHECK or a domain of the table may call a routine."""
    if not entries.has_code:
        return False
    has_check = any(not each.expression for each in entries.by_name[table.name].checks)
    return needs_routine(entries, [e for e in entries.dependencies(table) if has_check or e.kind not in ROUTINES])


def with_stored_results(entries: Catalog) -> list[TableDef]:
    """Returns the routines that an index or a generated column may call."""

    def called_by(entry: TableDef) -> list[TableDef]:
        return [each for each in (*entries.dependencies(entry), *named_by(entries, entry)) if each.kind in ROUTINES]

    found = []
    for entry in [each for each in entries.by_name.values() if each.kind in (INDEX, TABLE)]:
        generated = names_in(" ".join([each.default_sql for each in entry.columns if each.is_generated]))
        found += [each for each in called_by(entry) if entry.kind == INDEX or each.short_name in generated]
    return closure(found, called_by)


def needs_no_table(entries: Catalog, entry: TableDef) -> bool:
    return all(each.kind not in (TABLE, VIEW) for each in closure([entry], entries.dependencies))


def may_catch_violations(entries: Catalog, code: str) -> bool:
    """Returns whether the code may have an exception handler for the constraints that its writes violate."""
    names = names_in(code)
    if "exception" not in names or names.isdisjoint(_CATCHING):
        return False
    called = closure(entries.mentioned(names), lambda each: named_by(entries, each))
    return any(_WRITING & names_in(each) for each in [code, *[e.script for e in called if e.kind in ROUTINES]])
