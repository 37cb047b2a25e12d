"""Tests a client's connection to the SQL server before its session begins."""

from __future__ import annotations

import asyncio
import socket

from monitoring.server.pgwire.channel import FrontendChannel
from tests.support.waiting import TIMEOUT_S

ANSWER = bytes(range(256)) * 16_384  # more than the kernel buffers, like the admin's list of many connections


def test_a_flush_waits_until_the_client_reads() -> None:
    async def work() -> None:
        ours, theirs = socket.socketpair()
        loop = asyncio.get_running_loop()
        _, channel = await loop.connect_accepted_socket(lambda: FrontendChannel(lambda _: None), ours)
        channel.send(ANSWER)
        flush = asyncio.create_task(channel.flush())
        await asyncio.sleep(0)  # lets the task run as far as it can
        assert not flush.done()
        reader, writer = await asyncio.open_connection(sock=theirs)
        assert await reader.readexactly(len(ANSWER)) == ANSWER
        await flush
        channel.close()
        writer.close()
        await writer.wait_closed()

    asyncio.run(asyncio.wait_for(work(), TIMEOUT_S))
