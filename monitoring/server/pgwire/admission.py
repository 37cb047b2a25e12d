"""Limits the connections that have not logged in, without turning away a crowd that the server has room for.

A connection passes two stages. In the first, the server waits for its startup message. In the second, it checks its
password. Each stage holds as many connections as the server may have sessions, so all clients can connect at once.

*Invariant*: only the address with the most connections in a full stage loses one, so its flood keeps no other out.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from monitoring.server.accounts.lockout import normalize_address
from monitoring.server.pgwire.channel import FrontendChannel
from nodes.pgwire.errors import FatalError


class LoginStage:
    """Holds up to `limit` connections.

    If it `drops_oldest`, a connection that stays silent cannot keep its place. Otherwise it drops the newest, which
    suits a queue: the oldest is the next to be served, and would never be if each newcomer could displace it.
    """

    def __init__(self, limit: int, drops_oldest: bool) -> None:
        self._limit = limit
        self._drops_oldest = drops_oldest
        self._count = 0
        self._by_address: dict[str, dict[FrontendChannel, None]] = {}  # ordered sets, the oldest first

    @contextmanager
    def holding(self, channel: FrontendChannel) -> Iterator[None]:
        """Counts a connection during a `with` block. If that is one too many, this or another one is refused."""
        address = normalize_address(channel.address)
        self._by_address.setdefault(address, {})[channel] = None
        self._count += 1
        if self._count > self._limit:
            self._drop_one()
        try:
            yield
        finally:
            self._remove(address, channel)

    def _drop_one(self) -> None:
        address, channels = max(self._by_address.items(), key=lambda item: len(item[1]))
        dropped = next(iter(channels) if self._drops_oldest else reversed(channels))
        self._remove(address, dropped)
        dropped.refuse(FatalError(f"{self._limit} other clients are logging in: try again", "53300"))

    def _remove(self, address: str, channel: FrontendChannel) -> None:
        channels = self._by_address.get(address, {})
        if channel in channels:
            del channels[channel]
            self._count -= 1
            if not channels:
                del self._by_address[address]
