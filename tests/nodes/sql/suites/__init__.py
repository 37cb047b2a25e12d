"""Runs PostgreSQL's own regression and isolation suites on the store, and compares the answers with PostgreSQL's."""
