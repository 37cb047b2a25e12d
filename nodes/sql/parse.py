"""Parses a client's text into one syntax tree, and refuses syntax that sqlglot accepts but PostgreSQL does not.

`grammar.py` checks the tokens before sqlglot parses them, and `precedence.py` checks the tree afterwards.

*Invariant*: a statement uses one style of parameters (`$1`, `?` or `:name`), and they come out as `$1`..`$n`.
*Left out*: statements that `nodes.sql.plan` does not list. They are refused by name.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from sqlglot import exp
from sqlglot.errors import ParseError, TokenError
from sqlglot.tokenizer_core import Token, TokenType

from nodes.errors import BadRequest, NotSupported, TooLarge
from nodes.sql import grammar
from nodes.sql.dialect import POSTGRES
from nodes.sql.locking import Locking, split_locking
from nodes.sql.names import identifier, syntax_error
from nodes.sql.tokens import QUOTED, word_of
from nodes.sql.words import REFUSED_STATEMENTS

MAX_PARAMETERS = 32_000
# These limits bound the planning time. Measured: 2 us to scan a one-character token, then 15 to 20 us per token.
MAX_LENGTH, MAX_TOKENS = 100_000, 10_000


_STATEMENTS = {"select", "insert", "update", "delete", "create", "alter", "drop"}
_DIGITS = re.compile("[0-9]+")


class Parsed(NamedTuple):
    """`text` has `$n` parameters. `names` lists `:name` parameters by first use, and is None for positional ones."""

    text: str
    tree: exp.Expr
    parameters: int
    names: list[str] | None
    shard_by: list[str] | None
    locking: Locking | None


def parse(text: str) -> Parsed:
    """Parses one statement. Raises 42601 (bad syntax), 0A000 (unsupported), 22021 (a NUL) or 54000 (too long)."""
    if len(text) > MAX_LENGTH:
        raise _too_long(f"{MAX_LENGTH} characters")
    if "\0" in text:
        raise BadRequest("the statement holds a NUL character", sqlstate="22021")
    tokens = _one_statement(_tokens(text))
    grammar.check(text, tokens)
    text, names, count, renumbered = _number_parameters(text, tokens)
    if renumbered:
        tokens = _one_statement(_tokens(text))
    text, tokens, shard_by = _split_shard_by(text, tokens)
    tokens, locking = split_locking(tokens)
    try:
        trees = POSTGRES.parser().parse(tokens, text)
    except ParseError as error:
        if any(word_of(token) in ("isnull", "notnull") for token in tokens):
            raise NotSupported("ISNULL or NOTNULL in this place") from error
        raise syntax_error(_complaint(error)) from error
    if len(trees) != 1 or trees[0] is None:
        raise NotSupported("several statements in one text")
    return Parsed(text, trees[0], count, names, shard_by, locking)


def _complaint(error: ParseError) -> str:
    """Rewords sqlglot's error so that it names the offending token instead of sqlglot's classes."""
    first = error.errors[0] if error.errors else {}
    near, words = first.get("highlight") or "", str(first.get("description"))
    if words.startswith("Expecting "):
        return f'{words.removeprefix("Expecting ")} is missing, at or near "{near:.40}"'
    is_missing = words.startswith("Required ") or "SENTINEL" in words
    return f'something is missing after "{near:.40}"' if is_missing else f'at or near "{near:.40}"'


def _tokens(text: str) -> list[Token]:
    try:
        found = list(POSTGRES.tokenize(text))
    except TokenError as error:
        missing = str(error.__cause__).partition(" from ")[0]  # Missing '
        what = {"Missing '": "text in quotes", 'Missing "': "name in quotes"}.get(missing, "text in quotes or comment")
        raise syntax_error(f"a {what} does not end") from error
    if len(found) - sum([token.text == "$" for token in found]) > MAX_TOKENS:  # `$1` is one value
        raise _too_long(f"{MAX_TOKENS} words, values and signs")
    return found


def _too_long(bound: str) -> TooLarge:
    return TooLarge(f"a statement of more than {bound}: pass values as parameters, and many rows in several statements")


def _one_statement(tokens: list[Token]) -> list[Token]:
    while tokens and tokens[-1].token_type is TokenType.SEMICOLON:
        tokens.pop()
    if not tokens:
        raise syntax_error("the statement is empty")
    if any(token.token_type is TokenType.SEMICOLON for token in tokens):
        raise NotSupported("several statements in one text")
    word = word_of(tokens[0])
    if word in REFUSED_STATEMENTS or word == "(":
        raise NotSupported(f"{word.upper()} as a statement" if word != "(" else "a statement in parentheses")
    if word not in _STATEMENTS:
        raise syntax_error(f'at or near "{tokens[0].text}"')
    return tokens


def _number_parameters(text: str, tokens: list[Token]) -> tuple[str, list[str] | None, int, bool]:
    """Rewrites parameters as `$n`. Returns the text, the names, the parameter count, and whether the text changed."""
    found = [(kind, token, value) for kind, token, value in _parameters(tokens)]
    styles = {kind for kind, _, _ in found}
    if len(styles) > 1:
        raise syntax_error("parameters of different styles in one statement")
    if not styles or styles == {"$"}:
        return text, None, max((int(value) for _, _, value in found), default=0), False
    names: list[str] = []
    pieces, end = [], 0
    for number, (kind, token, value) in enumerate(found, 1):
        if kind == ":" and value not in names:
            names.append(value)
        index = names.index(value) + 1 if kind == ":" else number
        pieces += [text[end : token.start], f" ${index} "]
        end = token.end + 1 + (len(value) if kind == ":" else 0)
    changed = "".join(pieces) + text[end:]
    return (changed, names, len(names), True) if styles == {":"} else (changed, None, len(found), True)


def _parameters(tokens: list[Token]) -> list[tuple[str, Token, str]]:
    """Returns (style, token, number or name) for each parameter."""
    found = []
    for position, token in enumerate(tokens):
        if token.text == "?" and token.token_type is TokenType.PLACEHOLDER:
            found.append(("?", token, ""))
        elif token.text in ("$", ":") and token.token_type not in QUOTED:
            value = tokens[position + 1] if position + 1 < len(tokens) else token
            fits = (_DIGITS if token.text == "$" else grammar.WORD).fullmatch(value.text) is not None
            if token.text == "$" and value.start == token.end + 1 and not value.text[:1].isdigit():
                raise NotSupported("dollar-quoted text")
            if value.start != token.end + 1 or not fits or value.token_type in QUOTED or len(value.text) > 63:
                raise syntax_error(f'at or near "{token.text}"')
            if token.text == "$" and not 1 <= int(value.text) <= MAX_PARAMETERS:
                raise BadRequest(f"there is no parameter ${value.text:.20}", sqlstate="42P02")
            found.append((token.text, token, value.text))
    return found


def _split_shard_by(text: str, tokens: list[Token]) -> tuple[str, list[Token], list[str] | None]:
    """Splits `SHARD BY (a, b)` off the end of CREATE TABLE. Returns the text, the other tokens and the columns."""
    if word_of(tokens[0]) != "create":
        return text, tokens, None
    for position in range(2, len(tokens) - 1):
        words = [word_of(token) for token in tokens[position - 1 : position + 2]]
        if words == [")", "shard", "by"]:
            return text, tokens[:position], _column_list(tokens[position + 2 :])
    return text, tokens, None


def _column_list(tokens: list[Token]) -> list[str]:
    """Returns the case-folded names in `(a, b)`."""
    inner = tokens[1:-1]
    signs = [word_of(token) for token in (tokens[0], *inner[1::2], tokens[-1])] if len(tokens) > 2 else []
    is_list = signs == ["(", *[","] * (len(inner) // 2), ")"] and len(inner) % 2 == 1
    if not is_list or any(token.token_type is TokenType.STRING for token in inner):
        raise syntax_error("SHARD BY takes a list of columns in parentheses")
    return [identifier(token.text, token.token_type is TokenType.IDENTIFIER) for token in inner[::2]]
