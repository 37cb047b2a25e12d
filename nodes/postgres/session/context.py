"""Applies a statement's context and its time settings in the embedded PostgreSQL.

The *context* (`StatementContext`) has the client's role, search path, and those settings that functions read.

A client's text runs between `enter_sql` and `leave_sql`. Rows and definitions are loaded and read back outside of
these, under the server's defaults, so their stored texts do not depend on a session. The exception is a schema change
whose new defaults and CHECKs need the client's settings while the rows are loaded (ddl/changes.py).
"""

from __future__ import annotations

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.loader import OWN_ROLE_SQL, STORED_TIMES, time_settings_sql
from nodes.sql.values.engine_literals import literal
from txstore.protocol import lexer
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import CONTEXT_SETTINGS, DEFAULT_TIMES, SEARCH_CONFIGURATION, TimeSettings

_SYSTEM_SCHEMAS = ("public", "pg_catalog", "information_schema")


def _settings(database: EmbeddedDatabase) -> dict[str, str]:
    """Returns the SQL for the values of the settings in which the task's context differs from the defaults."""
    entries = database.entries
    settings = dict[str, str]()
    # Leaving out the schemas that do not exist spares most sessions these statements.
    path = [
        schema
        for schema in entries.search_path
        if database.is_changing or schema in _SYSTEM_SCHEMAS or entries.schema(schema)
    ]
    if path != ["public"]:
        settings["search_path"] = ", ".join(map(quote, path)) or "''"
    for name, value in database.context.settings:
        if name in CONTEXT_SETTINGS and not (name == SEARCH_CONFIGURATION and _is_awaited(database, value)):
            settings[name] = literal(value)
    return settings


def _is_awaited(database: EmbeddedDatabase, configuration: str) -> bool:
    """Returns whether a schema change runs before this text search configuration of a user exists.

    A dump sets the defaults of its database first, and PostgreSQL would refuse this one for every statement.
    """
    *schema, name = [lexer.name(token.text) for token in lexer.tokenize(configuration)]
    return (
        database.is_changing and schema[:1] not in ([], ["pg_catalog"]) and not database.entries.with_short_name(name)
    )


def _refill_sql(database: EmbeddedDatabase) -> str:
    """Returns the statement that lets its owner write the materialized view that is being filled, or "" if there is
    none.
    """
    view = database.context.refilled
    return f"CALL txstore_refill({quote_literal(view)})" if view else ""


def set_role_sql(database: EmbeddedDatabase, may_run_code: bool = True) -> str:
    """Returns the statement that switches the transaction to the client's role.

    If the text `may_run_code`, PostgreSQL also keeps that from leaving the role, which costs more than a small query.
    """
    context = database.context
    if may_run_code:
        return f"CALL pg_catalog.txstore_set_role({context.role_id}, {context.session_role_id})"
    values = {
        "txstore.role": f"'{context.role_id}'",
        "txstore.session_role": f"'{context.session_role_id}'",
        "role": f"pg_catalog.pg_get_userbyid({context.role_id})",
    }
    calls = [f"pg_catalog.txstore_real_set_config('{name}', {sql}, true)" for name, sql in values.items()]
    return f"SELECT {', '.join(calls)}"


def enter_sql(database: EmbeddedDatabase, times: TimeSettings, may_run_code: bool = True) -> str:
    """Returns the statements that come before a client's text. Raises BadRequest."""
    script = [time_settings_sql(times), *[f"SET LOCAL {name} = {sql}" for name, sql in _settings(database).items()]]
    return "; ".join(filter(None, [_refill_sql(database), set_role_sql(database, may_run_code), *script]))


def leave_sql(database: EmbeddedDatabase, times: TimeSettings) -> str:
    """Returns the statements that undo `enter_sql`, and a changed search path. The rollback does that too."""
    script = [f"SET LOCAL {name} TO DEFAULT" for name in dict.fromkeys(["search_path", *_settings(database)])]
    script.append(OWN_ROLE_SQL)
    may_have_other_times = times != DEFAULT_TIMES or database.connection.effects  # by set_config
    return "; ".join([*script, time_settings_sql(STORED_TIMES)] if may_have_other_times else script)


def enter(database: EmbeddedDatabase, times: TimeSettings) -> None:
    """Switches the open transaction to the client's role and settings. Raises BadRequest."""
    database.connection.run(enter_sql(database, times))


def leave(database: EmbeddedDatabase, times: TimeSettings) -> None:
    """Switches the open transaction back to the server's defaults."""
    database.connection.run(leave_sql(database, times))
