"""The acceptor keeps this replica's promise and its accepted entry for each slot (Paxos Made Simple, section 2.2).

It accepts any ballot that is at least the promised one (case P07), and accepting implies promising (P06). Entries up to
`chosen` are never overwritten, so their ballots are not kept. Entries below `first_slot` exist only in the store.
messages.py explains the cases, and nodes/core/replicated_log.py the terms *record*, *drain* and *store*.

*Invariants*: the promised ballot never decreases. The next drain has a record of each change, and replaying the records
restores the state, except that `chosen` may lag. Only chosen entries are trimmed, and a chosen slot accepts nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX, ReplicaAdded
from nodes.core.paxos.ballots import CHOSEN
from nodes.core.paxos.messages import AcceptRecord, ChosenRecord, LearntRecord, PromiseRecord, Proposal, Record, Trimmed
from nodes.core.paxos.outbox import PaxosOutbox
from nodes.core.replicated_log import START, LogPosition

ENTRY_OVERHEAD = 24  # the approximate number of bytes that an entry adds to a message besides its data


class Acceptor:
    """Holds a replica's promise and its log, and puts a record of each change into its `outbox`.

    It is rebuilt from the journal's `records`. `promised` is the highest promised ballot. `entries` has the entries by
    slot, from `first_slot` to `last_slot`, and may have gaps above `chosen`. `joined` is None for an initial member.
    """

    __slots__ = (
        "_journalled_chosen", "_max_bytes", "_unrecorded", "ballots", "base_epoch", "chosen", "entries", "first_slot",
        "joined", "last_slot", "outbox", "promised",
    )  # fmt: skip

    def __init__(self, records: list[Record], max_batch_bytes: int, applied: LogPosition = START) -> None:
        trimmed = next((record for record in reversed(records) if isinstance(record, Trimmed)), Trimmed(*START))
        self.promised = 0
        self.joined: ReplicaAdded | None = None
        self.first_slot = trimmed.slot + 1
        self.base_epoch = trimmed.epoch  # the newest epoch among the trimmed entries
        self.last_slot = self.chosen = trimmed.slot
        self.entries: dict[int, Entry] = {}
        self.ballots: dict[int, int] = {}  # only slots above `chosen` have one
        self._unrecorded: list[Entry] = []  # appended as leader since the last drain
        self._max_bytes = max_batch_bytes
        for record in records:
            self._replay(record)
        self.outbox = PaxosOutbox(self.promised)
        if applied.slot > self.chosen:  # the store overrides all entries up to its applied slot
            self.install(applied)
        self._journalled_chosen = self.chosen

    # -- promises and acceptances
    def promise(self, ballot: int) -> None:
        """Promises to accept nothing below `ballot`, which must exceed the current promise."""
        assert ballot > self.promised, "a promise must rise"
        self._record_appended()
        self.promised = ballot
        self.outbox.records.append(PromiseRecord(ballot))

    def accept(self, ballot: int, entries: list[Entry]) -> None:
        """Accepts consecutive entries under a ballot that is at least the promised one."""
        assert ballot >= self.promised, "the ballot is below the promised one"
        self._record_appended()
        new = [entry for entry in entries if entry.slot > self.chosen and self.ballots.get(entry.slot) != ballot]
        if new:
            self._store(ballot, new)
            self.outbox.touch(new[0].slot)
            self.outbox.records.append(AcceptRecord(ballot, new))
        elif ballot > self.promised:
            self.promise(ballot)
        self.promised = ballot

    def append(self, entry: Entry) -> None:
        """Accepts this leader's next entry under its own ballot. The next drain writes the record."""
        slot = entry.slot
        assert self.chosen < slot <= self.last_slot + 1, "the entry would overwrite a chosen slot or leave a gap"
        self.entries[slot] = entry
        self.ballots[slot] = self.promised
        self.last_slot = max(slot, self.last_slot)
        self._unrecorded.append(entry)
        self.outbox.touch(slot)

    # -- chosen entries
    def learn_accepted(self, ballot: int, chosen: int) -> None:
        """Marks the entries accepted under `ballot` as chosen, up to the slot that its leader reports as `chosen`.

        It stops at an entry of another ballot, which may differ from the chosen one. If a membership change is among
        the entries, `chosen` is journalled before that is delivered. The old members may disappear afterwards, so after
        a restart nobody might be left to tell this replica again.
        """
        slot = self.chosen + 1
        first_change_slot = 0
        while slot <= chosen and self.ballots.get(slot) == ballot:
            if self.entries[slot].data.startswith(CONFIG_CHANGE_PREFIX):
                first_change_slot = first_change_slot or slot
            del self.ballots[slot]
            slot += 1
        self.chosen = slot - 1
        if first_change_slot:
            # The slot counts as not durable again, which delays its delivery until the record is.
            self.outbox.touch(first_change_slot)
            self._record_appended()
            self._write_chosen()

    def learn(self, entries: list[Entry]) -> None:
        """Adds consecutive chosen entries. Ignores them if they do not continue the chosen prefix."""
        new = [entry for entry in entries if entry.slot > self.chosen]
        if not new or new[0].slot != self.chosen + 1:
            return
        self._record_appended()
        self._store_chosen(new)
        self.outbox.touch(new[0].slot)
        self.outbox.records.append(LearntRecord(new))
        self._journalled_chosen = self.chosen

    # -- trimming
    def trim(self, slot: int) -> None:
        """Drops the entries up to `slot`, which the store holds durably."""
        assert self.first_slot <= slot <= self.chosen, "the slot to trim must be chosen and in the log"
        self.base_epoch = max(
            self.base_epoch, *(self.entries[trimmed].epoch for trimmed in range(self.first_slot, slot + 1))
        )
        self._drop_through(slot)

    def install(self, applied: LogPosition) -> None:
        """Treats all slots that the store has applied as chosen. Later accepted entries stay accepted."""
        self.base_epoch = max(self.base_epoch, applied.epoch)
        for slot in range(self.chosen + 1, applied.slot + 1):
            self.ballots.pop(slot, None)
        self.chosen = max(self.chosen, applied.slot)
        self.last_slot = max(self.last_slot, self.chosen)
        self._drop_through(applied.slot)

    def _drop_through(self, slot: int) -> None:
        for dropped in range(self.first_slot, slot + 1):
            self.entries.pop(dropped, None)
        self.first_slot = slot + 1
        self._record_appended()
        self.outbox.records.append(Trimmed(slot, self.base_epoch))

    def state_records(self, entries: bool) -> list[Record]:
        """Implements `ReplicatedLog.state_records`."""
        records: list[Record] = [self.joined] if self.joined is not None else []
        records += [PromiseRecord(self.promised), Trimmed(self.first_slot - 1, self.base_epoch)]
        chosen = [self.entries[slot] for slot in range(self.first_slot, self.chosen + 1)]
        if entries and chosen:
            records.append(LearntRecord(chosen))
        if entries:
            records += [AcceptRecord(self.ballots[slot], [self.entries[slot]]) for slot in sorted(self.ballots)]
        return [*records, ChosenRecord(self.chosen)]

    def tombstone(self, chosen: LogPosition) -> list[Record] | None:
        """Implements `ReplicatedLog.tombstone`.

        Later slots that were accepted under a ballot below `chosen.epoch` may be forgotten: the phase 1 of that epoch
        has shown that no lower ballot can choose them.
        """
        later_ballots = [ballot for slot, ballot in self.ballots.items() if slot > chosen.slot]
        if self.chosen > chosen.slot or any(ballot >= chosen.epoch for ballot in later_ballots):
            return None
        return [PromiseRecord(max(self.promised, chosen.epoch)), Trimmed(chosen.slot, chosen.epoch)]

    # -- reading entries
    def proposals(self, from_slot: int) -> Iterator[Proposal]:
        """Yields the accepted and chosen entries from `from_slot` on, in slot order."""
        for slot in range(max(from_slot, self.first_slot), self.last_slot + 1):
            if slot in self.entries:
                yield Proposal(CHOSEN if slot <= self.chosen else self.ballots[slot], self.entries[slot])

    def page(self, from_slot: int) -> tuple[list[Proposal], int]:
        """Returns one batch of proposals from `from_slot` on, and the first slot of the next page (0: none)."""
        page: list[Proposal] = []
        size = 0
        for proposal in self.proposals(from_slot):
            size += len(proposal.entry.data) + ENTRY_OVERHEAD
            if page and size > self._max_bytes:
                return page, proposal.entry.slot
            page.append(proposal)
        return page, 0

    def batch(self, first: int, last: int) -> list[Entry]:
        """Returns as many entries of `first`..`last` as fit into a message, but at least one. All must be present."""
        batch: list[Entry] = []
        size = 0
        for slot in range(first, last + 1):
            entry = self.entries[slot]
            size += len(entry.data) + ENTRY_OVERHEAD
            if batch and size > self._max_bytes:
                break
            batch.append(entry)
        return batch

    # -- draining
    def write_records(self, max_lag: int) -> None:
        """Records the appended entries.

        Also records `chosen` if other records are written anyway, or if the journal's value lags by more than `max_lag`
        slots.
        """
        self._record_appended()
        if self.chosen > self._journalled_chosen + (0 if self.outbox.records else max_lag):
            self._write_chosen()

    def _write_chosen(self) -> None:
        self.outbox.records.append(ChosenRecord(self.chosen))
        self._journalled_chosen = self.chosen

    def unrecorded_chosen(self) -> int:
        """Returns how many chosen slots the journal does not yet record as chosen."""
        return self.chosen - self._journalled_chosen

    def has_unrecorded(self) -> bool:
        return bool(self._unrecorded)

    # -- internals
    def _record_appended(self) -> None:
        """Records appended entries under their ballot. This must happen before another ballot is promised."""
        appended = self._unrecorded
        self._unrecorded = []
        while appended:
            taken = self._count_fitting(appended)
            self.outbox.records.append(AcceptRecord(self.promised, appended[:taken]))
            appended = appended[taken:]

    def _count_fitting(self, entries: list[Entry]) -> int:
        """Returns how many of the first entries fit into one record, which is at least one."""
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.data) + ENTRY_OVERHEAD
            if count and size > self._max_bytes:
                return count
        return len(entries)

    def _store(self, ballot: int, entries: list[Entry]) -> None:
        for entry in entries:
            self.entries[entry.slot] = entry
            self.ballots[entry.slot] = ballot
        self.last_slot = max(self.last_slot, entries[-1].slot)

    def _store_chosen(self, entries: list[Entry]) -> None:
        for entry in entries:
            self.entries[entry.slot] = entry
        self._raise_chosen(entries[-1].slot)
        self.last_slot = max(self.last_slot, self.chosen)

    def _raise_chosen(self, up_to: int) -> None:
        for slot in range(self.chosen + 1, up_to + 1):
            assert slot in self.entries, "a chosen slot has no entry"
            self.ballots.pop(slot, None)
        self.chosen = max(self.chosen, up_to)

    def _replay(self, record: Record) -> None:
        if isinstance(record, PromiseRecord):
            self.promised = max(self.promised, record.ballot)
        elif isinstance(record, AcceptRecord):
            self.promised = max(self.promised, record.ballot)
            if retained := self._untrimmed(record.entries):
                assert retained[0].slot > self.chosen, "an accepted entry would overwrite a chosen one"
                self._store(record.ballot, retained)
        elif isinstance(record, LearntRecord):
            if retained := self._untrimmed(record.entries):
                self._store_chosen(retained)
        elif isinstance(record, ChosenRecord):
            self._raise_chosen(record.up_to)
        elif isinstance(record, ReplicaAdded):
            self.joined = record

    def _untrimmed(self, entries: list[Entry]) -> list[Entry]:
        return (
            entries
            if entries[0].slot >= self.first_slot
            else [entry for entry in entries if entry.slot >= self.first_slot]
        )
