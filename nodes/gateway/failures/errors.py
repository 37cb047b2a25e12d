"""Turns the refusal of a shard or a commit group into the client's error.

The error of a conflict says which transaction has won, over which lock, and what the client can do. Each refusal also
has a *cause*, under which the metrics count the abort.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum

from msgspec.structs import replace

from nodes.core.host import GATEWAY
from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import RefusalCause, Refused
from nodes.sql import keys
from nodes.sql.gather import indexes
from nodes.sql.schema import IndexDef, TableDef, entry_id
from nodes.sql.values.types import to_client
from txstore.errors import (
    LOCK_TIMED_OUT,
    Conflict,
    ConflictInfo,
    StoreError,
    TransactionAborted,
    Unavailable,
    truncate_message,
)
from txstore.protocol import ids
from txstore.protocol.requests import Value
from txstore.protocol.workload import SYSTEM_PREFIX

TableOf = Callable[[int], TableDef | None]  # looks up a catalog entry by its id

MAX_CHARACTERS = 40  # a message quotes at most this much of a value

# Maps the cause in a Refused to its name in the counters. FAILED is counted under the code of its error.
CAUSES = {
    RefusalCause.WOUNDED: "wounded",
    RefusalCause.TIMED_OUT: LOCK_TIMED_OUT,
    RefusalCause.STALE: "table_changed",
    RefusalCause.ENDED: "ended",
    RefusalCause.BUSY: "busy",
    RefusalCause.TXN_TOO_OLD: "too_late",
    RefusalCause.DEADLOCK: "deadlock",
    RefusalCause.RETIRED: "split",
}
_PLAN_AGAIN = "try again, which plans it afresh"


class GatewayCause(StrEnum):
    """A cause of an abort that arises in the gateway, and not in a refusal. The values are labels of a metric."""

    UNANSWERED = "unanswered"  # the deadline passed before the commit was proposed
    KEY_TAKEN = "key_taken"  # an earlier request has the idempotency key
    ROLLED_BACK = "rolled_back"
    IDLE = "idle"  # an interactive transaction was idle or open for too long


def is_fenced(refusal: Refused) -> bool:
    """Returns whether a *fence* has ended the transaction: a request to abort it unless it has committed.

    A fenced transaction is never retried under a new id, because the fence promised that it will not happen.
    """
    return refusal.cause == RefusalCause.ENDED and refusal.error is not None and refusal.error.message == FENCED


def cause_of(refusal: Refused) -> str:
    """Returns the name under which the counters record this abort."""
    if is_fenced(refusal):
        return FENCED
    if refusal.cause == RefusalCause.FAILED and refusal.error is not None:
        return refusal.error.code
    return CAUSES.get(refusal.cause, "ended")


def error_of(refusal: Refused, table_of: TableOf, may_read: Callable[[TableDef], bool]) -> StoreError:
    """Returns the client's error for a refusal.

    `table_of` looks up a table's definition by its id. A conflict shows the contested key only if the client `may_read`
    its table.
    """
    cause = refusal.cause
    if cause == RefusalCause.FAILED and refusal.error is not None:
        return StoreError.of(refusal.error)
    if cause == RefusalCause.ENDED:
        reason = refusal.error.message if refusal.error is not None else "aborted"
        if is_fenced(refusal):
            return TransactionAborted(f"the transaction was aborted for good: {reason}")
        return TransactionAborted(f"the transaction was aborted: {reason}; it can be tried again", retryable=True)
    if cause == RefusalCause.RETIRED:
        message = f"{refusal.shard} has split; it did not happen: try again, which takes the new route"
        return TransactionAborted(message, sqlstate="40001", retryable=True)
    if cause == RefusalCause.BUSY:
        info = refusal.error or Unavailable("too many transactions are under way").info
        message = f"{refusal.shard} takes nothing new: {info.message}; it did not happen"
        return StoreError.of(replace(info, message=message, detail=dict(info.detail)))
    if cause == RefusalCause.TXN_TOO_OLD:
        return Unavailable(f"the attempt came so late to {refusal.shard} that it was refused; it did not happen")
    table = table_of(entry_id(refusal.table))
    shown_key = key_values(table, refusal.key) if table is not None and may_read(table) else []
    return _conflict(refusal, table, shown_key)


def table_changed() -> Conflict:
    """Returns the error for a schema change that the gateway has noticed itself."""
    info = ConflictInfo(cause=CAUSES[RefusalCause.STALE], help=_PLAN_AGAIN)
    return Conflict(f"another request has changed a table meanwhile; nothing happened: {info.help}", conflict=info)


def txn_timed_out(timeout_ms: int) -> TransactionAborted:
    """Returns the error for a transaction that has been open for `timeout_ms`, which is the limit."""
    reason = f"it was open for {timeout_ms // 1000} s, which is the limit (txn_timeout_ms)"
    return TransactionAborted(f"the transaction was rolled back: {reason}", sqlstate="25P04")


def _conflict(refusal: Refused, table: TableDef | None, key: list[Value]) -> Conflict:
    """Returns the error for a lost lock or a changed table. `key` has the values that the client may see."""
    winner = ids.to_text(refusal.winner) if refusal.winner else ""
    # Shards report the waits for rows. Gateways report those for named locks, and for their own internal transactions.
    if refusal.shard != GATEWAY:
        where = describe_lock(table, key)
    else:
        where = describe_named_lock(refusal.key) if refusal.key else "a sequence or a table"
    message, help = _explained(refusal, winner, where)
    name = "" if table is None else table.name
    info = ConflictInfo(winner, name, key, refusal.waited_ms, CAUSES[refusal.cause], help)
    if refusal.cause == RefusalCause.DEADLOCK:
        return Conflict(f"deadlock detected: {message}; it did not happen: {help}", conflict=info, sqlstate="40P01")
    return Conflict(f"aborted at {refusal.shard}: {message}; it did not happen: {help}", conflict=info)


def _explained(refusal: Refused, winner: str, where: str) -> tuple[str, str]:
    """Returns what happened, and what would help.

    `winner` is the other transaction's id, or "", and `where` describes the lock.
    """
    if refusal.cause == RefusalCause.STALE:
        return f"{where} was altered or dropped while the transaction ran", _PLAN_AGAIN
    if refusal.cause == RefusalCause.DEADLOCK:
        message = f"the transaction waited for {where} behind {winner}, which in turn waited for it"
        if refusal.shard == GATEWAY and not refusal.key:
            return message, "try again, and prevent it by changing the schema in a transaction of its own"
        if refusal.shard == GATEWAY:
            return message, "try again, and prevent it by taking advisory locks in one order, and before any row"
        return message, "try again, and prevent it by locking rows in one order, with FOR UPDATE if they will change"
    if refusal.cause == RefusalCause.WOUNDED:
        message = f"the older transaction {winner} needs {where}, which this one had locked"
        message += "" if refusal.key else " (a REVOKE and `txstore move back` count as older)"
        return message, "try again with the age in this error, which gives it priority over later transactions"
    if not winner:
        return (
            "its time was up, and no other transaction was in its way",
            "try again, or allow it more time (timeout_ms)",
        )
    message = (
        f"it waited {refusal.waited_ms} ms for {where}, where transaction {winner} comes first, and its time was up"
    )
    return message, "try again when that one has ended, or allow it more time (timeout_ms)"


def key_values(table: TableDef, key: bytes) -> list[Value]:
    """Decodes a key or key prefix into the client's values, with long texts cut. Returns [] for a system table."""
    if table.name.startswith(SYSTEM_PREFIX):
        return []
    types = [table.columns[position].type for position in table.primary_key]
    values = keys.decode(types, key)
    if table.is_inverted:
        decoded = [to_client(name, value) for name, value in zip(types[:-1], values, strict=False)]  # without the hash
    elif isinstance(table.detail, IndexDef):
        decoded = indexes.display_values(table.detail, values)
    else:
        decoded = [to_client(name, value) for name, value in zip(types, values, strict=False)]
    return [truncate_message(value) if isinstance(value, str) else value for value in decoded]


def describe_named_lock(name: bytes) -> str:
    return f"the lock {name.decode()}"


def describe_lock(table: TableDef | None, key: Sequence[Value]) -> str:
    """Describes what a lock covers: a whole table if `key` is empty, and otherwise a row or the rows with a key prefix.

    For example: "the row (id) = (7) of accounts". `table` is None if the catalog does not have it.
    """
    if table is None:
        return "a table"
    if not key:
        return f"{table.kind} {table.name}"
    values = ", ".join(_short(str(value)) for value in key)
    if table.is_inverted:
        return f"the entry for the row ({values}) of index {table.name}"
    if isinstance(table.detail, IndexDef):
        names = ", ".join(index_key.expression for index_key in table.detail.keys[: len(key)])
        return f"the key ({names}) = ({values}) of index {table.name}"
    names = ", ".join(table.columns[position].name for position in table.primary_key[: len(key)])
    what = "the row" if len(key) == len(table.primary_key) else "the key prefix"
    return f"{what} ({names}) = ({values}) of {table.name}"


def _short(text: str) -> str:
    return text if len(text) <= MAX_CHARACTERS else text[: MAX_CHARACTERS - 1] + "…"


class StalePlan(Exception):
    """Signals that a statement must be planned again, because a shard has another version of a table, or has split.

    `version` is that shard's catalog version, which this node should reach before it plans again
    (`StatementProcessor.catch_up`). It is 0 if that is unknown.
    """

    def __init__(self, version: int) -> None:
        self.version = version
