"""Decides when a leader returns its group to the preferred leader (docs/architecture/replication.md#elections).

A replica that was elected while the preferred leader was away hands back once that node has been reachable and
almost caught up for a while. After a deliberate handover, by an operator or a node that is low on disk space, the
leadership stays where it is until the preferred leader has been away, or the balancer moves the group.

The *preferred leader* is normally the group's first voter (`Group.preferred`). The wait doubles after each return, up
to MAX_BACKOFF_FACTOR times the first. So a preferred leader that keeps stalling gets the group less and less often.
"""

from __future__ import annotations

MAX_BACKOFF_FACTOR = 64


class LeaderRebalancer:
    """Counts how long the preferred leader has been back, and says when to hand over to it.

    Each replica keeps one instance across all its leaderships. Times are in ticks, and `after` is the first wait.
    """

    def __init__(self, after: int) -> None:
        self._after = self._wait = max(1, after)
        self._caught_up_ticks = 0  # how long the preferred leader has been caught up since it was last away
        self._is_due = False  # whether to return the group at all; a deliberate handover leaves it False

    def begin(self, was_transferred: bool) -> None:
        """Starts a leadership. `was_transferred` means that another leader asked for it."""
        self._caught_up_ticks = 0
        self._is_due = not was_transferred

    def on_unreachable(self) -> None:
        """Notes that the preferred leader is silent or disconnected."""
        self._caught_up_ticks = 0
        self._is_due = True

    def on_group_move(self) -> None:
        """Notes that the balancer is moving the group. It may have made this node lead only as a stand-in."""
        self._is_due = True

    def is_idle(self, is_active: bool) -> bool:
        """Returns whether `tick` would change nothing, so that the replica may quiesce (quiescence.py).

        `is_active` says whether the preferred leader answers. If it does, no return must be due. If it does not, its
        absence must already be noted.
        """
        return not self._is_due if is_active else self._is_due and not self._caught_up_ticks

    def tick(self, is_active: bool, is_caught_up: bool) -> bool:
        """Returns whether to hand over to the preferred leader now. A tick in which that node answers but lags neither
        counts nor resets the wait."""
        if not is_active:
            self.on_unreachable()
        elif is_caught_up:
            self._caught_up_ticks += 1
        if not (is_caught_up and self._is_due and self._caught_up_ticks >= self._wait):
            return False
        self._caught_up_ticks = 0
        self._wait = min(self._wait * 2, self._after * MAX_BACKOFF_FACTOR)
        return True
