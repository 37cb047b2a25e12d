"""Adapts sqlglot's parser, which also accepts other dialects, to PostgreSQL's grammar.

sqlglot rewrites many calls (`like(a, b)` becomes `a LIKE b`) and loses their original form. Here every name before a
parenthesis becomes a `Call` with the name and arguments as written. `nodes.sql.calls` decides which calls exist.

*Invariant*: only symbols and keywords produce operator nodes, and only calls produce `Call` nodes.
"""

from __future__ import annotations

import logging
from typing import Any

from sqlglot import exp
from sqlglot.dialects.postgres import Postgres
from sqlglot.parsers.postgres import PostgresParser
from sqlglot.tokenizer_core import TokenType

from nodes.errors import NotSupported
from nodes.sql.names import identifier, syntax_error
from nodes.sql.postgres_names import CALLABLE
from nodes.sql.tokens import word_of
from nodes.sql.words import NEED_AS

logging.getLogger("sqlglot").setLevel(logging.ERROR)  # it would warn about statements that we refuse anyway

# These keywords have a special grammar before a parenthesis. sqlglot parses the first set as PostgreSQL does.
_READ_BY_SQLGLOT = {"CASE", "CAST", "ANY", "ALL", "SOME", "EXISTS"}
_CALLED_BY_KEYWORD = {"coalesce", "nullif", "substring", "current_timestamp"}
_REFUSED = {
    "collation", "extract", "greatest", "grouping", "least", "normalize", "overlay", "position", "row", "treat", "trim",
    "xmlconcat", "xmlelement", "xmlexists", "xmlforest", "xmlparse", "xmlpi", "xmlroot", "xmlserialize",
}  # fmt: skip
_MARKS = {"star": TokenType.STAR, "distinct": TokenType.DISTINCT, "all": TokenType.ALL}
_IN_A_CALL = {"order by", "variadic", "similar"}
_BEHIND_A_CALL = {"filter": "FILTER", "over": "OVER: window functions", "within": "WITHIN GROUP"}


class UnaryPlus(exp.Unary):
    """Represents `+ a`. sqlglot drops the sign, but PostgreSQL names and types it as an operator."""


class Call(exp.Expression):
    """Represents a function call. `this` is the case-folded name, and `star` marks `count(*)`."""

    arg_types = {"this": True, "expressions": False, "star": False, "distinct": False, "all": False}


def _unary_plus(parser: Any) -> exp.Expr:
    operand = parser._parse_unary()
    if operand is None:
        raise syntax_error('at or near "+"')
    return UnaryPlus(this=operand)


def _name(token: Any) -> str:
    """Returns the case-folded name of a function. Refuses unsupported functions that have a special grammar."""
    quoted = token.token_type is TokenType.IDENTIFIER
    name = identifier(token.text, True) if quoted else token.text.lower()
    if name in _CALLED_BY_KEYWORD and not quoted:
        return name
    if name in _CALLED_BY_KEYWORD or name in _REFUSED:
        raise NotSupported(f"the function {name}" + (" in quotes" if quoted else ""))
    return name if name in CALLABLE else identifier(token.text, quoted)


class _Parser(PostgresParser):
    UNARY_PARSERS = {**PostgresParser.UNARY_PARSERS, TokenType.PLUS: _unary_plus}
    RESERVED_TOKENS = {*PostgresParser.RESERVED_TOKENS, TokenType.STRING, TokenType.NUMBER}
    FUNCTIONS = {}
    FUNCTION_PARSERS = {"CAST": PostgresParser.FUNCTION_PARSERS["CAST"]}
    NO_PAREN_FUNCTIONS = {TokenType.CURRENT_TIMESTAMP: lambda: Call(this="current_timestamp")}
    NO_PAREN_FUNCTION_PARSERS = {
        word: parser for word, parser in PostgresParser.NO_PAREN_FUNCTION_PARSERS.items() if word in _READ_BY_SQLGLOT
    }

    def _parse_string_as_identifier(self) -> None:
        """Does nothing, because a string literal is never a name."""

    def _parse_types(self, *arguments: Any, **options: Any) -> exp.Expr | None:
        """Skips calls. sqlglot would parse `text(…)` as a type and again as a call, doubling the work per level."""
        is_call = options.get("check_func") and self._next.token_type is TokenType.L_PAREN
        word = self._curr.text
        try:
            return None if is_call else super()._parse_types(*arguments, **options)
        except KeyError as error:  # sqlglot has a token for it and no type
            raise NotSupported(f"the type {word:.60}") from error

    def _parse_join(self, *arguments: Any, **options: Any) -> None:
        """Refuses the first JOIN at once, because sqlglot backtracks heavily over JOINs without ON."""
        if super()._parse_join(*arguments, **options) is not None:
            raise NotSupported("JOIN")

    def _parse_alias(self, this: exp.Expr | None, explicit: bool = False) -> exp.Expr | None:
        token = self._curr
        found = super()._parse_alias(this, explicit)
        if found is not this and word_of(token) in NEED_AS:
            raise syntax_error(f'at or near "{token.text}"')
        return found

    def _parse_function_call(self, *arguments: Any, **options: Any) -> exp.Expr | None:
        token, word = self._curr, word_of(self._curr)
        is_name = token.token_type in self.FUNC_TOKENS or token.token_type is TokenType.IDENTIFIER
        if not is_name or self._next.token_type is not TokenType.L_PAREN or word.upper() in _READ_BY_SQLGLOT:
            return super()._parse_function_call(*arguments, **options)
        if self._prev.token_type is TokenType.DOT:
            raise NotSupported("a schema in front of a function: write the name alone")
        call = Call(this=_name(token))
        self._advance(2)
        call.set("expressions", self._parse_arguments(call))
        self._match_r_paren(call)
        if self._curr.token_type is TokenType.STRING:
            raise NotSupported(f"{call.this}(…) '…'")
        if word_of(self._curr) in _BEHIND_A_CALL:
            raise NotSupported(_BEHIND_A_CALL[word_of(self._curr)])
        return call

    def _parse_arguments(self, call: Call) -> list[exp.Expr]:
        """Returns the arguments of a call, and records `*`, DISTINCT or ALL on `call`."""
        mark = self._curr
        for name, kind in _MARKS.items():
            call.set(name, self._match(kind))
        is_marked = mark is not self._curr
        if is_marked and call.this in _CALLED_BY_KEYWORD:
            raise syntax_error(f'at or near "{mark.text}"')
        if call.args["star"]:
            return []
        found = self._parse_csv(self._parse_disjunction)
        if is_marked and not found:
            raise syntax_error(f'at or near "{self._curr.text:.40}"')
        if word_of(self._curr) in _IN_A_CALL:
            raise NotSupported(f"{self._curr.text.upper()} in a call")
        return self._parse_places(found[0]) if call.this == "substring" and len(found) == 1 else found

    def _parse_places(self, text: exp.Expr) -> list[exp.Expr]:
        """Parses `FROM start` and `FOR length`. Both are optional and may come in either order."""
        places: dict[TokenType, exp.Expr | None] = {}
        while self._curr.token_type in (TokenType.FROM, TokenType.FOR) and self._curr.token_type not in places:
            kind = self._curr.token_type
            self._advance()
            places[kind] = self._parse_disjunction()
        length = places.get(TokenType.FOR)
        if length is not None and TokenType.FROM not in places:
            return [text, exp.Literal.number(1), exp.cast(length, exp.DType.INT)]
        found = [places[kind] for kind in (TokenType.FROM, TokenType.FOR) if kind in places]
        return [text, *(place for place in found if place is not None)]


class _Dialect(Postgres):
    """Disables dollar quoting, which is unsupported and which sqlglot would also see in `($1, 'a', $2)`."""

    Parser = _Parser

    class Tokenizer(Postgres.Tokenizer):
        HEREDOC_STRINGS = []
        SINGLE_TOKENS = {**Postgres.Tokenizer.SINGLE_TOKENS, "$": TokenType.PARAMETER}


POSTGRES = _Dialect()
