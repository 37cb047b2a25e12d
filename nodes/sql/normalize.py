"""Gives statements that differ only in their values the same text, for statistics. It takes linear time."""

from __future__ import annotations

import re

from txstore.protocol.lexer import is_number, is_string, scan

MAX_CHARACTERS = 1_000
LIST = re.compile(r"\?(?> ?, ?-?\?)++")  # matches `?, ?, ?`
ROWS = re.compile(r"(\([^()]*+\))(?> ?, ?\1)++")  # matches equal rows of VALUES, such as `(?, now), (?, now)`


def normalized(sql: str) -> str:
    """Replaces literals and parameters with `?`, shortens lists of them, and removes comments.

    `SELECT * FROM t WHERE id IN (1, 2, 3)` becomes `SELECT * FROM t WHERE id IN (?, …)`.
    """
    pieces: list[str] = []
    end = 0
    for token in scan(sql):
        # Any run of spaces and comments becomes one space.
        if token.start > end:
            pieces.append(" ")
        is_value = is_number(token.text) or is_string(token.text)
        pieces.append("?" if is_value else sql[token.start : token.end])
        end = token.end
    text = "".join(pieces)
    text = ROWS.sub(r"\1, …", LIST.sub("?, …", text)).replace("\0", "").strip()
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS - 1]}…"
