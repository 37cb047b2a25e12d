"""A shard's leader moves the marks through the log, and every replica then deletes the data below them.

`late` trails the oracle by the maximum age of a transaction, `home` by the retention of outcomes, and `horizon` by the
retention of history. The first two never pass an id that is in flight here. See docs/architecture/4-engine.md.

*Invariants*: records are deleted only below a mark, and unknown ids below `late` are refused. So every duplicate of a
message meets a record or a refusal. Retention is measured in elapsed ticks (elapsed.py), so clock jumps do not matter.
*Left out*: coordinator groups, which expire their own decisions (coordinator.py).
"""

from __future__ import annotations

from nodes.core.host import Host
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.elapsed import Elapsed
from nodes.core.txn.entries import MoveMarks, encode
from nodes.core.txn.participant import Participant
from nodes.core.txn.shard_state import ShardState
from txstore.protocol import ids


class Forgetting:
    """Each replica has one instance. `participant` is set while the replica leads."""

    def __init__(self, state: ShardState, host: Host) -> None:
        self.participant: Participant | None = None
        self._state = state
        self._host = host
        self._elapsed = Elapsed(host)
        self._due = host.now + self._every_ticks()

    def _every_ticks(self) -> int:
        return max(1, self._host.constants.watermark_every_ms // TICK_MS)

    def tick(self) -> None:
        if self._host.now < self._due:
            return
        self._due = self._host.now + self._every_ticks()
        self._elapsed.note(self._state.largest_ts)
        participant = self.participant
        if participant is not None and self._has_unexpired_data():
            self._host.timestamp(lambda ts: self._propose(participant, ts))

    def _has_unexpired_data(self) -> bool:
        """Returns whether any data is still above the marks. Without this check an idle shard would keep writing."""
        marks = self._state.marks
        newest = self._state.engine.newest_outcome()
        return marks.largest_ts > marks.horizon or (newest != b"" and ids.time_of(newest) > marks.home)

    def _propose(self, participant: Participant, ts: int) -> None:
        if self.participant is not participant:
            return  # that leadership is over
        participant.seen = max(participant.seen, ts)
        self._elapsed.note(ts)
        constants, marks, given_before = self._host.constants, self._state.marks, self._elapsed.given_before
        in_flight = min(map(ids.time_of, (*self._state.prepared, *participant.active)), default=ts) - 1
        late = max(marks.late, min(given_before(constants.txn_age_max_ms), in_flight))
        home = max(marks.home, min(given_before(constants.outcomes_kept_ms), late))
        horizon = max(marks.horizon, given_before(constants.history_kept_ms))
        if (late, home, horizon) != (marks.late, marks.home, marks.horizon):
            self._host.propose(encode(MoveMarks(late, home, horizon)))
