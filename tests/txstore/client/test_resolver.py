"""A slow name server costs one thread for each name, and holds up no other name."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from tests.support.waiting import TIMEOUT_S
from txstore.client.aio import AsyncioEnvironment
from txstore.resolver import resolve


def test_callers_that_give_up_share_one_lookup_and_delay_no_other_name(monkeypatch: pytest.MonkeyPatch) -> None:
    real_lookup = socket.getaddrinfo
    released = threading.Event()
    asked = []

    def look_up(host, *arguments, **options):
        asked.append(host)
        if host == "slow.test":
            released.wait(TIMEOUT_S)
        return real_lookup("127.0.0.1", *arguments, **options)

    async def dial(port: int) -> None:
        for _ in range(40):  # more than an event loop has threads
            with pytest.raises(TimeoutError):
                await AsyncioEnvironment().dial(("slow.test", port), 0.001)
        (await AsyncioEnvironment().dial(("fast.test", port), TIMEOUT_S)).close()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with socket.create_server(("127.0.0.1", 0)) as server:
        asyncio.run(dial(server.getsockname()[1]))
    late = resolve("slow.test")
    released.set()
    assert late.result(TIMEOUT_S) == ["127.0.0.1"]
    assert sorted(asked) == ["fast.test", "slow.test"]
