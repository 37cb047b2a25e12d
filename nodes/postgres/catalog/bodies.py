"""Adapts the bodies of functions and DO blocks to the embedded PostgreSQL, as rewriting.py does with statements.

- Keywords and literals for the time and the session get our clock and the client's session.
- NOTIFY, LISTEN, LOCK TABLE, SET, and a trigger's REFRESH and TRUNCATE become calls, which report to the worker.
- Dynamic SQL passes through a function that adapts it in the same way when it runs (setup/44-dynamic.sql).
- So does DDL, which that function encloses in the calls that record it (routines/replay.py).
- An exception handler passes on the error with which a run stops at a closed table (routines/withholding.py).

What it misses is refused when it runs (client/sandbox.py).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise, takewhile

from nodes.pgwire import tuning
from nodes.postgres.catalog.rewriting import code_with_calls, mentions_relative_time
from nodes.sql import text
from nodes.sql.routines import returns_trigger
from nodes.sql.text import TextKind
from txstore.errors import NotSupported
from txstore.protocol.lexer import Token, name, split_statements, tokenize
from txstore.protocol.quoting import quote_literal

# These are the first words of statements.
SCHEMA_CHANGES = frozenset(("create", "alter", "drop", "comment", "grant", "revoke", "truncate", "refresh", "reindex"))
_QUERY_CLAUSES = frozenset(("as", "distinct", "from", "where", "order", "limit"))
_COMMANDS = ("lock", "set", "reset", "listen", "unlisten", "analyze", "analyse")

# These two markers enclose what we add to a body. Our pg_get_functiondef leaves out what is between any two of them.
_EDGE = "/*txstore*/"
_QUOTE = "$txstore$"

_RECORD = "pg_catalog.txstore_record"
_CHECKPOINT = "pg_catalog.txstore_checkpoint()"
_RUN_DDL = "pg_catalog.txstore_run_ddl"
_ADAPTED = "pg_catalog.txstore_adapted"
_RUN_COMMAND = "pg_catalog.txstore_run_command"
HANDLER_CALL = "txstore_is_stop"  # each exception handler begins with it
_PASS_ON_STOP = f"IF pg_catalog.{HANDLER_CALL}(SQLERRM) THEN RAISE; END IF;"
_BEFORE_BLOCKS = (";", ">", "declare", "begin", "then", "else", "loop")
_TIME = r"(date|time(?:stamp)?(?:tz)?(?: \( \d \))?(?: with(?:out)? time zone)?)"
_RETURNS_TIME = re.compile(rf"\n RETURNS (?:SETOF )?{_TIME}\n")
_DECLARES_TIME = re.compile(
    rf"(?:declare|;) (?!begin |else |loop )\S+ (?:constant )?{_TIME} (?:not null )?(?:: =|=|default)$"
)
# A *head* is a part of PL/pgSQL that is no statement, such as `IF … THEN`. This maps its first token to its last one.
_HEADS = (
    dict.fromkeys(("if", "elsif", "elseif", "when", "case"), "then")
    | dict.fromkeys(("for", "foreach", "while"), "loop")
    | {"declare": "begin", "<": ">", "#": "begin"}
)


@lru_cache(maxsize=500)
def adapted_function(script: str) -> str:
    """Returns the definition of a routine with its body adapted. `script` must be as PostgreSQL has printed it."""
    if not (body := _body_of(script)):
        return script
    tag = body[: body.index("$", 1) + 1]  # the dollar quote, such as $function$
    head = script[: _body_span(script)[0]]
    if "\n LANGUAGE sql\n" in head and "\n LANGUAGE plpgsql\n" not in head:
        return _with_body(script, tag + _adapted_sql(body[len(tag) : -len(tag)]) + tag)
    returns = _RETURNS_TIME.search(head)
    adapted = _adapted(body[len(tag) : -len(tag)], returns_trigger(script), returns[1] if returns else "")
    # If our additions contain the body's own dollar quote, they would end it early, so the body stays as it is.
    return script if tag in adapted else _with_body(script, tag + adapted + tag)


def with_bounded_memory(script: str) -> str:
    """Returns the definition of a routine whose SET clause asks for no more work_mem than every statement has.

    Unlike a session's setting, that clause takes effect. `script` must be as PostgreSQL has printed it.
    """
    if "work_mem" not in script:
        return script
    tokens = tokenize(script)
    for index, value in enumerate(tokens[3:]):
        is_clause = [token.text for token in tokens[index : index + 3]] == ["set", "work_mem", "to"]
        if is_clause and not tuning.fits_work_mem(script[value.start : value.end].strip("'")):
            return f"{script[: value.start]}'{tuning.WORK_MEM}'{script[value.end :]}"
    return script


@lru_cache(maxsize=500)
def has_ddl(script: str) -> bool:
    """Returns whether a routine has a statement that changes the schema, other than in dynamic SQL."""
    body = _without_quotes(_body_of(script))
    if "\n LANGUAGE plpgsql\n" not in script:
        return any(tokens[0].text in SCHEMA_CHANGES for tokens in split_statements(body))
    commands = {tokens[0].text for tokens, _ in _statements(body) if not _is_rewrite(tokens, returns_trigger(script))}
    return not commands.isdisjoint(SCHEMA_CHANGES)


def written_body(script: str) -> str:
    """Returns a routine's body as its user wrote it, without its quotes, for queries of `pg_proc.prosrc`. Returns "" if
    `adapted_function` leaves the body alone, because PostgreSQL then has the right one.
    """
    return "" if adapted_function(script) == script else quoted_body(script)


def quoted_body(script: str) -> str:
    """Returns a routine's body without its quotes, or "" if it is in the SQL standard's form, which has none."""
    return _without_quotes(_body_of(script))


def refuse_markers(script: str) -> None:
    """Raises NotSupported if a user's definition contains the markers of our own additions."""
    if _EDGE in script or _QUOTE in script:
        raise NotSupported(f"{_EDGE} or {_QUOTE} in a function: copy functions with pg_get_functiondef")


def restored_function(script: str, stored: str) -> str:
    """Undoes `adapted_function` in a `script` that PostgreSQL has printed after DDL. It puts back the user's own body
    from the catalog's `stored` definition, unless the DDL has replaced the body.
    """
    is_kept = _body_of(script) and _body_of(script) == _body_of(adapted_function(stored))
    return _with_body(script, _body_of(stored)) if is_kept else script


def adapted_block(sql: str) -> str:
    """Returns a DO statement with its body adapted."""
    tokens = tokenize(sql)
    languages = {after for before, after in pairwise(tokens) if before.text == "language"}
    for parts in text.quoted_parts(tokens):
        if parts[0] not in languages:
            body = text.value_of(sql, parts)[1]
            return f"{sql[: parts[0].start]} {quote_literal(_adapted(body))}{sql[parts[-1].end :]}"
    return sql


@lru_cache(maxsize=500)
def _body_span(script: str) -> tuple[int, int]:
    """Returns the start and the end of a definition's body with its dollar quotes, or (0, 0) if it has none."""
    bodies = (token for before, token in pairwise(tokenize(script)) if before.text == "as" and token.text[0] == "$")
    return next(((token.start, token.end) for token in bodies), (0, 0))


def _body_of(script: str) -> str:
    return script[slice(*_body_span(script))]


def _without_quotes(body: str) -> str:
    return body.split("$", 2)[-1].rsplit("$", 2)[0]


def _with_body(script: str, body: str) -> str:
    start, end = _body_span(script)
    return script[:start] + body + script[end:]


def _adapted_sql(body: str) -> str:
    """Returns the body of a routine in SQL with all adaptations."""
    edits = []
    for tokens in split_statements(body):
        first = tokens[0].text
        whole = Token(body[tokens[0].start : tokens[-1].end], tokens[0].start, tokens[-1].end)
        if _fills_table(tokens):
            before = f"{_EDGE}SELECT {_record_call(whole.text)};{_EDGE}"
            edits.append((whole, f"{before}{whole.text}{_EDGE};SELECT WHERE {_CHECKPOINT} IS NULL{_EDGE}"))
        elif first in (*_COMMANDS, "notify", *SCHEMA_CHANGES):
            # PostgreSQL would report such a statement only at the function's first call.
            function = _RUN_DDL if first in SCHEMA_CHANGES else _RUN_COMMAND
            edits.append((whole, f"{_EDGE}SELECT WHERE {function}({_QUOTE} {whole.text} {_QUOTE}){_EDGE}"))
    return code_with_calls(text.StatementText(body, TextKind.QUERY).edited(edits).sql)


def _adapted(body: str, is_trigger: bool = False, returned_time: str = "") -> str:
    """Returns a body in PL/pgSQL with all adaptations. `returned_time` is the function's result type if that is a date
    or a time.

    Every statement keeps its line. PERFORM would change FOUND, so the added calls are conditions of an IF.
    """
    body = _passing_on_stops(_with_time_casts(body, returned_time))
    edits = []
    for tokens, semicolon in _statements(body):
        first = tokens[0].text
        whole = Token("", tokens[0].start, tokens[-1].end)
        sql = body[whole.start : whole.end]
        if first == "notify" and len(tokens) in (2, 4):  # NOTIFY channel, optionally with a comma and a payload
            payload = body[tokens[3].start : whole.end] if tokens[2:] else "''"
            edits.append((whole, f"IF pg_notify({quote_literal(name(tokens[1].text))}, {payload}) IS NULL THEN END IF"))
        elif first == "refresh" and _is_rewrite(tokens, is_trigger):
            edits.append((whole, f"{_EDGE}IF {_refresh_call(body, tokens)} THEN {_EDGE}{sql}{_EDGE}; END IF{_EDGE}"))
        elif _fills_table(tokens):  # it stays in its place, where it finds its variables
            ended = Token(body[whole.start : semicolon.end], whole.start, semicolon.end)
            before = f"{_EDGE}IF {_record_call(sql)} THEN END IF;{_EDGE}"
            edits.append((ended, f"{before}{ended.text}{_EDGE}IF {_CHECKPOINT} IS NULL THEN END IF;{_EDGE}"))
        elif first in (*_COMMANDS, *SCHEMA_CHANGES):
            edits.append((whole, f"{_EDGE}EXECUTE {_ADAPTED}({_QUOTE} {sql} {_QUOTE}){_EDGE}"))
        elif dynamic := _dynamic_sql(body, tokens):
            edits.append((dynamic, f"{_EDGE} {_ADAPTED}({_enclosed(dynamic.text)}::text){_EDGE}"))
    return code_with_calls(text.StatementText(body, TextKind.QUERY).edited(edits).sql)


def _record_call(sql: str) -> str:
    """Returns the call that records a CREATE TABLE AS, on one line. No stack of a function in SQL shows its text."""
    escaped = quote_literal(sql).replace("\\", "\\\\").replace("\n", "\\n")
    return f"{_RECORD}(E{escaped}, '')"


def _is_rewrite(tokens: list[Token], is_trigger: bool) -> bool:
    """Returns whether a statement is a trigger's TRUNCATE or REFRESH of only rows (routines/refreshing.py)."""
    words = [token.text for token in tokens]
    has_other_effects = words[-2:] == ["no", "data"] or ("restart", "identity") in pairwise(words)
    return is_trigger and words[0] in ("truncate", "refresh") and not has_other_effects


def _enclosed(expression: str) -> str:
    """Returns an expression of PL/pgSQL in our parentheses. It may go on like a query, as with FROM."""
    words = [token.text for token in _outermost(tokenize(expression))]
    select = "" if _QUERY_CLAUSES.isdisjoint(words) else "SELECT "
    return f"({select}{_EDGE}{expression}{_EDGE})"


def _refresh_call(body: str, tokens: list[Token]) -> str:
    """Returns the call that runs in place of a REFRESH MATERIALIZED VIEW."""
    is_concurrent = [token.text for token in tokens[3:4]] == ["concurrently"]
    parts = takewhile(lambda token: token.text != "with", tokens[4 if is_concurrent else 3 :])
    view = quote_literal("".join([body[part.start : part.end] for part in parts]))
    return f"pg_catalog.txstore_refresh({view}::pg_catalog.text::pg_catalog.regclass, {is_concurrent})"


def _passing_on_stops(body: str) -> str:
    """Lets each exception handler show that it runs, and raise the error of a closed table again."""
    tokens = tokenize(body) if "exception" in body.lower() else []
    words = [";", *[token.text for token in tokens], ";"]
    edits = []
    # These are the first words of the open blocks and CASEs, or "exception" where a block has got to its handlers.
    enclosing: list[str] = []
    for at, (before, word, after) in enumerate(zip(words, words[1:], words[2:], strict=False), 1):
        if before in (".", "as"):  # a column may have any name there
            continue
        is_block = word == "begin" and (before in _BEFORE_BLOCKS or not enclosing)
        if is_block or (word == "case" and before != "end"):
            enclosing.append(word)
        elif word == "end" and after not in ("if", "loop"):
            del enclosing[-1:]
        elif word == "exception" and after == "when" and enclosing[-1:] == ["begin"]:
            enclosing[-1] = word
        elif word == "when" and before in ("exception", ";", "then") and enclosing[-1:] == ["exception"]:
            conditions = list(takewhile(lambda later: later != "then", words[at:-2]))
            if "then" in words[at:-2]:
                then = tokens[at + len(conditions) - 1]
                edits.append((then, f"{body[then.start : then.end]}{_EDGE} {_PASS_ON_STOP}{_EDGE}"))
    return text.StatementText(body, TextKind.QUERY).edited(edits).sql


def _with_time_casts(body: str, returned_time: str) -> str:
    """Adds casts to literals such as 'now' that are returned, or are a variable's default. PL/pgSQL converts these
    without our casts, and would read them by its own clock.
    """
    tokens = tokenize(body) if mentions_relative_time(body) else []
    edits = []
    for at, (token, following) in enumerate(pairwise(tokens)):
        if token.text[0] == "'" and following.text == ";" and mentions_relative_time(token.text):
            before = " ".join([earlier.text for earlier in tokens[max(0, at - 16) : at]])
            if declared := _DECLARES_TIME.search(before):
                edits.append((token, f"{token.text}{_EDGE}::text::{declared[1]}{_EDGE}"))
            elif returned_time and before.endswith((" return", " return next")):
                edits.append((token, f"{token.text}{_EDGE}::text::{returned_time}{_EDGE}"))
    return text.StatementText(body, TextKind.QUERY).edited(edits).sql


def _dynamic_sql(body: str, tokens: list[Token]) -> Token | None:
    """Returns the expression after EXECUTE, which may also be part of RETURN QUERY, OPEN or the head of a FOR loop."""
    outer = list(_outermost(tokens))
    words = ["", *[token.text for token in outer]]
    before = {"execute": "", "return": "query", "open": "for", "for": "in"}.get(words[1])
    at = next((at for at, pair in enumerate(pairwise(words)) if pair == (before, "execute")), len(outer))
    expression = list(takewhile(lambda token: token.text not in ("into", "using"), outer[at + 1 :]))
    return Token(body[outer[at].end : expression[-1].end], outer[at].end, expression[-1].end) if expression else None


def _fills_table(tokens: list[Token]) -> bool:
    """Returns whether a statement is CREATE TABLE AS, which is the only DDL that may have variables."""
    words = [token.text for token in _outermost(tokens)]
    return words[0] == "create" and "table" in words[:3] and "as" in words


def _statements(body: str) -> Iterator[tuple[list[Token], Token]]:
    """Yields the simple statements of PL/pgSQL other than assignments, and the heads of loops. Each comes with the
    token that ends it.
    """
    tokens = tokenize(body)
    first = -1  # the position at which the current statement or head begins
    end = ""  # the word that will end it, or "" between two of them
    places = {token.start: at for at, token in enumerate(tokens)}
    for token in _outermost(tokens):
        if not end and token.text not in ("begin", "else", "loop", "exception", ">", ";"):
            first = places[token.start]
            end = _HEADS.get(token.text, ";")
        elif token.text == end:
            # One of these tokens after the first word shows an assignment, as in `x := 1` or `x[1] = 2`.
            if end in (";", "loop") and tokens[first + 1].text not in (":", "=", ".", "["):
                yield tokens[first : places[token.start]], token
            end = ""


def _outermost(tokens: list[Token]) -> Iterator[Token]:
    """Yields the tokens outside of parentheses, and each outermost closing parenthesis."""
    depth = 0
    for token in tokens:
        depth += (token.text == "(") - (token.text == ")")
        if not depth:
            yield token
