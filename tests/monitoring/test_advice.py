"""Tests which waits for locks get advice, and what it tells to whom."""

from __future__ import annotations

import pytest

from monitoring.advice import locks
from monitoring.advice.base import Advice
from monitoring.promql import Window
from monitoring.workload import running
from txstore.protocol import ids
from txstore.protocol.samples import sample
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import ActiveRequest, RequestState, TxnLocks, Workload

HOLDER, *WAITERS = (ids.to_text(ids.new_txn_id(1 << 20, 1, 1, number, "c1", b"abc")) for number in range(4))


def advise(
    waiters: int = 3,
    idle_ms: int = 5,
    age_ms: int = 100,
    row_table: str = "stock",
    average_waiters: float = 3,
    waits_per_s: float = 50,
    may_read: bool = True,
) -> list[Advice]:
    """Applies both rules to one holder and its queue. The defaults describe a hot row."""
    holder = ActiveRequest(HOLDER, 1, 0, RequestState.IDLE, age_ms, ["secret statement"], idle_ms=idle_ms)
    queue = [TxnLocks(id, "s1", 0, [], HOLDER, "secret row", 80, row_table) for id in WAITERS[:waiters]]
    trees = running.trees(Workload([holder], queue))
    totals = {"txstore_lock_wait_seconds_sum": average_waiters, "txstore_lock_wait_seconds_count": waits_per_s}
    recent = Window([sample(name, total) for name, total in totals.items()], [sample(name, 0) for name in totals], 1)
    visibility = EVERYTHING if may_read else Visibility({"other": "@other#7/"})
    return [*locks.idle_blockers(trees, visibility), *locks.hot_rows(trees, recent, visibility)]


@pytest.mark.parametrize(
    ("changes", "causes"),
    [
        pytest.param({}, ["A row of stock is hot"], id="hot row"),
        pytest.param({"idle_ms": 2_000}, ["An idle transaction blocks 3 others"], id="idle holder"),
        pytest.param({"idle_ms": 60_000, "waiters": 0}, [], id="idle, but in nobody's way"),
        pytest.param({"average_waiters": 0.2}, [], id="a queue by chance"),
        pytest.param({"waiters": 1}, [], id="one waiter"),
        pytest.param({"average_waiters": 40}, [], id="most waits are elsewhere"),
        pytest.param({"waits_per_s": 0.2}, [], id="a queue that does not move"),
        pytest.param({"age_ms": 30_000}, [], id="a long job holds the row"),
        pytest.param({"row_table": ""}, [], id="a migration locks the table"),
    ],
)
def test_only_lasting_waits_get_advice(changes: dict, causes: list[str]) -> None:
    assert [advice.cause for advice in advise(**changes)] == causes


@pytest.mark.parametrize("idle_ms", [5, 2_000])
@pytest.mark.parametrize("may_read", [False, True])
def test_only_readers_learn_keys_and_statements(idle_ms: int, may_read: bool) -> None:
    (advice,) = advise(idle_ms=idle_ms, may_read=may_read)
    assert ("secret" in repr(advice)) == may_read
