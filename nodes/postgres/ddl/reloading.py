"""Refuses DDL after which an object could not be created again from its script, or would then mean something else.

An object's *script* is its definition as PostgreSQL prints it. PostgreSQL itself keeps parsed trees, so it does not
ensure that it can read this text again. It prints some expressions in a form that it refuses, or reads with other
operators. It also allows changes after which an existing trigger or call could not be created. No embedded database
could load or drop such an object, and no backup of it could be restored. So each doubtful object gets a *trial*: within
the dry run (changes.py), it is created once more from its script, and the copy must use the same operators and
functions.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from graphlib import TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace

from nodes.postgres.catalog.database import SCRATCH_SCHEMA, EmbeddedDatabase
from nodes.postgres.catalog.rewriting import script_with_calls
from nodes.postgres.catalog.scripts import drop_keyword, may_check_domains, with_stubs
from nodes.postgres.loader import suspend_rules_sql
from nodes.sql.ddl.diff import DryRun
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError
from txstore.protocol.quoting import quote, quote_literal

# After ALTER DOMAIN … DROP CONSTRAINT, PostgreSQL fails in a savepoint unless a write has flushed its invalidations.
_EMPTY_WRITE = "DELETE FROM pg_catalog.txstore_loaded WHERE false"


class _Trial(NamedTuple):
    """The statements that create an object once more, and an expression for the id of that copy."""

    script: str
    id_sql: str


class _Bindings(NamedTuple):
    """The ids of the operators and functions that an object uses, apart from built-in ones, as texts of arrays."""

    operators: bytes | None
    functions: bytes | None


def refuse_unloadable(database: EmbeddedDatabase, dry_run: DryRun, callers: list[TableDef]) -> None:
    """Tries each changed object that has expressions, each one that depends on a changed object, and the `callers` of
    the functions that the change overloads (overloads.py).

    Call it within the dry run, once its objects are known to form no cycle. Raises NotSupported.
    """
    objects = {obj.name: obj for obj in dry_run.after.values()}
    ids = {obj.name: id for id, obj in dry_run.after.items()}
    concerned = {obj.name for id, obj in dry_run.after.items() if _is_redefined(dry_run.before.get(id), obj)}
    calling = {entry.name for entry in callers}
    for name in TopologicalSorter({name: obj.dependency_names for name, obj in objects.items()}).static_order():
        obj = objects.get(name)
        if obj is None:
            continue
        if not concerned.isdisjoint(obj.dependency_names):
            concerned.add(name)
        if (name in concerned or name in calling) and (trial := _trial_of(obj, objects)):
            _run_trial(database, ids[name], obj, trial)


@contextmanager
def reading_printed_texts() -> Iterator[None]:
    """Encloses a step that has PostgreSQL read its own printed expressions before the trials begin. It turns an error
    of syntax, of names or of constants, but not a missing privilege, into the refusal that a trial would give.
    """
    try:
        yield
    except BadRequest as error:
        if not error.info.sqlstate.startswith(("22", "3F", "42")) or error.info.sqlstate == "42501":
            raise
        raise _unreadable("an index or a generated column", error) from None


def _unreadable(subject: str, error: StoreError, example: str = "") -> NotSupported:
    message = f"a change after which PostgreSQL cannot read its own text of {subject} ({error})"
    return NotSupported(f"{message}: write that differently{example}")


def _is_redefined(before: PgObject | None, after: PgObject) -> bool:
    """Returns whether an object is new or has changed. Privileges do not count, so that nobody's object can hold off a
    REVOKE.
    """
    return before is None or replace(before, privileges=after.privileges) != after


def _trial_of(obj: PgObject, objects: dict[str, PgObject]) -> _Trial | None:
    """Returns the trial for an object, or None if it has no expressions."""
    name = quote_literal(obj.sql_name)
    if obj.kind == EntryKind.TABLE:
        return _trial_of_table(obj)
    if obj.kind == EntryKind.VIEW:
        return _Trial(obj.script.replace("CREATE", "CREATE OR REPLACE", 1), f"{name}::regclass")
    if obj.kind == EntryKind.INDEX and (obj.tree or obj.condition_tree):
        table = objects[obj.dependency_names[0]]
        script = f"CREATE INDEX ON {table.sql_name} {obj.using}"
        return _Trial(with_stubs(script), "(SELECT max(indexrelid) FROM pg_index)")
    if obj.kind == EntryKind.TRIGGER:
        return _Trial(f"DROP TRIGGER {obj.sql_name}; {obj.script}", "(SELECT max(oid) FROM pg_trigger)")
    if obj.kind == EntryKind.STATISTICS:
        return _trial_of_statistics(obj, objects)
    if obj.kind == EntryKind.DOMAIN:
        return _Trial(f"DROP DOMAIN {obj.sql_name} CASCADE; {obj.script}", f"{name}::regtype")
    if obj.kind in ROUTINES:
        return _Trial(f"DROP {drop_keyword(obj.kind)} {obj.sql_name} CASCADE; {obj.script}", f"{name}::regprocedure")
    return None


def _trial_of_statistics(statistics: PgObject, objects: dict[str, PgObject]) -> _Trial:
    """Returns the trial for a statistics object, which also plans a query of its table.

    The planner computes the constant parts of its expressions. If one fails, such as 1 / 0, so would each query of the
    table, but only in those workers that happen to have loaded the object.
    """
    needed = [objects[name] for name in statistics.dependency_names if name in objects]
    tables = ", ".join([obj.sql_name for obj in needed if obj.kind == EntryKind.TABLE])
    planning = f"DECLARE trial CURSOR FOR SELECT FROM {tables} WHERE false; CLOSE trial"
    script = f"DROP STATISTICS {statistics.sql_name}; {statistics.script}; {planning}"
    return _Trial(script, f"txstore_statistics_id({quote_literal(statistics.sql_name)})")


def _trial_of_table(table: PgObject) -> _Trial | None:
    """Returns the trial for a table or a materialized view, or None if it has no expressions. The copy is in a scratch
    schema, so that it can have the table's name, which its expressions may use.
    """
    name = f"{SCRATCH_SCHEMA}.{quote(table.short_name)}"
    checks = [check.sql for check in table.checks if check.tree]
    if table.query:
        script = f"CREATE VIEW {name} AS {table.query}"
    elif checks or any(column.tree for column in table.columns):
        columns = [column.sql if column.tree else f"{quote(column.name)} {column.declared}" for column in table.columns]
        script = f"CREATE TABLE {name} ({', '.join(columns + checks)})"
        script = with_stubs(script) if any(column.is_generated for column in table.columns) else script
    else:
        return None
    return _Trial(f"CREATE SCHEMA {SCRATCH_SCHEMA}; {script}", f"{quote_literal(name)}::regclass")


def _run_trial(database: EmbeddedDatabase, id: str, obj: PgObject, trial: _Trial) -> None:
    """Runs and undoes a trial. Raises NotSupported if it fails, or if the copy means something else."""
    subject = f'the {obj.kind} "{obj.short_name}"'
    database.vacuum.count_dead_entries(1)
    try:
        original, copy = _bindings(database, id, trial)
    except (BadRequest, ConstraintViolation) as error:
        example = ", for example CYCLE without TO and DEFAULT" if " CYCLE " in trial.script else ""
        raise _unreadable(subject, error, example) from None
    if original.operators != copy.operators:
        raise NotSupported(
            f"a change after which the meaning of {subject} depends on the search path: use = instead of"
            " IS DISTINCT FROM, NULLIF, CASE … WHEN or USING, or create the extension in the schema public"
        )
    if original.functions != copy.functions:
        raise NotSupported(f"an overload that would take over a call in {subject}: choose another name")
    database.connection.run("ROLLBACK TO trial; RELEASE trial")


def _bindings(database: EmbeddedDatabase, id: str, trial: _Trial) -> list[_Bindings]:
    """Creates the copy under the conditions of loading, and returns what the object `id` uses, and what the copy does.
    It leaves the savepoint `trial` open.
    """
    statements = [
        "SET LOCAL check_function_bodies = off",
        f"SELECT * FROM txstore_bindings({id})",
        suspend_rules_sql([]) if may_check_domains(trial.script) else "",
        script_with_calls(trial.script),
        f"SELECT * FROM txstore_bindings({trial.id_sql})",
    ]
    script = "; ".join(statements)
    try:
        # These are the results of the two SELECTs.
        original, copy = database.connection.run(f"{_EMPTY_WRITE}; SAVEPOINT trial; {script}")
    except BadRequest as error:
        if error.info.sqlstate != "42501":
            raise
        # Loading has all privileges. They are rarely missing here, and granting them changes many rows.
        original, copy = database.connection.run(f"ROLLBACK TO trial; CALL txstore_reset_privileges(); {script}")
    return [_Bindings(result.get_value(0, 0), result.get_value(0, 1)) for result in (original, copy)]
