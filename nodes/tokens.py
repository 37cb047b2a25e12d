"""Splits SQL into tokens as PostgreSQL does, except that each character of an operator is a token of its own."""

from __future__ import annotations

import re
from typing import NamedTuple

_TOKEN = re.compile(
    r"""\s++|--[^\r\n]*+|(?P<comment>/\*)|(?P<token>[eE]'(?:[^'\\]|\\.|'')*+'?|(?:'[^']*+'?)++|(?:"[^"]*+"?)++
    |(?P<tag>\$(?:[^\W\d]\w*+)?\$).*?(?:(?P=tag)|\Z)|::|[:$]?\w[\w$]*+|.)""",
    re.S | re.X,
)
_COMMENT_EDGE = re.compile(r"/\*|\*/|\Z")
_LOWER = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")


class Token(NamedTuple):
    word: str  # in lower case, unless it is quoted
    start: int
    end: int


def tokens_of(sql: str) -> list[Token]:
    """Leaves out spaces and comments."""
    found, at = [], 0
    while match := _TOKEN.match(sql, at):
        at = match.end()
        if word := match["token"]:
            found.append(Token(word if word[-1] in "\"'" else word.translate(_LOWER), match.start(), at))
        depth = 1 if match["comment"] else 0
        while depth and (edge := _COMMENT_EDGE.search(sql, at)):
            depth, at = {"/*": depth + 1, "*/": depth - 1, "": 0}[edge[0]], edge.end()
    return found


def statements_of(script: str) -> list[list[Token]]:
    """Returns the tokens of each statement that is not empty."""
    tokens = tokens_of(script)
    ends = [at for at, token in enumerate(tokens) if token.word == ";"]
    parts = [tokens[start + 1 : end] for start, end in zip([-1, *ends], [*ends, len(tokens)], strict=True)]
    return [part for part in parts if part]


def name(word: str) -> str:
    """Folds and shortens an identifier as PostgreSQL does."""
    folded = word[1:-1].replace('""', '"') if word[0] == '"' else word.translate(_LOWER)
    return folded if len(folded) < 16 else folded.encode()[:63].decode(errors="ignore")
