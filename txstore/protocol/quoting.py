"""Quotes names and texts in standard SQL, which both PostgreSQL and the shards' SQLite read.

psycopg.sql would write a text with a backslash as `E'…'`, which SQLite and the store's own commands do not take.

*Invariant*: whoever reads the result takes a backslash as itself (`standard_conforming_strings`).
"""

from __future__ import annotations


def escape_name(name: str) -> str:
    """Returns the name as it stands between double quotes, for example to search for it in a script."""
    return name.replace('"', '""')


def quote(name: str) -> str:
    """Returns the name as a quoted identifier."""
    return f'"{escape_name(name)}"'


def quote_literal(text: str) -> str:
    """Returns the text as a string constant."""
    return "'" + text.replace("'", "''") + "'"
