"""Runs ANALYZE and VACUUM. The store needs no vacuum, so they at most renew the statistics of tables.

ANALYZE samples the committed rows, also within a transaction. It takes no locks, and describes all columns.
"""

from __future__ import annotations

from functools import partial

from nodes.gateway.sessions.portals import Portal
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.gateway.tasks import Future, Task, deadline_after
from nodes.pgwire import commands
from nodes.pgwire.errors import not_in_block
from nodes.pgwire.tokens import TokenStream
from nodes.postgres.catalog.oids import table_oid
from nodes.sql.schema import EntryKind, TableDef
from txstore.errors import StoreError
from txstore.protocol import temporary
from txstore.protocol.lexer import tokenize
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import MAX_TIMEOUT_MS
from txstore.protocol.workload import SYSTEM_PREFIX

_FIND_OID = commands.split("SELECT pg_catalog.regclass($1::text)::oid")[0]
_FALSE = ("false", "off", "0", "'false'", "'off'")


async def run(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs the statement, whose first word has been read. Raises StoreError."""
    tag = tokens.command.tag
    if tag == "VACUUM" and session.transactions.has_begun:
        raise not_in_block(tag)
    analyzes = _has_analyze_option(tokens) or tag != "VACUUM"
    names = await _table_names(session, tokens)
    if analyzes:
        tables = await _tables(session, names)
        await _analyze(session, _permitted(session, tables, tag.lower()))
    return ResultSet(tag)


def _has_analyze_option(tokens: TokenStream) -> bool:
    """Reads the options, with or without parentheses, and returns whether ANALYZE is among them."""
    words = []
    if tokens.take("("):
        while not tokens.take(")"):
            words.append(tokens.next())
    while word := tokens.take("full", "freeze", "verbose", "analyze", "analyse"):
        words.append(word)
    options = zip(words, [*words[1:], ""], strict=False)
    return any(name in ("analyze", "analyse") and value not in _FALSE for name, value in options)


async def _table_names(session: SqlSession, tokens: TokenStream) -> list[str]:
    """Reads the tables with their lists of columns, and checks that these exist. Returns the tables as written."""
    names = list[str]()
    while tokens.take(",") if names else tokens.peek():
        names.append(tokens.table())
        start = tokens.at
        if tokens.take("("):
            tokens.skip_parentheses()
        columns = tokens.text_since(start) if tokens.at > start else ""
        try:
            # Describing this query raises the error for an unknown table or column.
            await session.runner.describe((await session.split(f"SELECT {columns} FROM {names[-1]}"))[0])
        except StoreError as error:
            error.info.detail.pop("position", None)  # it is not in the client's text
            raise
    tokens.end()
    return names


async def _tables(session: SqlSession, names: list[str]) -> list[TableDef]:
    """Returns the committed tables among those with these names. Without names, it returns all of the database."""
    oids = {await session.runner.evaluate(_FIND_OID, [_without_database(name)]) for name in names}
    await session.transactions.current_catalog()
    context = session.settings.context
    tables = [
        entry
        for entry in session.gateway.catalog.objects
        if entry.kind == EntryKind.TABLE
        and namespace_of(entry.name) == context.namespace
        and not entry.name.startswith(SYSTEM_PREFIX)
        and temporary.schema_of(entry.name) in ("", context.temp_schema)
    ]
    return [table for table in tables if not names or str(table_oid(table)) in oids]


def _without_database(name: str) -> str:
    """Returns at most the schema, the dot and the table of a name, because a REGCLASS takes no database."""
    return name[tokenize(name)[-3:][0].start :]


def _permitted(session: SqlSession, tables: list[TableDef], verb: str) -> list[TableDef]:
    """Returns the tables that the role may analyze. As in PostgreSQL, each other one only causes a warning."""
    authorizer = session.gateway.statements.authorizer
    user = session.user.account.id
    holds = authorizer.privilege_test(user, session.settings.context)
    owns_database = authorizer.owns_database(user, session.settings.context)
    permitted = []
    for table in tables:
        if owns_database or holds("MAINTAIN", table):
            permitted.append(table)
        else:
            session.warn("WARNING", "01000", f'permission denied to {verb} "{table.short_name}", skipping it')
    return permitted


async def _analyze(session: SqlSession, tables: list[TableDef]) -> None:
    """Renews the statistics of the tables. Only a cancel or the client's `statement_timeout` ends that early."""
    gateway = session.gateway
    interrupts = session.transactions.interrupts
    deadline = deadline_after(gateway.host.now, MAX_TIMEOUT_MS)
    interrupts.begin_request()
    done: Future[None] = Future()
    ids = [table.id for table in tables]
    task = Task(gateway.table_statistics.analyze(ids, session.user.account.id, deadline), done.resolve)
    await interrupts.wait(done, partial(_stop, task, done))


def _stop(task: Task, done: Future[None], error: StoreError) -> None:
    task.cancel(error)
    done.resolve(error)
