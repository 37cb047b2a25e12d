"""Recognizes a SELECT that only calls functions about the session, with constants or parameters as their arguments.

An example is `SELECT set_config('app.tenant', '7', false), pg_backend_pid()`. session.py runs such a SELECT without the
store. So it does not count as the transaction's first query, and can still set `txstore.as_of`, as SET can. In other
statements, the embedded PostgreSQL runs these functions as far as it can
(docs/architecture/sql.md#effects).
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from nodes.gateway.sessions.store.runner import Params
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.tokens import CONSTANT, TokenStream
from txstore.errors import BadRequest
from txstore.protocol.classifier import CommandKind
from txstore.protocol.requests import Column

# For each function, this has the numbers of arguments that it takes, and the type of its result.
_FUNCTIONS = {
    "current_setting": ((1, 2), "TEXT"), "set_config": ((3,), "TEXT"), "txstore.fate": ((1,), "TEXT"),
    "txstore.fence": ((1,), "TEXT"), "pg_backend_pid": ((0,), "INT"), "pg_advisory_unlock_all": ((0,), "VOID"),
    "current_user": ((0,), "NAME"), "session_user": ((0,), "NAME"), "current_database": ((0,), "NAME"),
    "pg_listening_channels": ((0,), "TEXT"),
    "pg_cancel_backend": ((1,), "BOOLEAN"), "pg_terminate_backend": ((1,), "BOOLEAN"),
}  # fmt: skip


class FunctionCall(NamedTuple):
    """One column of such a SELECT: the function's name, its arguments as texts, and the column of its result."""

    function: str
    arguments: list[str | None]
    column: Column


def parse_calls(command: SqlCommand, params: Params, pid: int) -> list[FunctionCall]:
    """Returns the calls of a SELECT, or [] if the store must run the statement.

    `pid` is the value of pg_backend_pid() as an argument.
    """
    if command.kind != CommandKind.UTILITY and command.tokens:
        with suppress(BadRequest):
            tokens = TokenStream(command, params)
            tokens.expect("select")
            if tokens.take("* from pg_listening_channels"):
                tokens.at -= 1  # the function's name is read again, as that of a call
            calls = [_parse_call(tokens, pid)]
            while tokens.take(","):
                calls.append(_parse_call(tokens, pid))
            tokens.end()
            return calls
    return []


def _parse_call(tokens: TokenStream, pid: int) -> FunctionCall:
    """Reads one call with its alias. Raises BadRequest for anything else."""
    tokens.take("pg_catalog .")
    schema = "txstore." if tokens.take("txstore .") else ""
    name = tokens.name()
    arguments = list[str | None]()
    if not name.endswith("_user"):  # current_user and session_user have no parentheses
        tokens.expect("(")
        while not tokens.take(")"):
            if arguments:
                tokens.expect(",")
            if not CONSTANT.match(tokens.peek()) and tokens.peek() != "pg_backend_pid":
                raise tokens.syntax_error()
            arguments.append(str(pid) if tokens.take("pg_backend_pid ( )") else tokens.value())
            tokens.take(":: text", ":: varchar", ":: int")
    argument_counts, type = _FUNCTIONS.get(schema + name, ((), ""))
    if len(arguments) not in argument_counts:
        raise tokens.syntax_error()
    return FunctionCall(schema + name, arguments, Column(tokens.name() if tokens.take("as") else name, type))
