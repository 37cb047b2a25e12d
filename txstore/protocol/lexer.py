"""Splits SQL into tokens as PostgreSQL does, except that each character of an operator is a token of its own.

Only `::` stays one token, and so does a named parameter such as `:id`.

`split_literals` uses the same rules to find only the values, which is much faster. The pieces between them serve as the
key of a cache. For `SELECT A FROM t WHERE b >= 'X'`:

    tokenize        select, a, from, t, where, b, >, =, 'X'
    split_literals  ("SELECT A FROM t WHERE b >= ", ""), ("'X'", "")
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from txstore.errors import TooLarge

LONG_STRING = 2_000  # a string with more characters is long, and does not count towards a `max_length`
MAX_LITERALS = 1_000
MAX_REMEMBERED = 50_000  # characters of a text whose tokens are cached
PADDING = " \t\r\n;"  # before and after a statement, these characters mean nothing

_CREATES_ROUTINE = re.compile("create (or replace )?(function|procedure)")
_LINE_COMMENT = r"--[^\r\n]*+"
_DOLLAR_TAG = r"\$(?:[^\W\d]\w*+)?\$"
# These three leave out their closing quotes, because an unterminated token lacks them.
_STRING = "'[^']*+"
_ESCAPED_STRING = r"[eE]'(?:[^'\\]++|\\.|'')*"
_QUOTED_NAME = '"[^"]*+'
_DOLLAR_STRING = rf"(?P<tag>{_DOLLAR_TAG}).*?(?:(?P=tag)|\Z)"
_NUMBER = r"(?:[0-9]++(?:\.(?!\.)[0-9]*+)?|(?<!\.)\.[0-9]++)(?:[eE][-+]?[0-9]++)?(?![\w$])"
# This matches white space, a line comment, the start of a block `comment`, or a `token`.
_TOKEN = re.compile(
    rf"""\ ?(?:\s++|{_LINE_COMMENT}|(?P<comment>/\*)|(?P<token>{_ESCAPED_STRING}+'?|(?:{_STRING}'?)++
    |(?:{_QUOTED_NAME}"?)++|{_DOLLAR_STRING}|::|:(?=[eE]')|{_NUMBER}|[:$]?\w[\w$]*+|.))""",
    re.S | re.X,
)
# This matches a `piece` of text without values, and then a `literal` or else the `rest` of the text.
# The branch `rest` always matches, which prevents backtracking.
# The first two branches of `piece` only save steps, in lists of columns and in runs of plain words.
_PIECE_AND_LITERAL = re.compile(
    rf"""(?P<piece>(?:{_QUOTED_NAME}"\.{_QUOTED_NAME}",\ |[A-Za-z_\ ,=*()]*[\ ,=*()]|[^\w$"'./-]++|{_QUOTED_NAME}"
    |{_DOLLAR_STRING}|(?![eE]')(?:[^\W0-9]|\$)[\w$]*+|\.(?![0-9])
    |{_LINE_COMMENT}|/\*(?:(?!/\*).)*?\*/|/(?!\*)|(?<=[\w)"])-|-(?![0-9]))*)
    (?:(?P<literal>(?:(?:{_STRING}')+|{_ESCAPED_STRING}')(?!')|-?{_NUMBER})|(?P<rest>.*))""",
    re.S | re.X,
)
PLAIN_STRING = r"(?:(?:'[^']*+')++|[eE]'(?:[^'\\]++|\\\\|'')*+')"  # its only escape is a doubled backslash
_LIST_ITEMS = ("-?[0-9]{1,19}+", PLAIN_STRING, f"{PLAIN_STRING}::uuid")
# These match two or more integers, strings or UUIDs up to the end of their list. Django also writes `IN ((1), (2))`.
_LIST = re.compile("(?:" + "|".join([rf"{item}(?:,[ \n]*+{item})++" for item in _LIST_ITEMS]) + r")(?=[ \n]*+\))")
_ROW_LIST = re.compile("(?:" + "|".join([rf"{item}(?:\), \( ?{item})++" for item in _LIST_ITEMS]) + r")(?=\)\))")
IN_LIST_START = re.compile(r"(?<![\w$])(?P<negated>NOT )?IN ?\((?P<row>\(?)[ \n]*\Z", re.I)
# This matches the values of a long IN list except for the last one, if they are integers, short strings or UUIDs.
_LONG_LIST = re.compile(r"(?:[ \n]*+(?:-?[0-9]{1,19}+|(?:'[^']{0,200}+'){1,9}+(?:::uuid)?),){1000,}+")
_COMMENT_EDGE = re.compile(r"/\*|\*/|\Z")
_LOWER = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")


class Token(NamedTuple):
    """One token, which stands at `sql[start:end]`."""

    text: str  # in lower case, unless it is in single or double quotes; so a string in dollar quotes loses its case
    start: int
    end: int


def is_string(text: str) -> bool:
    """Returns whether the text of a token is a string constant. A parameter such as $1 counts too."""
    return text.startswith(("'", "e'", "E'", "$"))


def is_long_string(text: str) -> bool:
    return len(text) > LONG_STRING and is_string(text)


def tokenize(sql: str, max_length: int = 0, skips_lists: bool = False) -> list[Token]:
    """Returns the tokens, without spaces and comments.

    Unless `max_length` is 0, it raises TooLarge if the text has more characters than that without its long strings.
    If it `skips_lists`, it may leave out the values of a long IN list but the last one, which do not count either.
    """
    is_remembered = len(sql) <= MAX_REMEMBERED and not max_length
    return list(_tokens_of(sql) if is_remembered else scan(sql, max_length, skips_lists))


@lru_cache(maxsize=2)  # the steps of one analysis look at the same text
def _tokens_of(sql: str) -> tuple[Token, ...]:
    return tuple(scan(sql))


def scan(sql: str, max_length: int = 0, skips_lists: bool = False) -> Iterator[Token]:
    """Yields the tokens of `tokenize` one by one, so that a caller can stop early in a long text."""
    position = 0
    limit = max_length or len(sql)
    while match := _TOKEN.match(sql, position):
        position = match.end()
        comment_depth = 0
        if text := match["token"]:
            # Tokens in ' or " keep their case. As in PostgreSQL, only the letters of ASCII are folded.
            folded = text if text[-1] in "\"'" else text.lower() if text.isascii() else text.translate(_LOWER)
            # Calling Token() would take twice as long.
            yield tuple.__new__(Token, (folded, position - len(text), position))
            if max_length and len(text) > LONG_STRING and is_long_string(text):
                limit += len(text)
            elif skips_lists and text == "(" and (end := _end_of_long_list(sql, position)):
                limit += end - position
                position = end
        elif match["comment"]:
            comment_depth = 1
        # Block comments nest, so their edges are counted. The end of the text closes them all.
        while comment_depth and position <= limit and (edge := _COMMENT_EDGE.search(sql, position)):
            comment_depth = {"/*": comment_depth + 1, "*/": comment_depth - 1, "": 0}[edge[0]]
            position = edge.end()
        if position > limit:
            message = f"a query has at most {max_length} characters besides long strings: send many rows with COPY"
            raise TooLarge(message)


def _end_of_long_list(sql: str, position: int) -> int:
    """Returns where the last value begins of a long IN list whose parenthesis ends at `position`, or else 0."""
    values = _LONG_LIST.match(sql, position)
    return values.end() if values and IN_LIST_START.search(sql, max(0, position - len("NOT IN (")), position) else 0


@lru_cache(maxsize=8)  # a session and then the gateway look at the same text
def split_literals(sql: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the pieces of a text, and the string or the signed number after each, which is "" after the last piece.

    The values of an IN list are one literal together, such as `1, 2, 3`, so that its length does not change the pieces.
    From a nested comment or a malformed token on, the rest of the text is one piece. A text with MAX_LITERALS or more
    literals is one piece as a whole.
    """
    pieces: list[str] = []
    literals: list[str] = []
    position = 0
    while len(pieces) < MAX_LITERALS and (match := _PIECE_AND_LITERAL.match(sql, position)):
        literal = match["literal"]
        if literal is None:
            return (*pieces, sql[position:]), (*literals, "")
        piece = match["piece"]
        position = match.end()
        may_go_on = sql.startswith((",", "),", "::uuid"), position)
        start = IN_LIST_START.search(piece, max(0, len(piece) - 20)) if may_go_on else None
        if start and (listed := (_ROW_LIST if start["row"] else _LIST).match(sql, match.start("literal"))):
            literal = listed[0]
            position = listed.end()
        pieces.append(piece)
        literals.append(literal)
    return (sql,), ("",)


def words_of(sql: str) -> str:
    """Returns the tokens with one space between them. Each string is empty, so nothing in it looks like a keyword."""
    return " ".join(["''" if is_string(text) else text for text, _, _ in scan(sql)])


def is_number(text: str) -> bool:
    return text.removeprefix(".")[:1].isdigit()


def split_statements(script: str, max_length: int = 0, skips_lists: bool = False) -> list[list[Token]]:
    """Returns the tokens of each statement that is not empty. The other arguments are as for `tokenize`."""
    tokens = tokenize(script, max_length, skips_lists)
    ends = statement_ends(tokens)
    parts = [tokens[start + 1 : end] for start, end in zip([-1, *ends], [*ends, len(tokens)], strict=True)]
    return [part for part in parts if part]


def statement_ends(tokens: list[Token]) -> list[int]:
    """Returns the indexes of the semicolons among the tokens, except for those in a routine's BEGIN ATOMIC … END."""
    ends: list[int] = []
    is_in_body = False
    candidates = [index for index, token in enumerate(tokens) if token.text in (";", "atomic", "end")]
    for index in candidates:
        before = tokens[index - 1].text
        text = tokens[index].text
        if (before, text) == ("begin", "atomic"):
            start = ends[-1] + 1 if ends else 0
            head = tokens[start : start + 4]
            is_in_body = _CREATES_ROUTINE.match(" ".join([head_token.text for head_token in head])) is not None
        elif text == "end" and before in (";", "atomic"):  # any other END belongs to a CASE
            is_in_body = False
        elif text == ";" and not is_in_body:
            ends.append(index)
    return ends


def name(text: str) -> str:
    """Folds and shortens an identifier as PostgreSQL does."""
    folded = text[1:-1].replace('""', '"') if text[0] == '"' else text.translate(_LOWER)
    # A name has at most 63 bytes. One of under 16 characters always fits, because a character has at most four.
    return folded if len(folded) < 16 else folded.encode()[:63].decode(errors="ignore")
