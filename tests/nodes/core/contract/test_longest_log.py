"""A group elects a leader although its longest log belongs to a replica that cannot lead."""

from __future__ import annotations

from nodes.core.membership import with_learner, without
from nodes.core.raft.messages import PreVote
from nodes.core.raft.replica import RaftReplica
from tests.nodes.core.contract.log_cluster import LogCluster
from tests.nodes.core.contract.members import Core, members, reconfigure
from tests.nodes.core.contract.random_schedule import SMALL

DATA = [b"%040d" % number for number in range(10)]  # needs several batches


def compacted(core: Core, *nodes: int) -> LogCluster:
    """n1 leads, and could not rebuild its store from its log."""
    cluster = LogCluster(core, nodes, timing=SMALL)
    assert cluster.elect() == 1
    cluster.run(6)
    cluster.store(1)
    cluster.compact(1, 1)
    return cluster


def demote(cluster: LogCluster, node: int) -> None:
    reconfigure(cluster, 1, with_learner(without(members(cluster, 1), node), node))
    cluster.deliver_all()


def only_log_without_store(core: Core) -> LogCluster:
    """DATA is chosen. n1 has lost its store, n2 is down, and n3 lacks DATA."""
    cluster = compacted(core, 1, 2, 3)
    cluster.partition((1, 2))
    cluster.propose_many(1, DATA)
    cluster.deliver_all()
    assert cluster.members[1].data == DATA
    cluster.crash(2)
    cluster.lose_store(1)
    cluster.heal()
    return cluster


def answers_with_entries(cluster: LogCluster) -> list[PreVote]:
    """Returns a list that collects them from now on."""
    answers: list[PreVote] = []
    cluster.effects_hook = lambda _, effects: answers.extend(
        message for _, message in effects.sends if isinstance(message, PreVote) and message.missing
    )
    return answers


def test_chosen_entries_are_recovered_from_a_replica_without_a_store(core: Core) -> None:
    cluster = only_log_without_store(core)
    assert cluster.elect() == 3
    cluster.run_until(lambda: cluster.all_applied(DATA))


def test_a_candidate_ignores_entries_that_it_has_been_given_before() -> None:
    cluster = only_log_without_store(RaftReplica)
    answers = answers_with_entries(cluster)
    cluster.run_until(lambda: bool(answers))
    last_slot = cluster[3].last_slot
    while not cluster.queue:
        cluster.tick(3)
    cluster[3].receive(1, answers[0])
    assert cluster[3].last_slot == last_slot > 1


def test_only_the_demoted_voter_and_a_leader_that_then_loses_its_store_have_the_demotion() -> None:
    cluster = compacted(RaftReplica, 1, 2, 3, 4)
    cluster.partition((1, 2))
    demote(cluster, 2)
    cluster.lose_store(1)
    cluster.heal()
    assert members(cluster, cluster.elect()).voters == (1, 3, 4)


def test_only_the_demoted_one_of_two_voters_has_the_demotion() -> None:
    cluster = compacted(RaftReplica, 1, 2)
    cluster.stall_disk(1)
    demote(cluster, 2)
    cluster.restart(1)
    cluster.release_disk(1)
    assert members(cluster, cluster.elect()).voters == (1,)


def test_a_candidate_is_not_given_its_own_removal() -> None:
    """n3 is too far behind for entries, so only n2 can lead."""
    cluster = compacted(RaftReplica, 1, 2, 3)
    cluster.crash(3)
    slot = cluster.propose(1, b"missed")
    cluster.run(3)
    cluster.store(1)
    cluster.compact(1, slot)
    reconfigure(cluster, 1, without(members(cluster, 1), 2))
    cluster.lose_store(1)
    cluster.run(200)
    cluster.start(3)
    assert cluster.elect() == 2


def test_a_majority_that_can_elect_a_leader_takes_no_entries() -> None:
    """With the removal of n3, n2 would need the vote of n1, whose disk has failed."""
    cluster = compacted(RaftReplica, 1, 2, 3)
    reconfigure(cluster, 1, without(members(cluster, 1), 3))
    cluster.queue.clear()
    cluster.lose_store(1)
    cluster.stall_disk(1)
    cluster[2].on_peer_lost(1)
    assert members(cluster, cluster.elect()).voters == (1, 2, 3)


def test_entries_on_a_slow_link_are_not_sent_again_at_once() -> None:
    cluster = only_log_without_store(RaftReplica)
    cluster.cut = {(1, 3)}
    answers = answers_with_entries(cluster)
    cluster.run_until(lambda: bool(answers))
    cluster.run(3 * SMALL.election_min)
    assert len(answers) == 1
    cluster.heal()
    assert cluster.elect() == 3
