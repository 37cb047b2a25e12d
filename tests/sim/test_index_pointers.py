"""An entry whose keys a routine has computed is deleted by its pointer, on whichever shard it is."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.txn.participant.end_batching import EndTxnBatcher
from nodes.core.txn.participant.recovery import InDoubtResolver
from nodes.sql.gather.indexes import POINTER
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from txstore.errors import StoreError
from txstore.protocol import ids

SCHEMA = (
    "CREATE FUNCTION same(n int) RETURNS int IMMUTABLE RETURN n",
    "CREATE TABLE seats (hall int, n int, PRIMARY KEY (hall, n))",
    "CREATE UNIQUE INDEX ON seats (same(n))",
)
INSERT = "INSERT INTO seats SELECT 1, generate_series(1, 8)"


def restore_without_pointer_locks(cluster: LockstepCluster, shard: str) -> None:
    states = [driver.groups[ids.group_code(shard)].machine.state for driver in cluster.drivers()]
    cluster.run_until(lambda: all(state.prepared for state in states))
    for state in states:
        for record in state.prepared.values():
            record.locks = [lock for lock in record.locks if not lock[1].startswith(POINTER)]
    leader = cluster.drivers()[0].leader_of(shard)
    cluster.crash(leader, power=False)
    cluster.run_until(lambda: cluster.leader_of(shard))
    cluster.start(leader)
    cluster.run(SECOND)


@pytest.mark.slow
@pytest.mark.parametrize("is_from_0_5_0", [False, True])
def test_a_deletion_waits_for_a_shard_that_has_not_applied_the_insertion(is_from_0_5_0: bool) -> None:
    add = EndTxnBatcher.add
    with lockstep(*SCHEMA) as cluster:
        client = Client(cluster, 1)
        for late in ("s1", "s2"):  # all rows are on one of them, and both have entries

            def add_unless_late(batcher: EndTxnBatcher, *arguments: Any, late: str = late, **options: Any) -> None:
                if batcher._host.group != late:
                    add(batcher, *arguments, **options)

            responses = list[Any]()
            with patch.object(EndTxnBatcher, "add", add_unless_late), patch.object(InDoubtResolver, "tick"):
                client.rounds(INSERT)
                if is_from_0_5_0:
                    restore_without_pointer_locks(cluster, late)
                client.request("DELETE FROM seats WHERE hall = 1", timeout_ms=30_000)(responses.append)
                cluster.run(200 * MS)
            cluster.run_until(responses.__len__)
            assert not isinstance(responses[0], StoreError)
            assert client.rows(f"{INSERT} RETURNING n", timeout_ms=5_000) == [[n] for n in range(1, 9)]
            client.rounds("DELETE FROM seats")
