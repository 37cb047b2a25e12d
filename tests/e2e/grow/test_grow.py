"""Splits shards of real nodes, and lets nodes join."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from monitoring.checks.base import StatusPoll
from monitoring.checks.rules import GroupLeader, ReplicaLag
from monitoring.checks.states import HealthState
from tests.support.cluster import ROOT, running_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.smoke


def test_a_shard_splits_and_a_joining_node_takes_one_half(tmp_path: Path) -> None:
    def rows_by_shard() -> dict[str, int]:
        return {each.shard: each.rows for each in client.table_sizes().sizes if each.table == "t"}

    topology = {"nodes": 1, "shards": 1, "replicas": 1}
    with running_cluster(tmp_path, {"rebalance_after_ms": 1}, **topology) as cluster, cluster.operator() as client:
        client.execute("CREATE TABLE t (id int PRIMARY KEY)")
        client.execute("INSERT INTO t SELECT generate_series(1, 100)")
        assert set(eventually(rows_by_shard)) == {"s1"}
        eventually(lambda: client.placement().is_settled, client.placement)
        client.split_shard("s1")
        cluster.add_nodes(2)
        view = eventually(lambda: (found := client.placement()).is_settled and found, client.placement)

        assert sorted(each.voters for each in view.groups if each.group in ("s2", "s3")) == [(1,), (2,)]
        assert client.execute("SELECT count(*), sum(id) FROM t").rows == [[100, 5_050]]
        counts = eventually(lambda: {"s2", "s3"} <= set(found := rows_by_shard()) and found, rows_by_shard)
        assert sum(counts.values()) == 100
        poll = StatusPoll(status := cluster.complete_status())
        assert [each["group"] for each in status["groups"] if each["retired"]] == ["s1"]
        assert {each.state for check in (GroupLeader(), ReplicaLag()) for each in check.evaluate(poll, {})} == {
            HealthState.OK
        }


@pytest.mark.alone
@pytest.mark.timeout(1_800)
def test_a_cluster_grows_and_shrinks_under_an_application_and_kills() -> None:
    """It needs a process of its own, because the application has its own settings for Django."""
    subprocess.run([sys.executable, "-m", "tests.e2e.grow"], cwd=ROOT, check=True)
