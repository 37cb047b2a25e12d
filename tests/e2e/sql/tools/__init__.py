"""Runs PostgreSQL's programs and suites, other drivers, and the queries of tools."""
