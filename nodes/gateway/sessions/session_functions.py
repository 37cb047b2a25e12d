"""Parses a SELECT that only calls functions about the session with constants, which session.py runs without the store.

Like SET and SHOW, such a SELECT may choose the snapshot of its transaction. In other statements, the embedded
PostgreSQL runs these functions as far as it can (decision 023).
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from nodes.gateway.sessions.store.runner import Params
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.tokens import CONSTANT, TokenStream
from txstore.errors import BadRequest
from txstore.protocol.classifier import UTILITY
from txstore.protocol.requests import Column

# These are the numbers of arguments, and the type of the result.
_FUNCTIONS = {
    "current_setting": ((1, 2), "TEXT"), "set_config": ((3,), "TEXT"), "txstore.fate": ((1,), "TEXT"),
    "txstore.fence": ((1,), "TEXT"), "pg_backend_pid": ((0,), "INT"), "pg_advisory_unlock_all": ((0,), "VOID"),
    "current_user": ((0,), "NAME"), "session_user": ((0,), "NAME"), "current_database": ((0,), "NAME"),
    "pg_listening_channels": ((0,), "TEXT"),
    "pg_cancel_backend": ((1,), "BOOLEAN"), "pg_terminate_backend": ((1,), "BOOLEAN"),
}  # fmt: skip


class FunctionCall(NamedTuple):
    function: str
    arguments: list[str | None]
    column: Column


def parse_calls(command: SqlCommand, params: Params, pid: int) -> list[FunctionCall]:
    """Returns [] if the store must run the statement. `pid` is the value of pg_backend_pid() as an argument."""
    if command.kind != UTILITY and command.tokens:
        with suppress(BadRequest):
            tokens = TokenStream(command, params)
            tokens.expect("select")
            if tokens.take("* from pg_listening_channels"):
                tokens.at -= 1
            calls = [_parse_call(tokens, pid)]
            while tokens.take(","):
                calls.append(_parse_call(tokens, pid))
            tokens.end()
            return calls
    return []


def _parse_call(tokens: TokenStream, pid: int) -> FunctionCall:
    tokens.take("pg_catalog .")
    schema = "txstore." if tokens.take("txstore .") else ""
    name = tokens.name()
    arguments = list[str | None]()
    if not name.endswith("_user"):
        tokens.expect("(")
        while not tokens.take(")"):
            if arguments:
                tokens.expect(",")
            if not CONSTANT.match(tokens.peek()) and tokens.peek() != "pg_backend_pid":
                raise tokens.syntax_error()
            arguments.append(str(pid) if tokens.take("pg_backend_pid ( )") else tokens.value())
            tokens.take(":: text", ":: varchar", ":: int")
    counts, type = _FUNCTIONS.get(schema + name, ((), ""))
    if len(arguments) not in counts:
        raise tokens.syntax_error()
    return FunctionCall(schema + name, arguments, Column(tokens.name() if tokens.take("as") else name, type))
