"""Keeps passwords out of the texts of statements that a node remembers or shows.

The parser cannot tell which statements have one, because a mistyped statement has its password too. So a text is cut
after CREATE or ALTER of a role, or where a string follows PASSWORD. Either suffices if the other is mistyped.
"""

from __future__ import annotations

import re

CUT = " … (the rest may have a password)"
_BEFORE_PASSWORD = re.compile(rb"(?:create|alter)\s+(?:user|role|group)\b|password(?=\s*(?:e?'|\$))")


def without_password(sql: str) -> str:
    """Returns the text up to where a password may begin, followed by CUT. Any other text stays as it is."""
    # Each statement comes here twice. Measured: this takes 1 µs for 600 characters, and the expression takes 13 µs.
    lowered = sql.lower()
    if "password" not in lowered and "create" not in lowered and "alter" not in lowered:
        return sql
    # A search that ignores case is much slower. These bytes have the positions of the characters.
    match = _BEFORE_PASSWORD.search(sql.encode("ascii", "replace").lower())
    return sql if match is None else sql[: match.end()] + CUT
