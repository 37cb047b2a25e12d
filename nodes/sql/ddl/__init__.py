"""Schema changes: turns what PostgreSQL made of DDL into changes of the catalog.

See docs/architecture/sql.md#schema-changes.
"""
