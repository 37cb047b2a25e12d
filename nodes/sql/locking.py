"""Parses the locking clause of a SELECT: FOR UPDATE or FOR SHARE, with NOWAIT or SKIP LOCKED.

It reads the tokens directly, because sqlglot also accepts the forms of other dialects, in any position.

*Left out* (0A000): FOR NO KEY UPDATE and FOR KEY SHARE, which serve foreign keys; FOR READ ONLY; several clauses.
"""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from sqlglot.tokenizer_core import Token, TokenType

from nodes.errors import NotSupported
from nodes.sql.names import identifier, syntax_error
from nodes.sql.schema import NOWAIT, SKIP_LOCKED, WAIT
from nodes.sql.tokens import first_word, word_of


class Locking(NamedTuple):
    """`mode` is X for FOR UPDATE and S for FOR SHARE. `of` lists the tables that the clause names."""

    mode: str
    wait: int
    of: list[str]

    @property
    def words(self) -> str:
        return "FOR UPDATE" if self.mode == "X" else "FOR SHARE"


def split_locking(tokens: list[Token]) -> tuple[list[Token], Locking | None]:
    """Splits off the locking clause, which comes last or directly before LIMIT and OFFSET."""
    if word_of(tokens[0]) != "select" or "for" not in {token.text[:3].lower() for token in tokens}:
        return tokens, None
    depth, bound_before = 0, False
    for position, (previous, token) in enumerate(pairwise(tokens), 1):
        word = first_word(token)
        depth += (word == "(") - (word == ")")
        if depth or word_of(previous) in ("as", "."):
            continue
        bound_before = bound_before or word in ("limit", "offset")
        if word == "for":
            locking, length = _locking(tokens[position + 1 :])
            rest = tokens[position + 1 + length :]
            follows = first_word(rest[0]) if rest else ""
            if follows == "for":
                raise NotSupported("several FOR UPDATE or FOR SHARE in one statement")
            if rest and (follows not in ("limit", "offset") or bound_before):
                raise syntax_error(f'at or near "{rest[0].text}"')
            return tokens[:position] + rest, locking
    return tokens, None


def _locking(tokens: list[Token]) -> tuple[Locking, int]:
    """Parses the tokens after FOR. Returns the clause and the number of tokens that it used."""
    words = [word_of(token) for token in tokens]
    for strength in ("no key update", "key share", "read only"):
        if " ".join(words).startswith(strength):
            raise NotSupported(f"FOR {strength.upper()}")
    if words[:1] not in (["update"], ["share"]):
        raise syntax_error('at or near "for"')
    of: list[str] = []
    length = 1
    while words[length : length + 1] == [("of", ",")[length > 1]]:
        if length + 1 == len(tokens):
            raise syntax_error("at end of input")
        name = tokens[length + 1]
        if name.token_type is TokenType.STRING:
            raise syntax_error(f'at or near "{name.text:.40}"')
        of.append(identifier(name.text, name.token_type is TokenType.IDENTIFIER))
        length += 2
    if words[length : length + 1] == ["."]:
        raise syntax_error("FOR UPDATE and FOR SHARE must specify unqualified relation names")
    wait = WAIT
    if words[length : length + 1] == ["nowait"]:
        wait, length = NOWAIT, length + 1
    elif words[length : length + 2] == ["skip", "locked"]:
        wait, length = SKIP_LOCKED, length + 2
    return Locking("X" if words[0] == "update" else "S", wait, of), length
