"""Converts between files and rows (docs/how-to/loading.md). PostgreSQL parses and prints every value."""
