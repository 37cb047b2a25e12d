"""Answers a SELECT that only calls functions about the session, because the nodes know nothing of it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from txstore.errors import BadRequest, NotSupported
from txstore.protocol.requests import Column, Result
from txstore.server.pgwire.commands import CONSTANT, OWN, Command, Words
from txstore.server.pgwire.settings import is_on
from txstore.server.pgwire.statements.notifications import NOTIFY
from txstore.server.pgwire.store.rows import Rows
from txstore.server.pgwire.store.transactions import Params
from txstore.server.pgwire.wire.startup import DATABASE

if TYPE_CHECKING:
    from txstore.server.pgwire.session import Session

# These are the numbers of arguments, and the type of the result.
_FUNCTIONS = {
    "current_setting": ((1, 2), "TEXT"), "set_config": ((3,), "TEXT"), "txstore.fate": ((1,), "TEXT"),
    "txstore.fence": ((1,), "TEXT"), "pg_backend_pid": ((0,), "INT"), "pg_advisory_unlock_all": ((0,), "VOID"),
    "current_user": ((0,), "NAME"), "session_user": ((0,), "NAME"), "current_database": ((0,), "NAME"),
    "pg_notify": ((2,), "VOID"), "pg_listening_channels": ((0,), "TEXT"),
    "pg_cancel_backend": ((1,), "BOOLEAN"), "pg_terminate_backend": ((1,), "BOOLEAN"),
}  # fmt: skip
_PG_DUMP = "from pg_settings where name = 'restrict_nonsystem_relation_kind'"  # it sets that, if it exists


class Call(NamedTuple):
    function: str
    arguments: list[str | None]
    column: Column


def calls_in(command: Command, params: Params, pid: int) -> list[Call]:
    """Returns [] if the store must run the statement. `pid` is the value of pg_backend_pid() as an argument."""
    if command.kind != OWN and command.tokens:
        with suppress(BadRequest):
            words = Words(command, params)
            words.expect("select")
            if words.take("* from pg_listening_channels"):
                words.at -= 1
            calls = [_call(words, pid)]
            while words.take(","):
                calls.append(_call(words, pid))
            if words.take(_PG_DUMP) and calls[0].arguments[:1] == ["name"]:
                calls[0] = calls[0]._replace(function=_PG_DUMP)
            words.end()
            return calls
    return []


def _call(words: Words, pid: int) -> Call:
    words.take("pg_catalog .")
    schema, name, arguments = "txstore." if words.take("txstore .") else "", words.name(), list[str | None]()
    if not name.endswith("_user"):
        words.expect("(")
        while not words.take(")"):
            if arguments:
                words.expect(",")
            if name == "pg_notify" and not CONSTANT.match(words.peek()):
                raise words.wrong()  # notifications.py has the store compute it
            arguments.append(str(pid) if words.take("pg_backend_pid ( )") else words.value())
            words.take(":: text", ":: varchar", ":: int")
    counts, type = _FUNCTIONS.get(schema + name, ((), ""))
    if len(arguments) not in counts:
        raise words.wrong()
    return Call(schema + name, arguments, Column(words.name() if words.take("as") else name, type))


async def answer(session: Session, calls: list[Call]) -> Rows:
    if calls[0].function == _PG_DUMP:  # a session does not have that setting
        return Rows("SELECT", Result([each.column for each in calls]), is_counted=True)
    if any(each.function == "pg_listening_channels" for each in calls):
        if len(calls) > 1:
            raise NotSupported("pg_listening_channels beside other columns")
        channels = [[each] for each in session.notifications.channels]
        return Rows("SELECT", Result([calls[0].column], channels), is_counted=True)
    values = [await _value(session, each.function, each.arguments) for each in calls]
    return Rows("SELECT", Result([each.column for each in calls], [values]), is_counted=True)


async def _value(session: Session, function: str, arguments: list[str | None]) -> str | None:
    match function, arguments:
        case "set_config", [str(name), value, is_local]:
            session.set(name.lower(), value, is_on("is_local", is_local or "off"))
            return await session.show(name.lower())
        case "current_setting", [str(name), *missing_ok]:
            return await session.show(name.lower(), may_miss=missing_ok in (["true"], ["t"]))
        case "txstore.fate", [str(id)]:
            return (await session.transactions.client().fate(id)).state
        case "txstore.fence", [str(id)]:
            session.transactions.require_writer()
            return (await session.transactions.client().fence(id)).state
        case "pg_notify", [channel, payload]:
            await session.notifications.order(NOTIFY, channel or "", payload or "")
            return ""
        case "pg_cancel_backend" | "pg_terminate_backend", [number]:
            return _stop(session, number or "", terminates=function == "pg_terminate_backend")
        case "pg_advisory_unlock_all", []:
            await session.transactions.locks.release(of_transaction=False)
            return ""
    name = session.user.account.name
    facts = {"current_user": name, "session_user": name, "current_database": DATABASE}
    return str(session.number) if function == "pg_backend_pid" else facts.get(function)


def _stop(session: Session, number: str, terminates: bool) -> str:
    """Cancels the statement of one of the user's sessions, or ends that session. Returns whether it exists."""
    target = session.user.sessions.get(int(number)) if number.isdecimal() and len(number) <= 10 else None
    if target is None:
        session.transactions.warn("WARNING", "01000", f"you have no session {number:.20} on this SQL server")
    elif terminates:
        target.terminate("terminating connection due to administrator command")
        session.channel.end_if_asked()
    else:
        target.cancel()
        session.transactions.interrupts.refuse_if_interrupted()
    return "f" if target is None else "t"
