"""Handles the *broken* entries, whose scripts PostgreSQL does not accept. Version 0.4.0 could store such scripts.

The embedded database lacks these entries, and those that depend on them. So a statement that needs one gets an error
that names it, and DROP works on the catalog alone. Nothing else may change what such an entry depends on.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from nodes.graphs import closure
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql.catalog import Catalog, name_in_catalog
from nodes.sql.ddl.diff import DryRun
from nodes.sql.ddl.planner import DdlPlan, DdlRequest, planned_change, surviving_tables
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from txstore.errors import BadRequest
from txstore.protocol.lexer import name, tokenize

_PARTS = (EntryKind.INDEX, EntryKind.TRIGGER, EntryKind.FOREIGN_KEY)  # these belong to their first dependency, a table
_UNDEFINED = ("42P01", "42704", "42883")  # a table, a type or a function does not exist
# These match the tokens of a statement, with a space after each.
_WORD = r'(?:(?:"[^"]*")+|[\w$]+) '
_NAME = rf"{_WORD}(?:\. {_WORD})?"
_END = "(?:cascade |restrict )?(?:; )*"
_DROP = re.compile(
    rf"drop (?P<kind>materialized view|\w+) (?:concurrently )?(?:if exists )?(?P<name>{_NAME})"
    rf"(?P<arguments>\( [^()]*\) )?(?:on (?P<table>{_NAME}))?{_END}"
)
_DROP_CONSTRAINT = re.compile(
    rf"alter table (?:if exists )?(?:only )?(?P<table>{_NAME})drop (?P<kind>constraint) (?:if exists )?"
    rf"(?P<name>{_WORD})(?P<arguments>){_END}"
)
_KINDS = {
    "materialized view": (EntryKind.TABLE,),
    "constraint": (EntryKind.INDEX, EntryKind.FOREIGN_KEY),
    "routine": ROUTINES,
}


@contextmanager
def naming_broken(database: EmbeddedDatabase, identifiers: set[str]) -> Iterator[None]:
    """Encloses the analysis of a text, after its entries are loaded. If the text needs a broken entry, the error names
    that entry, instead of saying that it does not exist.

    An identifier that matches a broken entry may as well mean a column. So the text is normally refused only after
    PostgreSQL has reported a missing object. It is refused in advance if PostgreSQL might not report one: it could take
    another routine or another object of that name, or IF EXISTS could hide the error.
    """
    mentioned = database.entries.mentioned(identifiers) if database.broken else []
    broken = [entry for entry in mentioned if entry.name in database.broken]
    for entry in broken:
        is_ambiguous = sum(other.short_name == entry.short_name for other in mentioned) > 1
        if entry.kind in ROUTINES or is_ambiguous or {"if", "exists"} <= identifiers:
            database.refuse_broken([entry])
    try:
        yield
    except BadRequest as error:
        if error.info.sqlstate in _UNDEFINED:
            database.refuse_broken(broken)
        raise


def plan_drop(database: EmbeddedDatabase, request: DdlRequest) -> DdlPlan | None:
    """Plans the DROP of a broken entry without PostgreSQL. Returns None unless the request only drops one such entry.

    Raises BadRequest if the role owns neither the entry nor its schema, or if the statement needs CASCADE.
    """
    entries = database.entries
    target = _target(entries, request.statements[0]) if database.broken and len(request.statements) == 1 else None
    if target is None or target.name not in database.broken:
        return None
    owned = entries.by_name[target.depends_on[0]] if target.kind in _PARTS else target
    schemas = [entry for entry in entries.dependencies(owned) if entry.kind == EntryKind.SCHEMA]
    owners = [database.roles.effective(entry.privileges).owner for entry in (owned, *schemas)]
    if not any(database.roles.is_member(request.context.role_id, owner) for owner in owners):
        raise BadRequest(f"must be owner of {owned.kind} {owned.short_name}", sqlstate="42501")
    sequences = [entry for entry in entries.dependencies(target) if _is_own_sequence(entries, entry, target)]
    dropped = [target, *sequences, *_dependents(entries, [target], request.statements)]
    planned = planned_change(request, entries, surviving_tables(entries, dropped), dropped)
    return DdlPlan(planned, [entry.name for entry in dropped])


def dropped_along(database: EmbeddedDatabase, dry_run: DryRun, drops_public: bool) -> list[TableDef]:
    """Returns the broken entries that go together with those that the dry run of DDL has dropped.

    Raises BadRequest if that needs CASCADE, or if the DDL has changed something that a broken entry depends on.
    """
    entries = database.entries
    if not database.broken:
        return []
    gone = []
    for id, before in dry_run.before.items():
        after = dry_run.after.get(id)
        if (entry := entries.table(before.name)) is None:
            continue
        if after is None:
            gone.append(entry)
        elif (after.name, after.columns, after.filenode) != (before.name, before.columns, before.filenode):
            database.refuse_broken(entries.dependents(entry))
    broken = [entries.by_name[name] for name in database.broken]
    in_public = [entry for entry in broken if drops_public and _is_in_public(entries, entry)]
    dependents = _dependents(entries, gone + in_public, list(dry_run.statements), only=set(database.broken))
    return in_public + dependents


def _is_in_public(entries: Catalog, entry: TableDef) -> bool:
    return entry.kind not in _PARTS and all(needed.kind != EntryKind.SCHEMA for needed in entries.dependencies(entry))


def _is_own_sequence(entries: Catalog, entry: TableDef, table: TableDef) -> bool:
    """Returns whether the entry is a sequence that the table owns and nothing else uses, so that it goes with the
    table.
    """
    is_owned = entry.kind == EntryKind.SEQUENCE and f"; ALTER SEQUENCE {entry.sql_name} OWNED BY " in table.script
    return is_owned and entries.dependents(entry) == [table]


def _dependents(
    entries: Catalog, dropped: list[TableDef], statements: list[str], only: set[str] | None = None
) -> list[TableDef]:
    """Returns the entries that depend on the `dropped` ones at any depth, following `only` these names if they are
    given. Raises BadRequest if one of them needs CASCADE, and the statements lack it.
    """
    everything = closure(
        dropped,
        lambda entry: [dependent for dependent in entries.dependents(entry) if not only or dependent.name in only],
    )
    dependents = everything[len(dropped) :]
    names = {entry.name for entry in everything}
    cascades = all(_spaced(sql).rstrip("; ").endswith(" cascade") for sql in statements)
    for entry in [] if cascades else dependents:
        # A part or a sequence goes without CASCADE if its table, which is its first dependency, goes too.
        if entry.kind not in (*_PARTS, EntryKind.SEQUENCE) or entry.depends_on[0] not in names:
            message = f"cannot drop this, because the {entry.kind} {entry.sql_name} depends on it: use CASCADE"
            raise BadRequest(message, sqlstate="2BP01")
    return dependents


def _spaced(sql: str) -> str:
    """Returns the tokens of a text with a space after each, as the patterns expect them."""
    return "".join([f"{token.text} " for token in tokenize(sql)])


def _target(entries: Catalog, sql: str) -> TableDef | None:
    """Returns the one entry that a DROP or a DROP CONSTRAINT names, or None."""
    match = _DROP.fullmatch(_spaced(sql)) or _DROP_CONSTRAINT.fullmatch(_spaced(sql))
    if match is None:
        return None
    if match["table"]:
        tables = _look_up(entries, match["table"])
        parts = [part for table in tables for part in entries.dependents(table) if part.depends_on[0] == table.name]
        candidates = [part for part in parts if part.short_name == name(match["name"].rstrip())]
    else:
        candidates = _look_up(entries, match["name"])
    candidates = [entry for entry in candidates if entry.kind in _KINDS.get(match["kind"], (match["kind"],))]
    if match["arguments"]:
        candidates = [entry for entry in candidates if _spaced(entry.sql_name).endswith(match["arguments"])]
    return candidates[0] if len(candidates) == 1 else None


def _look_up(entries: Catalog, written: str) -> list[TableDef]:
    """Returns the entries of this name in the first schema that has any."""
    *schemas, short_name = [name(token.text) for token in tokenize(written) if token.text != "."]
    candidates = entries.mentioned({*schemas, short_name})
    for schema in schemas or entries.search_path:
        full_name = name_in_catalog(EntryKind.TABLE, schema, short_name)
        # A routine's name goes on with its arguments in parentheses.
        if matching := [entry for entry in candidates if f"{entry.local_name}(".startswith(f"{full_name}(")]:
            return matching
    return []
