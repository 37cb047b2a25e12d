"""Describes tables for `inspectdb` and for migrations."""

from __future__ import annotations

from typing import Any

from django.db.backends.postgresql import introspection

from txstore.protocol.workload import COORDINATION_TABLES

# The store's results do not tell the lengths of their types, so these come from the catalog.
_LENGTHS = """SELECT attname, information_schema._pg_char_max_length(atttypid, atttypmod),
    CASE WHEN atttypid = 'numeric'::regtype THEN information_schema._pg_numeric_precision(atttypid, atttypmod) END,
    CASE WHEN atttypid = 'numeric'::regtype THEN information_schema._pg_numeric_scale(atttypid, atttypmod) END
FROM pg_attribute WHERE attrelid = %s::text::regclass AND attnum > 0 AND NOT attisdropped"""


class DatabaseIntrospection(introspection.DatabaseIntrospection):
    ignored_tables = ["txstore_tables", *COORDINATION_TABLES]

    def get_table_description(self, cursor: Any, table_name: str) -> list[introspection.FieldInfo]:
        fields = super().get_table_description(cursor, table_name)
        cursor.execute(_LENGTHS, [self.connection.ops.quote_name(table_name)])
        lengths = {
            name: {"display_size": length or -1, "precision": precision, "scale": scale}
            for name, length, precision, scale in cursor.fetchall()
        }
        return [field._replace(**lengths[field.name]) for field in fields]

    def get_constraints(self, cursor: Any, table_name: str) -> dict[str, dict[str, Any]]:
        """Leaves out NOT NULL, which PostgreSQL 18 lists as a constraint and Django does not expect."""
        kinds = ("primary_key", "unique", "foreign_key", "check", "index")
        found = super().get_constraints(cursor, table_name)
        return {name: each for name, each in found.items() if any(each[kind] for kind in kinds)}
