"""Schema changes: turns what PostgreSQL made of DDL into changes of the catalog (docs/architecture/8-sql.md)."""
