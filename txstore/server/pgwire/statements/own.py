"""Runs the commands that concern only the session, such as those for transactions, settings and prepared statements."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

from txstore.errors import NotSupported, StoreError
from txstore.protocol.requests import Column
from txstore.server.pgwire import commands
from txstore.server.pgwire import settings as names
from txstore.server.pgwire.commands import CONSTANT, DDL, ENDS, OWN, Words
from txstore.server.pgwire.errors import refusal
from txstore.server.pgwire.portals import Portal, Prepared
from txstore.server.pgwire.session import Session
from txstore.server.pgwire.statements import copying, cursors
from txstore.server.pgwire.statements.notifications import NAME_BYTES, NOTIFY, UNLISTEN
from txstore.server.pgwire.store.rows import Rows
from txstore.server.pgwire.wire import types

_LEVELS = ("serializable", "repeatable read", "read committed", "read uncommitted")
(_FIND_TABLES,) = commands.split("SELECT count(pg_catalog.regclass(t)) FROM json_array_elements_text($1::text::json) t")
_PHRASES = {
    "time zone": "timezone", "transaction isolation level": "transaction_isolation", "names": "client_encoding",
    "session authorization": "session_authorization", "authorization": "session_authorization",
    "schema": "search_path", "xml option": "xmloption",
}  # fmt: skip


async def execute(session: Session, portal: Portal) -> Rows:
    """Runs a portal's command, or passes it on if it is a statement for the store."""
    command = portal.statement.command
    assert command is not None, "an empty statement does not run"
    session.refuse_if_failed(command)
    if command.kind != OWN:
        return await session.execute(portal)
    words = Words(command, portal.params)
    return await _COMMANDS[words.next()](session, words, portal)


async def describe(session: Session, statement: Prepared) -> None:
    """Describes a command, or passes it on if it is a statement for the store."""
    if statement.command is None or statement.command.kind != OWN:
        await session.describe(statement)
    else:
        statement.columns, inferred = await _described(session, Words(statement.command), statement)
        statement.infer(inferred)


async def _described(session: Session, words: Words, statement: Prepared) -> tuple[list[Column] | None, list[int]]:
    """Returns the command's columns, and the types of its parameters."""
    match words.next():
        case "show":
            return [Column(_title(_setting_name(words)), "TEXT")], []
        case "fetch":
            return cursors.fetched(session, words)[0].rows.columns, []
        case "execute":
            target = _executable(session, words.name())
            await session.describe(target)
            return target.columns, []
        case "declare":
            query = cursors.declaration(words).query.with_casts(await session.user_types.casts(statement.oids))
            return None, types.of_parameters(await session.transactions.describe(query))
    return None, []


# -- transactions


async def _begin(session: Session, words: Words, _: Portal) -> Rows:
    words.take("work", "transaction")
    is_read_only, block = _access_mode(words), session.transactions.enter()
    if block.is_explicit:
        session.transactions.warn("WARNING", "25001", "there is already a transaction in progress")
    block.is_explicit = True
    if is_read_only is not None:
        session.transactions.set_read_only(is_read_only)
    return Rows("BEGIN" if words.command.tag == "BEGIN" else "START TRANSACTION")


async def _end(session: Session, words: Words, _: Portal) -> Rows:
    commits = words.command.tag in ("COMMIT", "END")
    if words.take("prepared"):
        raise _no_prepared_transactions()
    words.take("work", "transaction")
    if not commits and words.take("to savepoint", "to"):
        name = words.name()
        words.end()
        await session.roll_back_to(name)
        return Rows("ROLLBACK")
    chains, block = words.take("and chain", "and no chain") == "and chain", session.transactions.enter()
    words.end()
    if chains and not block.is_explicit:
        raise refusal("25P01", f"{words.command.tag} AND CHAIN can only be used in transaction blocks")
    if not block.is_explicit:
        session.transactions.warn("WARNING", "25P01", "there is no transaction in progress")
    is_committed = await session.end_block(commits)
    if chains:
        chained = session.transactions.enter()
        is_undone = block.is_failed and not block.savepoints  # the failure has undone the mode that the client chose
        if (is_read_only := block.inherited_mode if is_undone else block.is_read_only) is not None:
            session.transactions.set_read_only(is_read_only)
        chained.is_explicit, chained.inherited_mode = True, chained.is_read_only
    return Rows("COMMIT" if is_committed else "ROLLBACK")


async def _savepoint(session: Session, words: Words, _: Portal) -> Rows:
    session.transactions.save(words.last_name())
    return Rows("SAVEPOINT")


async def _release(session: Session, words: Words, _: Portal) -> Rows:
    words.take("savepoint")
    session.transactions.release(words.last_name())
    return Rows("RELEASE")


async def _lock(session: Session, words: Words, _: Portal) -> Rows:
    """pg_dump asks for the weakest lock, so that its tables stay as they are. A snapshot does that without a lock."""
    words.take("table")
    tables, block = _tables(words), session.transactions.enter()
    if not (words.take("in access share mode") and block.is_read_only):
        raise NotSupported("LOCK TABLE: every transaction is serializable, and FOR UPDATE locks rows")
    words.take("nowait")
    words.end()
    if not block.is_explicit:
        raise refusal("25P01", "LOCK TABLE can only be used in transaction blocks")
    await session.transactions.snapshot()
    await session.transactions.run(_FIND_TABLES, [json.dumps(tables)], is_alone=False)
    return Rows("LOCK TABLE")


# -- settings


async def _set(session: Session, words: Words, _: Portal) -> Rows:
    if words.take("session characteristics as transaction"):
        if (is_read_only := _access_mode(words)) is not None:
            session.set(names.READ_ONLY, str(is_read_only), is_local=False)
        return Rows("SET")
    is_local = words.take("local", "session") == "local"
    if words.take("transaction snapshot"):
        raise NotSupported(f"SET TRANSACTION SNAPSHOT: set {names.AS_OF} to the other session's txstore.snapshot")
    if words.take("transaction"):
        if (is_read_only := _access_mode(words)) is not None:
            session.transactions.set_read_only(is_read_only)
        return Rows("SET")
    name, values = _setting_name(words), list[str]()
    words.take("to", "=")
    if not (words.take("default") or (name == "timezone" and words.take("local"))):
        while not values or words.take(","):
            values.append(words.value() or "")
    words.end()
    if name not in session.settings and name != "transaction_read_only":
        if "." not in name or name.startswith("txstore."):
            await session.show(name)  # raises an error if PostgreSQL does not know it either
        raise NotSupported(f'changing the setting "{name}": docs/connecting.md lists those that a session has')
    session.set(name, ", ".join(values) if values else None, is_local)
    return Rows("SET")


async def _reset(session: Session, words: Words, _: Portal) -> Rows:
    name = _setting_name(words)
    words.end()
    session.transactions.enter()
    if name == "all":
        session.settings.restore(({}, {}))
    elif name in session.settings or name == "transaction_read_only":
        session.set(name, None, is_local=False)
    else:
        await session.show(name)  # no session can have changed it, so it only has to exist
    return Rows("RESET")


async def _show(session: Session, words: Words, _: Portal) -> Rows:
    name = _setting_name(words)
    words.end()
    return Rows.of_texts("SHOW", [_title(name)], [await session.show(name)])


async def _discard(session: Session, words: Words, _: Portal) -> Rows:
    what = words.expect("all", "plans", "sequences", "temp", "temporary").replace("temporary", "temp")
    words.end()
    if what == "all":
        if session.transactions.has_begun:
            raise refusal("25001", "DISCARD ALL cannot run inside a transaction block")
        session.settings.restore(({}, {}))
        session.statements.clear()
        session.portals.clear()
        await session.transactions.locks.release(of_transaction=False)
        await session.notifications.order(UNLISTEN, "")
    return Rows(f"DISCARD {what.upper()}")


async def _maintain(session: Session, words: Words, _: Portal) -> Rows:
    """The store needs no maintenance, so this only checks the names."""
    if words.command.tag == "VACUUM" and session.transactions.has_begun:
        raise refusal("25001", "VACUUM cannot run inside a transaction block")
    if words.take("("):
        words.skip_parentheses()
    while words.take("full", "freeze", "verbose", "analyze", "analyse"):
        pass
    has_more = bool(words.peek())
    while has_more:
        table, start = words.table(), words.at
        if words.take("("):
            words.skip_parentheses()
        columns = words.text_since(start) if words.at > start else ""
        try:
            await session.transactions.describe(commands.split(f"SELECT {columns} FROM {table}")[0])
        except StoreError as error:
            error.info.detail.pop("position", None)  # it is not in the client's text
            raise
        has_more = bool(words.take(","))
    words.end()
    return Rows(words.command.tag)


async def _notification(session: Session, words: Words, _: Portal) -> Rows:
    verb, payload = words.command.tag, ""
    channel = "" if verb == UNLISTEN and words.take("*") else words.name().encode()[:NAME_BYTES].decode(errors="ignore")
    if verb == NOTIFY and words.take(","):
        if not words.peek().endswith("'"):
            raise words.wrong()
        payload = words.value() or ""
    words.end()
    await session.notifications.order(verb, channel, payload)
    return Rows(verb)


# -- prepared statements


async def _prepare(session: Session, words: Words, _: Portal) -> Rows:
    if words.take("transaction"):
        raise _no_prepared_transactions()
    name, casts = words.name(), list[str]()
    while words.take(",") if casts else words.take("("):
        start = words.at
        while words.peek() not in (",", ")"):
            if words.next() == "(":
                words.skip_parentheses()
        casts.append(words.text_since(start))
    words.expect(") as" if casts else "as")
    if session.statements.get(name) is not None:
        raise refusal("42P05", f'prepared statement "{name}" already exists')
    query = words.query().with_casts(casts)
    statement = Prepared(query, [0] * max(query.count, len(casts)), is_from_sql=True, source=words.command.sql)
    await session.describe(statement)
    session.statements.put(name, statement, statement.size)
    return Rows("PREPARE")


async def _execute(session: Session, words: Words, portal: Portal) -> Rows:
    statement, params = _executable(session, name := words.name()), list[str | None]()
    while (words.take(",") if params else words.take("(")) and CONSTANT.match(words.peek()):
        params.append(words.value())
    if (params and not words.take(")")) or words.peek():
        raise NotSupported("an argument of EXECUTE that is not a plain constant")
    if len(params) != len(statement.oids):
        raise refusal("42601", f'wrong number of parameters for prepared statement "{name}"')
    may_fail = statement.command.kind == commands.WRITE and statement.columns is not None  # after its commit
    return await session.execute(Portal(statement, params, is_alone=portal.is_alone and not may_fail))


def _executable(session: Session, name: str) -> Prepared:
    statement = session.statement(name)
    if statement.command is None or statement.command.kind in (OWN, DDL):
        raise NotSupported("EXECUTE of another statement than a query")
    return statement


async def _deallocate(session: Session, words: Words, _: Portal) -> Rows:
    words.take("prepare")
    if words.take("all"):
        session.statements.clear()
        return Rows("DEALLOCATE ALL")
    session.statement(name := words.last_name())
    session.statements.drop(name)
    return Rows("DEALLOCATE")


async def _copy(session: Session, words: Words, portal: Portal) -> Rows:
    return Rows(f"COPY {await copying.copy(session, words, portal.is_alone)}")


_COMMANDS: dict[str, Callable[[Session, Words, Portal], Awaitable[Rows]]] = {
    **dict.fromkeys(("begin", "start"), _begin),
    **dict.fromkeys(ENDS, _end),
    **dict.fromkeys(("fetch", "move"), cursors.fetch),
    **dict.fromkeys(("analyze", "vacuum"), _maintain),
    **dict.fromkeys(("listen", "unlisten", "notify"), _notification),
    "savepoint": _savepoint, "release": _release, "lock": _lock, "set": _set,
    "reset": _reset, "show": _show, "discard": _discard, "prepare": _prepare,
    "execute": _execute, "deallocate": _deallocate, "declare": cursors.declare,
    "close": cursors.close, "copy": _copy,
}  # fmt: skip


def _tables(words: Words) -> list[str]:
    """Reads a list of tables, and returns their names as they are written."""
    tables = list[str]()
    while not tables or words.take(","):
        tables.append(words.table())
    return tables


def _setting_name(words: Words) -> str:
    if phrase := words.take(*_PHRASES):
        return _PHRASES[phrase]
    name = words.name()
    return (f"{name}.{words.name()}" if words.take(".") else name).lower()


def _title(name: str) -> str:
    return next((each for each in names.REPORTED if each.lower() == name), name)


def _access_mode(words: Words) -> bool | None:
    """Returns whether the modes of a transaction make it read-only, or None if they do not say."""
    is_read_only = None
    while words.peek():
        if words.take("isolation level"):
            words.expect(*_LEVELS)
        elif mode := words.take("read only", "read write"):
            is_read_only = mode == "read only"
        else:
            words.expect(",", "deferrable", "not deferrable")
    return is_read_only


def _no_prepared_transactions() -> NotSupported:
    return NotSupported("prepared transactions: distributed_atomic reaches the store through transactional.current()")
