"""The balancer's rules, on a model in which each move succeeds: they converge, stay calm, and give their reasons."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from nodes.core.balancer.orders import apply_order, is_urgent
from nodes.core.balancer.planner import CANCELLED, GIVE_UP_MS, HAND_BACK_AFTER_MS, LEFT_ALONE_MS, advance
from nodes.core.balancer.state import ClusterState, GroupState, NodeState
from nodes.core.balancer.view import placement_view
from nodes.core.locality import Locality, initial_placement
from nodes.core.membership import ClusterMembership, GroupMove, Members, MembershipAction, MembershipCommand, Split
from nodes.sql.shard_map import ShardMap
from tests.support.tiers import sampled
from txstore.errors import BadRequest, NotFound
from txstore.protocol.placement import CancelGroupMove, ChangeSettings, GroupMoveKind, MoveReplica, SplitShard

MIB = 1 << 20
DEAD_MS = 601_000


class Model:
    def __init__(self, nodes: int = 3, shards: int = 6, replicas: int = 3, size: int = 0) -> None:
        self.nodes: dict[int, NodeState] = {}
        self.add(*range(1, nodes + 1))
        self.groups = {
            name: GroupState(name, Members(voters), 0, frozenset(), size)
            for name, voters in initial_placement(nodes, shards, replicas).items()
        }
        self.membership = ClusterMembership()
        self.shards = ShardMap(shards)
        self.without_store: set[tuple[str, int]] = set()
        self.clock_ms = 0
        self._initial = (replicas, len(self.groups["s0"].voters))

    def add(self, *nodes: int, host: str = "", zone: str = "", spare: int = 1 << 50, down_ms: int = 0) -> None:
        """Adds the nodes, or describes them anew."""
        self.nodes |= {node: NodeState(Locality(host or f"h{node}", zone), spare, down_ms) for node in nodes}

    def change(self, group: str, **fields: Any) -> None:
        self.groups[group] = replace(self.groups[group], **fields)

    @property
    def state(self) -> ClusterState:
        self.change("s0", members=replace(self.groups["s0"].members, membership=self.membership))
        for name, group in self.groups.items():
            up = [n for n in group.voters if not self.nodes[n].down_ms and (name, n) not in self.without_store]
            self.change(name, stores=frozenset(up), leader=up[0])
        return ClusterState(
            self.nodes, self.groups, self.membership, self.shards, *self._initial, clock_ms=self.clock_ms
        )

    def order(self, order: Any) -> None:
        self.membership = apply_order(self.state, order).membership

    def configure(self, **changes: int) -> None:
        self.order(ChangeSettings(changes))

    def plan(self) -> tuple[GroupMove, ...]:
        self.membership = membership = advance(self.state).membership
        self.nodes = {node: each for node, each in self.nodes.items() if node not in membership.removed}
        self.groups = {name: each for name, each in self.groups.items() if each.shard not in membership.deleted}
        assert len({move.group for move in membership.moves}) == len(membership.moves)
        return membership.moves

    def finish(self, move: GroupMove) -> None:
        group = self.groups[move.group]
        if move.kind != GroupMoveKind.SPLIT:
            self.change(group.name, members=replace(group.members, voters=move.voters))
            return
        self.change(group.name, members=replace(group.members, split=Split(7, group.voters)))
        self.shards = self.shards.after_split(group.shard)
        for name in [f"s{child}" for child in self.shards.children_of(group.shard)]:
            self.groups[name] = replace(group, name=name, used_bytes=group.used_bytes // 2, load=group.load // 2)

    def settle(self, seed: int = 0) -> list[GroupMove]:
        """Finishes the moves in a random order, until there are no more. No placement may come back."""
        rng = random.Random(seed)
        done = list[GroupMove]()
        seen = set[Any]()
        while moves := self.plan():
            assert len(moves) <= self.membership.settings.max_moves
            done.append(rng.choice(moves))
            self.finish(done[-1])
            self.clock_ms += 1  # some rules ask which of two moves came first
            placement = tuple(group.voters for group in self.groups.values())
            assert placement not in seen, [(each.group, each.voters, each.reason) for each in done[-4:]]
            seen.add(placement)
        self.plan()
        return done

    def live(self) -> list[GroupState]:
        return [self.groups[name] for name in self.shards.names]

    def deviation(self) -> float:
        sizes = [sum(each.used_bytes for each in self.live() if node in each.voters) for node in self.nodes]
        return max(abs(size * len(sizes) / sum(sizes) - 1) for size in sizes)

    def urgent(self) -> list[bool]:
        return [is_urgent(self.membership, move, self.groups[move.group].voters) for move in self.plan()]

    def obstacles(self) -> dict[str, str]:
        return {each.group: each.message for each in placement_view(self.state, {}).obstacles}


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_a_new_small_cluster_has_nothing_to_move(nodes: int) -> None:
    for shards in range(1, 14):
        assert not Model(nodes, shards, nodes).plan(), shards


@pytest.mark.parametrize("nodes", [4, 7, 9])
def test_joining_nodes_take_their_share_and_give_it_back(nodes: int) -> None:
    model = Model(shards=24, size=1_000)
    model.add(*range(4, nodes + 1))
    copies = [move for move in model.settle() if move.kind != GroupMoveKind.LEADER]
    assert model.deviation() <= 0.2
    assert all(move.source <= 3 < move.target for move in copies), "nothing is copied twice"
    assert len({model.groups[name].voters[0] for name in ("c1", "c2", "c3")}) == 3
    leaders = Counter(group.voters[0] for group in model.live())
    assert leaders[model.groups["c1"].voters[0]] < 24 / nodes
    assert max(leaders.values()) <= 24 / nodes + 2
    for node in range(4, nodes + 1):
        model.order(MembershipCommand(MembershipAction.REMOVE, node))
    model.settle()
    assert {frozenset(group.voters) for group in model.groups.values()} == {frozenset(model.nodes)}
    assert list(model.nodes) == [1, 2, 3]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(40), 20))
def test_unequal_shards_end_within_a_fifth_of_the_mean_and_noise_moves_nothing_back(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    nodes = rng.randint(4, 9)
    model = Model(shards=4 * nodes)
    sizes = {name: rng.randint(100, 400) * MIB for name in model.shards.names}
    model.add(*range(4, nodes + 1))
    rounds = []
    for _ in range(20):
        for name, size in sizes.items():
            model.change(name, used_bytes=int(size * rng.uniform(0.98, 1.02)))
        rounds.append([move for move in model.settle(offset) if move.kind != GroupMoveKind.LEADER])
        assert model.deviation() <= 0.2
    later = [(move.group, move.source, move.target) for moves in rounds[1:] for move in moves]
    assert len(later) <= nodes
    assert not any((group, target, source) in later for group, source, target in later)


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(200), 40))
def test_any_cluster_converges_to_distinct_hosts_and_as_many_zones_as_possible(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    model = Model(rng.randint(1, 5), rng.randint(1, 12))
    zones = rng.randint(1, 4)
    for node in range(1, rng.randint(7, 12)):
        host = rng.randint(1, 7) if node > 2 else node
        model.add(node, host=f"h{host}", zone=f"z{host % zones}")
    for name in model.shards.names:
        model.change(name, used_bytes=rng.choice((1, 50, 900)) * MIB, load=rng.choice((0, 10, 900, 2_000)))
    for _ in range(3):
        places = {each.locality for each in model.nodes.values()}
        model.configure(replicas=(replicas := rng.randint(1, min(5, len(places)))), max_moves=rng.randint(1, 6))
        model.settle(offset)
        for group in model.live():
            found = {model.nodes[node].locality for node in group.voters}
            assert len(found) == len(group.voters) == replicas
            assert len({each.zone for each in found}) == min(replicas, len({each.zone for each in places}))
        model.order(MembershipCommand(MembershipAction.REMOVE, node := max(model.nodes), allow_fewer=True))
        model.settle(offset)
        assert node not in model.nodes


def test_a_replica_is_not_copied_back_while_older_moves_still_run() -> None:
    model = Model(shards=2)
    model.add(4)
    model.configure(max_moves=6)
    for name, size in ("s1", 50), ("s2", 900):
        model.change(name, used_bytes=size * MIB)
        model.order(MoveReplica(name, 1, 4))
    small, large = model.membership.moves
    model.finish(small)
    assert [move for move in model.plan() if model.groups[move.group].shard] == [large]
    model.settle()
    assert 1 in model.groups["s1"].voters, "the empty n1 gets it in the end"


def test_nothing_moves_between_nearly_equal_nodes_that_are_far_from_the_mean() -> None:
    model = Model(shards=4)
    model.add(3, 4, host="shared")
    for name, node, size in ("s1", 3, 50), ("s2", 4, 50), ("s3", 4, 1), ("s4", 4, 1):
        model.change(name, members=Members((1, 2, node)), used_bytes=size * MIB)
    assert not [move for move in model.settle() if move.kind != GroupMoveKind.LEADER and model.groups[move.group].shard]


def test_replicas_share_a_host_only_if_the_whole_cluster_does() -> None:
    model = Model(nodes=1)
    model.add(1, 2, 3, host="a")
    model.add(4, host="b")
    model.settle()
    assert all(len(group.voters) == 2 and 4 in group.voters for group in model.groups.values())
    assert model.obstacles()["s1"] == "it has 2 of 3 replicas, but no other host can take a replica: add a node"
    model.add(4, host="a")
    model.settle()
    assert {len(group.voters) for group in model.groups.values()} == {3}


def test_a_node_is_replaced_only_once_it_is_dead_and_it_stays_dead_under_a_new_leader() -> None:
    model = Model()
    model.add(4)
    model.add(3, down_ms=599_000)
    assert not model.plan()
    model.add(3, down_ms=DEAD_MS)
    assert {move.reason for move in model.plan()} == {"n3 is dead"}
    model.add(3, down_ms=1)
    model.settle()
    assert all(set(group.voters) == {1, 2, 4} for group in model.groups.values())


def test_a_paused_balancer_follows_only_orders() -> None:
    model = Model(size=2_000 * MIB)
    model.configure(is_paused=True)
    model.add(4, 5)
    model.add(3, down_ms=DEAD_MS)
    assert not model.plan()
    model.order(MembershipCommand(MembershipAction.REPLACE, 3, 5))
    assert {(move.source, move.target) for move in model.settle()} == {(3, 5)}


def test_copies_and_splits_need_room_beside_those_that_are_running() -> None:
    model = Model(size=100 * MIB)
    model.add(4, spare=260 * MIB)
    assert len(model.plan()) == 2
    model = Model(size=2_000 * MIB)
    model.add(2, spare=3_000 * MIB)
    assert [move.kind for move in model.plan()] == [GroupMoveKind.SPLIT]
    assert model.obstacles()["s2"].endswith("n2 has no room for another 2,000.0 MiB")


@pytest.mark.parametrize(
    ("fault", "reason"), [({"down_ms": GIVE_UP_MS + 1}, "n4 is down"), ({"spare": 0}, "the disk of n4 is full")]
)
def test_a_move_is_cancelled_if_its_target_fails(fault: dict[str, Any], reason: str) -> None:
    model = Model()
    model.add(4)
    model.plan()
    model.add(4, **fault)
    for move in model.plan():
        assert move.cancel_reason == reason
        model.change(move.group, members=replace(model.groups[move.group].members, membership_slot=move.cancel_slot))
    assert not model.plan()
    assert {move.cancel_reason for move in model.membership.ended_moves} == {reason}


def test_a_large_shard_splits_until_it_fits_unless_its_rows_stay_together() -> None:
    model = Model(shards=1, size=3_000 * MIB)
    assert [move.kind for move in model.settle()].count(GroupMoveKind.SPLIT) == 3
    model.change("s4", used_bytes=30_000 * MIB)
    assert not model.plan()
    assert model.obstacles()["s4"].endswith("too few shard keys")


def test_a_hot_shard_splits_only_if_that_lasts_and_only_while_it_helps() -> None:
    model = Model()
    model.change("s1", load=40_000, hot_ms=59_000)
    assert not model.plan()
    model.change("s1", hot_ms=61_000, is_divisible=False)
    assert not model.plan()
    assert "for one key" in model.obstacles()["s1"]
    model.change("s1", is_divisible=True)
    assert 2 <= [move.kind for move in model.settle()].count(GroupMoveKind.SPLIT) <= 5
    assert max(sum(each.load for each in model.live() if each.voters[0] == node) for node in model.nodes) <= 20_000


def test_a_retired_shard_stays_until_its_children_have_stores() -> None:
    model = Model(shards=1)
    model.order(SplitShard("s1"))
    model.settle()
    model.order(SplitShard("s1"))  # a repeat is no error
    model.add(4)
    model.order(MembershipCommand(MembershipAction.REMOVE, 3))
    model.without_store = {("s2", 2), ("s2", 3), ("s2", 4)}
    model.change("s1", is_expired=True)
    assert "s1" not in [move.group for move in model.settle()]
    assert (model.membership.deleted, model.membership.removed) == ({}, ())
    model.without_store.clear()
    model.settle()
    assert (model.membership.deleted, model.membership.removed) == ({1: 7}, (3,))


def test_a_node_leaves_only_when_every_leader_knows_that_it_does() -> None:
    model = Model()
    model.add(4)
    model.order(MembershipCommand(MembershipAction.REMOVE, 4))
    for is_informed in (False, True):
        model.change("s1", is_informed=is_informed)
        model.plan()
        assert (4 not in model.nodes) == is_informed


@pytest.mark.parametrize(
    ("order", "reason"),
    [
        (
            MembershipCommand(MembershipAction.REMOVE, 2),
            "without n2, c1 would have no majority: bring back or replace n3 first",
        ),
        (MoveReplica("s1", 1, 4), "its majority would depend on the new replica, so move the one on n3 first"),
        (MoveReplica("s1", 3, 4), "that host has a replica"),
        (MoveReplica("s1", 3, 2), "that node has a replica"),
        (MoveReplica("s1", 3, 5), "that node has no room"),
        (MoveReplica("s1", 3, 9), "there is no node n9"),
        (MoveReplica("s1", 4, 5), "n4 has no replica of s1"),
        (SplitShard("s1"), "its replica on n3 is down"),
        (SplitShard("s0"), "only the shards of user tables"),
        (SplitShard("nonsense"), "there is no group"),
        (ChangeSettings({"replicas": 0}), "from 1 to 7"),
        (ChangeSettings({"split_bytes": 5}), "at least"),
        (ChangeSettings({"speed": 1}), "has no setting"),
    ],
)
def test_an_order_is_refused_with_its_reason(order: Any, reason: str) -> None:
    model = Model()
    model.add(3, down_ms=1)
    model.add(4, host="h1")
    model.add(5, spare=0)
    with pytest.raises((BadRequest, NotFound), match=reason):
        model.order(order)


def test_a_shard_is_not_moved_and_split_at_once_and_a_needed_host_is_not_removed() -> None:
    model = Model()
    model.add(4, host="h1")
    for _ in range(2):
        model.order(MoveReplica("s1", 1, 4))
        model.order(SplitShard("s2"))
    for order, reason in (
        (SplitShard("s1"), "being moved"),
        (MoveReplica("s2", 1, 4), "being split"),
        (MembershipCommand(MembershipAction.REMOVE, 2), "2 hosts for 3 replicas"),
        (MembershipCommand(MembershipAction.REPLACE, 2, 4), "2 hosts for 3 replicas"),
    ):
        with pytest.raises(BadRequest, match=reason):
            model.order(order)


def test_a_split_that_waits_does_not_hold_up_the_rebuilding_of_a_dead_node() -> None:
    model = Model(nodes=5)
    model.configure(max_moves=1)
    model.order(SplitShard("s1"))
    dead = min(set(model.nodes) - set(model.groups["s1"].voters))
    model.add(dead, down_ms=DEAD_MS)
    assert [move.source for move in model.plan()] == [0, dead]


def test_a_split_of_the_balancer_becomes_urgent_when_an_operator_orders_it_too() -> None:
    model = Model()
    model.configure(split_bytes=MIB)
    model.change("s1", used_bytes=2 * MIB)
    assert model.urgent() == [False]
    model.order(SplitShard("s1"))
    assert model.urgent() == [True]


def test_a_split_becomes_urgent_when_a_removal_waits_for_its_place() -> None:
    model = Model(nodes=5)
    model.settle()
    model.configure(max_moves=1, split_bytes=MIB)
    model.change("s1", used_bytes=2 * MIB)
    assert model.urgent() == [False]
    model.order(MembershipCommand(MembershipAction.REMOVE, max(set(model.nodes) - set(model.groups["s1"].voters))))
    assert [move.group for move in model.plan()] == ["s1"]
    assert model.urgent() == [True]


def test_a_handover_becomes_urgent_when_the_rebuild_of_its_group_waits_for_it() -> None:
    model = Model()
    for group in model.live():
        model.change(group.name, load=9_000 if group.voters[0] == 2 else 0)
    handover = model.plan()[0]
    assert handover.kind == GroupMoveKind.LEADER
    assert not model.urgent()[0]
    model.add(4)
    model.add(*set(handover.voters) - {handover.source, handover.target}, down_ms=DEAD_MS)
    assert model.plan()[0] == handover
    assert model.urgent()[0]


def test_bursts_of_load_do_not_move_a_leader_away_and_back() -> None:
    model = Model()

    def moves_under(load: int) -> list[tuple[str, int, int]]:
        for group in model.live():
            model.change(group.name, load=load if group.voters[0] == 2 else 0)
        return [(move.group, move.source, move.target) for move in model.settle()]

    moves = [move for load in (9_000, 0) * 5 for move in moves_under(load)]
    assert moves
    assert not any((group, target, source) in moves for group, source, target in moves)
    model.clock_ms += HAND_BACK_AFTER_MS
    moves_under(0)
    assert set(Counter(group.voters[0] for group in model.live()).values()) == {2}


class DiskModel(Model):
    """A node can spare what its shards leave of its `room`."""

    CUSHION = 200 * MIB

    def __init__(self, room: dict[int, int], shards: int) -> None:
        super().__init__(nodes=len(room), shards=shards, size=100 * MIB)
        self.room = room

    def spare(self, node: int) -> int:
        return max(0, self.room[node] - sum(shard.used_bytes for shard in self.live() if node in shard.voters))

    @property
    def state(self) -> ClusterState:
        for node, described in self.nodes.items():
            self.nodes[node] = replace(described, spare_bytes=self.spare(node), cushion_bytes=self.CUSHION)
        return super().state


def test_shards_leave_a_disk_that_is_filling_and_do_not_come_back() -> None:
    model = DiskModel(dict.fromkeys(range(1, 5), 10_000 * MIB), shards=12)
    model.settle()
    model.room[2] = 950 * MIB
    moves = [move for move in model.settle() if move.kind == GroupMoveKind.MOVE]
    assert [(move.source, move.reason) for move in moves] == [(2, "the disk of n2 is filling")] * 2
    model.room[2] += 150 * MIB
    assert not model.plan()
    model.room[2] = 10_000 * MIB
    assert [move.target for move in model.settle() if move.kind == GroupMoveKind.MOVE] == [2, 2]


def test_shards_are_evened_out_only_after_the_full_disks_are_relieved() -> None:
    """The disk cannot report by how much it is too small, so more shards leave it than the first moves suggest."""
    model = DiskModel({1: 10_000 * MIB, 2: 0, 3: 10_000 * MIB, 4: 10_000 * MIB, 5: 10_000 * MIB}, shards=6)
    model.change("s1", used_bytes=300 * MIB)
    model.change("s2", used_bytes=300 * MIB)
    assert {move.reason for move in model.plan()} == {"the disk of n2 is filling"}


def test_the_balancer_moves_only_the_shards_that_a_voter_has_room_to_copy() -> None:
    model = DiskModel({1: 10_000 * MIB, 2: 0, 3: 10_000 * MIB, 4: 10_000 * MIB}, shards=4)
    model.nodes = {node: replace(described, uncopyable=("s1",)) for node, described in model.nodes.items()}
    model.settle()
    assert [shard.name for shard in model.live() if 2 in shard.voters] == ["s1"]
    assert "no voter has room for a copy" in model.obstacles()["s1"]


def test_a_full_disk_that_cannot_be_relieved_is_an_obstacle() -> None:
    model = DiskModel({1: 10_000 * MIB, 2: 0, 3: 10_000 * MIB}, shards=1)
    assert not model.plan()
    assert model.obstacles()["s1"].endswith("no other node has room for its shards: add a node")


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", sampled(range(100), 20))
def test_disks_of_any_sizes_come_to_rest_and_noise_moves_no_shard_back(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    room = {node: rng.choice((300, 900, 1_500, 9_000)) * MIB for node in range(1, rng.randint(5, 8))}
    model = DiskModel(dict(room), shards=rng.randint(3, 12))
    for name in model.shards.names:
        model.change(name, used_bytes=rng.choice((1, 50, 300)) * MIB)
    model.settle(offset)
    moves = list[GroupMove]()
    for _ in range(10):
        model.room = {node: size + rng.randint(-50, 50) * MIB for node, size in room.items()}
        moves += model.settle(offset)
    relieved = {(move.group, move.source): move.id for move in moves if "filling" in move.reason}
    copies = [move for move in moves if move.kind == GroupMoveKind.MOVE]
    assert not [move for move in copies if move.id > relieved.get((move.group, move.target), move.id)]


@pytest.mark.parametrize(
    ("spare_node", "order", "reason"),
    [
        ({"down_ms": 1}, MembershipCommand(MembershipAction.REMOVE, 3), "n4 would get it, but is down"),
        ({"down_ms": 1}, MembershipCommand(MembershipAction.REPLACE, 3, 4), "n4 would get it, but is down"),
        ({"spare": 0}, MembershipCommand(MembershipAction.REMOVE, 3), "no room for it on n4"),
        ({"spare": 500 * MIB}, MembershipCommand(MembershipAction.REPLACE, 3, 4), "no room for it on n4"),
        ({}, CancelGroupMove("s1"), "s1 is not being moved or split"),
        ({}, MembershipCommand(MembershipAction.KEEP, 9), "there is no node n9"),
    ],
)
def test_an_order_that_cannot_proceed_is_refused(spare_node: dict[str, Any], order: Any, reason: str) -> None:
    model = Model(size=100 * MIB)
    model.add(4, **spare_node)
    with pytest.raises((BadRequest, NotFound), match=reason):
        model.order(order)


def test_a_node_cannot_be_removed_from_a_group_that_has_lost_its_majority() -> None:
    model = Model(nodes=5)
    model.add(3, 4, down_ms=DEAD_MS)
    with pytest.raises(BadRequest, match=r"has no majority without n3, n4.*txstore recover"):
        model.order(MembershipCommand(MembershipAction.REMOVE, 3))


def test_the_balancer_does_not_repeat_a_cancelled_split_at_once() -> None:
    model = Model(shards=1, size=2_000 * MIB)
    model.plan()
    model.order(CancelGroupMove("s1"))
    assert model.plan(), "the shard has not confirmed the cancel yet"
    model.change("s1", members=replace(model.groups["s1"].members, membership_slot=1))
    assert not model.plan()
    assert [move.cancel_reason for move in model.membership.ended_moves] == [CANCELLED]
    model.order(CancelGroupMove("s1"))  # a repeat is no error
    model.clock_ms += LEFT_ALONE_MS
    assert [move.kind for move in model.plan()] == [GroupMoveKind.SPLIT]
