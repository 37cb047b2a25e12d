"""Tests manual leadership transfers, and the return of preferred leaders after a restart."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.faults.elections import epochs
from tests.support import bank
from tests.support.cluster import LONG_ELECTION_TIMEOUT, LocalCluster, running_cluster
from tests.support.slow_disk import delayed_syncs
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS, eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, Forbidden, NotFound, Unavailable


@pytest.fixture(scope="module", autouse=True)
def counters(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        bank.create(client, local_cluster.shards)
    local_cluster.is_dirty = True  # the tests move leaders


@pytest.fixture
def client(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.operator() as connected:
        yield connected


def leaders(cluster: LocalCluster) -> dict[str, int | None]:
    return {group["group"]: group["leader"] for group in cluster.status()["groups"]}


def preferred(cluster: LocalCluster) -> dict[str, int]:
    return {group["group"]: group["members"][0] for group in cluster.status()["groups"]}


def increment(client: Cluster, shards: int) -> None:
    """Writes to every shard."""
    rows = sorted(bank.counter_ids(shards).values())
    assert client.execute_many([(bank.INCREMENT, [row]) for row in rows], expect_rows=1).state == "committed"


@pytest.mark.parametrize("group", ["s1", "c2", long("s0"), long("c1")])
def test_leadership_moves_to_the_requested_node_and_back(
    local_cluster: LocalCluster, client: Cluster, group: str
) -> None:
    before = local_cluster.leader_of(group)
    other = before % 3 + 1
    moved = client.transfer_leader(group, other)
    assert (moved.group, moved.leader) == (group, other)
    assert local_cluster.leader_of(group) == other
    increment(client, local_cluster.shards)
    assert client.transfer_leader(group, other) == moved  # a repeat changes nothing
    back = client.transfer_leader(group, before)
    assert back.leader == before
    assert back.epoch > moved.epoch
    increment(client, local_cluster.shards)


@pytest.mark.system
def test_a_leader_whose_disk_alone_is_slow_gives_way(local_cluster: LocalCluster, client: Cluster) -> None:
    """Only the journal is slowed. A store syncs on the event loop now and then, which would cause an election."""
    slow = local_cluster.leader_of("s1")
    journal = list((local_cluster.data_dir(slow) / "data").glob("segment-*"))
    assert journal
    delay_ms = 2 * LONG_ELECTION_TIMEOUT["election_timeout_ms"]  # a leader waits one such timeout for its disk

    def has_given_way() -> bool:
        increment(client, local_cluster.shards)
        return local_cluster.leader_of("s1") != slow

    with delayed_syncs([local_cluster.processes[slow].pid], delay_us=1000 * delay_ms, files=journal):
        eventually(has_given_way)
    assert "because its disk is slower" in (local_cluster.data_dir(slow) / "log").read_text()


def test_an_unknown_group_or_node_is_refused(client: Cluster) -> None:
    with pytest.raises(NotFound, match="no group s99"):
        client.transfer_leader("s99", 1)
    with pytest.raises(NotFound, match="n7 has no replica of s1: it is on n2, n3, n1"):
        client.transfer_leader("s1", 7)


def test_only_an_operator_pauses_the_balancer_and_only_with_valid_settings(
    local_cluster: LocalCluster, client: Cluster
) -> None:
    before = client.placement().settings
    for wrong in ({"replicas": -1}, {"replicas": 0}, {"replicas": "3"}, {"colour": 1}):
        with pytest.raises(BadRequest):
            client.configure_balancer(is_paused=True, **wrong)
    with local_cluster.client() as other, pytest.raises(Forbidden):
        other.configure_balancer(is_paused=True)
    assert client.placement().settings == before
    assert client.configure_balancer(is_paused=True).settings.is_paused
    assert client.configure_balancer(is_paused=before.is_paused).settings == before


@pytest.mark.long
def test_a_stall_within_the_election_timeout_causes_no_election(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, constants={"election_timeout_ms": 2 * TIMEOUT_MS}) as cluster:
        before = epochs(cluster.complete_status())
        cluster.pause_for(1, 3.0)  # about twice the longest default
        assert epochs(cluster.complete_status()) == before


@pytest.mark.long
def test_a_node_that_is_down_does_not_get_a_group(local_cluster: LocalCluster, client: Cluster) -> None:
    group = "s1"
    leader = local_cluster.leader_of("s1")
    down = leader % 3 + 1
    local_cluster.pause(down)
    try:
        # The leader counts the node as down after an election timeout of its ticks, which may be late.
        time.sleep(2 * LONG_ELECTION_TIMEOUT["election_timeout_ms"] / 1000)
        with local_cluster.operator(leader) as operator, pytest.raises(Unavailable, match="leader has not changed"):
            operator.transfer_leader(group, down, timeout=4.0)
        increment(client, local_cluster.shards)
        assert local_cluster.leader_of(group) == leader
    finally:
        local_cluster.resume(down)
    local_cluster.wait_ready()


@pytest.mark.long
def test_leaders_are_spread_again_after_a_node_was_killed(local_cluster: LocalCluster, client: Cluster) -> None:
    wanted = preferred(local_cluster)
    chosen = next(group for group, node in wanted.items() if node == 2)
    client.transfer_leader(chosen, 3)
    local_cluster.restart_s = None
    local_cluster.kill(1)
    eventually(
        lambda: 1 not in leaders(local_cluster).values() and None not in leaders(local_cluster).values(),
        lambda: f"still {leaders(local_cluster)}",
    )
    increment(client, local_cluster.shards)
    local_cluster.restart_s = 0.0
    expected = wanted | {chosen: 3}  # n2 was never down, so the manual transfer stays in effect
    eventually(lambda: leaders(local_cluster) == expected, lambda: f"{leaders(local_cluster)}")
    increment(client, local_cluster.shards)


@pytest.mark.alone
def test_a_node_transfers_leadership_before_it_exits(local_cluster: LocalCluster) -> None:
    """A node waits only a second for that. Without it, the others would begin their elections after its end."""
    assert local_cluster.stop(1) == 0
    groups = [group for node in (2, 3) for group in local_cluster.node_status(node)["groups"]]
    assert {group["group"] for group in groups if group["leader"] in (2, 3)} == {group["group"] for group in groups}
