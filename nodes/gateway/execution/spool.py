"""Serves the pages of large results from temporary files, and has such files deleted when their time is up.

A worker process *spools* a result that is too large for one reply: it writes the later pages to a directory of their
own, and the first page gets a cursor. A cursor names the node that has the files, so a client can ask any node for the
next page.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.execution.statements import StatementProcessor
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Future, Task
from nodes.messages import SpoolRequest, SpoolResponse
from nodes.postgres.client.temp_files import DeleteTempFiles, ReadTempFile
from nodes.sql.gather.pages import SpoolCursor, read_spool_cursor, spool_lost
from txstore.errors import StoreError
from txstore.protocol.requests import PageRequest

DELETE_TICKS = 500 // TICK_MS  # a worker whose task was cancelled has stopped writing by then
REPEAT_TICKS = 10_000 // TICK_MS  # a client may ask for the last page again, if its answer was lost
TIMEOUT_TICKS = 60_000 // TICK_MS  # for work that has no deadline of a request


class Spool:
    """Tracks a node's directories of temporary files: who may read each one, and when it is deleted."""

    def __init__(self, host: GatewayHost, rpc: RpcClient, statements: StatementProcessor) -> None:
        self._host = host
        self._rpc = rpc
        self._statements = statements
        # These are (user, cursor) pairs of results that nobody needs any more. A finalizer adds them, on any thread,
        # and `tick` closes them.
        self.unwanted: list[tuple[int, bytes]] = []
        self._expires_at: dict[str, int] = {}  # the tick of its deletion, by directory
        self._results: dict[str, tuple[int, int]] = {}  # the user and the number of the last page, by directory
        # These are the running requests of other nodes, as (node, request id).
        self._serving: set[tuple[int, int]] = set()

    def keep(self, directory: str, user: int, last_page: int) -> None:
        """Lets the user read the directory's pages 1 to `last_page`, until it has been idle for `spool_idle_ms`."""
        self._results[directory] = user, last_page
        self._expires_at[directory] = self._host.now + self._host.constants.spool_idle_ms // TICK_MS

    def delete(self, directory: str) -> None:
        """Has the directory deleted soon."""
        self._results.pop(directory, None)
        self._expires_at[directory] = self._host.now + DELETE_TICKS

    async def fetch(self, page: PageRequest, user: int, deadline: int) -> msgspec.Raw:
        """Returns a page as an encoded Result, from whichever node has it. A request for 0 rows deletes the result.

        Raises BadRequest if the result is gone, or Unavailable.
        """
        cursor = read_spool_cursor(page.after)
        if cursor.node == self._host.node:
            return msgspec.Raw(await self._read(page, user, deadline))
        response: Future[bytes] = Future()
        self._rpc.fetch_spooled(cursor.node, page, user, deadline, response.resolve)
        return msgspec.Raw(await response)

    async def _read(self, page: PageRequest, user: int, deadline: int) -> bytes:
        """Serves a request for a page of one of this node's results."""
        cursor: SpoolCursor = read_spool_cursor(page.after)
        owner, last_page = self._results.get(cursor.directory, (-1, 0))
        if owner != user or not 1 <= cursor.page <= last_page:
            raise spool_lost("it was idle for longer than spool_idle_ms, or its node was restarted")
        if not page.rows:  # the client closes the result
            self.delete(cursor.directory)
            return msgspec.msgpack.encode([])
        self.keep(cursor.directory, user, last_page)
        # The client only keeps the result from expiring.
        if page.only_keeps:
            return msgspec.msgpack.encode([])
        content: bytes = await self._statements.compute(ReadTempFile(cursor.file), user, deadline)
        # After the last page the files go soon, unless the client has promised to close the result itself.
        if cursor.page == last_page and not page.will_close:
            self._expires_at[cursor.directory] = self._host.now + REPEAT_TICKS
        return content

    def on_request(self, sender: int, message: SpoolRequest) -> None:
        """Serves another node's request for a page. A repeat is ignored while the first copy runs."""
        if (sender, message.request_id) not in self._serving:
            self._serving.add((sender, message.request_id))
            reading = self._read(message.page, message.user, self._host.now + TIMEOUT_TICKS)
            Task(reading, partial(self._respond, sender, message.request_id))

    def _respond(self, node: int, request_id: int, result: bytes | StoreError) -> None:
        self._serving.remove((node, request_id))
        if isinstance(result, StoreError):
            self._host.send(node, GATEWAY, SpoolResponse(request_id, error=result.info))
        else:
            self._host.send(node, GATEWAY, SpoolResponse(request_id, result))

    def tick(self) -> None:
        """Closes the unwanted results, and has a worker delete the expired directories."""
        now = self._host.now
        while self.unwanted:
            user, cursor = self.unwanted.pop()
            Task(self.fetch(PageRequest(0, cursor), user, now + TIMEOUT_TICKS), lambda result: None)
        if expired := [name for name, tick in self._expires_at.items() if tick <= now]:
            for name in expired:
                del self._expires_at[name]
                self._results.pop(name, None)
            self._host.work(DeleteTempFiles(expired), 0, now + TIMEOUT_TICKS, partial(self._on_deleted, expired))

    def _on_deleted(self, directories: list[str], result: Any, error: StoreError | None) -> None:
        """Schedules another try if the deletion has failed."""
        if error is not None:
            for name in directories:
                self.delete(name)
