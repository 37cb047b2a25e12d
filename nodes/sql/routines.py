"""Finds out from the catalog what the routines of users may do. A routine is a function, a procedure or an aggregate.

PostgreSQL does not record what a body needs, so every word in it counts as a name. The answers are therefore cautious:
a routine may do less than they say.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from nodes.graphs import closure
from nodes.sql.catalog import Catalog
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from nodes.sql.text import identifiers_in
from txstore.protocol.lexer import name, tokenize

# An exception handler with one of these words may catch the violation of a constraint, or the failure to get a lock.
_CATCHING = {"others", "sqlstate", "integrity_constraint_violation", "unique_violation", "foreign_key_violation",
             "exclusion_violation"}  # fmt: skip
_CATCHING_LOCKS = {"others", "sqlstate", "lock_not_available", "object_not_in_prerequisite_state"}
# These functions take a type as an argument. So they may run the CHECK of any domain, and no dependency shows which.
_CONVERTS_TO_ANY_TYPE = re.compile(r"\b((txstore_real_)?pg_input_\w+|(domain|array|record|range|multirange)_in)\(")
_NAME = re.compile(r'[\w"]')  # how an identifier begins
_NOT_VOLATILE = re.compile(r"^ (STABLE|IMMUTABLE)\b", re.M)
_WRITING = {"insert", "update", "delete", "merge", "execute"}
SLEEPS = {"pg_sleep", "pg_sleep_for", "pg_sleep_until", "txstore_real_pg_sleep"}


@lru_cache(maxsize=1_000)
def names_in(code: str) -> frozenset[str]:
    """Returns every word that may name a schema object, in the code or in its dollar-quoted bodies."""
    return frozenset().union(*map(identifiers_in, [code, *_bodies(code)]))


def _bodies(code: str) -> list[str]:
    """Returns the contents of the dollar-quoted strings."""
    return [
        code[token.start : token.end].split("$", 2)[-1].rsplit("$", 2)[0]
        for token in tokenize(code)
        if token.text[0] == "$"
    ]


def head_of(script: str) -> str:
    """Returns the part of a routine's printed definition that comes before its quoted body."""
    return script.partition("\nAS $")[0]


def returns_trigger(script: str) -> bool:
    """Returns whether a printed definition is that of a trigger's function."""
    return "\n RETURNS trigger\n" in head_of(script)


def inlined_names(entry: TableDef) -> set[str]:
    """Returns the names in the quoted body of a function in SQL, which PostgreSQL may read to inline it.

    It records no dependencies for these, so they neither follow a rename nor prevent a drop.
    """
    is_sql = entry.kind == EntryKind.FUNCTION and "\n LANGUAGE sql\n" in entry.script
    return set[str]().union(*map(identifiers_in, _bodies(entry.script) if is_sql else []))


class Call(NamedTuple):
    """The name by which a stored definition calls a function. That is read with the search path `public`, so this is
    also the `schema` of a built-in function.
    """

    schema: str
    name: str


@lru_cache(maxsize=1_000)
def calls_in(script: str) -> frozenset[Call]:
    """Returns the calls that a printed definition may have. A body in quotes does not count, because PostgreSQL too
    looks up its names only when it runs.
    """
    tokens = tokenize(script)
    is_aggregate = script.startswith("CREATE AGGREGATE ")  # it names functions without arguments, as in SFUNC = s.f
    calls = set[Call]()
    for at, token in enumerate(tokens[2:], start=2):
        is_qualified = tokens[at - 1].text == "."
        is_own_name = is_qualified and tokens[at - 3].text in ROUTINES
        has_arguments = script.startswith("(", token.end)  # a keyword is printed with a space before a parenthesis
        if _NAME.match(token.text) and not is_own_name and (has_arguments or (is_aggregate and is_qualified)):
            schema = name(tokens[at - 2].text) if is_qualified else "public"
            calls.add(Call("public" if schema == "pg_catalog" else schema, name(token.text)))
    return frozenset(calls)


def named_by(entries: Catalog, entry: TableDef) -> list[TableDef]:
    """Returns the entries that a routine's script may name, or [] for an entry that is no routine."""
    return entries.mentioned(names_in(entry.script)) if entry.kind in ROUTINES else []


def is_volatile(routine: TableDef) -> bool:
    return _NOT_VOLATILE.search(head_of(routine.script)) is None


def read_by_volatile(entries: Catalog, code: list[TableDef], tables: list[TableDef]) -> list[TableDef]:
    """Returns those of the `tables` that the VOLATILE routines among `code` may read. Unlike other routines, these see
    the writes that come after the start of their statement.
    """
    volatile = [routine for routine in code if tables and is_volatile(routine)]
    used = closure(volatile, lambda entry: [*entries.dependencies(entry), *named_by(entries, entry)])
    if any("execute" in names_in(entry.script) for entry in used if entry.kind in ROUTINES):
        return tables
    names = {entry.name for entry in used}
    return [table for table in tables if table.name in names]


def needs_routine(entries: Catalog, dependents: Iterable[TableDef]) -> bool:
    """Returns whether one of these entries is a routine, or may need one directly or indirectly."""
    needed = closure(dependents, entries.dependencies) if entries.has_code else []
    return any(
        entry.kind in ROUTINES or (entry.kind == EntryKind.DOMAIN and _may_use_any_domain(entry)) for entry in needed
    )


def may_reach_routine(entries: Catalog, identifiers: set[str], used: list[TableDef]) -> bool:
    """Returns whether anything but a trigger may lead a statement with these identifiers and entries to a routine."""
    if not entries.has_code:
        return False
    needed = closure([*used, *entries.mentioned(identifiers)], entries.dependencies)
    converts = any(_CONVERTS_TO_ANY_TYPE.search(f"{identifier}(") for identifier in identifiers)
    return converts or any(
        entry.kind in ROUTINES or _may_use_any_domain(entry) or has_index_with_code(entries, entry) for entry in needed
    )


def _may_use_any_domain(entry: TableDef) -> bool:
    return _CONVERTS_TO_ANY_TYPE.search(entry.script) is not None


def has_index_with_code(entries: Catalog, table: TableDef) -> bool:
    """Returns whether the keys or the condition of one of the table's indexes may call a routine."""
    indexes = (
        [entry for entry in entries.dependents(table) if entry.kind == EntryKind.INDEX] if entries.has_code else []
    )
    # The first dependency of an index is its table.
    return needs_routine(entries, [needed for index in indexes for needed in entries.dependencies(index)[1:]])


def is_checked_by_routine(entries: Catalog, table: TableDef) -> bool:
    """Returns whether a CHECK or a domain of the table may call a routine."""
    if not entries.has_code:
        return False
    if _may_use_any_domain(entries.by_name[table.name]):
        return True
    # A routine on which the table depends directly only counts if there is a CHECK that the engine cannot evaluate.
    has_check = any(not check.expression for check in entries.by_name[table.name].checks)
    return needs_routine(
        entries, [needed for needed in entries.dependencies(table) if has_check or needed.kind not in ROUTINES]
    )


def inlined_by(entries: Catalog, caller: TableDef) -> list[TableDef]:
    """Returns what PostgreSQL may look at when it simplifies the expressions of an index, or the generated columns of a
    table. That includes whatever the inlined bodies of their functions name.
    """

    def used_by(entry: TableDef) -> list[TableDef]:
        names = inlined_names(entry)
        return entries.dependencies(entry) + ([*entries.mentioned(names), *entries.implicit.values()] if names else [])

    generated = names_in(" ".join([column.default_sql for column in caller.columns if column.is_generated]))
    called = [used for used in entries.dependencies(caller) if used.kind in ROUTINES]
    used = closure(
        [entry for entry in called if caller.kind == EntryKind.INDEX or entry.short_name in generated], used_by
    )
    # A body may also name the fields of its arguments.
    return used + closure([caller], entries.dependencies) if any(map(inlined_names, used)) else used


def may_write(routine: TableDef, table: TableDef) -> bool:
    """Returns whether a routine's own statements may write the table."""
    names = names_in(routine.script)
    return table.short_name in names and not _WRITING.isdisjoint(names)


def may_sleep(entries: Catalog, sql: str, used: list[TableDef]) -> bool:
    """Returns whether pg_sleep is named by a statement, or by a routine that it or the `used` entries lead to.

    This only guides the scheduling, so it does not follow the writes of a routine to further triggers.
    """
    names = names_in(sql)
    named = [entry for entry in entries.mentioned(names) if entry.kind in ROUTINES]
    reached = closure([*used, *named], lambda entry: [*entries.dependencies(entry), *named_by(entries, entry)])
    return not SLEEPS.isdisjoint(names.union(*[names_in(entry.script) for entry in reached if entry.kind in ROUTINES]))


def may_catch_violations(entries: Catalog, code: str) -> bool:
    """Returns whether the code may have an exception handler for the constraints that its writes violate."""
    names = names_in(code)
    if "exception" not in names or names.isdisjoint(_CATCHING):
        return False
    called = closure(entries.mentioned(names), lambda caller: named_by(entries, caller))
    return any(
        _WRITING & names_in(script) for script in [code, *[entry.script for entry in called if entry.kind in ROUTINES]]
    )


def may_catch_lock_errors(code: str) -> bool:
    """Returns whether the code may have an exception handler for a lock that is not available."""
    names = names_in(code)
    return "exception" in names and not names.isdisjoint(_CATCHING_LOCKS)
