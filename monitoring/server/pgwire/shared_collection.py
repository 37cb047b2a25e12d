"""Limits the work that the statistics views cause in the cluster, however many sessions read them."""

import asyncio
from collections.abc import Awaitable, Callable


class SharedCollection[Result]:
    """A collection of figures from the cluster, of which only one runs at a time.

    Those who ask meanwhile share the next one. The running one would not do, because it may lack their own last work.
    """

    def __init__(self, collect: Callable[[], Awaitable[Result]]) -> None:
        self._collect = collect
        self._collecting = asyncio.Lock()
        self._next: asyncio.Task[Result] | None = None  # the collection that has not begun yet

    async def result(self) -> Result:
        """Returns the result of a collection that begins after this call, or raises its error."""
        if self._next is None:
            self._next = asyncio.create_task(self._run())
        return await asyncio.shield(self._next)  # a session that is cancelled must not cancel it for the others

    async def _run(self) -> Result:
        async with self._collecting:
            self._next = None
            return await self._collect()
