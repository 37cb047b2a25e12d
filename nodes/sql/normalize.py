"""Gives statements that differ only in their values the same text, for statistics. It takes linear time."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import count

from txstore.protocol.lexer import is_number, is_string, tokenize

MAX_CHARACTERS = 1_000
LIST = re.compile(r"\?(?> ?, ?-?\?)++")  # matches `?, ?, ?`
ROWS = re.compile(r"(\([^()]*+\))(?> ?, ?\1)++")  # matches equal rows of VALUES, such as `(?, now), (?, now)`

MAX_GENERIC_BYTES = 1_000
# While a generic text is built, two NULs stand for a value. A parameter has its number between them.
_VALUE = r"\x00[0-9]*+\x00"
_ITEM = rf"{_VALUE}(?:::\w++)?"
_ITEMS = re.compile(rf"((?:\bIN ?\(|\bARRAY ?\[) ?{_ITEM})(?> ?, ?{_ITEM})++(?= ?[)\]])", re.I)
_VALUES = re.compile(r"(\bVALUES ?\([^()]*+\))(?> ?, ?\([^()]*+\))++", re.I)
_BEFORE_SIGN = frozenset(
    "( [ , = < > + - * / % select where and or between when then else limit offset".split()  # noqa: SIM905
)
_AFTER_POSITIONS = frozenset(("limit", "offset", "fetch", "for", "having", "window", "union", "intersect", "except"))
_WITH_MODIFIERS = frozenset(
    "bit char character decimal float numeric time timestamp timestamptz timetz varbit varchar varying".split()  # noqa: SIM905
)


def normalized(sql: str) -> str:
    """Replaces literals and parameters with `?`, shortens lists of them, and removes comments.

    `SELECT * FROM t WHERE id IN (1, 2, 3)` becomes `SELECT * FROM t WHERE id IN (?, …)`.
    """
    pieces: list[str] = []
    end = 0
    for token in tokenize(sql):
        # Any run of spaces and comments becomes one space.
        if token.start > end:
            pieces.append(" ")
        is_value = is_number(token.text) or is_string(token.text)
        pieces.append("?" if is_value else sql[token.start : token.end])
        end = token.end
    text = "".join(pieces)
    text = ROWS.sub(r"\1, …", LIST.sub("?, …", text)).replace("\0", "").strip()
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS - 1]}…"


def generic_text(sql: str) -> str:
    """Returns the text for pg_stat_statements. It has parameters for the values, so that it is still valid SQL.

    `SELECT 7 WHERE id IN (1, 2) ORDER BY 1` becomes `SELECT $1 WHERE id IN ($2 /*, ... */) ORDER BY 1`.
    """
    unused_numbers = count(1)
    numbers: dict[str, int] = {}  # a parameter that occurs twice must stay one

    def parameter(value: re.Match[str]) -> str:
        if value[0] == "\0\0" or value[0] not in numbers:
            numbers[value[0]] = next(unused_numbers)
        return f"${numbers[value[0]]}"

    text = "".join(_generic_pieces(sql.replace("\0", ""))).strip()
    text = _VALUES.sub(r"\1 /*, ... */", _ITEMS.sub(r"\1 /*, ... */", text))
    encoded = re.sub(_VALUE, parameter, text).encode(errors="replace")
    if len(encoded) > MAX_GENERIC_BYTES:
        return encoded[: MAX_GENERIC_BYTES - 3].decode(errors="ignore") + "…"
    return encoded.decode()


def _generic_pieces(sql: str) -> Iterator[str]:
    """Yields the tokens and the spaces between them, with a `_VALUE` for each value.

    The positions in ORDER BY and GROUP BY are not values, and neither is the length of a type.
    """
    tokens = tokenize(sql)
    words = ["", *[token.text for token in tokens], ";"]
    keeps_numbers = [False]  # for each open bracket, whether an item of its present list that is a number is no value
    end = 0
    for token, before, after in zip(tokens, words, words[2:], strict=False):
        word = token.text
        if token.start > end:
            yield " "
        end = token.end
        if word in ("(", "["):
            keeps_numbers.append(before in _WITH_MODIFIERS)
        elif word in (")", "]") and len(keeps_numbers) > 1:
            keeps_numbers.pop()
        elif word == "by" or word in _AFTER_POSITIONS:
            keeps_numbers[-1] = word == "by" and before in ("order", "group")
        if is_number(word):
            is_item = before in ("by", ",", "(") and (after in (",", ")", ";") or after.isalpha())
            yield word if keeps_numbers[-1] and is_item and word.isdigit() and len(word) <= 4 else "\0\0"
        elif is_string(word):
            yield f"\0{word[1:]}\0" if word[0] == "$" and word[1:].isascii() and word[1:].isdigit() else "\0\0"
        # A sign belongs to its number, because PostgreSQL cannot tell the type of `-$1`.
        elif not (word == "-" and before in _BEFORE_SIGN and is_number(after)):
            yield sql[token.start : token.end]
