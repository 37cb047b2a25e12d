"""Holds a Raft replica's log in memory, and tracks how much of it is in the journal.

The log starts after `base`, the last compacted entry. Slots are consecutive, and epochs never decrease.

    first_slot ........ durable_slot ........ unrecorded_slot ........ last_slot
        the journal has it │ handed to the journal │ not yet handed over │

*Invariants*: `durable_slot < unrecorded_slot <= last_slot + 1`. A slot counts as durable only while its current entry
is durable. Chosen entries are never truncated (the caller asserts this). No record of this replica reaches above
`highest_slot`, even if it was truncated. The last membership entry is in effect whether or not it is chosen, and
truncating it restores the previous members (case R18). See the Raft paper, 5.3 and 7, and the dissertation, 4.1.
messages.py explains these sources and the cases.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable

from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, decode_members, initial_configuration, newer
from nodes.core.raft.messages import LogSuffix
from nodes.core.replicated_log import START, LogPosition
from txstore.errors import Corrupt

EMPTY_CONFIGURATION = initial_configuration()


def _epoch_of(entry: Entry) -> int:
    return entry.epoch


class RaftLog:
    """Holds a replica's entries since the last compaction, and the members that they name."""

    __slots__ = (
        "_configurations", "_entries", "_unsynced", "base_epoch", "durable_slot", "first_slot", "highest_slot",
        "last_slot", "unrecorded_slot",
    )  # fmt: skip

    def __init__(
        self, base: LogPosition = START, highest_slot: int = 0, config: Configuration = EMPTY_CONFIGURATION
    ) -> None:
        """`highest_slot` covers the records of this replica's earlier logs. `config` holds the initial members."""
        self._configurations = [config]  # the members of each later membership entry follow, in slot order
        self.highest_slot = max(base.slot, highest_slot)
        self.first_slot = base.slot + 1
        self.base_epoch = base.epoch
        self.last_slot = base.slot
        self.durable_slot = base.slot
        self.unrecorded_slot = base.slot + 1
        self._entries: list[Entry] = []
        self._unsynced: deque[tuple[int, int]] = deque()  # (write_seq, last slot that is durable with that write)

    # -- building from the journal
    def replay(self, record: LogSuffix) -> None:
        """Replays the part of a journal record above the base. Raises Corrupt if it leaves a gap. Entries that were
        truncated later may conflict with the base, so the caller runs `check` only after the last record."""
        entries = record.entries
        if not entries or entries[0].slot > self.last_slot + 1:
            raise Corrupt(f"a log record does not follow slot {self.last_slot}")
        self.highest_slot = max(self.highest_slot, entries[-1].slot)
        if entries[-1].slot < self.first_slot and not self._entries:
            return
        if not is_contiguous(entries):
            raise Corrupt(f"a log record has a gap after slot {entries[0].slot}")
        if entries[0].slot < self.first_slot:
            entries = entries[self.first_slot - entries[0].slot :]
        self.truncate(max(record.entries[0].slot, self.first_slot))
        self._entries += entries
        self._track_members(entries)
        self.last_slot += len(entries)
        self.durable_slot = self.last_slot
        self.unrecorded_slot = self.last_slot + 1

    def check(self) -> None:
        """Raises Corrupt if slots have gaps or epochs decrease, counting from the base."""
        first = Entry(self.first_slot - 1, self.base_epoch, b"")
        if not is_contiguous([first, *self._entries]):
            raise Corrupt(f"the log after slot {self.first_slot - 1} has a gap or a decreasing term")

    # -- reading
    @property
    def last_epoch(self) -> int:
        return self._entries[-1].epoch if self._entries else self.base_epoch

    def epoch_at(self, slot: int) -> int:
        """Returns the epoch at `slot`, which must be in the log or be its base."""
        if slot == self.first_slot - 1:
            return self.base_epoch
        return self._entries[slot - self.first_slot].epoch

    def size_at(self, slot: int) -> int:
        return len(self._entries[slot - self.first_slot].data)

    def has(self, slot: int, epoch: int) -> bool:
        """Returns whether the entry at `slot` has this epoch. If so, all earlier entries match too (log matching)."""
        return self.first_slot - 1 <= slot <= self.last_slot and self.epoch_at(slot) == epoch

    def between(self, first: int, last: int) -> list[Entry]:
        """Returns a new list of the entries from `first` to `last`, inclusive."""
        return self._entries[first - self.first_slot : last - self.first_slot + 1]

    def batch(self, first: int, max_bytes: int) -> tuple[list[Entry], int]:
        """Returns up to `max_bytes` of entries from `first` on, and their size. The first entry always fits."""
        begin = first - self.first_slot
        size = 0
        for index in range(begin, len(self._entries)):
            entry_size = len(self._entries[index].data)
            if size + entry_size > max_bytes and index > begin:
                return self._entries[begin:index], size
            size += entry_size
        return self._entries[begin:], size

    def last_slot_below(self, slot: int, epoch: int) -> int:
        """Returns the last slot up to `slot` whose epoch is at most `epoch`, or the base if there is none.

        If a peer has `epoch` at `slot`, its earlier entries have no higher epoch, so the two logs can agree only up to
        the result. For example, with the epochs 1 1 4 4 in the slots 1 to 4, `last_slot_below(4, 2)` is 2.
        """
        end = max(0, min(slot, self.last_slot) - self.first_slot + 1)
        return self.first_slot - 1 + bisect_right(self._entries, epoch, hi=end, key=_epoch_of)

    # -- changing
    def append(self, entry: Entry) -> None:
        assert entry.slot == self.last_slot + 1, "the log must have no gaps"
        assert entry.epoch >= self.last_epoch, "epochs must not decrease along the log"
        self._entries.append(entry)
        if entry.data.startswith(CONFIG_CHANGE_PREFIX):
            self._track_members([entry])
        self.last_slot = entry.slot
        self.highest_slot = max(self.highest_slot, entry.slot)

    def extend(self, entries: list[Entry]) -> None:
        """Appends entries, which must be contiguous."""
        assert entries[0].slot == self.last_slot + 1, "the log must have no gaps"
        assert entries[0].epoch >= self.last_epoch, "epochs must not decrease along the log"
        self._entries += entries
        self._track_members(entries)
        self.last_slot = entries[-1].slot
        self.highest_slot = max(self.highest_slot, self.last_slot)

    def truncate(self, slot: int) -> None:
        """Drops the entries from `slot` on. Their journal records no longer count, even if they become durable."""
        if slot > self.last_slot:
            return
        del self._entries[slot - self.first_slot :]
        while len(self._configurations) > 1 and self._configurations[-1].slot >= slot:
            self._configurations.pop()
        self.last_slot = slot - 1
        self.durable_slot = min(self.durable_slot, slot - 1)
        self.unrecorded_slot = min(self.unrecorded_slot, slot)
        self._unsynced = deque((write_seq, min(last, slot - 1)) for write_seq, last in self._unsynced)

    def _track_members(self, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.data.startswith(CONFIG_CHANGE_PREFIX) and entry.slot > self._configurations[-1].slot:
                self._configurations.append(Configuration(entry.slot, decode_members(entry.data)))

    @property
    def configuration(self) -> Configuration:
        """Returns the members that are in effect."""
        return self._configurations[-1]

    @property
    def chosen_configuration(self) -> Configuration:
        """Returns the oldest members that this log knows, which are certainly chosen. They come from a store or from
        compacted entries, and later entries may have changed them.
        """
        return self._configurations[0]

    def set_configuration(self, configuration: Configuration) -> None:
        """Sets the members as of a chosen slot, overriding all entries up to that slot."""
        self._configurations = [
            newer(self._configurations[0], configuration),
            *(later for later in self._configurations[1:] if later.slot > configuration.slot),
        ]

    @property
    def base(self) -> LogPosition:
        """Returns the point just before the first entry."""
        return LogPosition(self.first_slot - 1, self.base_epoch)

    def compact(self, slot: int) -> None:
        """Drops the entries up to `slot`, which the store holds durably."""
        assert self.base.slot <= slot <= self.last_slot, "the slot to compact must be in the log"
        self.base_epoch = self.epoch_at(slot)
        del self._entries[: slot - self.first_slot + 1]
        self.first_slot = slot + 1
        self.durable_slot = max(self.durable_slot, slot)
        self.unrecorded_slot = max(self.unrecorded_slot, slot + 1)
        while len(self._configurations) > 1 and self._configurations[1].slot <= slot:
            del self._configurations[0]

    # -- the journal
    def take_unrecorded(self, write_seq: int) -> LogSuffix:
        """Returns a record of all entries that were not handed to the journal yet. It becomes durable with
        `write_seq`."""
        assert self.unrecorded_slot <= self.last_slot, "there is nothing to record"
        record = LogSuffix(self.between(self.unrecorded_slot, self.last_slot))
        self.unrecorded_slot = self.last_slot + 1
        self._unsynced.append((write_seq, self.last_slot))
        return record

    def on_durable(self, write_seq: int) -> None:
        """Notes that all records up to `write_seq` are durable."""
        while self._unsynced and self._unsynced[0][0] <= write_seq:
            self.durable_slot = max(self.durable_slot, self._unsynced.popleft()[1])


def is_contiguous(entries: Iterable[Entry]) -> bool:
    """Returns whether the slots are consecutive and the epochs never decrease."""
    previous: Entry | None = None
    for entry in entries:
        if previous is not None and (entry.slot != previous.slot + 1 or entry.epoch < previous.epoch):
            return False
        previous = entry
    return True
