"""Splits a value into the *tokens* that an inverted index keeps of it (docs/architecture/sql.md#inverted-indexes).

Each function takes the text that PostgreSQL prints, and equal values print alike, except for the zeros that end a
number. A token is one word for SQLite's FTS5 (nodes/storage/sqlite/postings.py).

*Invariant*: a token depends only on the value, and on no version of Python. Different values may share a token, because
PostgreSQL checks each row again. Tokens are stored, so a change here needs an upgrade that builds the indexes again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from string import ascii_lowercase, digits
from zlib import crc32

from nodes.sql.schema import IndexKey, TokenKind
from txstore.protocol.requests import Value

# A row with more tokens gets only OVERFLOW, which every search finds. So no row is too large for its index.
MAX_TOKENS = 20_000
OVERFLOW = "_"
EMPTY_ARRAY = "_"  # like all but OVERFLOW, it follows the mark of its key
MAX_WORD_CHARACTERS = 32

# A token begins with the character for the position of its key. An index has at most 32 keys.
KEY_MARKS = ascii_lowercase + digits

_QUOTED = r'"(?:[^"\\]++|\\.)*+"'
_ELEMENT = re.compile(rf'{_QUOTED}|[^{{}},"]++', re.S)
_JSON_PART = re.compile(rf'{_QUOTED}:?|[{{}}]|[^][{{}}," ]++', re.S)
LEXEME = r"'((?:[^']++|'')*+)'"
_LEXEME = re.compile(LEXEME)
# FTS5 ends a word at these characters.
_SEPARATORS = str.maketrans({chr(code): "_" for code in range(128) if not chr(code).isalnum()})


def of_row(keys: Sequence[IndexKey], values: Sequence[Value]) -> str:
    """Returns the distinct tokens of a row whose index keys have these values, sorted and separated by spaces."""
    distinct: set[str] = set()
    for mark, key, value in zip(KEY_MARKS, keys, values, strict=False):
        assert key.tokens is not None, "the index is inverted"
        for token in _SPLITTERS[key.tokens.kind](value) if value is not None else ():
            distinct.add(mark + token)
            if len(distinct) > MAX_TOKENS:
                return OVERFLOW
    return " ".join(sorted(distinct))


def of_array(array: str) -> Iterator[str]:
    """Yields a token for each element, also for NULL, or else EMPTY_ARRAY."""
    if array == "{}":
        yield EMPTY_ARRAY
    for element in _ELEMENT.finditer(array, array.index("{")):  # the bounds may come first
        yield _hashed(element[0], 0)


def of_json(document: str) -> Iterator[str]:
    """Yields the tokens of a document's values, and those of the names that the operator `?` finds in it."""
    for path, part in _json_parts(document):
        if not part.endswith(":"):
            yield _hashed(part, path)
        elif not path:
            # The operator also finds a string that is not within an object. So a key has the token of that.
            yield _hashed(part[:-1], path)


def of_json_values(document: str) -> Iterator[str]:
    """Yields a token for each scalar of a document, together with the keys that lead to it."""
    return (_hashed(part, path) for path, part in _json_parts(document) if not part.endswith(":"))


def _json_parts(document: str) -> Iterator[tuple[int, str]]:
    """Yields each key, with its colon, and each scalar. Before it comes a hash of the keys above it, or 0 at the top.

    Arrays do not count. This is no recursion, because PostgreSQL allows deeper documents than Python would.
    """
    objects: list[int] = []  # the paths of the open ones
    path = 0
    for match in _JSON_PART.finditer(document):
        part = match[0]
        if part == "{":
            objects.append(path)
        elif part == "}":
            path = objects.pop()
        elif part.endswith(":"):
            yield objects[-1], part
            path = crc32(part.encode(), objects[-1])
        else:
            yield path, part


def _hashed(scalar: str, path: int) -> str:
    """Returns the token of a scalar. 1.0 and 1 get the same."""
    trimmed = scalar.rstrip("0").removesuffix(".") if "." in scalar else scalar
    return f"{crc32(trimmed.encode(), path):x}"


def of_lexemes(vector: str) -> Iterator[str]:
    """Yields a token for each lexeme of a TSVECTOR."""
    return (of_word(lexeme[1]) for lexeme in _LEXEME.finditer(vector))


def of_word(word: str) -> str:
    """Returns the token of a printed lexeme. That of a prefix is a prefix of it."""
    return word[:MAX_WORD_CHARACTERS].translate(_SEPARATORS)


def of_trigrams(array: str) -> list[str]:
    """Returns a token for each element of a result of `show_trgm`, which has only letters, digits and spaces."""
    return array[1:-1].replace('"', "").replace(" ", "_").split(",") if array != "{}" else []


_SPLITTERS: dict[TokenKind, Callable[[str], Iterable[str]]] = {
    TokenKind.NONE: lambda _: (),
    TokenKind.SCALAR: of_array,
    TokenKind.ARRAY: of_array,
    TokenKind.JSON: of_json,
    TokenKind.HSTORE: of_json,
    TokenKind.LEXEMES: of_lexemes,
    TokenKind.TRIGRAMS: of_trigrams,
}


def printed_sql(kind: TokenKind, expression: str) -> str:
    """Returns PostgreSQL's expression whose text has the tokens of the value of `expression`."""
    return _PRINTED.get(kind, "{}").format(expression)


_PRINTED = {
    TokenKind.NONE: "NULL::pg_catalog.text",
    TokenKind.SCALAR: "ARRAY[{}]",
    TokenKind.HSTORE: "CAST({} AS pg_catalog.jsonb)",
    TokenKind.TRIGRAMS: f"(pg_catalog.txstore_trigrams({{}}))[:{MAX_TOKENS + 1}]",
}
