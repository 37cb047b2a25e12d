"""Tests the connection of a client before it has logged in."""

import asyncio
import ssl
from unittest.mock import AsyncMock, Mock

import pytest

from nodes.pgwire.errors import ClientDisconnected
from txstore.server.pgwire.channel import FrontendChannel


def test_a_client_that_leaves_right_after_the_tls_handshake_counts_as_disconnected(monkeypatch: pytest.MonkeyPatch):
    """asyncio's `start_tls` then returns None. A real client meets that moment only by chance."""
    transport = Mock(spec=asyncio.Transport)
    transport.get_extra_info.return_value = None
    transport.is_closing.return_value = False

    async def scenario() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "start_tls", AsyncMock(return_value=None))
        channel = FrontendChannel(lambda _: None)
        channel.connection_made(transport)
        with pytest.raises(ClientDisconnected):
            await channel.encrypt(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        assert not channel.is_encrypted
        channel.close()

    asyncio.run(scenario())
    transport.abort.assert_called_once()
