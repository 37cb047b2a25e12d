"""Adapts the bodies of functions and DO blocks to the embedded PostgreSQL, as rewriting.py does with statements.

No safety depends on this. What it misses, such as dynamic SQL, is refused when it runs (sandbox.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise

from nodes.postgres.connection import quote_literal
from nodes.postgres.rewriting import code_with_calls
from nodes.sql import text
from txstore.protocol.lexer import Token, name, tokenize

SCHEMA_CHANGES = frozenset(("create", "alter", "drop", "comment", "grant", "revoke", "truncate", "refresh"))
_REPLAYABLE = ("insert", "update", "delete", "merge", "with", "perform", "call")
# These begin a part of a control structure, which ends with the other word.
_HEADS = (
    dict.fromkeys(("if", "elsif", "elseif", "when", "case"), "then")
    | dict.fromkeys(("for", "foreach", "while"), "loop")
    | {"declare": "begin", "<": ">", "#": "begin"}
)


@lru_cache(maxsize=500)
def adapted_function(script: str) -> str:
    """Takes a definition that PostgreSQL has printed."""
    if not (body := _body_of(script)):
        return script
    tag = body[: body.index("$", 1) + 1]
    adapted = _adapted(body[len(tag) : -len(tag)], records=False)
    return script if tag in adapted else _with_body(script, tag + adapted + tag)


def restored_function(script: str, stored: str) -> str:
    """Undoes `adapted_function`, unless DDL has replaced the body of the `stored` definition."""
    is_kept = _body_of(script) and _body_of(script) == _body_of(adapted_function(stored))
    return _with_body(script, _body_of(stored)) if is_kept else script


def adapted_block(sql: str) -> str:
    """A DO block that may change the schema also records its statements, so that the gateway can replay them."""
    tokens = tokenize(sql)
    languages = {after for before, after in pairwise(tokens) if before.text == "language"}
    for parts in text.quoted_parts(tokens):
        if parts[0] not in languages:
            body = text.value_of(sql, parts)[1]
            records = any(each[0].text in (*SCHEMA_CHANGES, "execute") for each in _statements(body))
            return f"{sql[: parts[0].start]} {quote_literal(_adapted(body, records))}{sql[parts[-1].end :]}"
    return sql


@lru_cache(maxsize=500)
def _body_span(script: str) -> tuple[int, int]:
    bodies = (each for before, each in pairwise(tokenize(script)) if before.text == "as" and each.text[0] == "$")
    return next(((each.start, each.end) for each in bodies), (0, 0))


def _body_of(script: str) -> str:
    return script[slice(*_body_span(script))]


def _with_body(script: str, body: str) -> str:
    start, end = _body_span(script)
    return script[:start] + body + script[end:]


def _adapted(body: str, records: bool) -> str:
    """Every statement keeps its line. PERFORM would change FOUND, so the added calls are conditions."""
    edits = []
    for tokens in _statements(body):
        first, whole = tokens[0].text, Token("", tokens[0].start, tokens[-1].end)
        sql = body[whole.start : whole.end]
        if first == "notify" and len(tokens) in (2, 4):
            payload = body[tokens[3].start : whole.end] if tokens[2:] else "''"
            edits.append((whole, f"IF pg_notify({quote_literal(name(tokens[1].text))}, {payload}) IS NULL THEN END IF"))
        elif records and first in SCHEMA_CHANGES:
            edits.append((whole, f"EXECUTE txstore_record({quote_literal(sql)})"))
        elif records and first == "execute":
            end = next((each.start for each in _outermost(tokens) if each.text in ("into", "using")), whole.end)
            edits.append((Token("", tokens[0].end, end), f" txstore_record(({body[tokens[0].end : end]})::text) "))
        elif records and first in _REPLAYABLE:
            run = code_with_calls("SELECT" + sql[len(first) :] if first == "perform" else sql)
            escaped = quote_literal(run).replace("\\", "\\\\").replace("\n", "\\n")
            edits.append((whole, f"IF txstore_record(E{escaped}) IS NULL THEN END IF; {sql}"))
    return code_with_calls(text.StatementText(body, "").edited(edits).sql)


def _statements(body: str) -> Iterator[list[Token]]:
    """Yields the simple statements of PL/pgSQL other than assignments, without their semicolons."""
    tokens = tokenize(body)
    first, end = -1, ""
    places = {token.start: at for at, token in enumerate(tokens)}
    for token in _outermost(tokens):
        if not end and token.text not in ("begin", "else", "loop", "exception", ">", ";"):
            first, end = places[token.start], _HEADS.get(token.text, ";")
        elif token.text == end:
            if end == ";" and tokens[first + 1].text not in (":", "=", ".", "["):
                yield tokens[first : places[token.start]]
            end = ""


def _outermost(tokens: list[Token]) -> Iterator[Token]:
    depth = 0
    for token in tokens:
        depth += (token.text == "(") - (token.text == ")")
        if not depth:
            yield token
