"""Only a listed load balancer can name the address that the limits on wrong passwords count."""

import asyncio
from typing import Any

import pytest

from monitoring.server.pgwire import startup
from monitoring.server.pgwire.channel import FrontendChannel
from txstore.config.environment import sql_proxies

HEADER = b"PROXY TCP4 203.0.113.9 10.0.0.1 40000 5432\r\n"


@pytest.mark.parametrize(
    ("peer", "header", "address"),
    [
        ("10.0.0.1", HEADER, "203.0.113.9"),
        ("10.0.1.1", HEADER, "10.0.1.1"),
        ("10.0.0.1", b"PROXY UNKNOWN\r\n", "10.0.0.1"),
        ("10.0.0.1", b"", "10.0.0.1"),
    ],
)
def test_the_header_counts_only_from_a_listed_proxy(settings: Any, peer: str, header: bytes, address: str) -> None:
    async def read() -> tuple[str, bytes]:
        channel = FrontendChannel(lambda _: None)
        channel.address = peer
        channel.data_received(header + b"\0\0\0\x08next")
        return await startup.client_address(channel), await channel.startup(8)

    settings.SQL_PROXIES = sql_proxies({"TXSTORE_SQL_PROXIES": "::1, 10.0.0.0/24"})
    assert asyncio.run(read()) == (address, b"next")
