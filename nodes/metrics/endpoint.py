"""Serves a node's own `/metrics` from a separate thread.

The port needs no credential, so its cost is bounded. The server of prometheus-client is not used, because it starts
a thread for every connection and has no time limit.

*Invariants*: the node's event loop collects samples at most once in CACHE_S. At most TIMEOUT_S / PAUSE_S connections
are open, because one is accepted per PAUSE_S and each is closed after TIMEOUT_S.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from nodes.metrics.exposition import CONTENT_TYPE, text_of
from txstore.protocol.samples import Sample

CACHE_S = 1.0
PAUSE_S = 0.02  # between two accepted connections
TIMEOUT_S = 3.0  # for a request and its answer
REQUEST_BYTES = 8 << 10

log = logging.getLogger("txstore.node")


class MetricsEndpoint:
    """A minimal HTTP server that answers only `GET /metrics`.

    It calls `collect` on `node_loop`. A node whose loop hangs therefore fails its scrapes.
    """

    def __init__(self, collect: Callable[[], list[Sample]], node_loop: asyncio.AbstractEventLoop) -> None:
        self._collect = collect
        self._node_loop = node_loop
        self._text: asyncio.Task[bytes] | None = None
        self._stale_at = 0.0

    def start(self, host: str, port: int) -> None:
        """Listens until the process ends. A port that is taken is only logged: the store works without it."""
        try:
            listening = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError as error:
            log.error("this node serves no /metrics, because it cannot listen on %s:%d: %s", host, port, error)
            return
        listening.setblocking(False)
        threading.Thread(target=asyncio.run, args=[self._accept(listening)], name="metrics", daemon=True).start()

    async def _accept(self, listening: socket.socket) -> None:
        handlers: set[asyncio.Task[None]] = set()  # the loop does not keep its tasks alive
        while True:
            with suppress(OSError):
                accepted, _ = await asyncio.get_running_loop().sock_accept(listening)
                task = asyncio.create_task(self._respond(accepted))
                handlers.add(task)
                task.add_done_callback(handlers.discard)
            await asyncio.sleep(PAUSE_S)

    async def _respond(self, accepted: socket.socket) -> None:
        with closing(accepted), suppress(OSError):
            async with asyncio.timeout(TIMEOUT_S):
                status = "404 Not Found"
                body = b"This port answers only GET /metrics.\n"
                if (await _read_request(accepted)).startswith((b"GET /metrics ", b"GET /metrics?")):
                    status = "200 OK"
                    body = await self._recent_text()
                head = f"HTTP/1.0 {status}\r\nContent-Type: {CONTENT_TYPE}\r\nContent-Length: {len(body)}\r\n\r\n"
                await asyncio.get_running_loop().sock_sendall(accepted, head.encode() + body)

    async def _recent_text(self) -> bytes:
        """Returns the metrics as text.

        Requests within CACHE_S share one collection. A request that times out does not cancel it, so collections cannot
        pile up on a node whose loop hangs.
        """
        now = asyncio.get_running_loop().time()
        if self._text is None or (self._text.done() and now >= self._stale_at):
            self._text = asyncio.create_task(self._new_text())
            self._stale_at = now + CACHE_S
        return await asyncio.shield(self._text)

    async def _new_text(self) -> bytes:
        """Collects the samples on the node's loop, and formats them in this thread."""

        async def collect() -> list[Sample]:
            return self._collect()

        return text_of(await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(collect(), self._node_loop)))


async def _read_request(accepted: socket.socket) -> bytes:
    """Returns the request line with the headers, or b"" if they are incomplete or too long."""
    request = b""
    while b"\r\n\r\n" not in request:
        if request:
            await asyncio.sleep(10 * PAUSE_S)  # A caller who sends single bytes must not keep this thread busy.
        piece = await asyncio.get_running_loop().sock_recv(accepted, REQUEST_BYTES)
        if not piece or len(request) > REQUEST_BYTES:
            return b""
        request += piece
    return request
