"""Provides the asyncio client. The tasks of an event loop share one instance.

A cancelled call ends at once and closes its connection. Its request may still happen, and the caller has no id for it.
So give writes an idempotency key if you cancel them, or rely on their `timeout`, which always reports the outcome.

The client belongs to the first loop that uses it, and raises RuntimeError in any other. After that loop has closed, or
in a forked child, it starts afresh in the next loop.
"""

from __future__ import annotations

from types import TracebackType
from typing import Self

from txstore.client.aio.streams import Loop
from txstore.client.calls import Calls


class Cluster(Calls):
    """Talks to one cluster. Create it with `connect`."""

    _surroundings = Loop

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self.close()
