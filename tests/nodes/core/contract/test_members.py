"""Both protocols change members one voter at a time (cases R16 to R21, except R17, joint consensus)."""

from __future__ import annotations

import pytest

from nodes.core.membership import ChangeRefused, Members, with_learner, without
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.replicated_log import NotLeader
from tests.nodes.core.contract.log_cluster import LogCluster
from tests.nodes.core.contract.members import Core, join, members, reconfigure, replace


@pytest.fixture
def cluster(core: Core) -> LogCluster:
    """Returns the initial nodes n1, n2 and n3, of which n1 serves, and the empty spares n4 and n5."""
    cluster = LogCluster(core, spares=(4, 5))
    assert cluster.elect() == 1
    cluster.run(3)
    return cluster


def test_a_learner_catches_up_and_does_not_count_for_a_majority(cluster: LogCluster) -> None:
    """R21: the group still survives the loss of a voter, but the leader and a learner are not a majority."""
    cluster.propose_many(1, [b"%d" % number for number in range(30)])
    join(cluster, 4)
    cluster.crash(3)
    cluster.propose(1, b"without n3")
    cluster.run_until(lambda: cluster.members[4].data[-1:] == [b"without n3"])
    cluster.crash(2)
    cluster.propose(1, b"without n2")
    cluster.run(15)
    assert cluster.members[1].data[-1] == b"without n3"
    assert 4 not in cluster.leaders()


def test_a_learner_never_stands_for_election(cluster: LogCluster) -> None:
    join(cluster, 4)
    for node in (1, 2, 3):
        cluster.crash(node)
    cluster.run(100)
    assert cluster[4].epoch <= max(member.durable_epoch for member in cluster.members.values())
    assert cluster.leaders() == []


def test_a_learner_gets_a_store_with_the_members_in_it(cluster: LogCluster) -> None:
    cluster.propose_many(1, [b"%d" % number for number in range(20)])
    cluster.run(3)
    reconfigure(cluster, 1, with_learner(members(cluster, 1), 4))
    cluster.run_until(lambda: cluster.join_record(1) is not None)
    for node in (1, 2, 3):
        cluster.store(node)
        cluster.compact(node, len(cluster.members[node].applied))
    join_record = cluster.join_record(1)
    assert join_record is not None
    cluster.join(4, join_record)
    cluster.run_until(lambda: cluster[1].is_caught_up(4))
    assert members(cluster, 4).learners == (4,)
    cluster.restart(4)
    assert members(cluster, 4).learners == (4,)


def test_a_dead_member_is_replaced_while_writes_go_on(cluster: LogCluster) -> None:
    cluster.crash(2)
    join(cluster, 4)
    replace(cluster, 2, 4)
    assert members(cluster, 1).voters == (1, 4, 3)
    cluster.crash(3)
    cluster.propose(1, b"with n4")
    cluster.run_until(lambda: cluster.members[4].data[-1:] == [b"with n4"])


def test_members_do_not_change_before_the_leaders_first_entry_is_chosen(cluster: LogCluster) -> None:
    """R16 is the erratum of the single-server change."""
    cluster.crash(1)
    while not cluster.leaders():
        if cluster.queue:
            cluster.deliver()
        else:
            for node in cluster.up():
                cluster.tick(node)
    (leader,) = cluster.leaders()
    assert not cluster.serving(leader), "its own entry has reached nobody yet"
    with pytest.raises(ChangeRefused):
        cluster[leader].reconfigure(without(members(cluster, leader), 1), cluster[leader].epoch)
    cluster.run_until(lambda: cluster.serving(leader))
    reconfigure(cluster, leader, without(members(cluster, leader), 1))


def test_a_change_is_refused_until_the_previous_one_is_chosen(cluster: LogCluster) -> None:
    cluster.partition((1,), (2, 3))
    reconfigure(cluster, 1, with_learner(members(cluster, 1), 4))
    with pytest.raises(ChangeRefused):
        cluster[1].reconfigure(with_learner(members(cluster, 1), 5), cluster[1].epoch)


@pytest.mark.parametrize(
    "wanted",
    [
        Members((1, 2, 3, 4, 5)),
        Members((1, 4), former=(2, 3)),
        Members((2, 3), former=(1,)),
        Members(()),
        Members((1, 2, 3), (3,)),
        Members((1, 2)),
    ],
    ids=["two more", "two others", "without the leader", "nobody", "twice", "forgotten"],
)
def test_an_unsafe_change_is_refused(cluster: LogCluster, wanted: Members) -> None:
    """R19: a leader does not remove itself, it hands over first."""
    before = cluster[1].last_slot
    with pytest.raises(ChangeRefused):
        cluster[1].reconfigure(wanted, cluster[1].epoch)
    assert cluster[1].last_slot == before


def test_a_follower_cannot_change_the_members(cluster: LogCluster) -> None:
    with pytest.raises(NotLeader):
        cluster[2].reconfigure(with_learner(members(cluster, 2), 4), cluster[2].epoch)


def test_an_overwritten_change_has_no_effect(cluster: LogCluster) -> None:
    """R18: a partitioned leader appends a change, and the next leader overwrites it."""
    before = members(cluster, 1)
    cluster.partition((1,), (2, 3))
    reconfigure(cluster, 1, without(before, 3))
    cluster.run_until(lambda: any(cluster.serving(node) for node in (2, 3)))
    cluster.heal()
    leader = cluster.elect()
    cluster.propose(leader, b"after")
    cluster.run_until(lambda: all(cluster.members[node].data[-1:] == [b"after"] for node in (1, 2, 3)))
    assert [members(cluster, node) for node in (1, 2, 3)] == [before] * 3


def test_installing_a_store_discards_an_unchosen_change(core: Core) -> None:
    """R18: a partitioned leader appends a change, and later catches up through a copy of the store."""
    cluster = LogCluster(core)
    assert cluster.elect() == 1
    cluster.run(3)
    cluster.partition((1,), (2, 3))
    reconfigure(cluster, 1, without(members(cluster, 1), 2))
    cluster.run_until(lambda: any(cluster.serving(node) for node in (2, 3)))
    leader = next(node for node in (2, 3) if cluster.serving(node))
    cluster.propose_many(leader, [b"%d" % number for number in range(30)])
    cluster.run(5)
    for node in (2, 3):
        cluster.store(node)
        cluster.compact(node, len(cluster.members[node].applied))
    cluster.heal()
    cluster.run_until(lambda: cluster.members[1].data[-1:] == [b"29"])
    assert members(cluster, 1) == members(cluster, leader)


def test_a_candidate_stops_counting_itself_when_a_store_removes_it(core: Core) -> None:
    cluster = LogCluster(core, nodes=(1, 2, 3, 4), preferred=2)
    assert cluster.elect() == 2
    cluster.run(3)
    cluster.partition((1,), (2, 3, 4))
    reconfigure(cluster, 2, without(members(cluster, 2), 1))
    cluster.run_until(lambda: cluster[2].is_config_stable)
    cluster.run(3)
    snapshot = cluster.copy(2)
    for _ in range(40):  # n1 starts a pre-vote
        cluster.tick(1)
    assert cluster.install(1, snapshot)
    cluster.queue.clear()
    cluster.crash(2)
    cluster.partition((1, 3, 4), (2,))
    cluster.run(100)
    assert not cluster[1].is_leader or core is PaxosReplica, "n1 is not a voter"
    if cluster[1].is_leader:  # it may lead until the change is settled, but its own copy does not count
        cluster.partition((1, 3), (4,))
        cluster.propose(1, b"by n3 alone")
        cluster.deliver_all()
        assert cluster.members[1].data[-1:] != [b"by n3 alone"]


def test_a_leader_leaves_when_it_has_handed_over(cluster: LogCluster) -> None:
    """Covers case R19."""
    cluster[1].transfer(2)
    cluster.pump(1)
    cluster.run_until(lambda: cluster.serving(2))
    cluster.run(3)
    reconfigure(cluster, 2, without(members(cluster, 2), 1))
    cluster.run_until(lambda: cluster[2].is_config_stable)
    cluster.propose(2, b"without n1")
    cluster.run_until(lambda: cluster.members[3].data[-1:] == [b"without n1"])


def test_a_removed_node_is_not_needed_once_the_change_is_settled(cluster: LogCluster) -> None:
    """One of two voters is removed and leaves. The other restarts from its durable state and continues alone."""
    reconfigure(cluster, 1, without(members(cluster, 1), 3))
    cluster.run_until(lambda: cluster[1].is_config_stable)
    assert cluster.leave(3, cluster.members[1].position)
    cluster.stall_disk(1)
    slot = reconfigure(cluster, 1, without(members(cluster, 1), 2))
    waiting = cluster.members[1].unsynced
    while cluster[1].chosen_slot < slot:
        if len(waiting) > 0:
            cluster.sync(1, 1)
        cluster.deliver_all()
    if cluster[1].configuration.members.voters == (1,) and cluster[1].is_config_stable:
        cluster.crash(2)
    cluster.restart(1)
    cluster.members[1].is_disk_stalled = False
    cluster.run_until(lambda: bool(cluster.leaders()), 400)


def test_a_node_unaware_of_its_removal_does_not_disturb_the_group(cluster: LogCluster) -> None:
    """Covers case R20."""
    cluster.partition((1, 2), (3,))
    reconfigure(cluster, 1, without(members(cluster, 1), 3))
    cluster.run_until(lambda: cluster[1].is_config_stable)
    cluster.run(100)
    epoch = cluster[1].epoch
    cluster.heal()
    cluster.run(100)
    assert cluster.leaders() == [1]
    assert cluster[1].epoch == epoch


def test_a_candidate_with_outdated_members_cannot_win(cluster: LogCluster) -> None:
    """n3 has missed three changes. Its candidacy must not lose the entries that n1, n4 and n5 have chosen since."""
    cluster.crash(3)
    join(cluster, 4)
    replace(cluster, 2, 4)
    cluster.crash(2)
    join(cluster, 5)
    replace(cluster, 3, 5)
    cluster.propose(1, b"chosen")
    cluster.run_until(lambda: cluster.members[5].data[-1:] == [b"chosen"])
    cluster.crash(1)
    for node in (2, 3):
        cluster.start(node)
    cluster.partition((2, 3, 4), (5,))
    cluster.run(200)
    assert not any(cluster.serving(node) for node in (2, 3))
    cluster.heal()
    leader = cluster.elect()
    assert leader in (4, 5)
    assert b"chosen" in cluster.members[leader].data


def test_a_candidate_that_finds_newer_members_needs_a_majority_of_them(cluster: LogCluster) -> None:
    """n3 knows only the initial nodes, and learns from n2 that n4 votes too. The entries that n1 and n4 chose
    survive."""
    cluster.partition((1, 2, 4), (3,))
    join(cluster, 4)
    replace(cluster, 2, 4)
    assert sorted(members(cluster, 2).voters) == [1, 2, 3, 4]
    cluster.partition((1, 4), (2, 3))
    cluster.propose(1, b"chosen")
    cluster.run_until(lambda: cluster.members[4].data[-1:] == [b"chosen"])
    for _ in range(30):
        if cluster[3].epoch <= cluster[1].epoch:  # otherwise n3 is a candidate, and n2 has answered
            cluster.run(1)
    cluster.heal()
    cluster.run_until(lambda: cluster.members[3].data[-1:] == [b"chosen"])
