"""Puts a TCP proxy in front of each node that drops, delays and repeats whole messages, as the cores must tolerate.

Later messages overtake delayed ones. Nodes connect to each other's proxies, and clients connect directly. The handshake
and the return direction pass unchanged, because a node sends its messages only over connections that it opened
(nodes/network/transport.py). To see the messages, a proxy ends TLS with a node's credential.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from tests.support.cluster import HOST
from txstore.protocol.credentials import Bundle
from txstore.protocol.frames import LENGTH_BYTES
from txstore.protocol.handshake import read_introduction

REPEATED_WITHIN_S = 0.2


@dataclass(frozen=True)
class MessageFaults:
    """Gives the fraction of messages that each fault affects. A delay lasts up to `delay_s`."""

    dropped: float = 0.0
    repeated: float = 0.0
    delayed: float = 0.0
    delay_s: float = 0.0


NO_FAULTS = MessageFaults()


class Proxies:
    """Runs all proxies on one event loop in a thread. `message_faults` and `isolated` may change any time. `isolated`
    names a node that can neither send to the others nor receive from them."""

    def __init__(self, proxy_ports: Mapping[int, int], node_ports: Mapping[int, int], bundle: Bundle) -> None:
        """`proxy_ports` has the port of each node's proxy, and `node_ports` the node's own port."""
        self.message_faults = NO_FAULTS
        self.isolated = 0
        self.counts: Counter[str] = Counter()
        self._ports = {node: (proxy_ports[node], node_ports[node]) for node in proxy_ports}
        self._bundle = bundle
        self._rng = Random(0)
        self._loop = asyncio.new_event_loop()
        self._ready = threading.Event()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=[self._serve()], daemon=True)

    def start(self) -> None:
        self._thread.start()
        assert self._ready.wait(30), "the proxies listen"

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(30)
        self._loop.close()

    def summary(self) -> str:
        return ", ".join(f"{count} {what}" for what, count in sorted(self.counts.items()))

    async def _serve(self) -> None:
        servers = [
            await asyncio.start_server(
                lambda *streams, node=node: self._relay(*streams, node), HOST, port, ssl=self._bundle.accepting
            )
            for node, (port, _) in self._ports.items()
        ]
        self._ready.set()
        await self._stopping.wait()
        for server in servers:
            server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, node: int) -> None:
        try:
            responses, upstream = await asyncio.open_connection(HOST, self._ports[node][1], ssl=self._bundle.dialling)
        except OSError:  # the node is down, so its proxy must look down too
            writer.close()
            return
        tasks = [
            asyncio.ensure_future(self._relay_frames(reader, upstream, node)),
            asyncio.ensure_future(_copy(responses, writer)),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            upstream.close()
            writer.close()

    async def _relay_frames(self, reader: asyncio.StreamReader, upstream: asyncio.StreamWriter, node: int) -> None:
        """Forwards one message at a time until the connection ends."""
        dialler = 0
        while True:
            header = await reader.readexactly(LENGTH_BYTES)
            frame = header + await reader.readexactly(int.from_bytes(header, "big"))
            if not dialler:
                dialler = read_introduction(frame[LENGTH_BYTES:]).node
                upstream.write(frame)
            elif self.isolated and self.isolated in (node, dialler):
                self.counts["cut off"] += 1
            else:
                self._forward(frame, upstream)
            await upstream.drain()

    def _forward(self, frame: bytes, upstream: asyncio.StreamWriter) -> None:
        message_faults = self.message_faults
        rng = self._rng
        roll = rng.random()
        self.counts["all"] += 1
        if roll < message_faults.dropped:
            self.counts["dropped"] += 1
        elif roll < message_faults.dropped + message_faults.delayed:
            self.counts["delayed"] += 1
            self._send_later(rng.uniform(0, message_faults.delay_s), frame, upstream)
        else:
            upstream.write(frame)
            if rng.random() < message_faults.repeated:
                self.counts["repeated"] += 1
                self._send_later(rng.uniform(0, REPEATED_WITHIN_S), frame, upstream)

    def _send_later(self, delay_s: float, frame: bytes, upstream: asyncio.StreamWriter) -> None:
        self._loop.call_later(delay_s, lambda: None if upstream.is_closing() else upstream.write(frame))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
