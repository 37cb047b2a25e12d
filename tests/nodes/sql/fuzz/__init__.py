"""Compares the store with PostgreSQL on random schemas, queries and writes (`make sql-random`)."""
