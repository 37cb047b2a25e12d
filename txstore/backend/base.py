"""Django loads a backend's `DatabaseWrapper` from this module."""

from __future__ import annotations

from typing import Any

from django.db import DEFAULT_DB_ALIAS
from django.db.backends.postgresql import base

from txstore.backend.creation import DatabaseCreation
from txstore.backend.features import DatabaseFeatures
from txstore.backend.introspection import DatabaseIntrospection
from txstore.backend.materialized import Cursor, DebugCursor
from txstore.backend.operations import UNICODE, DatabaseOperations
from txstore.backend.schema import DatabaseSchemaEditor

DEFAULTS = {"NAME": "txstore", "HOST": "127.0.0.1", "PORT": 5433}


class DatabaseWrapper(base.DatabaseWrapper):
    """The vendor stays "postgresql", so that applications choose their SQL for PostgreSQL."""

    display_name = "txstore"
    creation_class = DatabaseCreation
    features_class = DatabaseFeatures
    introspection_class = DatabaseIntrospection
    ops_class = DatabaseOperations
    SchemaEditorClass = DatabaseSchemaEditor

    operators = {
        name: sql.replace("UPPER(%s)", f"UPPER(%s::text {UNICODE})")
        for name, sql in base.DatabaseWrapper.operators.items()
    }
    pattern_ops = {
        name: sql.replace("UPPER({})", f"UPPER({{}} {UNICODE})")
        for name, sql in base.DatabaseWrapper.pattern_ops.items()
    }

    def __init__(self, settings_dict: dict[str, Any], alias: str = DEFAULT_DB_ALIAS) -> None:
        settings_dict.update({name: value for name, value in DEFAULTS.items() if not settings_dict.get(name)})
        # The nodes keep a plan for each text, so values must not be part of the text.
        settings_dict["OPTIONS"].setdefault("server_side_binding", True)
        super().__init__(settings_dict, alias)

    def make_cursor(self, cursor: Any) -> Cursor:
        return Cursor(cursor, self)

    def make_debug_cursor(self, cursor: Any) -> DebugCursor:
        return DebugCursor(cursor, self)
