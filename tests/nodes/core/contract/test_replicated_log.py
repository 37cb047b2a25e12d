"""Tests the guarantees of `ReplicatedLog` with both protocols, also under faults. n1 is the preferred leader."""

from __future__ import annotations

import pytest

from nodes.core.paxos.replica import PaxosReplica
from nodes.core.replicated_log import MAX_LAG_ENTRIES, TICK_MS, LogEffects, NotLeader, ReplicatedLog, Timing
from tests.nodes.core.contract.log_cluster import Envelope, LogCluster

Core = type[ReplicatedLog]


# -- order and agreement
def test_entries_come_in_the_order_they_were_proposed_on_every_replica(cluster: LogCluster) -> None:
    data = [b"v%d" % number for number in range(100)]
    for value in data[:50]:
        cluster.propose(1, value)
    cluster.propose_many(1, data[50:])
    cluster.run_until(lambda: cluster.all_applied(data))
    assert len({len(member.applied) for member in cluster.members.values()}) == 1


def test_propose_returns_the_slot_of_the_entry(cluster: LogCluster) -> None:
    slot = cluster.propose(1, b"v")
    cluster.deliver_all()
    assert cluster.members[1].applied[slot - 1].data == b"v"


def test_a_group_of_one_works_alone(core: Core) -> None:
    cluster = LogCluster(core, nodes=(1,))
    cluster.elect()
    cluster.propose(1, b"v")
    cluster.read_index(1, 7)
    assert cluster.members[1].data == [b"v"]
    assert cluster.members[1].reads == [(7, True)]
    cluster.restart(1)
    cluster.elect()
    assert cluster.members[1].data == [b"v"]


def test_a_group_of_five_survives_two_crashes(core: Core) -> None:
    cluster = LogCluster(core, nodes=(1, 2, 3, 4, 5))
    cluster.elect()
    cluster.crash(1)
    cluster.crash(4)
    cluster.propose(cluster.elect(), b"v")
    cluster.run_until(lambda: cluster.all_applied([b"v"]))


# -- epochs
def test_propose_is_refused_in_another_epoch(cluster: LogCluster) -> None:
    """Covers case P23."""
    for epoch in (0, cluster[1].epoch - 1, cluster[1].epoch + 1):
        with pytest.raises(NotLeader):
            cluster[1].propose(b"v", epoch)


def test_a_follower_refuses_and_names_the_leader(cluster: LogCluster) -> None:
    with pytest.raises(NotLeader) as refusal:
        cluster[2].propose(b"v", cluster[2].epoch)
    assert refusal.value.leader == 1


def test_a_leaders_own_first_entry_comes_before_it_serves(cluster: LogCluster) -> None:
    cluster.propose(1, b"old")
    cluster.deliver_all()
    cluster.crash(1, noticed=True)
    leader = cluster.elect()
    cluster.propose(leader, b"new")
    cluster.deliver_all()
    own = [entry for entry in cluster.members[leader].applied if entry.epoch == cluster[leader].epoch]
    assert [entry.data for entry in own] == [b"", b"new"]
    assert cluster.members[leader].data == [b"old", b"new"]


def test_no_entry_of_an_older_epoch_takes_effect_after_a_newer_one(core: Core) -> None:
    for seed in range(12):
        cluster = LogCluster(core, seed=seed)
        leader = cluster.elect()
        for turn in range(4):  # each leader leaves entries that at most one other node holds
            cluster.propose_many(leader, [b"%d.%d" % (turn, number) for number in range(3)])
            for _ in range(cluster.rng.randrange(3)):
                if cluster.queue:
                    cluster.deliver()
            cluster.restart(leader)
            leader = cluster.elect()
        cluster.run(10)
        assert len({len(member.applied) for member in cluster.members.values()}) == 1


def test_a_restart_does_not_lower_the_epoch(cluster: LogCluster) -> None:
    before = {node: cluster[node].epoch for node in cluster.nodes}
    for node in cluster.nodes:
        cluster.restart(node)
    assert {node: cluster[node].epoch for node in cluster.nodes} == before
    assert cluster[cluster.elect()].epoch > max(before.values())


# -- confirm
def test_all_tokens_between_two_drains_share_one_round(cluster: LogCluster) -> None:
    cluster.queue.clear()
    cluster.read_index(1, 7, 8)
    assert len(cluster.queue) == 2
    cluster.deliver_all()
    assert sorted(cluster.members[1].reads) == [(7, True), (8, True)]


def test_one_followers_answer_confirms_a_read_in_a_group_of_three(cluster: LogCluster) -> None:
    cluster.partition((1, 2), (3,))
    cluster.read_index(1, 7)
    assert cluster.members[1].reads == []
    cluster.deliver_all()
    assert cluster.members[1].reads == [(7, True)]


@pytest.mark.parametrize("is_noticed", [False, True])
def test_rounds_ask_only_the_quickest_voter_until_it_fails(cluster: LogCluster, is_noticed: bool) -> None:
    def asked_for(token: int) -> list[int]:
        cluster.read_index(1, token)
        return [envelope.to for envelope in cluster.queue]

    cluster.run(2 * cluster.timing.heartbeat)
    assert asked_for(1) == [2, 3]
    cluster.queue.reverse()
    cluster.deliver_all()
    for token in (2, 3):  # this covers a tick with a regular heartbeat, and one without
        cluster.propose(1, b"v")  # neither a tick nor a newly chosen entry makes it ask the other
        cluster.run(1)
        assert asked_for(token) == [3]
        cluster.deliver_all()
    if cluster.timing.is_heartbeat_tick(cluster.members[1].clock_ms // TICK_MS + 1):
        cluster.run(1)
    assert asked_for(4) == [3]
    cluster.crash(3, noticed=is_noticed)
    if not is_noticed:
        cluster.tick(1)
    cluster.deliver_all()
    assert cluster.members[1].reads == [(token, True) for token in (1, 2, 3, 4)]


def test_a_heartbeat_that_no_read_waits_for_is_answered_when_the_follower_beats(cluster: LogCluster) -> None:
    beat = cluster.timing.heartbeat
    cluster.run(2 * beat)
    for _ in range(beat):
        cluster.tick(1)
    assert {envelope.to for envelope in cluster.queue} == {2, 3}
    cluster.deliver_all()
    cluster.read_index(1, 7)  # this round is answered at once
    cluster.deliver_all()
    assert cluster.members[1].reads == [(7, True)]
    for _ in range(beat):
        cluster.tick(1)
    cluster.deliver_all()
    sent = len(cluster.members[2].drains)
    for _ in range(beat):
        assert len(cluster.members[2].drains) == sent, "the heartbeat was answered too early, or twice"
        cluster.tick(2)
        sent += len(cluster.queue)
    assert [(envelope.sender, envelope.to) for envelope in cluster.queue] == [(2, 1)]


def test_a_leader_stays_while_its_followers_are_slow(cluster: LogCluster) -> None:
    epoch = cluster[1].epoch
    slow = cluster.timing.election_min - 2 * cluster.timing.heartbeat
    for tick in range(20 * slow):
        for node in cluster.nodes if tick % slow == 0 else (1,):
            cluster.tick(node)
        cluster.deliver_all()
    assert cluster.leaders() == [1]
    assert cluster[1].epoch == epoch


def test_a_follower_confirms_nothing(cluster: LogCluster) -> None:
    cluster.read_index(2, 7)
    assert cluster.members[2].reads == [(7, False)]


def test_a_read_waits_for_the_leaders_slow_disk_if_others_have_applied_more(cluster: LogCluster) -> None:
    cluster.stall_disk(1)
    slot = cluster.propose(1, b"v")
    cluster.run(2 * cluster.timing.heartbeat)
    assert cluster.members[2].applied[slot - 1].data == b"v"
    cluster.read_index(1, 7)
    cluster.read_index(1, 8, is_read=False)  # a caller that reads no state, such as the oracle, does not wait
    cluster.deliver_all()
    assert cluster.members[1].reads == [(8, True)]
    cluster.release_disk(1)
    assert cluster.members[1].reads == [(8, True), (7, True)]
    assert cluster.members[1].data == [b"v"]


def test_answers_to_an_earlier_round_do_not_confirm_a_read(cluster: LogCluster) -> None:
    """P22 and O04: there are no leases, so a pause of any length is harmless."""
    cluster.read_index(1, 7)
    while any(envelope.to != 1 for envelope in cluster.queue):
        cluster.deliver()
    late = list(cluster.queue)
    cluster.queue.clear()
    cluster.partition((1,), (2, 3))
    cluster.read_index(1, 8)
    cluster.queue.clear()
    for envelope in late:
        cluster[1].receive(envelope.sender, envelope.message)
    cluster.pump(1)
    assert cluster.members[1].reads == [(7, True)]


def test_a_deposed_leader_never_confirms_a_read_after_a_newer_leaders_entry(cluster: LogCluster) -> None:
    """Covers cases P21 and R24."""
    cluster.partition((1,), (2, 3))
    for peer in (2, 3):
        cluster[peer].on_peer_lost(1)
    cluster.run_until(lambda: cluster.serving(2) or cluster.serving(3))
    newer = cluster.elect()
    cluster.propose(newer, b"new")
    cluster.deliver_all()
    cluster.read_index(1, 7)
    cluster.heal()
    cluster.run(40)
    assert cluster.members[1].reads == [(7, False)]


def test_a_partitioned_leader_fails_its_waiting_reads(cluster: LogCluster) -> None:
    cluster.partition((1,), (2, 3))
    cluster.read_index(1, 7)
    cluster.run_until(lambda: cluster.members[1].reads == [(7, False)])
    assert not cluster[1].is_leader


# -- durability
def test_no_acknowledgement_is_sent_before_its_records_are_durable(cluster: LogCluster) -> None:
    for node in (2, 3):
        cluster.stall_disk(node)
    slot = cluster.propose(1, b"v")
    cluster.deliver_all()
    assert cluster[1].chosen_slot < slot
    cluster.release_disk(2)
    cluster.deliver_all()
    assert cluster[1].chosen_slot == slot


def test_a_duplicate_message_does_not_cause_an_early_acknowledgement(cluster: LogCluster) -> None:
    for node in (2, 3):
        cluster.stall_disk(node)
    slot = cluster.propose(1, b"v")
    for envelope in list(cluster.queue) * 2:
        cluster[envelope.to].receive(envelope.sender, envelope.message)
        cluster.pump(envelope.to)
    cluster.run(10)
    assert cluster[1].chosen_slot < slot
    for node in (2, 3):
        cluster.restart(node)
    assert all(cluster[node].last_slot < slot for node in (2, 3))


def test_the_leaders_own_acceptance_counts_only_when_durable(cluster: LogCluster) -> None:
    cluster.stall_disk(1)
    cluster.partition((1, 2), (3,))
    slot = cluster.propose(1, b"v")
    cluster.deliver_all()
    assert cluster[1].chosen_slot < slot
    cluster.release_disk(1)
    assert cluster[1].chosen_slot == slot


def test_entries_are_applied_only_when_durable_here(cluster: LogCluster) -> None:
    cluster.stall_disk(1)
    cluster.propose(1, b"v")
    cluster.deliver_all()
    assert cluster.members[1].data == []
    cluster.release_disk(1)
    assert cluster.members[1].data == [b"v"]


def test_no_leader_is_elected_while_the_disks_are_stalled(core: Core) -> None:
    cluster = LogCluster(core)
    for node in cluster.nodes:
        cluster.stall_disk(node)
    cluster.run(100)
    assert cluster.leaders() == []
    for node in cluster.nodes:
        cluster.release_disk(node)
    cluster.elect()


def test_the_write_seq_rises_with_each_drain_that_has_records(cluster: LogCluster) -> None:
    for number in range(5):
        cluster.propose(1, b"v%d" % number)
        cluster.run(1)
    for member in cluster.members.values():
        write_seqs = [effects.write_seq for effects in member.drains if effects.write_seq]
        assert write_seqs == sorted(set(write_seqs))
        assert write_seqs


# -- restart, lag, faults
def test_a_restart_applies_the_same_entries_again(cluster: LogCluster) -> None:
    data = [b"v%d" % number for number in range(20)]
    cluster.propose_many(1, data)
    cluster.run(3)
    for node in cluster.nodes:
        cluster.restart(node)
    cluster.elect()
    cluster.run_until(lambda: cluster.all_applied(data))


def test_a_crash_loses_only_entries_that_were_not_durable(cluster: LogCluster) -> None:
    cluster.propose(1, b"kept")
    cluster.run(3)
    cluster.stall_disk(1)
    cluster.partition((1,), (2, 3))
    cluster.propose(1, b"lost")
    cluster.deliver_all()
    cluster.crash(1)
    cluster.members[1].is_disk_stalled = False
    cluster.heal()
    cluster.start(1)
    cluster.elect()
    cluster.run_until(lambda: cluster.all_applied([b"kept"]))


def test_a_lagging_replica_catches_up_in_batches(core: Core) -> None:
    cluster = LogCluster(core, timing=Timing(max_batch_bytes=300))
    cluster.elect()
    cluster.crash(3)
    data = [b"v%d" % number for number in range(200)]
    for value in data:
        cluster.propose(1, value)
        cluster.deliver_all()
    cluster.run(20)
    cluster.start(3)
    cluster.run_until(lambda: cluster.all_applied(data))
    cluster.run_until(lambda: cluster[1].progress()[3] == cluster[1].last_slot, 10)


def test_an_entry_larger_than_a_batch_still_passes(core: Core) -> None:
    cluster = LogCluster(core, timing=Timing(max_batch_bytes=10, max_inflight_bytes=20))
    cluster.elect()
    data = [b"x" * 50, b"y" * 50, b"z"]
    cluster.propose_many(1, data)
    cluster.run_until(lambda: cluster.all_applied(data))


def test_lost_messages_are_sent_again(cluster: LogCluster) -> None:
    cluster.propose(1, b"v")
    cluster.queue.clear()
    cluster.run_until(lambda: cluster.all_applied([b"v"]), 20)


def test_the_leader_changes_under_load_and_nothing_acknowledged_is_lost(core: Core) -> None:
    cluster = LogCluster(core)
    leader = cluster.elect()
    acknowledged: list[bytes] = []
    for turn in range(6):
        before = len(cluster.members[leader].data)
        for number in range(10):
            cluster.propose(leader, b"%d.%d" % (turn, number))
            for _ in range(cluster.rng.randrange(4)):
                if cluster.queue:
                    cluster.deliver()
        acknowledged += cluster.members[leader].data[before:]
        cluster.crash(leader, noticed=True)
        cluster.start(leader)
        leader = cluster.elect()
    cluster.run(10)
    assert set(acknowledged) <= set(cluster.members[leader].data)
    assert cluster.all_applied(cluster.members[leader].data)


def test_progress_stops_without_a_majority_and_resumes_with_it(cluster: LogCluster) -> None:
    cluster.partition((1,), (2,), (3,))
    cluster.propose(1, b"alone")
    cluster.run(100)
    assert cluster.leaders() == []
    assert cluster.all_applied([])
    cluster.heal()
    cluster.propose(cluster.elect(), b"together")
    cluster.run_until(lambda: all(b"together" in member.data for member in cluster.members.values()))


def test_a_partitioned_node_does_not_depose_the_leader_when_it_returns(cluster: LogCluster) -> None:
    epoch = cluster[1].epoch
    cluster.partition((1, 2), (3,))
    cluster.run(200)
    cluster.heal()
    cluster.run(50)
    assert cluster[1].is_leader
    assert cluster[1].epoch == epoch


def test_a_partial_partition_leaves_a_leader_that_makes_progress(cluster: LogCluster) -> None:
    cluster.cut = {(1, 2), (2, 1)}
    epochs = set()
    for _ in range(300):
        cluster.run()
        epochs |= {cluster[node].epoch for node in cluster.leaders()}
    assert len(epochs) <= 2
    cluster.propose(cluster.elect(), b"v")
    cluster.run(5)
    assert sum(member.data == [b"v"] for member in cluster.members.values()) >= 2


def test_repeated_messages_change_nothing(cluster: LogCluster) -> None:
    data = [b"v%d" % number for number in range(30)]
    for value in data:
        cluster.propose(1, value)
        cluster.queue += [Envelope(each.sender, each.to, each.message) for each in cluster.queue]
        cluster.deliver_all()
    cluster.run(3)
    assert cluster.all_applied(data)


# -- elections
def test_the_preferred_node_is_elected_first(core: Core) -> None:
    for preferred in (1, 2, 3):
        cluster = LogCluster(core, preferred=preferred)
        ticks = cluster.run_until(lambda cluster=cluster: any(cluster.serving(node) for node in cluster.nodes))
        assert ticks <= 4
        assert cluster.leaders() == [preferred]


def test_without_a_preferred_leader_one_is_elected_too(core: Core) -> None:
    for seed in range(10):
        cluster = LogCluster(core, seed=seed, preferred=None)
        cluster.elect()
        cluster.run(50)
        assert len(cluster.leaders()) == 1


@pytest.mark.parametrize("to", [2, 3])
def test_transfer_hands_the_leadership_over(cluster: LogCluster, to: int) -> None:
    cluster.propose(1, b"v")
    cluster.run(3)
    cluster[1].transfer(to)
    cluster.pump(1)
    cluster.run_until(lambda: cluster.serving(to), 4)
    assert cluster.leaders() == [to]
    assert cluster.members[to].data == [b"v"]
    assert cluster[to].was_transferred


def test_an_election_does_not_count_as_a_handover(cluster: LogCluster) -> None:
    assert not cluster[1].was_transferred
    cluster[1].transfer(2)
    cluster.pump(1)
    cluster.run_until(lambda: cluster.serving(2), 4)
    cluster.crash(2, noticed=True)
    cluster.run_until(lambda: any(cluster.serving(node) for node in cluster.up()))
    (leader,) = cluster.leaders()
    assert not cluster[leader].was_transferred


def test_resuming_after_a_failed_handover_does_not_count_as_a_handover(cluster: LogCluster) -> None:
    cluster[1].transfer(2)
    cluster.pump(1)
    cluster.run_until(lambda: cluster.serving(2), 4)
    cluster.crash(3)
    cluster[2].transfer(3)
    cluster.pump(2)
    cluster.run(2 * Timing().election_max)
    assert cluster.leaders() == [2]
    assert cluster[2].was_transferred == isinstance(cluster[2], PaxosReplica), "a Paxos leader keeps its old ballot"


def test_a_leader_outlasts_a_silence_within_the_grace_and_no_longer_one(core: Core) -> None:
    timing = Timing(grace=100)
    cluster = LogCluster(core, timing=timing)
    leader = cluster.elect()
    cluster.run(timing.heartbeat)
    epoch = cluster[leader].epoch
    others = tuple(node for node in cluster.up() if node != leader)
    cluster.partition((leader,), others)
    cluster.run(timing.grace)
    assert cluster.leaders() == [leader]
    cluster.heal()
    cluster.run(timing.grace)
    assert (cluster.leaders(), cluster[leader].epoch) == ([leader], epoch)
    cluster.partition((leader,), others)
    cluster.run(timing.grace + 3 * timing.election_max)
    assert cluster.leaders() in ([others[0]], [others[1]])


def test_the_grace_does_not_delay_the_election_after_a_broken_connection(core: Core) -> None:
    cluster = LogCluster(core, timing=Timing(grace=1_000))
    leader = cluster.elect()
    cluster.run(5)
    cluster.crash(leader, noticed=True)
    assert cluster.elect(limit=3 * Timing().election_max) != leader


def test_a_peer_is_caught_up_while_it_is_heard_and_holds_nearly_everything(cluster: LogCluster) -> None:
    cluster.run(5)
    assert cluster[1].is_caught_up(2)
    assert not cluster[2].is_caught_up(1), "only a leader knows"
    cluster.partition((1, 3))
    for _ in range(MAX_LAG_ENTRIES + 1):
        cluster.propose(1, b"v")
    cluster.run(3)
    assert not cluster[1].is_caught_up(2)
    assert cluster[1].is_caught_up(3)
    cluster.heal()
    cluster.run(20)
    assert cluster[1].is_caught_up(2)
    cluster.crash(2)
    cluster.run(2 * Timing().election_min)
    assert not cluster[1].is_caught_up(2)


def test_a_failed_handover_that_refused_a_proposal_ends_the_epoch(cluster: LogCluster) -> None:
    """The state machine learns that a proposal is lost only from the end of the leadership."""
    epoch = cluster[1].epoch
    cluster.crash(2)
    cluster[1].transfer(2)
    cluster.pump(1)
    try:
        cluster.propose(1, b"meanwhile")
    except NotLeader:
        cluster.run(2 * cluster.timing.election_max)
        assert cluster[cluster.elect()].epoch > epoch
    else:
        cluster.run(2 * cluster.timing.election_max)
        assert b"meanwhile" in cluster.members[1].data


def test_transfer_without_a_target_picks_an_up_to_date_peer(cluster: LogCluster) -> None:
    cluster.partition((1, 3))
    cluster.propose(1, b"v")
    cluster.run(3)
    cluster.heal()
    cluster[1].transfer()
    cluster.pump(1)
    cluster.run_until(lambda: cluster.serving(3), 4)


def test_transfer_by_a_follower_does_nothing(cluster: LogCluster) -> None:
    cluster[2].transfer(3)
    cluster.pump(2)
    cluster.run(5)
    assert cluster.leaders() == [1]


def test_a_broken_connection_speeds_the_election_up(core: Core) -> None:
    for seed in range(10):
        cluster = LogCluster(core, seed=seed)
        cluster.elect()
        cluster.run(5)
        cluster.crash(1, noticed=True)
        ticks = cluster.run_until(lambda cluster=cluster: any(cluster.serving(node) for node in cluster.up()))
        assert ticks <= 2 * Timing().election_min


def test_a_broken_connection_to_a_follower_causes_no_election(cluster: LogCluster) -> None:
    cluster[2].on_peer_lost(3)
    cluster[1].on_peer_lost(3)
    cluster.run(50)
    assert cluster.leaders() == [1]


# -- messages and reported state
def test_a_drain_sends_one_batch_to_each_peer(cluster: LogCluster) -> None:
    seen: list[LogEffects] = []
    cluster.effects_hook = lambda node, effects: seen.append(effects) if node == 1 else None
    cluster.propose_many(1, [b"v%d" % number for number in range(50)])
    assert len(seen) == 1
    assert sorted(to for to, _ in seen[0].sends) == [2, 3]
    assert seen[0].sends_after_sync == []
    assert seen[0].write_seq


def test_batches_are_pipelined(cluster: LogCluster) -> None:
    cluster.queue.clear()
    for number in range(10):
        cluster.propose(1, b"v%d" % number)
    assert len(cluster.queue) == 20


def test_a_drained_log_has_no_more_effects(cluster: LogCluster) -> None:
    for node in cluster.nodes:
        assert not cluster[node].needs_drain()
        assert cluster[node].drain() == LogEffects()


def test_the_leader_knows_how_far_each_member_is(cluster: LogCluster) -> None:
    cluster.propose(1, b"v")
    cluster.run(3)
    assert cluster[1].progress() == dict.fromkeys(cluster.nodes, cluster[1].last_slot)
    assert cluster[2].progress() == {}


def test_a_majority_has_reached_the_majority_clock(cluster: LogCluster) -> None:
    cluster.members[1].clock_ms = 1_000_000
    cluster.run(10)
    clocks = sorted(member.clock_ms for member in cluster.members.values())
    assert 0 < cluster[1].majority_clock_ms <= clocks[1]


def test_the_same_rng_gives_the_same_history(core: Core) -> None:
    histories = []
    for _ in range(2):
        cluster = LogCluster(core, seed=5, preferred=None)
        history: list[object] = []
        cluster.effects_hook = lambda node, effects, history=history: history.append((node, effects))
        cluster.propose(cluster.elect(), b"v")
        cluster.run(50)
        histories.append(history)
    assert histories[0] == histories[1]


def test_answers_from_non_members_do_not_count(cluster: LogCluster) -> None:
    cluster.partition((1, 2), (3,))
    cluster.propose(1, b"v")
    while cluster.queue[0].to != 1:
        cluster.deliver()
    answers = [envelope.message for envelope in cluster.queue if envelope.to == 1]
    cluster.queue.clear()
    before = cluster[1].chosen_slot
    for message in answers:
        cluster[1].receive(8, message)
        cluster[1].receive(9, message)
    assert cluster[1].chosen_slot == before
    cluster[1].receive(2, answers[-1])
    assert cluster[1].chosen_slot == before + 1
