"""A Raft follower copies the leader's log, answers its heartbeats, and starts an election when it falls silent.

A heartbeat that starts a read round is answered at once, because reads wait for it. Other heartbeats only keep the
leadership alive. Their answer shares one message with this node's own heartbeats, or is sent when the next heartbeat
arrives, if this node is slower than its leader.

*Invariants*: a follower truncates only entries that conflict with the leader's log, and never chosen ones. Its commit
index never passes the prefix that is known to match the leader's log. All appends between two drains get one
acknowledgement, once they are durable. See the Raft paper, section 5.3, and cases R03, R04 and R07.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.core.entry import Entry
from nodes.core.raft.messages import Append, Appended, AppendRefused, Heartbeat, HeartbeatReply, TimeoutNow
from nodes.core.raft.role import Role
from nodes.core.replicated_log import Point

if TYPE_CHECKING:
    from nodes.core.raft.replica import RaftReplica

_NONE = -1


def is_malformed_append(message: Append) -> bool:
    """Returns whether the first or last entry contradicts the position or term in the message."""
    entries = message.entries
    if not entries:
        return False
    first, last = entries[0], entries[-1]
    follows = first.slot == message.prev_slot + 1 and first.epoch >= message.prev_epoch
    return not follows or last.slot != message.prev_slot + len(entries) or last.epoch > message.term


def _above(message: Append, base: Point) -> Append:
    """Removes the entries up to `base` from the message. All logs of the group agree up to that point."""
    entries = message.entries[base.slot - message.prev_slot :]
    return Append(message.term, base.slot, base.epoch, entries, message.commit)


class Follower(Role):
    """Follows for all or part of one term. The leader may still be unknown."""

    __slots__ = ("_matched_slot", "_heard_round", "_answered_round", "_is_answer_due")

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self.handlers = {
            Append: self.on_append,
            Heartbeat: self.on_heartbeat,
            TimeoutNow: self.on_timeout_now,
        }
        self._matched_slot = _NONE  # The next drain acknowledges this slot.
        self._heard_round = self._answered_round = _NONE
        self._is_answer_due = False

    def tick(self) -> None:
        replica = self.replica
        self._is_answer_due |= self._heard_round != _NONE and replica.timing.is_beat(replica.now)
        if replica.now >= replica.election_at and replica.is_voter and not replica.lacks_store:
            replica.campaign()

    def on_peer_lost(self, peer: int) -> None:
        if peer == self.replica.leader:
            self.replica.hasten_election()

    def on_append(self, sender: int, message: Append) -> None:
        if is_malformed_append(message):
            return
        log = self.replica.log
        if message.prev_slot < log.first_slot - 1:
            message = _above(message, log.base)
        if not log.has(message.prev_slot, message.prev_epoch):
            self._refuse(sender, message)
            return
        self._take(message.entries)
        self.replica.follow_members()
        matched = message.prev_slot + len(message.entries)
        self._matched_slot = max(self._matched_slot, matched)
        self.replica.advance_commit(min(message.commit, matched))

    def on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        self._is_answer_due |= message.round > self._answered_round or self._heard_round != _NONE
        self._heard_round = max(self._heard_round, message.round)
        self.replica.advance_commit(message.commit)

    def on_timeout_now(self, sender: int, message: TimeoutNow) -> None:
        if self.replica.lacks_store:
            self.replica.decline(sender)
        elif self.replica.is_voter:
            self.replica.take_over()

    def on_installed(self) -> None:
        if self.replica.leader is not None:
            self._matched_slot = max(self._matched_slot, self.replica.log.base.slot)

    def has_work(self) -> bool:
        return self._matched_slot != _NONE or self._is_answer_due

    def flush(self) -> None:
        replica, leader = self.replica, self.replica.leader
        if leader is None:
            return
        if self._is_answer_due:
            replica.outbox.reply(leader, HeartbeatReply(replica.term, self._heard_round, replica.clock_ms))
            self._answered_round, self._heard_round, self._is_answer_due = self._heard_round, _NONE, False
        if self._matched_slot != _NONE:
            replica.outbox.promises.append((leader, Appended(replica.term, self._matched_slot)))
            self._matched_slot = _NONE

    def _refuse(self, sender: int, message: Append) -> None:
        log = self.replica.log
        hint = log.last_slot_below(message.prev_slot, message.prev_epoch)
        answer = AppendRefused(self.replica.term, message.prev_slot, hint, log.epoch_at(hint))
        self.replica.outbox.reply(sender, answer)

    def _take(self, entries: list[Entry]) -> None:
        """Appends the new entries. Truncates the log only where an entry conflicts with the leader's."""
        log = self.replica.log
        if not entries:
            return
        if entries[0].slot == log.last_slot + 1:
            log.extend(entries)
            return
        for index, entry in enumerate(entries):
            if not log.has(entry.slot, entry.epoch):
                assert entry.slot > self.replica.commit_index, "a chosen entry must never be truncated"
                log.truncate(entry.slot)
                log.extend(entries[index:])
                return
