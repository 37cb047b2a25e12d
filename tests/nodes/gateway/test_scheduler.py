"""Tests how the sessions of several users share an event loop, with a clock that only their work advances."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from nodes.gateway.sessions.base.scheduler import SLICE_MS, RunQueue, Scheduler


class Loop:
    def __init__(self) -> None:
        self.now_ms = 0
        self.used_ms = Counter[str]()
        self._ready: deque[Callable[[], None]] = deque()
        self.call_soon = self._ready.append

    def monotonic_ms(self) -> int:
        return self.now_ms

    def turn(self) -> int:
        """Returns the milliseconds that it took."""
        before = self.now_ms
        for _ in range(len(self._ready)):
            self._ready.popleft()()
        return self.now_ms - before

    async def work(self, name: str, queue: RunQueue, total_ms: int) -> None:
        for _ in range(total_ms):
            self.now_ms += 1
            self.used_ms[name] += 1
            await queue.take_turn()


def test_heavy_users_share_one_slice_equally_and_a_light_one_goes_first() -> None:
    loop = Loop()
    scheduler = Scheduler(loop, lambda: None, lambda: None)
    for name, sessions in {"ann": 1, "bob": 20, "cem": 1}.items():
        queue = RunQueue(scheduler)
        for _ in range(sessions):
            queue.spawn(loop.work(name, queue, 1_000))
    loop.turn()
    assert {loop.turn() for _ in range(90)} == {SLICE_MS}
    assert len(set(loop.used_ms.values())) == 1
    light = RunQueue(scheduler)
    light.spawn(loop.work("light", light, 1))
    assert loop.turn() == 1 + SLICE_MS
