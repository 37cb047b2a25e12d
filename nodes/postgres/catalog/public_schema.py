"""Lets clients drop the schema public, create it again, and comment on it.

An embedded database always has that schema, because the store's own tables are in it, and survive its drop. The
script of its entry says what clients must see instead, and their transactions begin by dropping it if it is gone.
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
from nodes.sql.schema import SCHEMA, SHARED_KINDS, TABLE, TableDef
from nodes.sql.text import identifiers_in
from txstore.errors import BadRequest
from txstore.protocol.lexer import scan
from txstore.protocol.roles import Privileges

_STATE = """SELECT pg_catalog.quote_nullable(pg_catalog.obj_description(oid, 'pg_namespace')),
    pg_catalog.txstore_privileges(oid, 'schema') FROM pg_namespace WHERE nspname = 'public'"""


def action_of(sql: str) -> str:
    """Returns "create", "drop" or "comment" if the statement may do that to the schema public, or else ""."""
    match [each.text for each in islice(scan(sql), 3)]:
        case ["create" | "drop" as action, "schema", _] | ["comment" as action, "on", "schema"]:
            return action if "public" in identifiers_in(sql) else ""
    return ""


def unnamed_objects(statements: Sequence[str], entries: Catalog) -> set[str]:
    """Returns the short names and kinds of what a drop may take along. No entry depends on the schema public."""
    found = entries.by_name.values() if action_of(statements[0]) == "drop" else ()
    own = [each for each in found if each.kind not in (SCHEMA, *SHARED_KINDS) and not each.job_id]
    own = [each for each in own if not _is_reserved([each.name, *each.depends_on[:1]], each.kind)]
    return {word for each in own for word in (each.short_name, each.kind)}


def _is_reserved(names: Sequence[str], kind: str) -> bool:
    return any(each.startswith(RESERVED_PREFIX) for each in (names if kind == "index" else names[:1]))


def hiding_sql(database: EmbeddedDatabase) -> str:
    return f"{PUBLIC_DROPPED} CASCADE" if database.public_schema.script == PUBLIC_DROPPED else ""


def prelude_sql(database: EmbeddedDatabase, statements: Sequence[str], affected: set[str]) -> str:
    """Returns what comes before the dry run of DDL, which may change the entries with the `affected` names."""
    if hiding := hiding_sql(database):
        return "" if any(RESERVED_PREFIX in sql for sql in statements) else hiding
    loaded = map(database.entry_of, database.objects()) if action_of(statements[0]) == "drop" else ()
    own = [each for each in loaded if each and each.kind == TABLE and each.name.startswith(RESERVED_PREFIX)]
    return "; ".join([f"DROP TABLE {each.sql_name} CASCADE" for each in own if each.name not in affected])


def changed_entry(database: EmbeddedDatabase, dry_run: DryRun) -> list[TableDef]:
    """Returns the new entry after the dry run, from which it takes the schema. Raises BadRequest."""
    old = database.public_schema
    if not action_of(dry_run.statements[0]):
        if old.script == PUBLIC_DROPPED:
            _refuse_objects_in_it(dry_run)
        return []
    for objects in (dry_run.before, dry_run.after):
        for id, each in list(objects.items()):
            if each.name == old.name or _is_reserved([each.name, *each.dependency_names[:1]], each.kind):
                del objects[id]
    new = replace(old, script=PUBLIC_DROPPED)
    for comment, text in database.connection.rows(_STATE):
        privileges = database.roles.effective(msgspec.json.decode(text, type=Privileges))
        new = replace(old, script=f"COMMENT ON SCHEMA public IS {comment}", privileges=privileges)
    return [new] if new != old or dry_run.is_restore else []  # a restore then gives the entry its privileges


def _refuse_objects_in_it(dry_run: DryRun) -> None:
    """The dry run has kept the schema for a statement that looked like one for the store's own tables."""
    for each in dry_run.after.values():
        has_schema = each.kind == SCHEMA or each.tables or any(name.endswith(".") for name in each.dependency_names)
        if not has_schema and RESERVED_PREFIX in "".join(dry_run.statements) and not _is_reserved([each.name], ""):
            raise BadRequest('schema "public" does not exist', sqlstate="3F000")
