"""What a state machine may ask of its surroundings, and what its surroundings ask of it.

A machine does nothing itself: it proposes entries, sends messages, asks for a read index or a timestamp. The host is
the group's driver (nodes/replicas/group.py) or a test's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from nodes.constants import Constants
from nodes.core.entry import Entry
from nodes.core.work import Then, Work
from nodes.errors import ErrorInfo

GATEWAY = "gateway"


class Host(Protocol):
    """One replica's surroundings. `now` counts ticks; `clock_ms` is only reported; `leader` is a hint (0: none)."""

    node: int
    group: str

    @property
    def constants(self) -> Constants: ...

    @property
    def now(self) -> int: ...

    @property
    def clock_ms(self) -> int: ...

    @property
    def refusal(self) -> ErrorInfo | None:
        """What those are told who want to write while the node's disk is nearly full, or cannot be written."""

    @property
    def leader(self) -> int: ...

    def propose(self, data: bytes) -> bool:
        """Append in the epoch that is served; False when this replica does not lead it any more."""

    def confirm(self, then: Callable[[bool], None], is_read: bool = True) -> None:
        """A read index: `then(True)` after a quorum round begun now, `then(False)` when leadership is lost. Who reads
        nothing that was applied need not wait until all of it is."""

    def timestamp(self, then: Callable[[int], None]) -> None:
        """An oracle value, drawn after this call."""

    def send(self, node: int, target: str, message: Any) -> None:
        """To a group's replica, or the GATEWAY, on a node."""

    def to_leader(self, group: str, message: Any) -> None:
        """To the node that probably leads the group; dropped when none is known."""

    def read(self, job: Callable[[], Any], then: Callable[[Any, BaseException | None], None]) -> None:
        """Run `job` in a thread; `then(result, error)` on the loop."""

    def work(self, work: Work, user: int, timeout_ms: int, then: Then) -> Callable[[], None]:
        """Have a helper process do it on this replica's store, as that is now; `then(answer, error)` on the loop. The
        `user` who asks has his share of the helpers. The function that is returned gives it up: `then` is not called
        any more, and the helper stops."""

    def note(self, step: str, txn: bytes, detail: Any = None) -> None:
        """For the trace of `txn` (nodes/core/txn/steps.py); costs little, decides nothing."""


class Machine(Protocol):
    """The state machine of a group's replica."""

    def apply(self, entries: list[Entry]) -> None:
        """Chosen entries, in order, some perhaps a second time after a restart."""

    def lead(self) -> None:
        """An entry of this replica's own epoch is applied: serve."""

    def conclude(self) -> None:
        """The leadership is about to be handed over: what was to be proposed later is proposed now."""

    def unlead(self) -> None:
        """No longer the leader: nothing that is not applied may be relied on."""

    def receive(self, sender: int, message: Any) -> None:
        """Any message, whether leading or not."""

    def tick(self) -> None: ...

    def flush(self) -> None:
        """What was applied goes into the store now, all of it. ReplicaStopped, as of `apply`, `receive` and `tick`."""

    @property
    def holds_open(self) -> bool:
        """It leads interactive transactions that end when it leads no longer."""
