"""Reads sqlglot's tokens. A quoted token never counts as a keyword or symbol, whatever it contains."""

from __future__ import annotations

from sqlglot.tokenizer_core import Token, TokenType

QUOTED = {TokenType.STRING, TokenType.IDENTIFIER}


def word_of(token: Token) -> str:
    """Returns the token's text in lower case, or "" if it is quoted. Note that ORDER BY is one token."""
    return "" if token.token_type in QUOTED else token.text.lower()


def first_word(token: Token) -> str:
    return word_of(token).partition(" ")[0]
