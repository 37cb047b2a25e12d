"""Checks the tokens of a statement against PostgreSQL's grammar before sqlglot parses them.

sqlglot is lenient: it accepts operators of other dialects, clauses in any order, extra commas and missing keywords.
"""

from __future__ import annotations

import re
from itertools import pairwise

from sqlglot.tokenizer_core import Token, TokenType

from nodes.errors import BadRequest, NotSupported
from nodes.sql.names import syntax_error
from nodes.sql.tokens import QUOTED, first_word, word_of
from nodes.sql.words import RESERVED_WORDS

_DDL = {"create", "alter", "drop"}
_DDL_WORDS = {"table", "add", "column", "exists", "only", "constraint"}  # a name follows
_SIGNS = {
    "(", ")", ",", ".", "+", "-", "*", "/", "%", "=", "<>", "!=", "<", "<=", ">", ">=", "||", "::", ";", "?", ":",
    "$",
}  # fmt: skip
_GLUED = {"%", "||", "!="}
_CLAUSES = {"from": 1, "where": 2, "group": 3, "having": 4, "order": 5, "limit": 6, "offset": 6, "returning": 7}
_TEST_ENDS = {
    "and", "or", ",", "as", "when", "then", "else", "where", "group by", "having", "order by", "limit", "offset",
    "returning",
}  # fmt: skip
_OPERATORS = {"%", "+", "-", "/", "||", "=", "<>", "!=", "<", "<=", ">", ">=", "::", "is", "not", "and", "or"}
_NOT_AFTER = {  # token -> the tokens that it must not follow
    ",": {"(", "select", "distinct", "all", "returning", "group by", "order by", "as", *_OPERATORS},
    ")": {"as", "for", *_OPERATORS},
    "(": {".", ")"},
    "as": {"select", "distinct", "all", ","},
    "for": {"from"},
    "from": {"from"},
    "add": {"add"},
    "is": {"is", "not", "and", "or"},
}
_REFUSED = {
    ("(", "from"): "FROM without anything before it",
    ("group by", "distinct"): "GROUP BY DISTINCT",
    ("current_timestamp", "("): "a precision of CURRENT_TIMESTAMP",
}
_NEEDS_MORE = {"where", "group by", "having", "order by", "limit", "offset", "returning"}
_AFTER_NO_COMMA = {")", ",", "for", *_CLAUSES}
_VALUE_ENDS = {")", "null", "true", "false"}
_NO_CLAUSE_AFTER = {"distinct", "as", ".", "delete"}
_TYPE_WORDS = {
    "int", "integer", "int4", "bigint", "int8", "text", "boolean", "bool", "double precision", "float8", "float",
    "bytea", "uuid", "timestamptz", "timestamp", "numeric", "decimal", "dec",
}  # fmt: skip
_CONSTANTS = {TokenType.STRING, TokenType.NUMBER}
_TYPE_TOKENS = {
    TokenType.INT, TokenType.BIGINT, TokenType.TEXT, TokenType.BOOLEAN, TokenType.DOUBLE, TokenType.VARBINARY,
    TokenType.UUID, TokenType.TIMESTAMPTZ, TokenType.TIMESTAMP, TokenType.DECIMAL,
}  # fmt: skip
_OPERAND_ENDS = {
    *QUOTED, *_TYPE_TOKENS, TokenType.VAR, TokenType.NUMBER, TokenType.R_PAREN, TokenType.NULL, TokenType.TRUE,
    TokenType.FALSE,
}  # fmt: skip
_FOREIGN_LITERALS = {
    TokenType.RAW_STRING, TokenType.BYTE_STRING, TokenType.BIT_STRING, TokenType.HEX_STRING,
    TokenType.NATIONAL_STRING, TokenType.UNICODE_STRING,
}  # fmt: skip
_NUMBER = re.compile(r"[0-9]+(?:\.[0-9]*)?(?:[eE][+-]?[0-9]+)?")
WORD = re.compile(r"[^\W\d][\w$]*", re.ASCII)


def check(text: str, tokens: list[Token]) -> None:
    """Raises BadRequest for syntax that PostgreSQL rejects, and NotSupported for syntax that this store lacks."""
    for token in tokens:
        _check_token(text, token)
    for left, right in pairwise(tokens):
        _check_neighbours(left, right)
    _check_types(tokens)
    _check_typed_literals(tokens)
    _check_not_null(tokens)
    _check_beginning(tokens)
    _check_lists(tokens)
    _check_dots(tokens)
    _check_pairs(tokens)
    _check_distinct_from(tokens)
    _check_clause_order(tokens)


def _check_token(text: str, token: Token) -> None:
    kind = token.token_type
    if kind in QUOTED:
        if kind is TokenType.IDENTIFIER and (text[token.start] != '"' or not token.text):
            raise syntax_error(f"a quoted identifier at {text[token.start : token.end + 1]!r:.40}")
    elif kind is TokenType.NUMBER:
        if _NUMBER.fullmatch(token.text) is None:
            raise NotSupported(f"the number {token.text:.40}")
    elif kind in _FOREIGN_LITERALS:
        raise NotSupported(f"the literal {text[token.start : token.end + 1]:.40}")
    elif token.text not in _SIGNS and not token.text.replace("$", "").replace("_", "a").isalnum():
        _check_words(token.text)


def _check_words(text: str) -> None:
    """Accepts a token of several words, such as ORDER BY, and refuses unknown symbols."""
    if not all(WORD.fullmatch(word) for word in text.split()):
        raise NotSupported(f'the operator or sign "{text:.20}"')


def _check_neighbours(left: Token, right: Token) -> None:
    adjacent = left.end + 1 == right.start
    before, after = word_of(left), word_of(right)
    is_after_dot = before == "." and right.token_type is TokenType.STRING
    if is_after_dot or (right.token_type in _CONSTANTS and (left.token_type in _CONSTANTS or before in _VALUE_ENDS)):
        raise syntax_error(f'at or near "{right.text:.40}"')
    if adjacent and left.token_type is TokenType.NUMBER and (after[:1].isalnum() or after[:1] == "_"):
        raise syntax_error(f'trailing junk after "{left.text}"')
    if adjacent and before in _GLUED and after and after[0] in "+-*/<>=%|!":
        raise BadRequest(f"operator does not exist: {before}{after}", sqlstate="42883")
    if adjacent and before == "." and right.token_type is TokenType.NUMBER:
        raise NotSupported(f"the number .{right.text:.40}: write a digit before the point")
    is_empty_clause = before in _NEEDS_MORE and first_word(right) in _CLAUSES
    is_foreign_cast = left.token_type in _TYPE_TOKENS and right.token_type is TokenType.NUMBER
    if is_empty_clause or is_foreign_cast or before in _NOT_AFTER.get(after, ()):
        raise syntax_error(f'at or near "{after}"')
    if before == "," and first_word(right) in _AFTER_NO_COMMA:
        raise syntax_error(f'at or near "{right.text}"')
    if before in ("is", "not") and after == "unknown":
        raise NotSupported("IS UNKNOWN")
    if (before, after) in _REFUSED:
        raise NotSupported(_REFUSED[before, after])


def _check_dots(tokens: list[Token]) -> None:
    """Requires a name before a dot and a name or star after it, unless the dot begins a number."""
    for left, dot, right in zip(tokens, tokens[1:], tokens[2:], strict=False):
        is_number = right.token_type is TokenType.NUMBER and right.start == dot.end + 1
        if word_of(dot) == "." and not is_number:
            is_name = left is not tokens[0] and _may_be_name(left) and word_of(left) not in RESERVED_WORDS
            if not is_name or not (_may_be_name(right) or word_of(right) == "*"):
                raise syntax_error('at or near "."')


def _may_be_name(token: Token) -> bool:
    word = word_of(token).replace("_", "a").replace("$", "a")
    return word.isalnum() or token.token_type is TokenType.IDENTIFIER


def _check_types(tokens: list[Token]) -> None:
    """Refuses type names of other dialects where a type is expected. Elsewhere they are ordinary names."""
    is_ddl = word_of(tokens[0]) in _DDL
    casts = [False]  # for each open parenthesis, whether it belongs to a CAST
    for previous, token, following in zip([tokens[0], *tokens], tokens, [*tokens[1:], tokens[-1]], strict=False):
        before = word_of(previous)
        if word_of(token) == "(":
            casts.append(before == "cast")
        elif word_of(token) == ")":
            casts = casts[:-1] or [False]
        is_type = before == "::" or (before == "as" and casts[-1]) or following.token_type is TokenType.STRING
        is_type = is_type or (is_ddl and before not in _SIGNS and before not in _DDL_WORDS)
        if is_type and token.token_type in _TYPE_TOKENS:
            word = " ".join(token.text.lower().split())
            if word not in _TYPE_WORDS:
                raise BadRequest(f'type "{word}" does not exist', sqlstate="42704")


def _check_typed_literals(tokens: list[Token]) -> None:
    """Refuses `uuid '…'::text`, because sqlglot would apply the `::` first."""
    for type, literal, cast in zip(tokens, tokens[1:], tokens[2:], strict=False):
        is_literal = type.token_type in _TYPE_TOKENS and literal.token_type is TokenType.STRING
        if is_literal and word_of(cast) == "::":
            raise NotSupported(f"{type.text.upper()} '…' in front of ::, without parentheses")


def _check_not_null(tokens: list[Token]) -> None:
    """Refuses `a NOT NULL` outside DDL, where PostgreSQL rejects it too."""
    if word_of(tokens[0]) in _DDL:
        return
    for operand, token, null in zip(tokens, tokens[1:], tokens[2:], strict=False):
        is_operand = operand.token_type in _OPERAND_ENDS or word_of(operand) in ("isnull", "notnull")
        if is_operand and (word_of(token), word_of(null)) == ("not", "null"):
            raise syntax_error(f'at or near "{token.text}"')


def _check_beginning(tokens: list[Token]) -> None:
    words = [word_of(token) for token in tokens[:2]]
    wanted = {"insert": "into", "delete": "from"}.get(words[0])
    if wanted is not None and words[1:] != [wanted]:
        raise syntax_error(f'"{words[0]}" without "{wanted}"')
    if words[0] in _DDL and words[1:] != ["table"]:
        raise NotSupported(" ".join(words).upper())
    if word_of(tokens[-1]) in (",", "as", "is", "into", *_NEEDS_MORE):
        raise syntax_error("at end of input")


def _check_lists(tokens: list[Token]) -> None:
    """Checks the token after `INTO name`, VALUES and SET. Note that a column may be called `values` or `set`."""
    keyword = {"insert": "values", "update": "set"}.get(word_of(tokens[0]))
    depth = 0
    for position, (token, following) in enumerate(pairwise(tokens) if keyword else ()):
        word, after = word_of(token), word_of(following)
        depth += (word == "(") - (word == ")")
        is_wrong = (position == 2 and after == "*") or (word, after) == ("as", "(")
        if word == keyword and not depth:
            is_wrong = is_wrong or (after != "(" if word == "values" else after == ",")
            keyword = None
        if is_wrong:
            raise syntax_error(f'at or near "{following.text:.40}"')


def _check_pairs(tokens: list[Token]) -> None:
    """Refuses WHEN without THEN, BETWEEN without AND, and unbalanced parentheses, which sqlglot may accept."""
    betweens, thens = [0], [0]  # unmatched BETWEENs and WHENs at each nesting level
    for before, word in pairwise(["", *map(word_of, tokens)]):
        if before == "as" and word != "(":
            continue  # any word may be an alias
        if word == "(":
            betweens.append(0)
            thens.append(0)
        elif word == ")":
            _close(betweens.pop(), thens.pop())
            if not betweens:
                raise syntax_error('at or near ")"')
        betweens[-1] = max(0, betweens[-1] + (word == "between") - (word == "and"))
        thens[-1] += (word == "when") - (word == "then")
    _close(betweens.pop(), thens.pop())
    if betweens:
        raise syntax_error("at end of input: a parenthesis is open")


def _close(betweens: int, thens: int) -> None:
    if betweens or thens:
        raise syntax_error("BETWEEN without AND" if betweens else "WHEN without THEN, or THEN without WHEN")


def _check_distinct_from(tokens: list[Token]) -> None:
    """Refuses `a IS DISTINCT FROM b IS NULL`, as PostgreSQL does. sqlglot would add parentheses and accept it."""
    ends = ["(open)"]  # for each nesting level, whether we are inside IS DISTINCT FROM
    for previous, token in pairwise(tokens):
        word = word_of(token)
        if word in ("(", "case"):
            ends.append("(open)")
        elif word in (")", "end"):
            ends.pop()
            ends = ends or ["(open)"]
        elif word == "from" and word_of(previous) == "distinct":
            ends[-1] = "distinct"
        elif word in ("is", "isnull", "notnull") and ends[-1] == "distinct":
            raise syntax_error(f'at or near "{token.text}"')
        elif word in _TEST_ENDS:
            ends[-1] = "(open)"


def _check_clause_order(tokens: list[Token]) -> None:
    """Requires PostgreSQL's order of clauses, each at most once. LIMIT and OFFSET may be swapped."""
    depth, last, seen = 0, 0, set()
    for previous, token in pairwise(tokens):
        word = first_word(token)
        depth += (word == "(") - (word == ")")
        rank = _CLAUSES.get(word, 0)
        if word == "," and not depth and last == _CLAUSES["limit"]:
            raise syntax_error("LIMIT #,# syntax is not supported: use separate LIMIT and OFFSET clauses")
        if depth or not rank or first_word(previous) in _NO_CLAUSE_AFTER:
            continue
        if rank < last or word in seen:
            raise syntax_error(f'at or near "{token.text}"')
        last = rank
        seen.add(word)
