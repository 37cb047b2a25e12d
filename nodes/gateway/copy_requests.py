"""Runs the COPY statements with which a client loads and unloads tables (docs/architecture/servers.md#client).

They are marked `Statement.is_copy`, and come in ordinary requests, which cannot stream. So all data of a COPY FROM
STDIN is its only parameter, and the data of a COPY TO STDOUT is the only value of its result, or of a page of that.
The parser, the formats and the INSERT are those of an SQL session. The coroutines raise the StoreError that the client
should get.

*Invariants*:
- Only workers look into results. A client's own functions and search path can give even the query of the columns any
  result, and an exception here would end the node.
- The statement that replaces a COPY keeps its user, its context and the rights that it lacks. So a COPY can do
  nothing that its client could not do with an INSERT or a SELECT.
"""

from __future__ import annotations

from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.services import Services
from nodes.gateway.tasks import Future, deadline_after
from nodes.pgwire.conversions import OTHER_FORM, ParseCopy, ReadWholeCopy, WriteWholeCopy
from nodes.pgwire.copy_statement import COLUMNS
from txstore.errors import NotSupported
from txstore.protocol.requests import Reply, Request, Statement


async def with_insert(gateway: Services, statements: list[Statement], user: int, deadline: int) -> list[Statement]:
    """Returns the statements with an INSERT in place of the first, which is `COPY table (column, ...) FROM STDIN`.

    Without columns, all get their defaults.
    """
    statement = statements[0]
    copy, _ = await gateway.statements.in_worker(ParseCopy(statement.sql), user, deadline)
    params = statement.params
    if not copy.reads_rows or isinstance(params, dict) or len(params) != 1 or not isinstance(params[0], bytes):
        raise NotSupported(OTHER_FORM)
    # With `as_text`, as in a session, the catalogs would hide the reserved tables, which a restore fills.
    look_up = Statement(
        COLUMNS, [copy.table], context=statement.context, lacks=statement.lacks, settings=statement.settings
    )
    timeout_ms = max(1, (deadline - gateway.host.now) * TICK_MS)
    _, results = await _read(gateway, Request([look_up], timeout_ms, read_only=True), user)
    sql, batch = await gateway.statements.in_worker(ReadWholeCopy(copy, results, params[0]), user, deadline)
    return [replace(statement, sql=sql, params=[batch], is_copy=False), *statements[1:]]


async def copy_out(gateway: Services, request: Request, user: int) -> Reply:
    """Answers a read-only request whose only statement is `COPY (query) TO STDOUT`."""
    deadline = deadline_after(gateway.host.now, request.timeout_ms)
    statement = request.statements[0]
    copy, sql = await gateway.statements.in_worker(ParseCopy(statement.sql), user, deadline)
    if not sql:
        raise NotSupported(OTHER_FORM)
    query = replace(statement, sql=sql, as_text=True, is_copy=False)
    reply, results = await _read(gateway, replace(request, statements=[query]), user)
    result = await gateway.statements.in_worker(WriteWholeCopy(copy.options, results), user, deadline)
    return replace(reply, results=[result])


async def _read(gateway: Services, request: Request, user: int) -> tuple[Reply, bytes]:
    """Runs a read-only request, and returns its reply and its encoded results."""
    answer: Future[Any] = Future()
    answer.cancellers.append(gateway.submit(request, user, False, b"", lambda txn: None, answer.resolve))
    reply = await answer  # its type is Any, because mypyc would refuse the results that a worker has encoded
    return reply, msgpack.encode(reply.results)
