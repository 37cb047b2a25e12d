"""A Raft leader appends and replicates entries, decides which are chosen, confirms reads, and hands over.

*Invariants*: a leader first appends a no-op (case R06), counts replicas only for entries of its own term (R05), and
only appends to its log. Its own copy counts once it is durable. It steps down if no majority answers within the minimum
election timeout (R13, R15). Only a round that began after a read was requested confirms it (R23). Members change one
voter at a time, once the previous change and an entry of this term are chosen (R16). A change takes effect when it is
appended. See the Raft paper, sections 5.3 and 5.4.2, and the dissertation, sections 3.10, 4, 6.2 and 6.4.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from nodes.core.entry import Entry
from nodes.core.membership import ChangeRefused, Members, check_change, encode_members
from nodes.core.raft.messages import Append, Appended, AppendRefused, Declined, Heartbeat, HeartbeatReply, TimeoutNow
from nodes.core.raft.progress import Progress
from nodes.core.raft.role import Role
from nodes.core.read_rounds import ReadRounds
from nodes.core.replicated_log import NEAR_ENTRIES, NotLeader

if TYPE_CHECKING:
    from nodes.core.raft.replica import RaftReplica

MAX_PROBE_BYTES = 1 << 20

_Batches = dict[tuple[int, int], tuple[Append, int]]


class Leader(Role):
    __slots__ = (
        "peers", "reads", "first_own_slot", "_heartbeat_due", "_transfer_to", "_transfer_ends", "_handed_at", "_voting",
    )  # fmt: skip

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self.handlers = {
            Appended: self.on_appended,
            AppendRefused: self.on_append_refused,
            HeartbeatReply: self.on_heartbeat_reply,
            Declined: self.on_declined,
        }
        log = replica.log
        self.peers: dict[int, Progress] = {}
        self._voting: list[Progress] = []
        self.reads = ReadRounds()
        self.first_own_slot = log.last_slot + 1
        self._heartbeat_due = True
        self._transfer_to: int | None = None
        self._transfer_ends = self._handed_at = replica.now
        self.on_members()

    def on_members(self) -> None:
        """Updates the peers after a membership change."""
        replica, known = self.replica, self.peers
        members = replica.members
        self.peers = {
            peer: known.get(peer) or Progress(replica.log.last_slot + 1, replica.now)
            for peer in members.others(replica.me)
        }
        self._voting = [self.peers[peer] for peer in members.voters if peer != replica.me]

    def receive(self, sender: int, message: Any) -> None:
        if sender in self.peers:  # messages from former members are ignored
            super().receive(sender, message)

    def start(self) -> None:
        replica = self.replica
        replica.leader = replica.me
        replica.log.append(Entry(self.first_own_slot, replica.term, b""))

    def end(self) -> None:
        self.replica.outbox.fail(self.reads.all_tokens())

    # -- requests
    def propose(self, data: bytes) -> int:
        """Appends one entry. Raises NotLeader during a handover (case R22)."""
        replica = self.replica
        if self._transfer_to is not None:
            raise NotLeader(self._transfer_to)
        slot = replica.log.last_slot + 1
        replica.log.append(Entry(slot, replica.term, data))
        return slot

    def change(self, members: Members) -> int:
        """Appends a membership change. Raises ChangeRefused if it is unsafe or the previous one is not chosen."""
        replica, log = self.replica, self.replica.log
        if self._transfer_to is not None:
            raise NotLeader(self._transfer_to)
        if replica.commit_index < max(self.first_own_slot, log.configuration.slot):
            raise ChangeRefused("the last membership change or the first entry of this term is not chosen yet")
        check_change(replica.members, members, replica.me)
        slot = self.propose(encode_members(members))
        replica.follow_members()
        return slot

    def transfer(self, to: int | None) -> None:
        """Starts a handover, unless one is running. If it takes longer than the minimum election timeout, this replica
        stands for election in a new term. That shows callers that their refused proposals are lost (decision 004)."""
        to = self._most_caught_up() if to is None else to
        if to not in self.peers or to not in self.replica.members.voters or self._transfer_to is not None:
            return
        self._transfer_to = to
        self._transfer_ends = self.replica.now + self.replica.timing.election_min
        self._hand_over()

    def _most_caught_up(self) -> int | None:
        """Picks a voter, preferring one that was heard recently, then the longest log, then the smallest number."""

        def rank(peer: int) -> tuple[bool, int, int]:
            progress = self.peers[peer]
            return self._is_heard(progress), progress.match_slot, -peer

        return max((peer for peer in self.peers if peer in self.replica.members.voters), key=rank, default=None)

    def _hand_over(self) -> None:
        """Asks the successor to start an election, once it has the whole log."""
        to = self._transfer_to
        if to in self.peers and self.peers[to].match_slot == self.replica.log.last_slot:
            self._handed_at = self.replica.now
            self.replica.outbox.sends.append((to, TimeoutNow(self.replica.term)))

    # -- events
    def tick(self) -> None:
        now, timing = self.replica.now, self.replica.timing
        heard = 1 + sum([self._is_heard(progress) for progress in self._voting])
        if heard < self.replica.members.quorum:
            self.replica.follow(self.replica.term, None)
            return
        self._heartbeat_due |= timing.is_beat(now)
        if self._transfer_to is not None:
            if now >= self._transfer_ends:
                self.replica.stand(transfer=True)
                return
            if now - self._handed_at >= timing.retransmit:
                self._hand_over()
        for peer, progress in self.peers.items():
            if progress.is_behind and now - progress.sent_at >= timing.retransmit:
                self._ask_again(peer, progress)

    def on_durable(self) -> None:
        self._advance_commit()

    def on_compacted(self) -> None:
        for progress in self.peers.values():
            self._keep_within_log(progress)

    def _keep_within_log(self, progress: Progress) -> None:
        """Moves `next_slot` past the compacted entries. A peer that is further behind will refuse the probe."""
        first_slot = self.replica.log.first_slot
        if progress.next_slot < first_slot:
            progress.probe(first_slot)

    def on_peer_lost(self, peer: int) -> None:
        progress = self.peers.get(peer)
        if progress is not None:
            progress.probe(progress.match_slot + 1)
            self._keep_within_log(progress)

    def on_appended(self, sender: int, message: Appended) -> None:
        progress = self.peers[sender]
        progress.heard_at = self.replica.now
        if message.slot > self.replica.log.last_slot:
            return  # the follower's store came from a later leader
        has_advanced = progress.acknowledged(message.slot, self.replica.now)
        self._keep_within_log(progress)
        if has_advanced:
            self._advance_commit()
            if sender == self._transfer_to:
                self._hand_over()

    def on_append_refused(self, sender: int, message: AppendRefused) -> None:
        progress = self.peers[sender]
        progress.heard_at = self.replica.now
        if progress.is_stale_refusal(message.prev_slot):
            return
        log = self.replica.log
        # The probe skips the slots in which our epochs are above the follower's, because they cannot match.
        progress.probe(log.last_slot_below(message.hint_slot, message.hint_epoch) + 1)
        if message.hint_slot < log.base.slot or message.hint_epoch < log.base.epoch:
            progress.wait_for_store()  # the logs diverge before our first entry

    def on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        progress = self.peers[sender]
        progress.heard_at = self.replica.now
        progress.round = max(progress.round, message.round)
        self.replica.note_clock(sender, message.clock_ms)

    def on_declined(self, sender: int, message: Declined) -> None:
        if sender == self._transfer_to:
            self._transfer_ends = self.replica.now  # the next tick abandons the handover

    # -- draining
    def has_work(self) -> bool:
        if (self._heartbeat_due and self.peers) or self.reads.has_asked or self._reads_are_ready():
            return True
        return any(self._room(progress) is not None for progress in self.peers.values())

    def flush(self) -> None:
        if self.reads.has_asked:
            self.reads.begin(max(self.replica.commit_index, self.first_own_slot))
            self._heartbeat_due = True
        if self._heartbeat_due:
            self._heartbeat_due = False
            self._send_heartbeats()
        batches: _Batches = {}
        for peer, progress in self.peers.items():
            self._replicate(peer, progress, batches)

    def take_reads(self) -> list[tuple[int, bool]]:
        """Returns the tokens whose round is answered and whose read index is delivered."""
        if not self.reads.is_running:
            return []
        confirmed = self.reads.confirmed(self._answered_round(), self.replica.delivered_slot)
        return [(token, True) for token in confirmed]

    def _reads_are_ready(self) -> bool:
        return self.reads.is_running and self.reads.is_ready(self._answered_round(), self.replica.deliverable_slot)

    def _answered_round(self) -> int:
        rounds = [progress.round for progress in self._voting]
        return self.replica.majority_of([self.reads.round, *rounds])

    def _send_heartbeats(self) -> None:
        replica = self.replica
        for peer, progress in self.peers.items():
            commit = min(replica.commit_index, progress.match_slot)
            replica.outbox.sends.append((peer, Heartbeat(replica.term, commit, self.reads.round)))

    def _replicate(self, peer: int, progress: Progress, batches: _Batches) -> None:
        """Sends `peer` as many entries as its window allows. Peers at the same slot share one message object."""
        while (room := self._room(progress)) is not None:
            key = (progress.next_slot, room)
            if key not in batches:
                batches[key] = self._append_message(progress.next_slot, room)
            message, size = batches[key]
            progress.sent(message.prev_slot + len(message.entries), size, self.replica.now)
            self.replica.outbox.sends.append((peer, message))

    def _room(self, progress: Progress) -> int | None:
        """Returns the byte limit of the next Append, 0 for an empty probe, or None if nothing should be sent."""
        timing, log = self.replica.timing, self.replica.log
        if progress.probing:
            if progress.waits:
                return None
            # A probe is repeated until it is answered, so it must not carry an entry that takes longer to arrive.
            is_huge = progress.next_slot <= log.last_slot and log.size_at(progress.next_slot) > MAX_PROBE_BYTES
            return timing.max_batch_bytes if self._is_heard(progress) and not (progress.needs_store or is_huge) else 0
        if progress.next_slot > log.last_slot:
            return None
        room = progress.room(timing.max_inflight_bytes)
        if progress.inflight_bytes > 0 and (room <= 0 or log.size_at(progress.next_slot) > room):
            return None
        return min(room, timing.max_batch_bytes)

    def _append_message(self, first: int, most_bytes: int) -> tuple[Append, int]:
        replica, log = self.replica, self.replica.log
        entries, size = log.batch(first, most_bytes) if most_bytes else ([], 0)
        return Append(replica.term, first - 1, log.epoch_at(first - 1), entries, replica.commit_index), size

    def _ask_again(self, peer: int, progress: Progress) -> None:
        """Repeats an unanswered probe, or sends an empty Append to learn whether the sent entries have arrived."""
        progress.sent_at = self.replica.now
        if progress.probing:
            progress.waits = False
        else:
            self.replica.outbox.sends.append((peer, self._append_message(progress.next_slot, 0)[0]))

    def is_near(self, peer: int) -> bool:
        enough = max(1, self.replica.log.last_slot - NEAR_ENTRIES)  # a peer that has not answered yet is not near
        return self.is_heard(peer) and self.peers[peer].match_slot >= enough

    def is_heard(self, peer: int) -> bool:
        return peer in self.peers and self._is_heard(self.peers[peer])

    def _is_heard(self, progress: Progress) -> bool:
        return self.replica.now - progress.heard_at < self.replica.timing.election_min

    def _advance_commit(self) -> None:
        replica, log = self.replica, self.replica.log
        matches = [progress.match_slot for progress in self._voting]
        slot = replica.majority_of([log.durable_slot, *matches])
        if slot >= self.first_own_slot:
            replica.advance_commit(slot)
