"""A former member may return to its group, because its tombstone keeps its promises.

See docs/architecture/cluster.md#members.
"""

from __future__ import annotations

from nodes.core.membership import promoted, with_learner, without
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import LogPosition
from tests.nodes.core.contract.log_cluster import LogCluster
from tests.nodes.core.contract.members import Core, join, members, reconfigure, replace


def started(core: Core) -> LogCluster:
    cluster = LogCluster(core, spares=(4, 5))
    assert cluster.elect() == 1
    cluster.run(3)
    return cluster


def remove(cluster: LogCluster, node: int) -> LogPosition:
    """Returns the position at which n1 announces the removal."""
    reconfigure(cluster, 1, without(members(cluster, 1), node))
    cluster.run_until(lambda: cluster[1].is_config_stable)
    return cluster.members[1].position


def add_learner(cluster: LogCluster, node: int) -> None:
    reconfigure(cluster, 1, with_learner(members(cluster, 1), node))
    cluster.run_until(lambda: cluster[1].is_config_stable)


def start_without_store(cluster: LogCluster, node: int) -> None:
    joined = cluster.join_record(1)
    assert joined is not None
    cluster.join(node, joined)


def test_a_member_leaves_and_returns_many_times(core: Core) -> None:
    cluster = started(core)
    for _ in range(4):
        assert cluster.leave(3, remove(cluster, 3))
        join(cluster, 3)
        reconfigure(cluster, 1, promoted(members(cluster, 1), 3))
        cluster.run(6)
    cluster.crash(1)
    cluster.propose(cluster.elect(), b"with n3")
    cluster.run_until(lambda: cluster.members[3].data[-1:] == [b"with n3"])


def test_a_candidate_with_outdated_members_gets_no_vote_from_the_empty_replica(core: Core) -> None:
    """For n3, which has missed everything, n2 and itself are a majority."""
    cluster = started(core)
    cluster.crash(3)
    join(cluster, 4)
    replace(cluster, 2, 4)
    assert cluster.leave(2, cluster.members[1].position)
    add_learner(cluster, 2)
    cluster.partition((1, 4), (2, 3))
    start_without_store(cluster, 2)
    cluster.start(3)
    cluster.run(200)
    assert cluster.leaders() == [1]


def test_a_returned_replica_remembers_an_epoch_above_that_of_its_removal(core: Core) -> None:
    """n3 has voted for n2, whose entries have not reached it, when it gets the announcement of n1."""
    cluster = started(core)
    announced = cluster.members[1].position
    cluster[1].transfer(2)
    cluster.pump(1)
    while cluster[3].epoch == announced.epoch:
        cluster.deliver()
    promise = cluster[3].state_records(entries=False)[0]
    assert cluster.leave(3, announced)
    cluster.start(3)
    assert cluster[3].state_records(entries=False)[0] == promise


def test_a_node_that_missed_its_removal_keeps_what_it_has_acknowledged_since_its_return(core: Core) -> None:
    cluster = started(core)
    late_announcement = remove(cluster, 3)
    reconfigure(cluster, 1, with_learner(members(cluster, 1), 3))
    cluster.deliver_all()
    assert not cluster.leave(3, late_announcement)
    cluster.run_until(lambda: cluster[1].is_caught_up(3))
    assert not cluster.leave(3, late_announcement)


def test_late_answers_of_the_deleted_replica_do_not_get_a_learner_promoted(core: Core) -> None:
    cluster = started(core)
    answers = []
    cluster.effects_hook = lambda node, effects: answers.extend(
        (effects.sends + effects.sends_after_sync) * (node == 3)
    )
    cluster.propose(1, b"acknowledged")
    cluster.run(6)
    assert cluster.leave(3, remove(cluster, 3))
    add_learner(cluster, 3)
    for _, answer in answers:
        cluster[1].receive(3, answer)
    assert cluster[1].progress()[3] > 0
    assert not cluster[1].is_caught_up(3)
    start_without_store(cluster, 3)
    cluster.run_until(lambda: cluster[1].is_caught_up(3))


def test_a_learner_with_all_entries_is_not_promoted_before_it_has_a_store(core: Core) -> None:
    cluster = started(core)
    assert cluster.leave(3, remove(cluster, 3))
    add_learner(cluster, 3)
    start_without_store(cluster, 3)
    for node in cluster.up() * 30:
        cluster.tick(node)
        cluster.deliver_all()
    assert cluster[1].progress()[3] == cluster[1].last_slot
    assert not cluster[1].is_caught_up(3)
    cluster.run_until(lambda: cluster[1].is_caught_up(3))


def test_a_leader_does_not_quiesce_before_it_has_heard_of_a_learners_store() -> None:
    """Only the answer to a heartbeat reports the store, so the learner would not be promoted."""
    cluster = started(RaftReplica)
    assert cluster.leave(3, remove(cluster, 3))
    add_learner(cluster, 3)
    start_without_store(cluster, 3)
    for node in cluster.up() * 30:
        cluster.tick(node)
        cluster.deliver_all()
    cluster.send_snapshots()
    leader = cluster[1]
    assert isinstance(leader, RaftReplica)
    cluster.run_until(lambda: leader.may_quiesce([2, 3]))
    assert leader.is_caught_up(3)
