"""Refuses DDL after which an object could not be created again from its script.

PostgreSQL never needs that. It prints a few views in a form that it does not read, and takes an overload that makes a
stored call ambiguous. No embedded database could load or drop such an object, and no backup of it could be restored.
"""

from __future__ import annotations

from contextlib import suppress
from graphlib import TopologicalSorter

from nodes.postgres.database import EmbeddedDatabase
from nodes.postgres.rewriting import script_with_calls
from nodes.sql.ddl.diff import DryRun
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.schema import INDEX, ROUTINES, TABLE, TRIGGER, VIEW, quote
from txstore.errors import BadRequest, ConstraintViolation, NotSupported


def refuse_unloadable(database: EmbeddedDatabase, dry_run: DryRun) -> None:
    """Call it within the dry run, once its objects are known to form no cycle. Raises NotSupported."""
    objects = {each.name: each for each in dry_run.after.values()}
    changed = {each.name for id, each in dry_run.after.items() if each != dry_run.before.get(id)}
    concerned = set(changed)
    for name in TopologicalSorter({name: each.dependency_names for name, each in objects.items()}).static_order():
        each = objects.get(name)
        if each is None or concerned.isdisjoint([name, *each.dependency_names]):
            continue
        concerned.add(name)
        needed = [objects.get(it) or database.entries.table(it) for it in each.dependency_names]
        has_calls = each.kind == "aggregate" or any(it and it.kind in ROUTINES for it in needed)
        if name in changed if each.kind in (VIEW, TRIGGER) or each.query else has_calls:
            _try_to_create(database, each, script_with_calls(_trial_sql(each, objects)))


def _trial_sql(each: PgObject, objects: dict[str, PgObject]) -> str:
    if each.kind == VIEW:
        return each.script.replace("CREATE", "CREATE OR REPLACE", 1)
    if each.kind == INDEX:
        return f"CREATE INDEX ON {objects[each.dependency_names[0]].sql_name} {each.using}"
    if each.kind != TABLE:
        return f"DROP {'ROUTINE' if each.kind in ROUTINES else each.kind} {each.sql_name} CASCADE; {each.script}"
    name = f"txstore_trial.{quote(each.short_name)}"
    if each.query:
        return f"CREATE SCHEMA txstore_trial; CREATE VIEW {name} AS {each.query}"
    columns = [it.sql if it.tree else f"{quote(it.name)} {it.declared}" for it in each.columns]
    parts = ", ".join(columns + [it.sql for it in each.checks if it.tree])
    return f"CREATE SCHEMA txstore_trial; CREATE TABLE {name} ({parts})"


def _try_to_create(database: EmbeddedDatabase, each: PgObject, script: str) -> None:
    subject = f'the {each.kind} "{each.short_name}"'
    try:
        with suppress(ConstraintViolation):  # loading does not validate a constant by its domain
            database.connection.run(f"SAVEPOINT trial; SET LOCAL check_function_bodies = off; {script}")
    except BadRequest as error:
        if error.info.sqlstate != "42501":  # loading has all privileges
            message = f"a change after which PostgreSQL cannot read its own text of {subject} ({error})"
            example = ", for example CYCLE without TO and DEFAULT" if " CYCLE " in script else ""
            raise NotSupported(f"{message}: write that differently{example}") from None
    database.connection.run("ROLLBACK TO trial")
