"""Tests the parts of Multi-Paxos that the contract suite and the scripts do not cover."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any, get_args

import msgspec
import pytest

from nodes.core.entry import Entry
from nodes.core.membership import initial_configuration, without
from nodes.core.paxos import messages
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.ballots import next_ballot, node_of
from nodes.core.paxos.messages import Accept, AcceptRecord, ChosenRecord, LearntRecord
from nodes.core.paxos.replica import MAX_UNRECORDED_CHOSEN, PaxosReplica
from nodes.core.replicated_log import Timing
from tests.nodes.core.contract.log_cluster import LogCluster


def records_of(cluster: LogCluster, node: int) -> list[Any]:
    decoder = msgspec.msgpack.Decoder(messages.Record)
    return [decoder.decode(record) for record in cluster.members[node].journal]


# -- formats
def test_tags_are_unique_and_within_their_range() -> None:
    tags = [kind.__struct_config__.tag for kind in get_args(messages.Message)]
    assert len(set(tags)) == len(tags)
    assert set(tags) <= set(range(150, 180))
    assert {kind.__struct_config__.tag for kind in get_args(messages.Record)} == {180, 181, 182, 183, 184, 196}


def test_the_next_ballot_is_the_nodes_lowest_with_a_higher_number() -> None:
    for above in (0, next_ballot(0, 3), next_ballot(next_ballot(0, 7), 255)):
        ballot = next_ballot(above, 2)
        assert node_of(ballot) == 2
        assert ballot > above
        assert ballot >> 8 == (above >> 8) + 1


@pytest.mark.parametrize(("me", "members"), [(0, (0, 1, 2)), (256, (1, 2, 256))])
def test_members_are_node_numbers(me: int, members: tuple[int, ...]) -> None:
    with pytest.raises(ValueError):
        PaxosReplica(me, initial_configuration(*members), [], random.Random(1), Timing(), preferred=False)


def test_empty_data_cannot_be_proposed() -> None:
    cluster = LogCluster(PaxosReplica, nodes=(1,))
    cluster.elect()
    with pytest.raises(ValueError):
        cluster.propose(1, b"")


# -- phase 1
@pytest.mark.long
def test_phase_1_reads_ten_thousand_open_slots_page_by_page() -> None:
    """P17: n2 holds the odd slots under ballot 1.2, and n3 all slots under 1.3. n2 crashes between two pages."""
    old = next_ballot(0, 2)
    new = next_ballot(0, 3)
    cluster = LogCluster(PaxosReplica, timing=Timing(max_batch_bytes=20_000), started=False)
    lower = [Entry(slot, old, b"old") for slot in range(1, 10_001, 2)]
    upper = [Entry(slot, new, b"new") for slot in range(1, 10_001)]
    cluster.members[2].journal.append(msgspec.msgpack.encode(AcceptRecord(old, lower)))
    cluster.members[3].journal.append(msgspec.msgpack.encode(AcceptRecord(new, upper)))
    for node in cluster.nodes:
        cluster.start(node)
    while not any(type(envelope.message) is messages.Promise for envelope in cluster.queue):
        for node in cluster.nodes:
            cluster.tick(node)
        for _ in range(6):
            if cluster.queue:
                cluster.deliver()
    cluster.crash(2)
    cluster.run_until(lambda: cluster.serving(1) or cluster.serving(3))
    leader = cluster.elect()
    assert cluster.members[leader].data == [b"new"] * 10_000


def test_two_simultaneous_candidates_do_not_duel_forever() -> None:
    """P15: within a few rounds the higher ballot wins, or random timeouts separate the candidates."""
    for seed in range(20):
        cluster = LogCluster(PaxosReplica, seed=seed, preferred=None, started=False)
        cluster.preferred = 1
        cluster.start(1)
        cluster.preferred = 2
        cluster.start(2)
        cluster.start(3)
        cluster.elect()
        cluster.run(60)
        assert len(cluster.leaders()) == 1
        assert cluster[cluster.leaders()[0]].epoch >> 8 <= 3


def test_a_chosen_prefix_shortens_phase_1_after_all_nodes_restart() -> None:
    cluster = LogCluster(PaxosReplica)
    cluster.elect()
    for number in range(200):
        cluster.propose(1, b"v%d" % number)
        cluster.deliver_all()
    for node in cluster.nodes:
        cluster.crash(node)
    for node in cluster.nodes:
        cluster.start(node)
        assert cluster[node].chosen_slot >= 200 - MAX_UNRECORDED_CHOSEN


# -- the journal
def test_a_few_chosen_slots_cause_no_extra_sync() -> None:
    cluster = LogCluster(PaxosReplica)
    cluster.elect()
    cluster.propose(1, b"v")
    cluster.run(50)
    for member in cluster.members.values():
        assert not any(set(map(type, effects.records)) == {ChosenRecord} for effects in member.drains)


def test_many_chosen_slots_are_recorded_once_at_a_heartbeat() -> None:
    cluster = LogCluster(PaxosReplica)
    cluster.elect()
    cluster.propose_many(1, [b"v%d" % number for number in range(2 * MAX_UNRECORDED_CHOSEN)])
    cluster.run(10)
    for node in cluster.nodes:
        alone = [effects for effects in cluster.members[node].drains if [*map(type, effects.records)] == [ChosenRecord]]
        assert len(alone) == 1


def test_the_records_rebuild_an_acceptor_exactly() -> None:
    for seed in range(10):
        cluster = LogCluster(PaxosReplica, seed=seed)
        for turn in range(4):
            leader = cluster.elect()
            cluster.propose_many(leader, [b"%d.%d" % (turn, number) for number in range(5)])
            for _ in range(cluster.rng.randrange(12)):
                if cluster.queue:
                    cluster.deliver(cluster.rng.randrange(len(cluster.queue)))
            for node in cluster.nodes:
                core = cluster[node]
                assert isinstance(core, PaxosReplica)
                live = core._acceptor
                recovered = Acceptor(records_of(cluster, node), 1 << 20)
                assert (recovered.promised, recovered.last_slot, recovered.entries) == (
                    live.promised,
                    live.last_slot,
                    live.entries,
                )
                assert recovered.chosen <= live.chosen
                assert {
                    slot: ballot for slot, ballot in recovered.ballots.items() if slot > live.chosen
                } == live.ballots
            cluster.crash(leader, noticed=True)
            cluster.start(leader)


def test_a_learnt_entry_replaces_the_accepted_one() -> None:
    acceptor = Acceptor(
        [AcceptRecord(257, [Entry(1, 257, b"a"), Entry(2, 257, b"b")]), LearntRecord([Entry(1, 513, b"c")])], 1000
    )
    assert acceptor.chosen == 1
    assert [entry.data for entry in acceptor.entries.values()] == [b"c", b"b"]
    assert acceptor.page(1)[0][1].ballot == 257


def test_an_appended_entry_is_recorded_before_the_learnt_one_that_replaces_it() -> None:
    """A deposed leader's undrained entry must not overwrite the chosen one when the journal is replayed."""
    acceptor = Acceptor([], 1000)
    acceptor.promise(257)
    acceptor.append(Entry(1, 257, b"own"))
    acceptor.learn([Entry(1, 514, b"chosen")])
    acceptor.write_records(0)
    recovered = Acceptor(acceptor.outbox.records, 1000)
    assert recovered.entries[1].data == b"chosen"
    assert recovered.chosen == 1


def test_a_group_of_one_leads_only_when_its_own_promise_is_durable() -> None:
    cluster = LogCluster(PaxosReplica, nodes=(1,), started=False)
    cluster.stall_disk(1)
    cluster.start(1)
    cluster.run(10)
    assert not cluster[1].is_leader
    cluster.release_disk(1)
    assert cluster.serving(1)


# -- members
def test_a_removed_leader_asks_a_voter_to_take_over() -> None:
    """In seed 40259 of the random schedules, two nodes that did not know of their removal took turns leading briefly.
    Each turn restarted the only voter's election timeout."""
    cluster = LogCluster(PaxosReplica, nodes=(1, 2))
    cluster.elect()
    cluster[1].reconfigure(without(cluster[1].configuration.members, 2), cluster[1].epoch)
    cluster.pump(1)
    cluster.run_until(lambda: cluster[1].is_config_stable)
    cluster.run(3)
    cluster.preferred = None
    cluster.restart(1)
    for _ in range(2 * cluster.timing.election_max):
        cluster.tick(2)  # n1 gets no ticks, so it never starts an election by itself
        cluster.deliver_all()
    assert cluster.serving(1)
    assert not cluster[1].was_transferred, "this handover was not deliberate"


# -- flow control
def test_a_silent_peer_gets_no_more_than_its_window() -> None:
    timing = Timing(max_batch_bytes=1_000, max_inflight_bytes=5_000)
    cluster = LogCluster(PaxosReplica, timing=timing)
    cluster.elect()
    cluster.cut = {(3, 1)}
    for _ in range(100):
        cluster.propose(1, b"x" * 176)
        cluster.deliver_all()
    sent = Counter(entry.slot for effects in cluster.members[1].drains for to, message in effects.sends
                   if to == 3 and type(message) is Accept for entry in message.entries)  # fmt: skip
    assert 20 <= len(sent) <= 35
    assert len(cluster.members[2].data) >= 99


def test_an_accept_that_is_lost_among_others_is_sent_again_under_load() -> None:
    cluster = LogCluster(PaxosReplica, nodes=(1, 2))
    cluster.elect()
    for number in range(40):
        cluster.propose(1, b"v%d" % number)
        if number == 3:
            cluster.queue.clear()
        cluster.run()
    cluster.run(3)
    assert len(cluster.members[1].data) == 40


def test_many_proposals_of_one_turn_cost_one_record_and_one_message_object() -> None:
    cluster = LogCluster(PaxosReplica)
    cluster.elect()
    cluster.run(3)
    cluster.propose_many(1, [b"v%d" % number for number in range(100)])
    effects = cluster.members[1].drains[-1]
    assert [type(record) for record in effects.records] == [AcceptRecord, ChosenRecord]
    (_, first), (_, second) = effects.sends
    assert first is second
