"""Defines what the gateway needs from its node. nodes/replicas/driver.py implements it."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Protocol

from nodes.constants import Constants
from nodes.core.work import Then, Work
from nodes.reports.activity import Counts
from nodes.reports.trace import Trace
from nodes.runtime.world import World


class Surroundings(Protocol):
    """`now` counts ticks, `boot` the node's starts, `shards` user shards, and `coordinators` coordinator groups."""

    node: int
    boot: int
    now: int
    shards: int
    coordinators: int
    cluster_id: bytes
    rng: random.Random
    world: World
    constants: Constants
    trace: Trace
    counts: Counts

    @property
    def is_upgraded(self) -> bool:
        """Returns whether every node understands the formats that are new in this version. It then stays true."""

    def send(self, node: int, target: str, message: Any) -> None: ...

    def to_leader(self, group: str, message: Any) -> int:
        """Sends to the group's leader and returns its number. Returns 0 and sends nothing if no leader is known."""

    def leader_of(self, group: str) -> int: ...

    def members_of(self, group: str) -> tuple[int, ...]:
        """Returns () for an unknown group."""

    def is_connected(self, node: int) -> bool:
        """A node counts as connected to itself."""

    def applied_slot(self, group: str) -> int:
        """Returns the applied slot of the local replica, or -1 if there is no replica."""

    def silence_of(self, group: str) -> str:
        """Explains why the group might not answer, for an error message."""

    def on_hint(self, group: str, refused_by: int, leader: int) -> None: ...

    def clock_ms(self) -> int:
        """Returns this node's wall-clock time."""

    def note(self, step: str, txn: bytes, group: str, detail: Any = None) -> None: ...

    def work(self, work: Work, user: int, deadline: int, then: Then) -> Callable[[], None]:
        """Runs `work` in a helper process, on the current store of `s0` (see nodes/core/host.py)."""

    def timestamp(self, then: Callable[[int], None]) -> None: ...
