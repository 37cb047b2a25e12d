"""Splits SQL into tokens as PostgreSQL does, except that each character of an operator is a token of its own.

`split_literals` uses the same rules to find only the values, which is much faster. The rest is the key of a cache.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from txstore.errors import TooLarge

LONG_STRING = 2_000  # characters
MAX_LITERALS = 1_000

_CREATES_ROUTINE = re.compile("create (or replace )?(function|procedure)")
_LINE_COMMENT = r"--[^\r\n]*+"
_DOLLAR_TAG = r"\$(?:[^\W\d]\w*+)?\$"
# These lack their closing quotes, which a token may not have.
_STRING = "'[^']*+"
_ESCAPED_STRING = r"[eE]'(?:[^'\\]++|\\.|'')*"
_QUOTED_NAME = '"[^"]*+'
_DOLLAR_STRING = rf"(?P<tag>{_DOLLAR_TAG}).*?(?:(?P=tag)|\Z)"
_NUMBER = r"(?:[0-9]++(?:\.(?!\.)[0-9]*+)?|(?<!\.)\.[0-9]++)(?:[eE][-+]?[0-9]++)?(?![\w$])"
_TOKEN = re.compile(
    rf"""\ ?(?:\s++|{_LINE_COMMENT}|(?P<comment>/\*)|(?P<token>{_ESCAPED_STRING}+'?|(?:{_STRING}'?)++
    |(?:{_QUOTED_NAME}"?)++|{_DOLLAR_STRING}|::|:(?=[eE]')|{_NUMBER}|[:$]?\w[\w$]*+|.))""",
    re.S | re.X,
)
# No group is possessive, because Python 3.11.2 matches those wrongly. The last branch prevents backtracking.
# The first two only save steps, in lists of columns and in runs of plain words.
_PIECE_AND_LITERAL = re.compile(
    rf"""(?P<piece>(?:{_QUOTED_NAME}"\.{_QUOTED_NAME}",\ |[A-Za-z_\ ,=*()]*[\ ,=*()]|[^\w$"'./-]++|{_QUOTED_NAME}"
    |{_DOLLAR_STRING}|(?![eE]')(?:[^\W0-9]|\$)[\w$]*+|\.(?![0-9])
    |{_LINE_COMMENT}|/\*(?:(?!/\*).)*?\*/|/(?!\*)|(?<=[\w)"])-|-(?![0-9]))*)
    (?:(?P<literal>(?:(?:{_STRING}')+|{_ESCAPED_STRING}')(?!')|-?{_NUMBER})|(?P<rest>.*))""",
    re.S | re.X,
)
_COMMENT_EDGE = re.compile(r"/\*|\*/|\Z")
_LOWER = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")


class Token(NamedTuple):
    text: str  # in lower case, unless it is quoted
    start: int
    end: int


def is_string(text: str) -> bool:
    """Takes the text of a token. A parameter such as $1 counts too."""
    return text.startswith(("'", "e'", "E'", "$"))


def is_long_string(text: str) -> bool:
    return len(text) > LONG_STRING and is_string(text)


def tokenize(sql: str, max_length: int = 0) -> list[Token]:
    """Leaves out spaces and comments. Raises TooLarge if the text exceeds a `max_length` without its long strings."""
    return list(scan(sql, max_length))


def scan(sql: str, max_length: int = 0) -> Iterator[Token]:
    """Yields the same tokens one by one, so that a caller can stop early in a long text."""
    at = 0
    end = max_length or len(sql)
    while match := _TOKEN.match(sql, at):
        at = match.end()
        depth = 0
        if text := match["token"]:
            folded = text if text[-1] in "\"'" else text.lower() if text.isascii() else text.translate(_LOWER)
            yield tuple.__new__(Token, (folded, at - len(text), at))  # Token() takes twice as long
            if max_length and len(text) > LONG_STRING and is_long_string(text):
                end += len(text)
        elif match["comment"]:
            depth = 1
        while depth and at <= end and (edge := _COMMENT_EDGE.search(sql, at)):
            depth = {"/*": depth + 1, "*/": depth - 1, "": 0}[edge[0]]
            at = edge.end()
        if at > end:
            message = f"a query has at most {max_length} characters besides long strings: send many rows with COPY"
            raise TooLarge(message)


@lru_cache(maxsize=8)  # a session and then the gateway look at the same text
def split_literals(sql: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the pieces of a text, and the string or the signed number after each, which is "" after the last one.
    From a nested comment or a malformed token on, the rest is one piece. So is a text with too many literals."""
    pieces: list[str] = []
    literals: list[str] = []
    at = 0
    while len(pieces) < MAX_LITERALS and (match := _PIECE_AND_LITERAL.match(sql, at)):
        literal = match["literal"]
        if literal is None:
            return (*pieces, sql[at:]), (*literals, "")
        pieces.append(match["piece"])
        literals.append(literal)
        at = match.end()
    return (sql,), ("",)


def words_of(sql: str) -> str:
    """Returns the tokens with one space between them. Each string is empty, so nothing in it looks like a keyword."""
    return " ".join(["''" if is_string(text) else text for text, _, _ in scan(sql)])


def is_number(text: str) -> bool:
    return text.removeprefix(".")[:1].isdigit()


def split_statements(script: str, max_length: int = 0) -> list[list[Token]]:
    """Returns the tokens of each statement that is not empty."""
    tokens = tokenize(script, max_length)
    ends = statement_ends(tokens)
    parts = [tokens[start + 1 : end] for start, end in zip([-1, *ends], [*ends, len(tokens)], strict=True)]
    return [part for part in parts if part]


def statement_ends(tokens: list[Token]) -> list[int]:
    """Returns the positions of the semicolons, except for those in a routine's BEGIN ATOMIC … END."""
    ends: list[int] = []
    is_in_body = False
    for at in [at for at, token in enumerate(tokens) if token.text in (";", "atomic", "end")]:
        before = tokens[at - 1].text
        text = tokens[at].text
        if (before, text) == ("begin", "atomic"):
            head = tokens[(start := ends[-1] + 1 if ends else 0) : start + 4]
            is_in_body = _CREATES_ROUTINE.match(" ".join([each.text for each in head])) is not None
        elif text == "end" and before in (";", "atomic"):
            is_in_body = False
        elif text == ";" and not is_in_body:
            ends.append(at)
    return ends


def name(text: str) -> str:
    """Folds and shortens an identifier as PostgreSQL does."""
    folded = text[1:-1].replace('""', '"') if text[0] == '"' else text.translate(_LOWER)
    return folded if len(folded) < 16 else folded.encode()[:63].decode(errors="ignore")
