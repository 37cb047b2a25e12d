"""Causes the six faults. Each lasts for its `with` block, and yields a pattern that names its cause."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import NamedTuple

from tests.e2e.drill.testbed import ADD, DrillTestbed
from tests.support import small_disk
from tests.support.slow_disk import delayed_syncs

SYNC_DELAY_US = 300_000
HOLD_S = 60
TRIES = 100


@contextmanager
def killed_coordinator(testbed: DrillTestbed) -> Iterator[str]:
    """Freezes the leader of c1 until another node holds a prepared transaction without its decision, then kills it."""
    cluster = testbed.cluster
    leader = testbed.cluster.leader_of("c1")
    for _ in range(TRIES):
        cluster.pause(leader)
        time.sleep(0.1)
        if any(cluster.node_status(node)["in_doubt"]["count"] for node in cluster.node_ids if node != leader):
            break
        cluster.resume(leader)
        time.sleep(0.05)
    else:
        raise AssertionError("no transaction was caught between prepare and decision")
    cluster.kill(leader)
    yield f"n{leader} .* did not answer"
    cluster.start(leader)


@contextmanager
def hung_node(testbed: DrillTestbed) -> Iterator[str]:
    testbed.cluster.pause(2)
    yield "n2 .* did not answer"
    testbed.cluster.resume(2)


@contextmanager
def slow_disk(testbed: DrillTestbed) -> Iterator[str]:
    with delayed_syncs([testbed.cluster.processes[2].pid], SYNC_DELAY_US):
        yield "the disk of n2 is slow"


@contextmanager
def full_disk(testbed: DrillTestbed) -> Iterator[str]:
    with small_disk.filled(testbed.disk):
        yield "n3 refuses writes: .*(disk|space)"


@contextmanager
def held_lock(testbed: DrillTestbed) -> Iterator[str]:
    """Locks 20 accounts, so that the load runs into one of them at once."""
    with testbed.cluster.client(timeout=10.0) as client, client.transaction() as txn, ThreadPoolExecutor(1) as thread:

        def hold() -> None:
            for _ in range(HOLD_S // 5):
                time.sleep(5)
                txn.execute(ADD, [0, 0])  # An idle transaction would be rolled back.

        time.sleep(2)  # It becomes the oldest transaction, so that it gets its locks first.
        txn.execute_many([(ADD, [0, account]) for account in range(20)])
        holder = thread.submit(hold)
        yield "holds a lock on accounts"
        holder.result()


@contextmanager
def doubled_aborts(testbed: DrillTestbed) -> Iterator[str]:
    testbed.overdrafts *= 2
    yield "the main cause is constraint"
    testbed.overdrafts /= 2


class DrillFault(NamedTuple):
    """A baseline counts as reporting the fault only if its series begins with one of `series`."""

    title: str
    cause: Callable[[DrillTestbed], AbstractContextManager[str]]
    series: tuple[str, ...]


FAULTS = {
    "aborts": DrillFault("abort rate doubled", doubled_aborts, ("aborts",)),
    "coordinator": DrillFault("coordinator's leader killed", killed_coordinator, ("in_doubt",)),
    "hung": DrillFault("node hangs", hung_node, ("p99", "lag")),
    "slow_disk": DrillFault("disk slow", slow_disk, ("fsync:n2",)),
    "full_disk": DrillFault("disk full", full_disk, ("disk:n3",)),
    "lock": DrillFault("lock held for a minute", held_lock, ("blocking", "lock_wait")),
}
