"""Turns the nodes' answers into the rows of a statement, and asks for further pages where that is needed."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from txstore.errors import NotSupported, ResultsLost, StoreError, TooLarge
from txstore.protocol.requests import PAGE_ROWS, SHARD_ENDS, Page, Reply, Result, Statement
from txstore.server.pgwire.commands import READ, WRITE, Command
from txstore.server.pgwire.store.rows import NextPage, Rows

_TABLES = re.compile(r"\b(from|table)\b", re.I)

Fetch = Callable[[Statement], Awaitable[Result]]


async def in_pages_if_large(command: Command, statement: Statement, fetch: Fetch) -> Rows:
    def next_page(after: bytes) -> Awaitable[Result]:
        return fetch(replace(statement, page=Page(PAGE_ROWS, after)))

    try:
        return rows_of(command, await fetch(statement))
    except TooLarge as error:
        if command.kind != READ or error.info.sqlstate != TooLarge.sqlstate:
            raise
        first = error
    try:
        return rows_of(command, await next_page(b""), next_page)
    except StoreError as error:
        raise first if error.info.sqlstate in ("25006", "25P02") else error from None  # the SELECT locks rows


def may_read_tables(command: Command) -> bool:
    """Pools of connections test them with `SELECT 1`, which belongs to no shard."""
    return _TABLES.search(command.sql) is not None


async def of_shard(command: Command, statement: Statement, fetch: Fetch, shard: str) -> Rows:
    """Returns the part of a SELECT's result that the rows of one shard give."""

    async def next_page(after: bytes) -> Result:
        page = await fetch(replace(statement, page=Page(PAGE_ROWS, after, shard)))
        if not page.next:
            raise NotSupported("reading one shard through a node of an older version: upgrade all nodes first")
        return replace(page, next=b"") if page.next == SHARD_ENDS else page

    return rows_of(command, await next_page(b""), next_page)


def results_of(reply: Reply) -> list[Result]:
    if reply.results_lost:
        raise ResultsLost("the statement is committed, but its result was lost", transaction=reply.id)
    return reply.results


def rows_of(command: Command, result: Result, next_page: NextPage | None = None) -> Rows:
    if command.tag == "SELECT":
        return Rows(command.tag, result, is_counted=True, next_page=next_page)
    is_dml = command.kind == WRITE
    return Rows(f"{command.tag} {result.row_count}" if is_dml else command.tag, result if result.columns else None)
