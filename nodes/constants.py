"""Defines the limits and times that a configuration may set (docs/reference/configuration.md).

State machines read them as `host.constants`. All nodes should use the same values. Different values are safe, but
retention then depends on which node leads.
"""

from __future__ import annotations

from typing import Any

import msgspec

MAX_CHUNK_BYTES = 8 << 20  # four chunks are in transit at once, each in its own frame
MIN_ELECTION_TIMEOUT_MS = 800  # the shortest timeout of Raft and Paxos (`Timing` in core/replicated_log.py)
ORACLE_GROUP = "c1"  # its leader issues the timestamps
SYSTEM_SHARD = "s0"  # holds the catalog and the cluster's membership
_NAMES_OF_0_4_0 = {"spill_rows": "gather_rows"}  # a configuration may still use these names


class Constants(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Holds the limits and times of one node, with their defaults. Times are in milliseconds.

    The comments become their descriptions in the reference.
    The constructor raises ValueError for a value that is out of range.
    """

    history_kept_ms: int = 600_000  # old row versions are kept this long, for reads of the past
    snapshot_age_max_ms: int = 21_600_000  # a snapshot that keeps being read holds its history up to this age
    outcomes_kept_ms: int = 3_600_000  # a commit group keeps outcomes and idempotency keys this long
    txn_age_max_ms: int = 300_000  # a shard remembers a transaction's id this long after its last heartbeat
    txn_timeout_ms: int = 21_600_000  # a transaction is rolled back at this age, even if it makes progress
    interactive_idle_ms: int = 30_000  # an interactive transaction is rolled back after this much idle time
    watermark_every_ms: int = 10_000  # a group advances its watermarks at most this often
    compact_entries: int = 5_000  # a log is compacted when it holds this many applied entries
    compact_bytes: int = 4 << 20  # a log is also compacted when its applied entries take this many bytes
    kept_entries: int = 1_000  # compaction keeps this many entries for replicas that lag a little
    light_bytes: int = 50_000  # a smaller log is copied to the journal's end, so that old segments can be deleted
    segment_bytes: int = 4 << 20  # the size of a journal segment
    journal_segments: int = 8  # with more full segments than this, every log is compacted to free them
    chunk_bytes: int = 256 << 10  # a store is sent in chunks of this size to a replica that is too far behind
    election_timeout_ms: int = MIN_ELECTION_TIMEOUT_MS  # a leader that is silent for this long is replaced
    rebalance_after_ms: int = 5_000  # a preferred leader takes its group back after keeping up for this long
    drain_timeout_ms: int = 60_000  # an operator's split or move waits this long, and then aborts open transactions
    gather_rows: int = 10_000  # a scan that finds more rows on one shard goes through temporary files
    temp_bytes: int = 8 << 30  # the disk space for the temporary files of all statements on a node
    spool_idle_ms: int = 600_000  # the rest of a large result is deleted if nobody asks for it this long
    table_cache_rows: int = 10_000  # tables are cached if SELECTs keep scanning this many rows, or gather 5 % of them
    table_cache_bytes: int = 8 << 30  # the disk space for a node's cached tables

    @property
    def hold_every_ms(self) -> int:
        """Returns the time between two heartbeats by which a gateway keeps a long read's snapshot or a long
        transaction's id from expiring (core/txn/retention.py). At least four fit into each retention period.
        """
        return min(self.watermark_every_ms, self.history_kept_ms // 4, self.txn_age_max_ms // 4)

    @property
    def shortest_history_ms(self) -> int:
        """Returns how long history is kept while the disks are full. The heartbeats of long reads still hold it."""
        return 4 * self.hold_every_ms

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        if self.chunk_bytes > MAX_CHUNK_BYTES:
            raise ValueError(f"chunk_bytes must not be above {MAX_CHUNK_BYTES}, not {self.chunk_bytes}")
        if self.election_timeout_ms < MIN_ELECTION_TIMEOUT_MS:
            raise ValueError(
                f"election_timeout_ms must be at least {MIN_ELECTION_TIMEOUT_MS}, not {self.election_timeout_ms}"
            )
        if self.txn_age_max_ms > self.outcomes_kept_ms:
            raise ValueError("outcomes_kept_ms must not be below txn_age_max_ms")


def read_constants(table: Any) -> Constants:
    """Converts a TOML table of overrides. Raises `msgspec.ValidationError` for an unknown name or a wrong value."""
    overrides = msgspec.convert(table, dict[str, Any])
    return msgspec.convert({_NAMES_OF_0_4_0.get(name, name): value for name, value in overrides.items()}, Constants)
