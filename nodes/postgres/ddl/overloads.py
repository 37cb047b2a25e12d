"""Keeps a new function from taking over the calls in stored definitions.

PostgreSQL binds a call to its function's id for ever. The store keeps the printed text, and looks the name up whenever
it loads the definition or computes the key of an index. A function that fits better would win there, and so would a
type of that name, which turns the call into a cast. Both are *candidates* for the call.

*Invariant*: each stored text was printed, and its meaning was tried (reloading.py), beside all candidates for its
calls. So it means the same with any of them loaded. Three things ensure that:

- A dry run loads the candidates for the calls that it describes. PostgreSQL then prints a call with its schema where
  necessary.
- A change that adds a candidate also describes the definitions with such calls, and stores their new texts.
- Locks on the called names order two such changes (`_word_locks` in nodes/sql/ddl/planner.py).
"""

from __future__ import annotations

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.diff import DryRun
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.routines import Call, calls_in
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from txstore.errors import NotSupported
from txstore.protocol.lexer import name, tokenize
from txstore.protocol.quoting import escape_name

_TYPES = (EntryKind.TYPE, EntryKind.DOMAIN)


def _calls_to(obj: TableDef | PgObject) -> set[Call]:
    """Returns the calls that could mean this object. The type of an array has an underscore before its name."""
    names = [obj.short_name] if obj.kind in (*ROUTINES, *_TYPES) else []
    if obj.kind in (*_TYPES, EntryKind.TABLE, EntryKind.VIEW):
        names.append(f"_{obj.short_name}")
    words = [token.text for token in tokenize(obj.sql_name)]
    schema = name(words[0]) if words[1:2] == ["."] else "public"
    return {Call(schema, short_name) for short_name in names}


def candidates(entries: Catalog, definitions: list[TableDef]) -> list[TableDef]:
    """Returns the entries that the calls in these definitions could mean."""
    if not entries.has_code:
        return []
    calls = {call for entry in definitions for call in calls_in(entry.script)}
    names = {short_name for call in calls for short_name in (call.name, call.name.removeprefix("_"))}
    same_named = [entry for short_name in sorted(names) for entry in entries.with_short_name(short_name)]
    return [entry for entry in same_named if _calls_to(entry) & calls]


def callers(entries: Catalog, dry_run: DryRun) -> list[TableDef]:
    """Returns the entries with a call that gets a new or changed candidate.

    Raises NotSupported if one is an index that is being built, whose text no other change can replace.
    """
    calling: dict[str, TableDef] = {}
    for call in sorted(_contested_calls(entries, dry_run)):
        # Searching for these words spares parsing most scripts.
        words = [escape_name(word) for word in call if word != "public"]
        for entry in entries.by_name.values():
            if all(word in entry.script for word in words) and call in calls_in(entry.script):
                if entry.job_id:
                    raise NotSupported(f"changing {call.name} while an index that calls it is being built: try later")
                calling[entry.name] = entry
    return list(calling.values())


def _contested_calls(entries: Catalog, dry_run: DryRun) -> set[Call]:
    """Returns the calls that could mean a new or changed object, and may have meant another function so far."""
    contested = set[Call]()
    for id, obj in dry_run.after.items():
        old = dry_run.before.get(id)
        if old is not None and (old.name, old.script) == (obj.name, obj.script):
            continue
        for call in _calls_to(obj):
            if obj.overloads or any(entry.kind in ROUTINES for entry in entries.with_short_name(call.name)):
                contested.add(call)
        for member in obj.members:  # of an extension
            contested.update(*map(_calls_to, entries.with_short_name(member)))
    return contested


def refuse_foreign_callers(database: EmbeddedDatabase, dry_run: DryRun, calling: list[TableDef]) -> None:
    """Raises NotSupported if the change would give a new text to a caller of another role, and so lock it until the
    transaction ends. Raises BadRequest if a caller is broken, and so cannot get one.
    """
    database.refuse_broken(calling)
    names = {entry.name for entry in calling}
    for id, old in dry_run.before.items():
        if old.name in names and dry_run.after.get(id, old) != old:
            owned = dry_run.before[str(old.tables[0])] if old.tables else old
            if not database.roles.is_member(database.context.role_id, owned.privileges.owner):
                subject = f'the {old.kind} "{old.short_name}" of another role'
                raise NotSupported(f"an overload that would take over a call in {subject}: choose another name")
