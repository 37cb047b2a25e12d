"""Runs the COPY statements with which a client loads and unloads tables (decision 032).

They are marked `Statement.is_copy`, and come in ordinary requests, which cannot stream. So all data of a COPY FROM
STDIN is its only parameter, and the data of a COPY TO STDOUT is the only value of its result, or of a page of that.
The parser, the formats and the INSERT are those of an SQL session.

*Invariant*: the statement that replaces a COPY keeps its user, its context and the rights that it lacks. So a COPY can
do nothing that its client could not do with an INSERT or a SELECT.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.base.tasks import Canceller, Future, deadline_after
from nodes.gateway.execution.services import Services
from nodes.pgwire import types
from nodes.pgwire.conversions import OTHER_FORM, CopyLayout, ParseCopy, ReadWholeCopy, ValueTypes, WriteWholeCopy
from nodes.pgwire.copy_statement import COLUMNS, CopyStatement, converted, insert_head, targets_of
from nodes.pgwire.encodings import UTF8
from txstore.errors import NotSupported
from txstore.protocol.requests import Reply, Request, Result, Statement


class CopyRequests:
    """Serves the COPY statements in the requests of one gateway. `submit` is `Gateway.submit`.

    The coroutines raise the StoreError that the client should get.
    """

    def __init__(self, gateway: Services, submit: Callable[..., Canceller]) -> None:
        self._gateway = gateway
        self._submit = submit

    async def insert_for(self, statement: Statement, user: int, deadline: int) -> Statement:
        """Returns the INSERT for `COPY table (column, ...) FROM STDIN`. Without columns, all get their defaults."""
        copy, _ = await self._gateway.statements.in_worker(ParseCopy(statement.sql), user, deadline)
        params = statement.params
        if not copy.reads_rows or isinstance(params, dict) or len(params) != 1 or not isinstance(params[0], bytes):
            raise NotSupported(OTHER_FORM)
        # With `as_text`, as in a session, the catalogs would hide the reserved tables, which a restore fills.
        look_up = Statement(COLUMNS, [copy.table], context=statement.context, lacks=statement.lacks)
        timeout_ms = max(1, (deadline - self._gateway.host.now) * TICK_MS)
        _, results = await self._read(Request([look_up], timeout_ms, read_only=True), user)
        rows = msgpack.decode(results, type=list[Result])[0].rows
        targets = targets_of(rows, copy.table, copy.column_names) if copy.column_names else []
        job = ReadWholeCopy(_layout(copy, len(targets)), params[0])
        batch = await self._gateway.statements.in_worker(job, user, deadline)
        sql = f"{insert_head(copy.table, targets)} {converted(targets)}"
        return replace(statement, sql=sql, params=[batch], is_copy=False)

    async def copy_out(self, request: Request, user: int) -> Reply:
        """Answers a read-only request whose only statement is `COPY (query) TO STDOUT`."""
        deadline = deadline_after(self._gateway.host.now, request.timeout_ms)
        statement = request.statements[0]
        copy, sql = await self._gateway.statements.in_worker(ParseCopy(statement.sql), user, deadline)
        if not sql:
            raise NotSupported(OTHER_FORM)
        query = replace(statement, sql=sql, as_text=True, is_copy=False)
        reply, results = await self._read(replace(request, statements=[query]), user)
        result = await self._gateway.statements.in_worker(WriteWholeCopy(_layout(copy, 0), results), user, deadline)
        return replace(reply, results=[result])

    async def _read(self, request: Request, user: int) -> tuple[Reply, bytes]:
        """Runs a read-only request, and returns its reply and its encoded results."""
        answer: Future[Any] = Future()
        answer.cancellers.append(self._submit(request, user, False, b"", lambda txn: None, answer.resolve))
        reply = await answer  # its type is Any, because mypyc would refuse the results that a worker has encoded
        return reply, msgpack.encode(reply.results)


def _layout(copy: CopyStatement, width: int) -> CopyLayout:
    """Returns the layout for rows of `width` texts. Only reading checks the width."""
    return CopyLayout(copy.options, ValueTypes([types.TEXT] * width, UTF8, {}))
