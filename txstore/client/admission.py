"""Limits the connections in use per node, and queues the calls that find none free.

*Invariants*: at most `most` connections to a node are in use. A freed connection goes to the first waiting call that
can use its node. Every successful `enter` is followed by one `leave`.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from txstore.client.surroundings import Deadline, Turn
from txstore.errors import Unavailable


class NodeDown(Exception):
    """No usable connection to the node is available now."""


class _Waiter:
    """Represents a call in the queue. `node` is -1 until the call is granted a connection."""

    __slots__ = ("node", "nodes", "turn")

    def __init__(self, turn: Turn, nodes: list[int]) -> None:
        self.node = -1
        self.nodes = nodes
        self.turn = turn


class Admission:
    """Counts connections to the nodes 0 to `count` - 1, and is thread-safe. `turn` creates a queue's wake-up signal."""

    def __init__(self, count: int, most: int, turn: Callable[[], Turn]) -> None:
        self.is_closed = False
        self._most = most
        self._turn = turn
        self._lock = threading.Lock()
        self._in_use = [0] * count
        self._queue: deque[_Waiter] = deque()

    async def enter(self, nodes: list[int], deadline: Deadline) -> int:
        """Reserves a connection to the first of `nodes` that has one free, and pops that node from the list. On
        timeout, empties the list and raises NodeDown. Raises Unavailable after `close`."""
        with self._lock:
            self._refuse_if_closed()
            node = next((node for node in nodes if self._in_use[node] < self._most), -1)
            if node >= 0:
                self._in_use[node] += 1
                nodes.remove(node)
                return node
            waiter = _Waiter(self._turn(), nodes)
            self._queue.append(waiter)
        return await self._wait(waiter, deadline)

    def leave(self, node: int) -> None:
        """Releases a connection, or hands it to the first call that waits for this node."""
        with self._lock:
            heir = next((waiter for waiter in self._queue if node in waiter.nodes), None)
            if heir is None:
                self._in_use[node] -= 1
                return
            self._queue.remove(heir)
            heir.node = node
            heir.turn.call()

    def close(self) -> None:
        """Refuses all waiting and future calls."""
        with self._lock:
            self.is_closed = True
            waiting, self._queue = self._queue, deque()
        for waiter in waiting:
            waiter.turn.call()

    async def _wait(self, waiter: _Waiter, deadline: Deadline) -> int:
        try:
            await waiter.turn.wait(deadline.left())
        except BaseException:
            if self._step_out(waiter) >= 0:
                self.leave(waiter.node)
            raise
        if self._step_out(waiter) >= 0:
            waiter.nodes.remove(waiter.node)
            return waiter.node
        self._refuse_if_closed()
        waiter.nodes.clear()
        raise NodeDown(f"all {self._most} connections that a node may have stayed in use (max_connections)")

    def _step_out(self, waiter: _Waiter) -> int:
        """Removes the waiter from the queue. Returns the node that it was granted, or -1."""
        with self._lock:
            if waiter in self._queue:
                self._queue.remove(waiter)
            return waiter.node

    def _refuse_if_closed(self) -> None:
        if self.is_closed:
            raise Unavailable("the client is closed; nothing happened", retryable=False)
