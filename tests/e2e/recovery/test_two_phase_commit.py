"""Kills all nodes while a transaction is prepared on two shards and has no decision."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import bank
from tests.support.cluster import NO_REBALANCING, begin_in, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.protocol.requests import TxnFilter, TxnState

pytestmark = pytest.mark.smoke


def prepared_shards(client: Cluster) -> set[str]:
    return {doubt.shard for each in client.transactions(TxnFilter.IN_DOUBT).transactions for doubt in each.prepared}


def test_a_prepared_transaction_survives_a_crash_and_is_then_aborted_on_both_shards(tmp_path: Path) -> None:
    """With five nodes, the coordinator group can lose its majority while two shards keep theirs."""
    with (
        running_cluster(tmp_path, NO_REBALANCING, nodes=5, shards=5, restart_s=None) as cluster,
        ThreadPoolExecutor(1) as thread,
    ):
        members = {group["group"]: group["members"] for group in cluster.status()["groups"]}
        coordinators = members["c1"][:2]
        others = [node for node in cluster.node_ids if node not in coordinators]
        rows = {f"s{shard}": row for shard, row in bank.counter_ids(cluster.shards).items()}
        shards = {shard for shard in rows if set(members[shard][:2]) <= set(others)}
        assert len(shards) == 2
        steps = [(bank.INCREMENT, [rows[shard]]) for shard in sorted(shards)]
        with cluster.client(others[-1]) as client:
            bank.create(client, cluster.shards)
            txn = begin_in(client, "c1")
            txn.execute_many(steps)
            cluster.kill(*coordinators)
            commit = thread.submit(txn.commit)
            eventually(lambda: prepared_shards(client) == shards)

            cluster.kill(*others)
            for node in others:
                cluster.start(node)
            eventually(lambda: prepared_shards(client) == shards, "the shards have forgotten their votes")

            for node in coordinators:
                cluster.start(node)
            cluster.wait_ready()
            eventually(lambda: not prepared_shards(client))
            assert (client.txn_status(txn.id).state, commit.exception() is None) == (TxnState.ABORTED, False)
            assert [result.rows for result in client.execute_many(steps).results] == [[[1]], [[1]]]
