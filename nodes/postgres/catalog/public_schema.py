"""Lets clients drop the schema public, create it again, and comment on it.

An embedded database always has that schema, because the store's own tables are in it, and survive its drop. The
script of its entry says what clients must see instead: it is a COMMENT, or `PUBLIC_DROPPED`. In the latter case, the
transactions for clients' statements begin by dropping the schema, which their rollback undoes.

A *dry run* tries DDL in the embedded database, and describes the objects before and after it (ddl/changes.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

import msgspec
from msgspec.structs import replace

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.diff import DryRun
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.privileges import PUBLIC_DROPPED
from nodes.sql.schema import SHARED_KINDS, EntryKind, TableDef
from nodes.sql.text import identifiers_in
from txstore.errors import BadRequest
from txstore.protocol.lexer import scan
from txstore.protocol.roles import Privileges

_STATE = """SELECT pg_catalog.quote_nullable(pg_catalog.obj_description(oid, 'pg_namespace')),
    pg_catalog.txstore_privileges(oid, 'schema') FROM pg_namespace WHERE nspname = 'public'"""


def action_of(sql: str) -> str:
    """Returns "create", "drop" or "comment" if the statement may do that to the schema public, or else ""."""
    match [token.text for token in islice(scan(sql), 3)]:
        case ["create" | "drop" as action, "schema", _] | ["comment" as action, "on", "schema"]:
            return action if "public" in identifiers_in(sql) else ""
    return ""


def unnamed_objects(statements: Sequence[str], entries: Catalog) -> set[str]:
    """Returns identifiers for what a DROP of the schema may take along, so that these entries get loaded. Dependencies
    do not show them, because no entry depends on the schema public.

    The result has their kinds besides their short names, because `load_affected` (ddl/changes.py) follows an extension
    or a collation only if the DDL has that keyword.
    """
    candidates = entries.by_name.values() if action_of(statements[0]) == "drop" else ()
    affected = [
        entry for entry in candidates if entry.kind not in (EntryKind.SCHEMA, *SHARED_KINDS) and not entry.job_id
    ]
    affected = [entry for entry in affected if not _is_reserved([entry.name, *entry.depends_on[:1]], entry.kind)]
    return {word for entry in affected for word in (entry.short_name, entry.kind)}


def _is_reserved(names: Sequence[str], kind: EntryKind) -> bool:
    """Returns whether an object is one of the store's own tables, or an index of one. `names` has its own name, and
    then its table's.
    """
    return any(name.startswith(RESERVED_PREFIX) for name in (names if kind == EntryKind.INDEX else names[:1]))


def hiding_sql(database: EmbeddedDatabase) -> str:
    """Returns the statement that drops the schema public if clients must not see it, or else ""."""
    return f"{PUBLIC_DROPPED} CASCADE" if database.public_schema.script == PUBLIC_DROPPED else ""


def prelude_sql(database: EmbeddedDatabase, statements: Sequence[str], affected: set[str]) -> str:
    """Returns what comes before the dry run of DDL, which may change the entries with the `affected` names.

    That hides the schema if it is gone. Before a DROP of the schema, it removes the store's own tables from it.
    """
    if hiding := hiding_sql(database):
        return "" if any(RESERVED_PREFIX in sql for sql in statements) else hiding
    loaded = map(database.entry_of, database.objects.by_id()) if action_of(statements[0]) == "drop" else ()
    own_tables = [
        entry for entry in loaded if entry and entry.kind == EntryKind.TABLE and entry.name.startswith(RESERVED_PREFIX)
    ]
    return "; ".join([f"DROP TABLE {entry.sql_name} CASCADE" for entry in own_tables if entry.name not in affected])


def changed_entry(database: EmbeddedDatabase, dry_run: DryRun) -> list[TableDef]:
    """Returns the new entry for the schema public after a dry run, or [] if it has not changed. It removes the schema
    and the store's own tables from the dry run's objects.

    Raises BadRequest if the DDL has put an object into the schema although that is dropped.
    """
    old = database.public_schema
    if not action_of(dry_run.statements[0]):
        if old.script == PUBLIC_DROPPED:
            _refuse_objects_in_it(dry_run)
        return []
    for objects in (dry_run.before, dry_run.after):
        for id, obj in list(objects.items()):
            if obj.name == old.name or _is_reserved([obj.name, *obj.dependency_names[:1]], obj.kind):
                del objects[id]
    # The query has a row only if the schema still exists.
    new = replace(old, script=PUBLIC_DROPPED)
    for comment, text in database.connection.rows(_STATE):
        privileges = database.roles.effective(msgspec.json.decode(text, type=Privileges))
        new = replace(old, script=f"COMMENT ON SCHEMA public IS {comment}", privileges=privileges)
    return [new] if new != old or dry_run.is_restore else []  # a restore then gives the entry its privileges


def _refuse_objects_in_it(dry_run: DryRun) -> None:
    """Raises BadRequest if a user's object is in the dropped schema. PostgreSQL may have allowed that, because the dry
    run keeps the schema for a statement that looks like one for the store's own tables.
    """
    for obj in dry_run.after.values():
        # The name of a schema's entry ends with a dot, and only objects outside of public depend on one.
        has_schema = (
            obj.kind == EntryKind.SCHEMA or obj.tables or any(name.endswith(".") for name in obj.dependency_names)
        )
        if not has_schema and RESERVED_PREFIX in "".join(dry_run.statements) and not _is_reserved([obj.name], obj.kind):
            raise BadRequest('schema "public" does not exist', sqlstate="3F000")
