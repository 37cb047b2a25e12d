"""Tests how a replica that has lost its store, but not its log, serves its group and recovers."""

from __future__ import annotations

from nodes.core.replicated_log import ReplicatedLog, Timing
from tests.nodes.core.contract.log_cluster import LogCluster

DATA = [b"v%d" % number for number in range(20)]


def without_store(cluster: LogCluster) -> None:
    """Makes n3 lose its store after it has compacted its log. n1 leads."""
    cluster.propose_many(1, DATA)
    cluster.run(3)
    cluster.store(3)
    cluster.compact(3, 10)
    cluster.send_snapshots = lambda: None  # type: ignore[method-assign]  # each test installs copies itself
    cluster.lose_store(3)


def test_a_complete_log_is_applied_again(cluster: LogCluster) -> None:
    cluster.propose_many(1, DATA)
    cluster.run(3)
    cluster.lose_store(3)
    assert not cluster[3].needs_snapshot
    cluster.run_until(lambda: cluster.all_applied(DATA))


def test_a_replica_without_a_store_accepts_entries_and_counts_for_the_majority(cluster: LogCluster) -> None:
    without_store(cluster)
    cluster.run(3)
    cluster.crash(2)
    cluster.propose(1, b"new")
    cluster.run(3)
    assert cluster.members[1].data == [*DATA, b"new"]
    assert cluster[3].needs_snapshot
    assert cluster.members[3].applied == []


def test_a_replica_without_a_store_votes_but_never_leads(cluster: LogCluster) -> None:
    without_store(cluster)
    cluster.run(3)
    cluster[1].transfer(3)
    cluster.pump(1)
    cluster.run(60)
    for _ in range(10):  # the first node to miss the leader stands for election
        leader = cluster.elect()
        cluster.crash(leader, noticed=True)
        assert {leader, cluster.elect()} == {1, 2}
        cluster.start(leader)
        cluster.run(10)  # the old leader catches up


def test_a_replica_applies_the_rest_of_its_log_after_installing_a_copy(cluster: LogCluster) -> None:
    without_store(cluster)
    snapshot = cluster.copy(1)
    cluster.propose(1, b"new")
    cluster.run(3)
    cluster.partition((1, 2), (3,))
    assert cluster.install(3, snapshot)
    assert cluster.members[3].data == [*DATA, b"new"]
    assert not cluster[3].needs_snapshot


def test_a_replica_without_a_store_does_not_block_an_election_by_answering_first(core: type[ReplicatedLog]) -> None:
    """n3 has compacted entries that only it knows to be chosen. The others hold them, and send them in many pages."""
    cluster = LogCluster(core, timing=Timing(max_batch_bytes=120), preferred=3)
    assert cluster.elect() == 3
    cluster.run(3)
    cluster.stall_disk(1)
    cluster.stall_disk(2)
    cluster.propose_many(3, DATA)
    cluster.deliver_all()
    cluster.cut = {(3, 1), (3, 2)}
    cluster.release_disk(1)
    cluster.release_disk(2)
    cluster.deliver_all()
    assert cluster.members[3].data == DATA
    cluster.store(3)
    cluster.compact(3, 10)
    cluster.lose_store(3)
    cluster.heal()
    cluster.elect()
    cluster.run_until(lambda: cluster.all_applied(DATA))
