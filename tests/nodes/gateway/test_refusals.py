"""The error for a refusal names the other transaction, the values of the key, and a remedy."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest

from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import RefusalCause, Refused
from nodes.gateway.failures.errors import CAUSES, MAX_CHARACTERS, cause_of, error_of
from nodes.sql import keys
from nodes.sql.gather import indexes
from nodes.sql.schema import ColumnDef, EntryKind, IndexDef, IndexKey, TableDef
from txstore.errors import Conflict, ConflictInfo, ErrorInfo, TxnOutcome
from txstore.protocol import ids

TXN, OTHER = (ids.new_txn_id(5, 7, 1, counter, "s1", b"cluster") for counter in (9, 1))
WINNER = ids.to_text(OTHER)
TYPES = ("TEXT", "TIMESTAMPTZ", "BYTEA")
VALUES = ("it", 1_767_312_000_000_000, b"\0a")
CLIENT_VALUES = ["it", datetime(2026, 1, 2, tzinfo=UTC), b"\0a"]
COLUMNS = tuple(ColumnDef(name, type) for name, type in zip(("place", "at", "tag"), TYPES, strict=True))
VISITS = TableDef(4, "visits", 4, 1, (*COLUMNS, ColumnDef("n", "INT")), (0, 1, 2), (0,))


def error_for(
    cause: int, width: int = 0, table: int = 4, winner: bytes = OTHER, waited_ms: int = 0
) -> tuple[ConflictInfo, str]:
    key = keys.encode(TYPES[:width], VALUES[:width])
    refusal = Refused(TXN, "s1", cause, winner=winner, table=table, waited_ms=waited_ms, key=key)
    error = error_of(refusal, {4: VISITS}.get, may_read=lambda table: True)
    assert isinstance(error, Conflict)
    assert error.info.retryable
    conflict = error.info.conflict
    assert conflict is not None
    assert conflict.help in str(error)
    return conflict, str(error)


@pytest.mark.parametrize("width", range(4))
def test_a_key_is_reported_with_the_same_value_types_as_results(width: int) -> None:
    conflict, _ = error_for(RefusalCause.WOUNDED, width)
    assert (conflict.transaction, conflict.table, conflict.key) == (WINNER, "visits", CLIENT_VALUES[:width])
    wire = msgspec.msgpack.encode(conflict)
    assert msgspec.msgpack.decode(wire, type=ConflictInfo) == conflict


def test_the_message_names_the_row_the_key_prefix_or_the_table() -> None:
    assert "needs the row (place, at, tag) = (it, 2026-01-02 00:00:00+00:00," in error_for(RefusalCause.WOUNDED, 3)[1]
    assert "needs the key prefix (place) = (it) of visits" in error_for(RefusalCause.WOUNDED, 1)[1]
    assert "needs table visits," in error_for(RefusalCause.WOUNDED)[1]


def test_the_message_shows_the_values_of_an_index_key() -> None:
    detail = IndexDef((IndexKey("lower(place)", "TEXT"), IndexKey("n", "INT"), IndexKey("n * 0.5", "NUMERIC")))
    index = indexes.laid_out(TableDef(5, "by_place", 5, 1, (), (), (0,), kind=EntryKind.INDEX, detail=detail), VISITS)
    key = keys.encode(["BYTEA"] * 4, indexes.entry(index, ["it", None, "1.5"], VALUES)[:4])
    error = error_of(
        Refused(TXN, "s1", RefusalCause.WOUNDED, winner=OTHER, table=5, key=key),
        {5: index}.get,
        may_read=lambda table: True,
    )
    assert "needs the key (lower(place), n, n * 0.5) = (it, None, ?) of index by_place" in str(error)


def test_a_table_that_this_node_does_not_know_has_no_name_and_no_key() -> None:
    conflict, message = error_for(RefusalCause.WOUNDED, 2, table=9)
    assert (conflict.table, conflict.key) == ("", [])
    assert "a table" in message


def test_a_lock_timeout_reports_the_wait_the_blocker_and_a_remedy() -> None:
    conflict, message = error_for(RefusalCause.TIMED_OUT, 1, waited_ms=250)
    assert (conflict.cause, conflict.waited_ms, conflict.transaction) == ("timed_out", 250, WINNER)
    assert "waited 250 ms" in message
    assert "timeout_ms" in conflict.help


def test_a_timeout_without_a_blocker_says_so() -> None:
    conflict, message = error_for(RefusalCause.TIMED_OUT, table=0, winner=b"")
    assert (conflict.transaction, conflict.cause) == ("", "timed_out")
    assert "no other transaction was in its way" in message


def test_a_stale_plan_names_the_changed_table() -> None:
    conflict, message = error_for(RefusalCause.STALE, winner=b"")
    assert (conflict.table, conflict.cause) == ("visits", "table_changed")
    assert "table visits was altered or dropped" in message


def test_long_values_are_truncated_only_in_the_message() -> None:
    text = "x" * 1_000
    refusal = Refused(TXN, "s1", RefusalCause.WOUNDED, winner=OTHER, table=4, key=keys.encode(["TEXT"], [text]))
    info = error_of(refusal, {4: VISITS}.get, may_read=lambda table: True).info
    assert info.conflict is not None
    assert info.conflict.key == [text]
    assert "x" * MAX_CHARACTERS not in info.message


def test_every_cause_has_a_name_for_the_counters() -> None:
    assert set(CAUSES) == {
        RefusalCause.WOUNDED,
        RefusalCause.TIMED_OUT,
        RefusalCause.STALE,
        RefusalCause.ENDED,
        RefusalCause.BUSY,
        RefusalCause.TXN_TOO_OLD,
        RefusalCause.DEADLOCK,
        RefusalCause.RETIRED,
    }, "CAUSES omits only NOT_LEADER and FAILED"
    assert RefusalCause.NOT_LEADER not in CAUSES
    assert cause_of(Refused(TXN, "s1", RefusalCause.WOUNDED)) == "wounded"
    failed = Refused(TXN, "s1", RefusalCause.FAILED, error=ErrorInfo("constraint", "a CHECK", "23514"))
    assert (cause_of(failed), error_of(failed, {4: VISITS}.get, may_read=lambda table: True).info.code) == (
        "constraint",
        "constraint",
    )


@pytest.mark.parametrize(("reason", "retryable"), [(FENCED, False), ("in doubt: its gateway did not decide", True)])
def test_an_abort_says_whether_another_try_can_help(reason: str, retryable: bool) -> None:
    """A caller who fenced a transaction relies on it never happening. Nobody relies on an abort by its commit group."""
    refusal = Refused(b"", "s1", RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40000"))
    info = error_of(refusal, {}.get, may_read=lambda table: True).info
    assert (info.code, info.outcome, info.retryable) == ("aborted", TxnOutcome.DID_NOT_HAPPEN, retryable)
    assert reason in info.message
