"""Gives statements that differ only in their values the same text, for statistics. It takes linear time."""

from __future__ import annotations

import re

MAX_CHARACTERS = 1_000
TOKEN = re.compile(
    r"""(?P<literal>[eE]'(?:[^'\\]|\\.|'')*+'?|'[^']*+'?(?:'[^']*+'?)*+|(?P<tag>\$(?:[^\W\d]\w*+)?\$).*?(?:(?P=tag)|\Z)
        |\$?\.?\d[\w.]*+(?:(?<=[eE])[+-]\d++)?)
    |(?P<name>"[^"]*+"?|[\w$]++)
    |(?:[\s\0]|--[^\n\r]*+|/\*(?:(?!/\*).)*?\*/|(?:/\*|\{\#).*+)++""",
    re.S | re.X,
)
LIST = re.compile(r"\?(?> ?, ?-?\?)++")
ROWS = re.compile(r"(\([^()]*+\))(?> ?, ?\1)++")


def normalized(sql: str) -> str:
    """Replaces literals and parameters with `?`, shortens lists of them, and removes comments. The text ends at
    a nested comment or at the parser's `{#`, because a quote in there would make later values look like names."""
    text = TOKEN.sub(lambda token: "?" if token["literal"] else token["name"] or " ", sql)
    text = ROWS.sub(r"\1, …", LIST.sub("?, …", text)).replace("\0", "").strip()
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS - 1]}…"
