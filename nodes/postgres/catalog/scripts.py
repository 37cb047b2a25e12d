"""Writes the SQL that loads an entry of the catalog into an embedded database.

An entry's own script is what a dump would have. A database needs more: the object ids of oids.py, routines with
bounded memory, and foreign keys that act in a fixed order. This module does no I/O, and database.py runs the SQL.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.graphs import closure
from nodes.postgres.catalog.bodies import adapted_function, with_bounded_memory
from nodes.postgres.catalog.oids import table_oid, type_id
from nodes.postgres.catalog.rewriting import script_with_calls, script_with_keywords
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.introspection import refresh_sql
from nodes.sql.schema import ROUTINES, EntryKind, ForeignKeyDef, TableDef
from nodes.sql.text import identifiers_in
from txstore.protocol import temporary
from txstore.protocol.quoting import quote_literal

MATERIALIZED = "materialized view"  # the kind by which it is dropped
PAUSE_CODE_SQL = "CALL txstore_pause_code(true)"  # see setup/45-keys.sql
UNSTUB_SQL = "CALL txstore_unstub_functions()"


class EntryScripts:
    """Adapts scripts to one database, which may be the one for tools, or the one of execution/table_cache.py."""

    def __init__(self, is_for_tools: bool, is_cache: bool) -> None:
        self._is_for_tools = is_for_tools
        self._is_cache = is_cache
        # Entries of these kinds are *renumbered*: their type gets the object id `type_id`, which is the same on all
        # nodes. Dropping one costs a new connection (`EmbeddedDatabase.sync`).
        self.renumbered = (
            [EntryKind.TYPE, EntryKind.DOMAIN, EntryKind.TABLE, EntryKind.VIEW, MATERIALIZED]
            if is_for_tools
            else [EntryKind.TYPE, EntryKind.DOMAIN]
        )

    def adapted(self, script: str) -> str:
        """Returns a script with keywords such as CURRENT_DATE in the form that this database needs (rewriting.py)."""
        return script_with_keywords(script) if self._is_for_tools else script_with_calls(script)

    def creating(self, entries: Catalog, entry: TableDef) -> str:
        """Returns the statements that create an entry in this database."""
        # No code runs in the table cache, so it has no triggers, and its routines are disabled.
        if entry.kind == EntryKind.TRIGGER and self._is_cache:
            return ""
        if entry.kind in ROUTINES:
            script = with_bounded_memory(entry.script if self._is_for_tools else adapted_function(entry.script))
            if self._is_cache:
                script += f"; CALL txstore_disable_routine({quote_literal(entry.sql_name)})"
            return f"SET LOCAL check_function_bodies = off; {script}"
        if isinstance(entry.detail, ForeignKeyDef):
            return entry.script + _disabled_sides_sql(entries, entry, entry.detail)
        if entry.kind == EntryKind.EXTENSION:
            return f"CALL txstore_load_extension({literal_list([entry.short_name, entry.script])})"
        if entry.kind == EntryKind.SCHEMA and temporary.schema_of(entry.name):
            return f"CALL txstore_create_temp_schema('{entry.short_name}')"
        if entry.kind == EntryKind.SCHEMA and self._is_for_tools:
            return f"{entry.script}; CALL txstore_renumber_schema({quote_literal(entry.sql_name)}, {table_oid(entry)})"
        if refresh := refresh_sql(entry):  # refreshing a materialized view would run its query
            populate = f"; CALL txstore_populate({quote_literal(entry.sql_name)})"
            entry = replace(entry, script=entry.script.removesuffix(refresh) + populate)
        if entry.kind == EntryKind.TABLE and not self._is_cache:
            renumber = f"CALL txstore_renumber_table({quote_literal(entry.sql_name)}, {table_oid(entry)})"
            entry = replace(entry, script=f"{entry.script}; {renumber}")
        if entry.kind not in self.renumbered:
            return entry.script
        procedure = "txstore_renumber_row" if entry.kind in (EntryKind.TABLE, EntryKind.VIEW) else "txstore_renumber"
        return f"{entry.script}; CALL {procedure}({quote_literal(entry.sql_name)}, {type_id(entry)})"


def order_sql(entries: Catalog, key: TableDef) -> str:
    """Returns the statement that makes a foreign key act in the order of its entry's id, and not in the order of
    loading.
    """
    table = entries.by_name[key.depends_on[0]]
    return f"CALL txstore_order_actions({literal_list([table.sql_name, key.short_name])}, {key.id})"


def _disabled_sides_sql(entries: Catalog, key: TableDef, detail: ForeignKeyDef) -> str:
    """Returns the statements that follow a foreign key's script if DISABLE TRIGGER ALL has disabled its sides."""
    if not detail.is_child_disabled and not detail.is_parent_disabled:
        return ""
    names = literal_list([entries.by_name[key.depends_on[0]].sql_name, key.short_name])
    return (
        f"; CALL txstore_switch_key({names}, true, {detail.is_child_disabled})"
        f"; CALL txstore_switch_key({names}, false, {detail.is_parent_disabled})"
    )


def without_domain_checks(entries: Catalog, entry: TableDef, script: str) -> str:
    """Returns the entry's script, with the constraints of domains suspended around it if necessary. A domain would
    validate the constant arrays and records in the script again, and might refuse them by now.
    """
    if not may_check_domains(script) or all(
        needed.kind != EntryKind.DOMAIN for needed in closure([entry], entries.dependencies)
    ):
        return script
    return with_suspended_domains(script)


def with_suspended_domains(script: str) -> str:
    return f"CALL txstore_suspend(txstore_rules('{{}}', '{{}}')); {script}; CALL txstore_resume_constraints()"


def with_paused_code(scripts: list[str]) -> list[str]:
    """Encloses scripts so that the planner runs no code of users, even if an earlier one of them has created it."""
    return [*[f"{PAUSE_CODE_SQL}; {script}" for script in scripts], "CALL txstore_pause_code(false)"]


def with_stubs(script: str) -> str:
    """Encloses a script that creates an index, a table or a foreign key again, so that no body of a function matters.

    PostgreSQL accepts a key or a generated column only if its functions are immutable and can be inlined. But it lets
    them change afterwards, and the definition must still load then.
    """
    return f"{stub_sql(script)}; {script}; {UNSTUB_SQL}"


def stub_sql(script: str) -> str:
    """Returns the statement that comes before the script in `with_stubs`."""
    return f"CALL txstore_stub_functions(ARRAY[{literal_list(sorted(identifiers_in(script)))}]::name[])"


def needs_stubs(entries: Catalog, entry: TableDef) -> bool:
    """Returns whether loading the entry may inline a user's function. A foreign key plans a query of its tables."""
    if entry.kind == EntryKind.FOREIGN_KEY and entries.has_code:
        return any(index.calls_routine for table in entries.dependencies(entry) for index in entries.dependents(table))
    has_generated_column = any(column.is_generated for column in entry.columns)
    return entry.calls_routine and (entry.kind == EntryKind.INDEX or has_generated_column)


def drop_keyword(kind: str) -> str:
    """Returns the word with which DROP names this kind of entry.

    DROP AGGREGATE wants other arguments than `sql_name` has, so an aggregate is dropped as a ROUTINE. Other routines
    are not, because DROP ROUTINE would also match OUT parameters.
    """
    return "ROUTINE" if kind == EntryKind.AGGREGATE else kind


def may_check_domains(script: str) -> bool:
    """Returns whether a definition, as PostgreSQL prints it, may have a constant array or record, such as
    `'{1,2}'::d[]`. Reading such a constant runs the constraints of the domains in it.
    """
    return "}'::" in script or ")'::" in script


def literal_list(names: list[str]) -> str:
    """Returns the names as string constants, with commas between them."""
    return ", ".join(map(quote_literal, names))
