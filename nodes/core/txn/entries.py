"""Defines the log entries (tags 40-59) and stored records of transactions.

messages.py defines the terms, and has a chart with the entries of a commit. An *image* is one changed row. A *spill*
moves a large transaction's uncommitted images into the store. A *fence* is a request to abort a transaction unless it
has committed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nodes.core.locks import Mode
from nodes.core.txn.messages import KeyBinding
from nodes.core.txn.old_ddl import converted_prepare
from nodes.sql.fragments import ShardRows
from nodes.sql.images import Image
from nodes.sql.schema import Change
from txstore.errors import ErrorInfo

FENCED = "fenced"  # the reason of an abort that a fence caused

# -- entries of shard logs


class PrepareTxn(msgspec.Struct, array_like=True, tag=40):
    """Promises that any leader of this shard can commit the transaction, whose changes are its spills and then
    `images`.

    `locks` are (table, key, mode number). `rows` are the results of its fragments, with which a duplicate of the
    Execute is answered. The transaction can only commit above `min_commit_ts`. If the entry `is_tentative`,
    UnprepareTxn may follow. In the `spilled_tables`, it has further locks, which only this leader knows.
    """

    txn: bytes
    priority: bytes
    gateway: int
    images: list[Image]
    locks: list[tuple[int, bytes, Mode]]
    rows: list[ShardRows]
    min_commit_ts: int
    ddl: Change | None = None
    is_tentative: bool = False
    spilled_tables: list[int] = []


class UnprepareTxn(msgspec.Struct, array_like=True, tag=52):
    """Takes a tentative PrepareTxn back without an outcome, because the gateway has sent another step."""

    txn: bytes


class CommitTxn(msgspec.Struct, array_like=True, tag=41):
    """Commits a one-shard transaction at its commit group. `locks` and `rows` are as in PrepareTxn.

    `commit_ts` is 0 if a one-shot request has writing statements that changed nothing. It is logged even then, because
    a late duplicate of its Execute might find rows to change, and must be answered from the record instead.
    """

    txn: bytes
    images: list[Image]
    locks: list[tuple[int, bytes, Mode]]
    rows: list[ShardRows]
    commit_ts: int


class EndTxn(msgspec.Struct, array_like=True, tag=42):
    """Commits or aborts a prepared transaction."""

    txn: bytes
    commit: bool
    commit_ts: int


class AbortTxn(msgspec.Struct, array_like=True, tag=43):
    """Ensures that this id never commits here. It records a fence, or an abort that the gateway must rely on."""

    txn: bytes
    reason: str
    error: ErrorInfo | None = None


class AdvanceWatermarks(msgspec.Struct, array_like=True, tag=47):
    """Advances the shard's watermarks to these oracle timestamps (`Watermarks` in nodes/core/engine.py)."""

    txn_horizon: int
    outcome_horizon: int
    horizon: int


class Spill(msgspec.Struct, array_like=True, tag=50):
    """Moves uncommitted writes of a large transaction into the store (participant/spilling.py).

    It installs `images` of one table at the oracle timestamp `ts`, hidden from snapshots until the transaction commits.
    It may have a schema change in `ddl` instead of images. A transaction numbers its spills from 1.
    """

    txn: bytes
    number: int
    ts: int
    images: list[Image]
    ddl: Change | None = None


class UndoSpill(msgspec.Struct, array_like=True, tag=51):
    """Undoes the transaction's newest spill, which has this `number`. One of rows is discarded, and purged at once."""

    txn: bytes
    number: int


class DiscardSpills(msgspec.Struct, array_like=True, tag=53):
    """Gives up the transaction's spills after the first `kept`, and leaves their rows to be purged. None of them is a
    schema change.
    """

    txn: bytes
    kept: int


class PurgeSpill(msgspec.Struct, array_like=True, tag=54):
    """Removes what is left of the table's oldest discarded spill (participant/purging.py)."""

    table: int


class PurgeRows(msgspec.Struct, array_like=True, tag=55):
    """Removes the discarded versions of these keys, because the transaction `txn` needs the rows."""

    txn: bytes
    table: int
    keys: list[list[Any]]


SpillEntry = Spill | UndoSpill | DiscardSpills | PurgeSpill | PurgeRows


def is_spill(data: bytes) -> bool:
    """Returns whether an encoded entry installs, discards or removes a spill's rows, without decoding it.

    Its first byte is MessagePack's array header, and the second is its tag.
    """
    return len(data) > 1 and data[1] in (50, 51, 53, 54, 55)


# -- entries of coordinator logs


class DecideTxn(msgspec.Struct, array_like=True, tag=44):
    """Decides a transaction. Only the first decision for an id counts."""

    txn: bytes
    commit: bool
    commit_ts: int
    participants: list[str]
    reason: str
    binding: KeyBinding | None = None


class DoneTxns(msgspec.Struct, array_like=True, tag=45):
    """Records that all participants have acknowledged these commits."""

    txns: list[bytes]


class ReserveTimestamps(msgspec.Struct, array_like=True, tag=46):
    """Allows the oracle to issue timestamps up to `until`."""

    until: int


ShardEntry = PrepareTxn | UnprepareTxn | CommitTxn | EndTxn | AbortTxn | AdvanceWatermarks | SpillEntry


class ExpireDecisions(msgspec.Struct, array_like=True, tag=48):
    """Expires the decisions for ids created up to `until`. All commits among them are acknowledged."""

    until: int


class FenceKey(msgspec.Struct, array_like=True, tag=49):
    """Prevents any commit under this idempotency key, unless one has happened. `created_ts` is a fresh oracle
    timestamp.

    `since` is a timestamp from before the key's first use, or 0. The entry has no effect if the group's records of that
    time have expired, because a commit under the key may then have been forgotten.
    """

    key: bytes
    created_ts: int
    since: int = 0


CoordinatorEntry = DecideTxn | DoneTxns | ReserveTimestamps | ExpireDecisions | FenceKey


# -- stored records


class OutcomeRecord(msgspec.Struct, array_like=True):
    """A shard keeps this record of a finished transaction to answer duplicates.

    A one-shard commit has `rows`, and a failed statement has `error`. If a commit changed nothing, `seen_ts` is the
    shard's largest commit_ts at that time, for `Finished.seen_ts`.
    """

    commit: bool
    commit_ts: int
    reason: str = ""
    rows: list[ShardRows] = []
    seen_ts: int = 0
    error: ErrorInfo | None = None


class OutcomeHead(msgspec.Struct, array_like=True):
    """Holds the first fields of an OutcomeRecord. Decoding it skips the rows, which may be many."""

    commit: bool
    commit_ts: int


encode = msgspec.msgpack.Encoder().encode
_decode_shard_entry: Callable[[bytes], ShardEntry] = msgspec.msgpack.Decoder(ShardEntry).decode
decode_coordinator_entry: Any = msgspec.msgpack.Decoder(CoordinatorEntry).decode
decode_decision: Any = msgspec.msgpack.Decoder(DecideTxn).decode
decode_outcome: Any = msgspec.msgpack.Decoder(OutcomeRecord).decode
decode_outcome_head: Any = msgspec.msgpack.Decoder(OutcomeHead).decode


def decode_shard_entry(data: bytes) -> ShardEntry:
    """Decodes an entry of this version or an earlier one. Raises msgspec.DecodeError for other data."""
    try:
        return _decode_shard_entry(data)
    except msgspec.ValidationError:
        if (converted := converted_prepare(data)) is None:
            raise
        return _decode_shard_entry(converted)


def decode_prepared(record: bytes) -> PrepareTxn:
    """Decodes a store's record of a prepared transaction, which is a copy of its entry."""
    entry = decode_shard_entry(record)
    assert isinstance(entry, PrepareTxn), "a store keeps only PrepareTxn entries as prepared"
    return entry
