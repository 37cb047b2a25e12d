"""Rewrites the parts of a statement for which PostgreSQL would use its own clock or its own session.

All nodes and all runs of a statement must see the client's time and role. So setup/ replaces functions such as now()
with ones that read what comes with the statement. It cannot replace keywords or literals, so we edit the text:

    CURRENT_DATE         becomes a call of the function "current_date"() from setup/
    'now'::timestamptz   is *written out*: the word becomes the statement's time

An *edit* is a token of the text together with its replacement. A *lexeme* is the text of a token. The *typed tree* is
PostgreSQL's parse tree after it has resolved names and types (nodes/sql/tree.py).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import accumulate, pairwise

from nodes.postgres.client.connection import FIRST_USER_ID, PostgresConnection
from nodes.sql import text, tree
from nodes.sql.catalog import Catalog
from nodes.sql.text import TextKind
from nodes.sql.tree import CoercionForm, Node
from nodes.sql.values.types import is_built_in
from txstore.errors import BadRequest, StoreError
from txstore.protocol.lexer import Token, tokenize
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import FIRST_TYPE_ID, TYPE_BY_ID

_RELATIVE_TIMES = re.compile(r"\b(now|today|tomorrow|yesterday)\b(\(\))?", re.I | re.ASCII)
_ESCAPED = re.compile(r"[\\\r\n]|^[uU]&")  # such a string constant may hide a word
_TIME_CASTS = [["::", type] for type in ("date", "time", "timetz", "timestamp", "timestamptz")]
_TYPE_ID = re.compile(TYPE_BY_ID + "([0-9]{10})")

_QUOTED_NAME = ('"', 'u&"', 'U&"')
_NO_TIME = "txstore "  # with this in it, a string is no valid time
_TEXT = "25"  # the id of this type
_DATE = "1082"  # the id of this type
TIME_TYPES = frozenset(  # the ids of dates and times, and of their arrays, ranges and multiranges
    map(str, (1082, 1083, 1114, 1184, 1266, 1182, 1183, 1115, 1185, 1270, *range(3908, 3914), 4533, 4534, 4535))
)
_KEYWORDS = re.compile(
    r"\b(current_(timestamp|date|time|user|role|catalog|schema)|localtime(stamp)?|(session_)?user)\b", re.I | re.ASCII
)
# By these neighbours, `_is_expression` tells a keyword from a variable or an alias of the same name.
_BEFORE_VARIABLE = ("declare", ";", "for", "foreach")
_AFTER_ALIAS = (",", ")", ";", "", "from", "into", "where", "union", "order", "loop")
_BEFORE_EXPRESSION = frozenset((
    "all", "and", "assert", "between", "both", "by", "case", "default", "distinct", "else", "elseif", "elsif", "from",
    "having", "if", "ilike", "in", "join", "like", "next", "not", "on", "or", "passing", "perform", "placing", "return",
    "returning", "select", "symmetric", "then", "using", "value", "when", "where", "while",
))  # fmt: skip
_OPERATOR = re.compile(r"[-+*/<>=~!@#%^&|`?(\[,:]+")
# With this in front, preparing a text checks only its syntax: PostgreSQL parses it, and then refuses two statements.
_FIRST = "SELECT;"


def with_calls(connection: PostgresConnection, stmt: text.StatementText) -> text.StatementText:
    """Returns the statement with its keywords for the clock and the session turned into calls.

    A call is allowed in more places than a keyword, so PostgreSQL first parses the unchanged text. Its parser also
    finds the keywords that are no expressions, as in `SELECT 1 user`, because a call is a syntax error there.
    """
    edits = _calls(stmt.sql)
    if edits and _syntax_error_at(connection, stmt.sql):
        return stmt  # running it reports the error
    while edits:
        called = text.StatementText(stmt.sql, stmt.kind).edited(edits)
        if not (position := _syntax_error_at(connection, called.sql)):
            break
        # The last call before the error has caused it, so that word stays as it was. `shifts[0]` has each edit's start.
        calls_before_error = sum(start < position for start, _ in called.shifts[0])
        del edits[max(0, calls_before_error - 1)]
    return stmt.edited(edits)


def with_type_names(entries: Catalog, stmt: text.StatementText) -> text.StatementText:
    """Returns the statement with names in place of the types that a session has given by their ids (`TYPE_BY_ID`)."""
    edits = []
    for token in tokenize(stmt.sql) if TYPE_BY_ID in stmt.sql else ():
        if match := _TYPE_ID.fullmatch(token.text):
            # This reverses `type_id` in database.py.
            id, is_array = divmod(int(match[1]) - FIRST_TYPE_ID, 2)
            if entry := entries.created_as(id):
                schema = "public." if len(tokenize(entry.sql_name)) == 1 else ""
                edits.append((token, schema + entry.sql_name + "[]" * is_array))
    return stmt.edited(edits) if edits else stmt


def code_with_calls(code: str) -> str:
    """Returns the body of a routine with its keywords turned into calls. It also turns `'now'::date` and the like into
    casts of texts, which use our clock.
    """
    tokens = tokenize(code) if _RELATIVE_TIMES.search(code) else []
    edits = [
        (token, f"{token.text}::text")
        for at, token in enumerate(tokens)
        if token.text[0] == "'" and _RELATIVE_TIMES.fullmatch(token.text[1:-1])
        if [following.text for following in tokens[at + 1 : at + 3]] in _TIME_CASTS
    ]
    if calls := _calls(code):
        tokens = tokenize(code)
        positions = {token.start: at for at, token in enumerate(tokens)}
        lexemes = [*(token.text for token in tokens), ""]
        edits += [(token, call) for token, call in calls if _is_expression(lexemes, positions[token.start])]
    return text.StatementText(code, TextKind.DDL).edited(edits).sql


def _is_expression(lexemes: list[str], at: int) -> bool:
    """Returns whether the keyword at this position is an expression, and not the name of a variable or an alias. The
    sandbox refuses a keyword that this misses.
    """
    previous = lexemes[at - 1]
    if previous in _BEFORE_VARIABLE or _is_target_of_into(lexemes, at):
        return False
    if lexemes[at + 1] not in _AFTER_ALIAS or _is_target_of_into(lexemes, at - 1):
        return True
    if previous == ")":
        # Find the matching opening parenthesis.
        depths = accumulate([(lexeme == ")") - (lexeme == "(") for lexeme in reversed(lexemes[:at])])
        opening = at - next((distance for distance, depth in enumerate(depths, 1) if not depth), at)
        return lexemes[opening - 1] in ("on", "operator")  # as in DISTINCT ON (…)
    return previous in _BEFORE_EXPRESSION or _OPERATOR.fullmatch(previous) is not None


def _is_target_of_into(lexemes: list[str], at: int) -> bool:
    """Returns whether the lexeme at this position is in the list of variables after INTO."""
    while at > 2 and lexemes[at - 1] in (",", "."):
        at -= 2
    return lexemes[at - 1] in ("into", "strict")


def script_with_calls(script: str) -> str:
    """Returns an entry's script with its keywords turned into calls. Version 0.3.0 has left some keywords in
    definitions. PostgreSQL has printed these, so all are expressions.
    """
    return text.StatementText(script, TextKind.DDL).edited(_calls(script)).sql


def script_with_keywords(script: str) -> str:
    """Undoes the calls that only the embedded database has, so that PostgreSQL can restore a dump."""
    tokens = tokenize(script) if '"(' in script else []
    edits = []
    for name, opening, following in zip(tokens, tokens[1:], tokens[2:], strict=False):
        word = name.text.strip('"')
        is_call = opening.text == "(" and (following.text == ")" or following.text.isdigit())
        if is_call and name.end == opening.start and _KEYWORDS.fullmatch(word):
            edits.append((Token("", name.start, following.end if following.text == ")" else name.end), word))
    return text.StatementText(script, TextKind.DDL).edited(edits).sql


def mentions_relative_time(sql: str) -> bool:
    return _RELATIVE_TIMES.search(sql) is not None


def mentions_keywords(sql: str) -> bool:
    return _KEYWORDS.search(sql) is not None


def _calls(sql: str) -> list[tuple[Token, str]]:
    """Returns the edits that turn the keywords into calls, except after AS or a dot, where they are names."""
    tokens = tokenize(sql) if mentions_keywords(sql) else []
    lexemes = [*(token.text for token in tokens), ""]
    return [
        (token, f'"{token.text}"' + ("" if lexemes[at + 1] == "(" else "()"))
        for at, token in enumerate(tokens)
        if _KEYWORDS.fullmatch(token.text) and lexemes[at - 1] not in ("as", ".")
    ]


def _syntax_error_at(connection: PostgresConnection, sql: str) -> int:
    """Returns the position of the first syntax error, or 0. Outside a transaction, the savepoint fails without harm."""
    connection.send("SAVEPOINT parsing")
    position = 0
    try:
        connection.describe(_FIRST + sql)
    except BadRequest as error:
        position = error.info.detail.get("position", len(_FIRST)) - len(_FIRST)
    connection.send("ROLLBACK TO parsing; RELEASE parsing")
    return position


def time_literals(connection: PostgresConnection, sql: str, query: Node, clock: str) -> list[tuple[Token, str]]:
    """Returns the edits that write out 'now', 'today' and the like, wherever the typed tree reads them as times.
    `clock` has the statements that set the time, its zone, and the role for the CHECKs of domains."""
    types: dict[int, str] = {}  # the ids of the constants' types, by their offsets in bytes
    for node in tree.operations(query):
        if node[""] == "COERCEVIAIO":  # a cast through the text form, whose result type counts
            constant = node["arg"]
            type = node["resulttype"]
        else:
            constant = node
            type = node.get("consttype", "")
        if constant[""] == "CONST" and (type in TIME_TYPES or int(type) >= FIRST_USER_ID):
            types[int(constant["location"])] = type
    if not types:
        return []
    suspects = [
        string for string in _strings(sql) if _RELATIVE_TIMES.search(string.text) or _ESCAPED.search(string.text)
    ]
    literals = [
        (string, types[offset]) for string in suspects if (offset := len(sql[: string.start].encode())) in types
    ]
    if not literals:
        return []
    values = ", ".join([f"({string.text}, {type})" for string, type in literals])
    changed = f"SELECT nullif(txstore_write_out(column1, column2), column1) FROM (VALUES {values})"
    try:
        texts = connection.rows(f"BEGIN; {clock}; {changed}")
    finally:
        if connection.is_open:
            connection.send("ROLLBACK")
    return [(string, quote_literal(new)) for (string, _), (new,) in zip(literals, texts, strict=True) if new]


def ddl_time_literals(connection: PostgresConnection, sql: str) -> list[tuple[Token, str]]:
    """Returns the edits that write out 'now' and the like in DDL, so that all its plans and pages get one time.

    DDL has no typed tree. So each such word is tried: if spoiling it makes the DDL fail with an invalid time,
    PostgreSQL reads it as a time. The bodies of functions are left alone.
    """
    strings = _strings(sql) if _RELATIVE_TIMES.search(sql) else []
    bodies = {token.start for before, token in pairwise(tokenize(sql) if strings else ()) if before.text == "as"}
    words = [
        Token(word[0], *word.span())
        for string in strings
        if string.start not in bodies
        for word in _RELATIVE_TIMES.finditer(sql, string.start, string.end)
    ]
    return [
        (word, connection.rows(f"SELECT txstore_write_out({quote_literal(word.text)})")[0][0])
        for word in words
        if _has_invalid_time(connection, sql[: word.start] + _NO_TIME + sql[word.start :])
    ]


def _has_invalid_time(connection: PostgresConnection, ddl: str) -> bool:
    """Runs the DDL in a savepoint, and returns whether it fails because of `_NO_TIME`. Only a literal fails, because
    without the clock a cast of such a word gives NULL.
    """
    connection.send("SAVEPOINT probe; SET LOCAL txstore.now = ''")
    try:
        connection.execute(ddl)
    except StoreError as error:
        return error.info.sqlstate == "22007" and _NO_TIME in str(error)
    finally:
        connection.send("ROLLBACK TO probe; RELEASE probe")
    return False


def time_parameter(connection: PostgresConnection, type: str, value: str) -> str:
    """Returns the text of a parameter with 'now' and the like written out, by the clock of the open transaction."""
    if (type.startswith(("DATE", "TIME", "TS")) or not is_built_in(type)) and _RELATIVE_TIMES.search(value):
        return connection.rows(f"SELECT txstore_write_out({quote_literal(value)}, {quote_literal(type)})")[0][0]
    return value


def date_parameters(sql: str, query: Node, function: Callable[[str], str]) -> list[tuple[Token, str]]:
    """Returns the edits that turn `date($1)` into `date($1::timestamptz)`. PostgreSQL would infer that type by itself,
    but setup/ adds a function `date(text)`, which it prefers. `function` gives the name of a function by its id.
    """
    starts = set()
    for node in tree.operations(query):
        if (
            node.get("funcresulttype") == _DATE
            and node["funcformat"] == CoercionForm.COERCE_EXPLICIT_CALL
            and function(node["funcid"]) == "date"
        ):
            (argument,) = node["args"]
            if argument.get("paramtype") == _TEXT:
                starts.add(len(sql.encode()[: max(0, int(argument["location"]))].decode()))
    return [
        (token, f"{token.text}::timestamptz")
        for token, following in pairwise(tokenize(sql) if starts else ())
        if token.start in starts and following.text == ")"
    ]


def _strings(sql: str) -> list[Token]:
    """Returns each string constant as one token, together with its U&, its further lines and its UESCAPE."""
    spans = [(parts[0].start, parts[-1].end) for parts in text.quoted_parts(tokenize(sql))]
    return [Token(sql[start:end], start, end) for start, end in spans if not sql.startswith(_QUOTED_NAME, start)]
