"""A shard's store has the same contents however its entries are batched (nodes/core/txn/participant/state.py)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.core.entry import Entry
from nodes.core.txn.entries import EndTxn, PrepareTxn, encode
from nodes.core.txn.participant.state import ShardState
from nodes.storage.sqlite.engine import SqliteEngine
from txstore.errors import ReplicaStopped
from txstore.protocol import ids

TXNS = [ids.new_txn_id(1_000 + number, 1, 1, number, "c1", b"cluster") for number in range(4)]


def prepare(txn: bytes) -> PrepareTxn:
    return PrepareTxn(txn, b"priority", 1, [], [], [], 0)


def entries(commands: list[Any]) -> list[Entry]:
    return [Entry(slot, 1, encode(command)) for slot, command in enumerate(commands, 1)]


def stored(state: ShardState) -> tuple[set[bytes], dict[bytes, bool]]:
    """Returns the prepared ids in the store, and the outcomes of the ended ones."""
    outcomes = {txn: outcome.commit for txn in TXNS if (outcome := state.outcome(txn)) is not None}
    assert set(state.prepared) == {txn for txn, _ in state.engine.prepared()}
    return set(state.prepared), outcomes


steps = st.lists(st.tuples(st.sampled_from(TXNS), st.booleans()), max_size=12)


@given(steps, st.lists(st.integers(1, 12), max_size=6))
def test_the_store_does_not_depend_on_the_batching(operations: list[tuple[bytes, bool]], cuts: list[int]) -> None:
    commands = [EndTxn(txn, False, 0) if is_end else prepare(txn) for txn, is_end in operations]
    found = []
    for bounds in ([*range(1, len(commands))], sorted(cuts)):
        state = ShardState("s1", SqliteEngine(None))
        rest = entries(commands)
        for first, last in zip([0, *bounds], [*bounds, len(rest)], strict=True):
            if rest[first:last]:
                state.apply(rest[first:last])
        state.flush()
        found.append(stored(state))
        reopened = ShardState("s1", state.engine)
        assert stored(reopened) == found[-1]
        state.engine.close()
    assert found[0] == found[1]


def test_a_batch_with_an_invalid_entry_is_not_stored() -> None:
    state = ShardState("s1", SqliteEngine(None))
    commits_unknown = EndTxn(TXNS[1], True, 7)
    with pytest.raises(ReplicaStopped):
        state.apply(entries([prepare(TXNS[0]), commits_unknown]))
    reopened = ShardState("s1", state.engine)
    reopened.apply(entries([prepare(TXNS[2])]))
    reopened.flush()
    assert stored(reopened) == ({TXNS[2]}, {})
    ((_, record),) = reopened.engine.prepared()
    assert msgspec.msgpack.decode(record, type=PrepareTxn) == prepare(TXNS[2])


def test_a_gap_between_prepares_stops_the_replica() -> None:
    state = ShardState("s1", SqliteEngine(None))
    first, _, third = entries([prepare(txn) for txn in TXNS[:3]])
    state.apply([first])
    with pytest.raises(ReplicaStopped, match="slot 3 cannot follow the applied slot 1"):
        state.apply([third])
