"""Dispatches utility statements, and runs those for transactions, settings and prepared statements.

A *utility statement* is one that the session runs itself, because it needs no plan. `_COMMANDS` maps the first word of
each to a function. That gets the session, the tokens after this word, and the portal, and returns the result. All raise
StoreError.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

from nodes.gateway.sessions.notifications import NAME_BYTES
from nodes.gateway.sessions.portals import Portal, PreparedStatement
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.statements import analyze, copy, cursors
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.gateway.sessions.store.transactions import NotifyCommand
from nodes.pgwire import commands, types
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import not_in_block, sql_error
from nodes.pgwire.tokens import CONSTANT, TokenStream
from txstore.errors import NotSupported
from txstore.protocol import temporary
from txstore.protocol.classifier import TRANSACTION_ENDS, CommandKind, explain_length
from txstore.protocol.relay import EditRoles
from txstore.protocol.requests import LOCALE_SETTINGS, Column

# This returns those of the tables in the JSON array $1 on which the user has no privilege that allows a lock.
_FIND_DENIED = commands.split(
    "SELECT t FROM json_array_elements_text($1::text::json) t"
    " WHERE NOT has_table_privilege(pg_catalog.regclass(t), 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, MAINTAIN')"
)[0]
_READ_SETTING = commands.split("SELECT pg_catalog.current_setting($1)")[0]
_ALL_SETTINGS = commands.split(
    "SELECT name, pg_catalog.current_setting(name) AS setting, short_desc AS description FROM pg_catalog.pg_settings"
    ' ORDER BY pg_catalog.lower(name COLLATE "C")'
)[0]
_ALL_SETTINGS_TITLES = ["name", "setting", "description"]


async def execute(session: SqlSession, portal: Portal) -> ResultSet:
    """Runs a portal's command, or passes it on if it is a statement for the store."""
    command = portal.statement.query
    session.check_not_failed(command)
    if command.kind != CommandKind.UTILITY:
        return await session.execute(portal)
    tokens = TokenStream(command, portal.params)
    return await _COMMANDS[tokens.next()](session, tokens, portal)


async def describe(session: SqlSession, statement: PreparedStatement) -> None:
    """Fills in a statement's columns and the types of its parameters, or passes it on if it is one for the store."""
    if statement.command is None or statement.command.kind != CommandKind.UTILITY:
        await session.describe(statement)
    else:
        statement.columns, inferred = await _describe_utility(session, TokenStream(statement.command), statement)
        statement.infer(inferred)


async def _describe_utility(
    session: SqlSession, tokens: TokenStream, statement: PreparedStatement
) -> tuple[list[Column] | None, list[int]]:
    """Returns the command's columns, and the types of its parameters."""
    match tokens.next():
        case "show":
            name = tokens.setting_name()
            titles = _ALL_SETTINGS_TITLES if name == "all" else [_title(name)]
            return [Column(title, "TEXT") for title in titles], []
        case "fetch":
            return cursors.parse_fetch(session, tokens)[0].result.columns, []
        case "execute":
            target = _executable(session, tokens.name())
            await session.describe(target)
            return target.columns, []
        case "explain":
            prefix = _explain_prefix(tokens)
            explained = await _explained(session, prefix, _executable(session, tokens.name()).query)
            return (await session.runner.describe(explained)).columns, []
        case "declare":
            declaration = await cursors.parse_declare(session, tokens)
            query = declaration.query.with_casts(await session.user_types.casts(statement.oids))
            return None, types.of_parameters(await session.runner.describe(query))
    return None, []


# -- transactions


async def _begin(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    tokens.take("work", "transaction")
    modes = _modes(tokens)
    block = session.transactions.current_block()
    if block.is_explicit:
        session.warn("WARNING", "25001", "there is already a transaction in progress")
    block.is_explicit = True
    for name, value in modes.items():
        session.set(name, value, is_local=False)
    return ResultSet("BEGIN" if tokens.command.tag == "BEGIN" else "START TRANSACTION")


async def _end(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs COMMIT, END, ROLLBACK or ABORT, also with AND CHAIN, and ROLLBACK TO SAVEPOINT."""
    commits = tokens.command.tag in ("COMMIT", "END")
    if tokens.take("prepared"):
        raise _no_prepared_transactions()
    tokens.take("work", "transaction")
    if not commits and tokens.take("to savepoint", "to"):
        name = tokens.name()
        tokens.end()
        await session.roll_back_to(name)
        return ResultSet("ROLLBACK")
    chains = tokens.take("and chain", "and no chain") == "and chain"
    block = session.transactions.current_block()
    tokens.end()
    if chains and not block.is_explicit:
        raise sql_error("25P01", f"{tokens.command.tag} AND CHAIN can only be used in transaction blocks")
    if not block.is_explicit:
        session.warn("WARNING", "25P01", "there is no transaction in progress")
    deferrable = session.settings[guc.DEFERRABLE]
    is_undone = block.is_failed and not block.savepoints  # the failure has undone the mode that the client chose
    is_committed = await session.end_block(commits)
    if chains:
        # The new block gets the old one's isolation level and READ ONLY mode. If a failure has undone these, it gets
        # those with which an earlier AND CHAIN began the old block, or else the session's defaults.
        chained = session.transactions.current_block()
        if (is_read_only := block.inherited_mode if is_undone else block.is_read_only) is not None:
            session.transactions.set_read_only(is_read_only)
        chained.isolation = (block.inherited_isolation if is_undone else block.isolation) or chained.isolation
        if not is_undone or block.inherited_isolation:
            session.set(guc.DEFERRABLE, deferrable, is_local=True)
        chained.inherited_isolation = chained.isolation
        chained.is_explicit = True
        chained.inherited_mode = chained.is_read_only
    return ResultSet("COMMIT" if is_committed else "ROLLBACK")


async def _savepoint(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    session.transactions.save(tokens.final_name())
    return ResultSet("SAVEPOINT")


async def _release(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    tokens.take("savepoint")
    session.transactions.release(tokens.final_name())
    return ResultSet("RELEASE")


async def _lock(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    """Runs LOCK TABLE. The store takes the locks, unless the block is read-only."""
    block = session.transactions.current_block()
    if portal.is_autocommit and not block.is_explicit:
        raise sql_error("25P01", "LOCK TABLE can only be used in transaction blocks")
    if block.is_read_only:
        await _keep_tables(session, tokens)
    else:
        command = tokens.command.replace(kind=CommandKind.READ, may_read_catalogs=False)
        await session.runner.run(command, [], is_autocommit=False)
    return ResultSet("LOCK TABLE")


async def _keep_tables(session: SqlSession, tokens: TokenStream) -> None:
    """Runs LOCK TABLE in a read-only block: it takes the snapshot, and checks the privileges.

    pg_dump asks for the weakest lock, so that its tables stay as they are. A snapshot does that without a lock.
    """
    tokens.take("table")
    tables = _tables(tokens)
    if not tokens.take("in access share mode"):
        raise NotSupported("LOCK TABLE in another mode than ACCESS SHARE in a read-only transaction")
    tokens.take("nowait")
    tokens.end()
    await session.runner.snapshot()
    rows = await session.runner.run(_FIND_DENIED, [json.dumps(tables)], is_autocommit=False)
    if denied := [name for (name,) in await rows.all_rows()]:
        raise sql_error("42501", f"permission denied for table {denied[0]}")


# -- settings


async def _set(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs SET, SET TRANSACTION and SET SESSION CHARACTERISTICS."""
    value: str | None
    if tokens.take("session characteristics as transaction"):
        for name, value in _modes(tokens).items():
            session.set(f"default_{name}", value, is_local=False)
        return ResultSet("SET")
    is_local = tokens.take("local", "session") == "local"
    if tokens.take("transaction snapshot"):
        raise NotSupported(f"SET TRANSACTION SNAPSHOT: set {guc.AS_OF} to the other session's txstore.snapshot")
    if tokens.take("transaction"):
        for name, value in _modes(tokens).items():
            session.set(name, value, is_local=False)
        return ResultSet("SET")
    name = tokens.setting_name()
    value = tokens.setting_value(name)
    tokens.end()
    if name not in session.settings and name != "transaction_read_only" and not guc.is_custom(name):
        if "." not in name or name.startswith("txstore."):
            await session.show(name)  # raises an error if PostgreSQL does not know it either
        raise NotSupported(f'changing the setting "{name}": docs/how-to/connecting.md lists those that a session has')
    session.set(name, value, is_local)
    if name == "role" and value is not None:  # an error undoes the setting
        await session.check_role()
    elif name in LOCALE_SETTINGS and value is not None:
        await session.runner.evaluate(_READ_SETTING, [name])  # this fails if the host lacks the locale
    return ResultSet("SET")


async def _reset(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    name = tokens.setting_name()
    tokens.end()
    session.transactions.current_block()  # opens the block, whose rollback restores the settings
    if name == "all":
        session.settings.reset_all()
    elif name in session.settings or name == "transaction_read_only" or guc.is_custom(name):
        session.set(name, None, is_local=False)
    else:
        await session.show(name)  # SET refuses this setting, so RESET only checks that it exists
    return ResultSet("RESET")


async def _show(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    name = tokens.setting_name()
    tokens.end()
    if name == "all":
        return ResultSet("SHOW", await session.runner.select(_ALL_SETTINGS, []))
    return ResultSet.of_texts("SHOW", [_title(name)], [await session.show(name)])


async def _discard(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    """Runs DISCARD ALL, PLANS, SEQUENCES or TEMP."""
    what = tokens.expect("all", "plans", "sequences", "temp", "temporary").replace("temporary", "temp")
    tokens.end()
    if what == "all":
        if session.transactions.has_begun:
            raise not_in_block("DISCARD ALL")
        session.settings.restore(({}, {}))  # no values from SET, and none from SET LOCAL
        session.statements.clear()
        session.portals.clear()
        await session.transactions.locks.release(is_xact=False)
        await session.notifications.queue_action(NotifyCommand.UNLISTEN, "")
    if what == "all" or (what == "temp" and portal.is_autocommit and not session.transactions.has_begun):
        await session.runner.temp_schema.discard()
    elif what == "temp" and (schema := session.settings.context.temp_schema):
        # Within a transaction, the schema is dropped by a statement, which a rollback can undo.
        (drop,) = commands.split(temporary.drop_sql(schema))
        await session.runner.run(drop.replace(is_internal=True), [], is_autocommit=False)
    if what in ("all", "sequences"):
        session.runner.forget_sequences()
    return ResultSet(f"DISCARD {what.upper()}")


async def _notification(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs LISTEN, UNLISTEN or NOTIFY."""
    command = NotifyCommand(tokens.command.tag)
    payload = ""
    if command == NotifyCommand.UNLISTEN and tokens.take("*"):
        channel = ""
    else:
        channel = tokens.name().encode()[:NAME_BYTES].decode(errors="ignore")
    if command == NotifyCommand.NOTIFY and tokens.take(","):
        if not tokens.peek().endswith("'"):
            raise tokens.syntax_error()
        payload = tokens.value() or ""
    tokens.end()
    await session.notifications.queue_action(command, channel, payload)
    return ResultSet(command)


# -- roles


async def _manage_roles(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Passes a statement about roles to the SQL server, because roles are Django's users and groups.

    monitoring/server/pgwire/roles.py runs it there.
    """
    command = tokens.command
    if session.transactions.has_begun:
        raise not_alone(command.tag)
    if session.settings[guc.READ_ONLY] == "on":
        raise sql_error("25006", f"cannot execute {command.tag} in a read-only transaction")
    role = session.settings.context.role
    address = session.runner.endpoints.client_address
    edit = EditRoles(session.user.account, role, command.sql, command.start, session.pid, address)
    session.channel.announce_any()
    notices = await session.user.link.call(edit)
    session.channel.has_committed = True
    for notice in notices:
        session.warn("NOTICE", "00000", notice)
    return ResultSet(command.tag)


def not_alone(tag: str) -> NotSupported:
    """Returns the error for a statement about roles that is not alone in its transaction."""
    return NotSupported(f"{tag} in a transaction block, or in a query with other statements: send it alone")


# -- prepared statements


async def _prepare(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs PREPARE name [(type, ...)] AS query. The types become casts of the parameters."""
    if tokens.take("transaction"):
        raise _no_prepared_transactions()
    name = tokens.name()
    casts = list[str]()
    while tokens.take(",") if casts else tokens.take("("):
        start = tokens.at
        while tokens.peek() not in (",", ")"):
            if tokens.next() == "(":
                tokens.skip_parentheses()
        casts.append(tokens.text_since(start))
    tokens.expect(") as" if casts else "as")
    if session.statements.get(name) is not None:
        raise sql_error("42P05", f'prepared statement "{name}" already exists')
    query = (await session.query_within(tokens, tokens.at, len(tokens.command.tokens))).with_casts(casts)
    oids = [0] * max(query.count, len(casts))
    statement = PreparedStatement(query, oids, is_from_sql=True, source=tokens.command.sql)
    await session.describe(statement)
    session.statements.put(name, statement, statement.size)
    return ResultSet("PREPARE")


async def _execute(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    """Runs EXECUTE name [(constant, ...)]."""
    statement, params = _read_call(session, tokens)
    # Sending the rows of a write can still fail, so it must not commit before that.
    may_fail = statement.query.kind == CommandKind.WRITE and statement.columns is not None
    return await session.execute(Portal(statement, params, is_autocommit=portal.is_autocommit and not may_fail))


async def _explain(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    """Runs EXPLAIN [options] EXECUTE name [(constant, ...)], as the EXPLAIN of the prepared statement's text."""
    prefix = _explain_prefix(tokens)
    target, params = _read_call(session, tokens)
    query = target.query
    explained = await _explained(session, prefix, query)
    is_autocommit = portal.is_autocommit and explained.kind == CommandKind.READ  # as in `_execute`
    values = [*params[: query.count], *query.literals]
    return await session.execute(Portal(PreparedStatement(explained, []), values, is_autocommit=is_autocommit))


def _explain_prefix(tokens: TokenStream) -> str:
    """Skips to the name after EXPLAIN [options] EXECUTE, and returns the text before EXECUTE."""
    command = tokens.command
    tokens.at = explain_length([token.text for token in command.tokens])
    prefix = command.sql[: command.tokens[tokens.at].start]
    tokens.expect("execute")
    return prefix


async def _explained(session: SqlSession, prefix: str, query: SqlCommand) -> SqlCommand:
    return (await session.split(f"{prefix} {query.sql}"))[0]


def _read_call(session: SqlSession, tokens: TokenStream) -> tuple[PreparedStatement, list[str | None]]:
    """Reads what follows EXECUTE, and returns the statement with the values of its parameters."""
    statement = _executable(session, name := tokens.name())
    params = list[str | None]()
    while (tokens.take(",") if params else tokens.take("(")) and CONSTANT.match(tokens.peek()):
        params.append(tokens.value())
    if (params and not tokens.take(")")) or tokens.peek():
        raise NotSupported("an argument of EXECUTE that is not a plain constant")
    if len(params) != len(statement.oids):
        raise sql_error("42601", f'wrong number of parameters for prepared statement "{name}"')
    return statement, params


def _executable(session: SqlSession, name: str) -> PreparedStatement:
    """Returns the prepared statement with this name, if EXECUTE can run it."""
    statement = session.statement(name)
    if statement.command is None or statement.command.kind in (CommandKind.UTILITY, CommandKind.DDL):
        raise NotSupported("EXECUTE of another statement than a query")
    return statement


async def _deallocate(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    tokens.take("prepare")
    if tokens.take("all"):
        session.statements.clear()
        return ResultSet("DEALLOCATE ALL")
    name = tokens.final_name()
    session.statement(name)  # raises an error if there is none
    session.statements.drop(name)
    return ResultSet("DEALLOCATE")


async def _copy(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    return ResultSet(f"COPY {await copy.copy(session, tokens, portal.is_autocommit)}")


_COMMANDS: dict[str, Callable[[SqlSession, TokenStream, Portal], Awaitable[ResultSet]]] = {
    **dict.fromkeys(("begin", "start"), _begin),
    **dict.fromkeys(TRANSACTION_ENDS, _end),
    **dict.fromkeys(("fetch", "move"), cursors.fetch),
    **dict.fromkeys(("analyze", "vacuum"), analyze.run),
    **dict.fromkeys(("listen", "unlisten", "notify"), _notification),
    **dict.fromkeys(("create", "alter", "drop", "grant", "revoke"), _manage_roles),
    "savepoint": _savepoint, "release": _release, "lock": _lock, "set": _set,
    "reset": _reset, "show": _show, "discard": _discard, "prepare": _prepare,
    "execute": _execute, "deallocate": _deallocate, "declare": cursors.declare,
    "close": cursors.close, "copy": _copy, "explain": _explain,
}  # fmt: skip


def _tables(tokens: TokenStream) -> list[str]:
    """Reads a list of tables, and returns their names as they are written."""
    tables = list[str]()
    while not tables or tokens.take(","):
        tables.append(tokens.table())
    return tables


def _title(name: str) -> str:
    """Returns the name of SHOW's column for a setting, with the capitals that PostgreSQL has, as in TimeZone."""
    return next((spelling for spelling in guc.REPORTED if spelling.lower() == name), name)


def _modes(tokens: TokenStream) -> dict[str, str]:
    """Reads the modes of a transaction, such as READ ONLY, and returns them as the names and values of settings."""
    modes = {}
    while tokens.peek():
        if tokens.take("isolation level"):
            modes[guc.ISOLATION] = tokens.expect(*guc.ISOLATION_LEVELS)
        elif mode := tokens.take("read only", "read write"):
            modes["transaction_read_only"] = str(mode == "read only")
        elif (mode := tokens.expect(",", "deferrable", "not deferrable")) != ",":
            modes[guc.DEFERRABLE] = str(mode == "deferrable")
    return modes


def _no_prepared_transactions() -> NotSupported:
    return NotSupported("prepared transactions: distributed_atomic reaches the store through current_transaction()")
