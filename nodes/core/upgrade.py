"""The nodes find out that all of them run this version, so that they may write its new formats (docs/upgrading.md).

    RUNS      The node runs this version, and can still go back to the previous one.
    BOUND     It has heard that all nodes run this version, or its data is new. It cannot go back any more.
    UPGRADED  It has heard that all nodes are bound, or that one is upgraded.

A node records each step after the first in its journal. The previous release does not know that record, and refuses to
start with it. A node repeats its step to the others until it is upgraded, and answers them afterwards.

*Invariants*: a node reports only a durable step. So once any node is upgraded, none can start the previous release.
*Left out*: nodes that join later. An upgraded node turns them away if they are too old (nodes/runtime/node.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from nodes.core.founding import REPEAT_TICKS

RUNS, BOUND, UPGRADED = range(3)
FORGET_TICKS = 20  # a node that is not bound may go back, so its report counts only this long


class Upgrading(msgspec.Struct, array_like=True, frozen=True, tag=69):
    """This record and message holds the step that a node has reached."""

    step: int = RUNS


class Upgrade:
    """Runs on one node. `others()` returns the other nodes of the cluster. `save(record, then)` must call `then` once
    the record is durable. `reached` is the newest durable record."""

    def __init__(
        self,
        reached: Upgrading,
        others: Callable[[], Iterable[int]],
        send: Callable[[int, Any], None],
        save: Callable[[Any, Callable[[], None]], None],
    ) -> None:
        self.reached = self._saved = reached
        self._others, self._send, self._save = others, send, save
        self._heard: dict[int, int] = {}

    @property
    def is_upgraded(self) -> bool:
        return self.reached.step == UPGRADED

    def records(self) -> list[Upgrading]:
        """Returns the records that the journal must keep."""
        return [] if self._saved.step == RUNS else [self._saved]

    def tick(self, now: int) -> None:
        if self.is_upgraded or now % REPEAT_TICKS:
            return
        if now % FORGET_TICKS == 0:
            self._heard = {node: step for node, step in self._heard.items() if step != RUNS}
        self._advance()
        for node in self._others():
            self._send(node, self.reached)

    def receive(self, sender: int, message: Upgrading) -> None:
        self._heard[sender] = message.step
        self._advance()
        if self.is_upgraded and message.step < UPGRADED:
            self._send(sender, self.reached)

    def _advance(self) -> None:
        steps = [self.reached.step, *[self._heard.get(node, RUNS - 1) for node in self._others()]]
        record = Upgrading(UPGRADED if max(steps) >= UPGRADED else min(steps) + 1)

        def durable() -> None:
            self.reached = record

        if record.step > self._saved.step:
            self._saved = record
            self._save(record, durable)
