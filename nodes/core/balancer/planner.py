"""Maps the state of a cluster to the next group move (docs/architecture/cluster.md#balancer).

The rules have a fixed order: repair, spread over hosts and zones, relieve disks, split by size, even out replicas, even
out leaders, and split by load. This resembles the allocator of CockroachDB and the schedulers of TiKV's placement
driver.

`advance` runs one round. The *system groups* are `s0` and the coordinator groups, and a *retired* shard has split.
A *handover* moves a group's leadership to another voter.

*Invariants*: a group has at most one move or split at a time. Each move lowers the measure of its own rule, and raises
none of an earlier rule. So the moves end if the cluster stays the same, and no placement comes back.
*Left out*: shares in proportion to the nodes' capacities, swaps of two replicas, and merging shards.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from nodes.constants import ORACLE_GROUP, SYSTEM_SHARD
from nodes.core.balancer.state import ClusterState, Constraints, GroupState, has_majority, size_text
from nodes.core.locality import Locality
from nodes.core.membership import ClusterMembership, GroupMove, Members, remove_from_cluster
from txstore.protocol.ids import node_name, node_names
from txstore.protocol.placement import GroupMoveKind, Obstacle

MIN_WEIGHT = 1 << 20  # a smaller shard counts as this many bytes, so small shards are spread by their number
TOLERANCE = 0.1  # nothing moves between two nodes that are both this close to the mean, or to each other
MIN_GAP = 1.25  # two nodes must differ by this multiple of what moves, so that noise does not move it back
LOAD_GAP = 1.5  # the same for load, which is noisier
MAX_SKEW = 20  # hashing makes a shard this many times larger than its sibling only if it has very few shard keys
GIVE_UP_MS = 30_000  # a move waits this long for a node that is down
HAND_BACK_AFTER_MS = 300_000  # otherwise, each burst of load could move a leader away and back
CANCELLED = "an operator has cancelled it"
LEFT_ALONE_MS = 300_000  # after such a cancel
ENDED_KEPT = 20  # the membership keeps this many ended moves


def next_group_move(state: ClusterState) -> GroupMove | None:
    """Returns the move or split that should begin now, or None.

    At most `max_moves` run at once. Moves of groups without a leader copy nothing, and so do not count towards that
    limit. The rebuild of a lost replica does not wait for splits and handovers either, because these may await a long
    transaction.
    """
    running = [move for move in state.membership.moves if state.groups[move.group].leader]
    # A move copies a store if it names a voter that the group lacks.
    copying = [
        move for move in running if _is_rebuild(state, move) or {*move.voters} - {*state.groups[move.group].voters}
    ]
    limit = state.membership.settings.max_moves
    if len(copying) < limit:
        for finding in Planner(state).findings():
            if isinstance(finding, GroupMove):
                return finding if _is_rebuild(state, finding) or len(running) < limit else None
    return None


def _is_rebuild(state: ClusterState, move: GroupMove) -> bool:
    """Returns whether the move replaces or removes a replica that is down or has no store."""
    return move.source in state.groups[move.group].unavailable


def advance(state: ClusterState) -> Members:
    """Returns the members of `s0` after one round of the balancer, which may be the same as before.

    A round marks dead nodes, ends finished moves, deletes expired shards, begins new moves, and removes the leaving
    nodes that have nothing left.
    """
    state = mark_dead(state)
    state = replace(state, membership=_end_moves(state))
    expired = _expired_shards(state)
    remaining = {name: group for name, group in state.groups.items() if group.shard not in expired}
    membership = replace(state.membership, deleted=state.membership.deleted | expired, localities=_localities(state))
    while (move := next_group_move(replace(state, groups=remaining, membership=membership))) is not None:
        membership = begin(membership, move, state.clock_ms)
    members = replace(state.groups[SYSTEM_SHARD].members, membership=membership)
    for node in state.membership.leaving:
        if _is_drained(state, node) and not state.nodes[node].has_clients:
            members = remove_from_cluster(members, node)
    return members


def begin(membership: ClusterMembership, move: GroupMove, clock_ms: int) -> ClusterMembership:
    """Returns the membership with the move as a running one, which gets the next id."""
    begun = replace(move, id=membership.last_move_id + 1, begun_ms=clock_ms)
    return replace(membership, moves=(*membership.moves, begun), last_move_id=begun.id)


def cancel(state: ClusterState, move: GroupMove, reason: str) -> GroupMove:
    """Marks a running move. It ends only once its group has confirmed that (reconciler.py), because a leader that has
    not heard of the cancel goes on.
    """
    return replace(move, cancel_reason=reason, cancel_slot=move.cancel_slot or state.membership_slot + 1)


def replica_move(group: GroupState, source: int, target: int, reason: str) -> GroupMove:
    """Returns the move of a replica from `source` to `target`, which inherits its rank among the voters. Without a
    source (0) it adds a replica, and without a target it removes one.
    """
    # The extra 0 at the end becomes the target if there is no source.
    ranked = [target if node == source else node for node in (*group.voters, 0)]
    voters = tuple([node for node in ranked if node])
    if source and target:
        kind = GroupMoveKind.MOVE
    elif target:
        kind = GroupMoveKind.ADD_REPLICA
    else:
        kind = GroupMoveKind.REMOVE_REPLICA
    # The first voter is the preferred leader, so its replacement takes the leadership too.
    hands_over = source == group.voters[0]
    return GroupMove(kind, group.name, voters, reason, source, target, hands_over, group.is_retired)


def split_move(group: GroupState, reason: str) -> GroupMove:
    return GroupMove(GroupMoveKind.SPLIT, group.name, group.voters, reason)


def _leader_move(group: GroupState, target: int, reason: str) -> GroupMove:
    voters = (target, *[node for node in group.voters if node != target])
    return GroupMove(GroupMoveKind.LEADER, group.name, voters, reason, group.voters[0], target, hands_over=True)


def mark_dead(state: ClusterState) -> ClusterState:
    """Returns the state with those nodes marked as dead that have been down for longer than `dead_after_s` (0: never).

    A dead node stays dead until it reports again. That needs its own rule, because a new leader of `s0` counts every
    node's `down_ms` from zero.
    """
    after_ms = state.membership.settings.dead_after_s * 1_000
    already_dead = state.membership.dead
    limits_ms = {node: 0 if node in already_dead else after_ms for node in state.nodes}
    dead_nodes = tuple(
        [node for node, node_state in state.nodes.items() if after_ms and node_state.down_ms > limits_ms[node]]
    )
    return replace(state, membership=replace(state.membership, dead=dead_nodes))


def _localities(state: ClusterState) -> dict[int, Locality]:
    """Returns the localities that differ from those at the bootstrap. A later leader of `s0` must know where a node is,
    even if that node is down then.
    """
    reported = {node: node_state.locality for node, node_state in state.nodes.items() if node_state.locality.host}
    return {node: locality for node, locality in reported.items() if locality != state.initial_localities.get(node)}


def _end_moves(state: ClusterState) -> ClusterMembership:
    """Returns the membership with the finished and the cancelled moves among the ended ones. It also cancels the moves
    that cannot proceed.
    """
    constraints = Constraints(state)
    running: list[GroupMove] = []
    ended = list(state.membership.ended_moves)
    for move in state.membership.moves:
        group = state.groups[move.group]
        if _is_done(constraints, move, group):
            ended.append(replace(move, ended_ms=state.clock_ms, cancel_reason=""))
        elif group.is_retired != move.is_retired:
            ended.append(replace(move, ended_ms=state.clock_ms, cancel_reason="the shard has split"))
        elif move.is_being_cancelled(group.members):
            if group.members.membership_slot >= move.cancel_slot:  # the group has logged it, so no leader will go on
                ended.append(replace(move, ended_ms=state.clock_ms))
            else:
                running.append(move)
        elif not (reason := _cancel_reason(constraints, move, group)):
            running.append(move)
        elif move.is_irrevocable(group.members):  # no step is left that a cancel could prevent
            ended.append(replace(move, ended_ms=state.clock_ms, cancel_reason=reason))
        else:
            running.append(cancel(state, move, reason))
    return replace(state.membership, moves=tuple(running), ended_moves=tuple(ended[-ENDED_KEPT:]))


def _is_done(constraints: Constraints, move: GroupMove, group: GroupState) -> bool:
    if move.kind == GroupMoveKind.SPLIT:
        return group.is_retired
    first = move.voters[0]
    is_handover_due = (
        move.hands_over and group.leader != first and first in constraints.usable and first in group.stores
    )
    return group.is_current and group.voters == move.voters and not is_handover_due


def _cancel_reason(constraints: Constraints, move: GroupMove, group: GroupState) -> str:
    """Returns why a running move must be cancelled, or "".

    Nothing has to be undone: a leader drops a learner that no move names, and a repair removes a surplus voter.
    """
    nodes = constraints.state.nodes
    dead = constraints.state.membership.dead
    lost = [node for node in move.voters if node not in nodes or node in dead or nodes[node].down_ms > GIVE_UP_MS]
    for node in move.voters:
        if move.kind == GroupMoveKind.SPLIT or node not in group.voters:
            if node not in constraints.staying:
                return f"{node_name(node)} is leaving"
            if node in lost:
                return f"{node_name(node)} is down"
            if constraints.is_up(node) and node not in constraints.usable:
                return f"the disk of {node_name(node)} is full"
            if node == move.target and (obstacle := constraints.copy_obstacle(group)):
                return obstacle
    return "" if has_majority(move.voters, set(move.voters).difference(lost)) else f"it needs {node_names(lost)}"


def _expired_shards(state: ClusterState) -> dict[int, int]:
    """Maps each retired shard that can be deleted to the timestamp of its split."""
    constraints = Constraints(state)
    return {
        group.shard: group.members.split.ts
        for group in state.groups.values()
        if group.members.split is not None
        and group.is_expired
        and group.name not in constraints.moves
        and not constraints.is_needed_by_children(group)
    }


def _is_drained(state: ClusterState, node: int) -> bool:
    """Returns whether a leaving node can be removed, because nothing is left of it but a learner of `s0`.

    All leaders must know the current membership, because one with an older membership might still add the node.
    """
    system = state.groups[SYSTEM_SHARD].members
    if node in system.voters or any(node in move.voters for move in system.membership.moves):
        return False
    others = [group for group in state.groups.values() if group.name != SYSTEM_SHARD]
    return all(group.is_current and group.is_informed and node not in group.members.all for group in others)


def _weight(group: GroupState) -> int:
    """Returns what a replica counts as when evening out: its bytes for a user shard, and 1 for a system group."""
    return max(group.used_bytes, MIN_WEIGHT) if group.shard else 1


def _recent_departures(membership: ClusterMembership) -> set[tuple[str, int]]:
    """Returns each (group, source) of the moves that have ended since the oldest running move began, among the last
    ENDED_KEPT. The shares are not final before that move has ended, so it is too early to copy these groups back.
    """
    if not membership.moves:
        return set()
    since_ms = min([move.begun_ms for move in membership.moves])
    return {(move.group, move.source) for move in membership.ended_moves if move.ended_ms >= since_ms}


class Planner:
    """Applies the rules to one state. A group's leader is taken to be its first voter, so that elections and the
    handovers of operators cause no moves."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._settings = state.membership.settings
        self._constraints = constraints = Constraints(state)
        # Only a group with stable members and without a running move can get one.
        self._idle = [
            group for group in state.groups.values() if group.is_current and group.name not in constraints.moves
        ]
        self._live = [group for group in state.groups.values() if not group.is_retired]
        # A group whose move an operator has cancelled is only repaired for a while, or that move would begin again.
        recent = [move for move in state.membership.ended_moves if move.ended_ms > state.clock_ms - LEFT_ALONE_MS]
        left_alone = {move.group for move in recent if move.cancel_reason == CANCELLED}
        self._free = [group for group in self._idle if not group.is_retired and group.name not in left_alone]
        healthy = [group for group in self._free if group.stores.issuperset(group.voters)]
        # These groups can be balanced, because all their replicas are available.
        self._shards = [group for group in healthy if group.shard]
        self._system = [group for group in healthy if not group.shard]
        self._just_left = _recent_departures(state.membership)
        # These totals are by node, and count the running moves as if they had ended.
        self._bytes: Counter[int] = Counter()
        self._system_replicas: Counter[int] = Counter()
        for group in self._live:
            for node in constraints.goal(group):
                self._totals(group)[node] += _weight(group)
        self._loads = self._led(lambda group: group.load if group.shard else 0)

    def _totals(self, group: GroupState) -> Counter[int]:
        """Returns the nodes' totals by which groups of this kind are evened out."""
        return self._bytes if group.shard else self._system_replicas

    def _led(self, measure: Callable[[GroupState], int]) -> Counter[int]:
        """Sums `measure` over the groups that each node leads."""
        totals: Counter[int] = Counter()
        for group in self._live:
            totals[self._constraints.goal(group)[0]] += measure(group)
        return totals

    def findings(self) -> Iterator[GroupMove | Obstacle]:
        """Yields what should be done, most urgent first, and what cannot be done. Only the first move is valid."""
        constraints = self._constraints
        # Live groups are repaired first, and among them those with the fewest available replicas.
        for group in sorted(self._idle, key=lambda idle: (idle.is_retired, len(idle.voters) - len(idle.unavailable))):
            if (repair := self._repair(group)) is not None:
                yield repair
        if self._settings.is_paused or not self._state.is_steady:
            return
        yield from self._spread()
        yield from self._relieve_disks()
        yield from self._split_by_size()
        if not all(constraints.is_up(node) for node in constraints.alive):
            return  # that node will soon be back or dead, and either changes the shares
        if any(
            move.kind in (GroupMoveKind.ADD_REPLICA, GroupMoveKind.REMOVE_REPLICA)
            for move in constraints.moves.values()
        ):
            return  # more of them may follow
        if any(constraints.relieves_disk(move) for move in constraints.moves.values()):
            return  # more shards may have to leave that disk, which changes the shares of their targets
        yield from self._even_out(self._shards, self._bytes)
        yield from self._even_out(self._system, self._system_replicas)
        # The remaining rules count leaders and loads, so they wait until only handovers are running.
        is_whole = all(live.is_current or live.name in constraints.moves for live in self._live)
        if is_whole and all(move.kind == GroupMoveKind.LEADER for move in constraints.moves.values()):
            yield from self._system_leaders()
            yield from self._leaders_by_load()
            yield from self._leaders_by_count()
            yield from self._split_by_load()

    # -- replicas

    def _repair(self, group: GroupState) -> GroupMove | Obstacle | None:
        """Returns the move that replaces a leaving or dead voter, or corrects the number of voters. Returns an Obstacle
        if no such move is possible, and None if none is needed.
        """
        constraints = self._constraints
        # A paused balancer leaves the replicas of dead nodes where they are.
        acceptable = constraints.staying if self._settings.is_paused else constraints.alive
        outgoing = [node for node in group.voters if node not in acceptable]
        count = len(group.voters)
        wanted = constraints.wanted_voters(group)
        if not outgoing and count == wanted:
            return None
        reason = f"it has {count} of {wanted} replicas"
        source = self._least_useful(group, outgoing or list(group.voters)) if outgoing or count > wanted else 0
        if outgoing:
            reason = f"{node_name(source)} is {'dead' if source in constraints.staying else 'leaving'}"
        if constraints.is_needed_by_children(group):
            return Obstacle(group.name, f"{reason}, but the children of this retired shard still need it there")
        if count <= wanted:
            if target := self._best_target(group, source):
                return replica_move(group, source, target, reason)
            if places := constraints.places(group, source, constraints.staying):
                no_place = f"each node for a replica is down or full: {node_names(places)}"
                return Obstacle(group.name, f"{reason}, but {constraints.copy_obstacle(group) or no_place}")
            if not source or source in constraints.staying:
                return Obstacle(group.name, f"{reason}, but no other host can take a replica: add a node")
        # The group has too many voters, or a leaving node cannot be replaced, so a replica is only removed.
        move = replica_move(group, source, 0, reason)
        if has_majority(move.voters, group.stores):
            return move
        return Obstacle(group.name, f"{reason}, but without {node_name(source)} no majority would be available")

    def _least_useful(self, group: GroupState, nodes: list[int]) -> int:
        """Returns the one of the `nodes` whose replica should go first. Prefers one without a store, then one that
        shares a host or zone, then one that does not lead, and then the fullest node.
        """

        def rank(node: int) -> tuple[bool, tuple[int, int], bool, int, int]:
            crowding = self._constraints.crowding(group, node, node)
            return node not in group.stores, crowding, node != group.voters[0], self._totals(group)[node], node

        return max(nodes, key=rank)

    def _best_target(self, group: GroupState, source: int) -> int:
        """Returns the node that should get the replica of `source`, or 0 if none can. Prefers the successor that an
        operator has named, then another zone, then a disk with ample room, and then the emptiest node.
        """
        successor = self._state.membership.leaving.get(source, 0)

        def rank(node: int) -> tuple[bool, tuple[int, int], bool, int, int]:
            crowding = self._constraints.crowding(group, source, node)
            is_tight = not self._constraints.has_ample_room(node, group.used_bytes)
            return node != successor, crowding, is_tight, self._totals(group)[node], node

        return min(self._constraints.targets(group, source), key=rank, default=0)

    def _spread(self) -> Iterator[GroupMove | Obstacle]:
        """Yields the moves that separate replicas which share a host or a zone."""
        crowding = self._constraints.crowding
        for group in self._system + self._shards:
            source = self._least_useful(group, list(group.voters))
            before = crowding(group, source, source)
            if before == (0, 0):
                continue
            reason = f"{node_name(source)} shares its {'host' if before[0] else 'zone'} with another replica"
            target = self._best_target(group, source)
            if target and crowding(group, source, target) < before:
                yield replica_move(group, source, target, reason)
            elif before[0]:
                yield Obstacle(group.name, f"{reason}, but no other host can take it: add a node")

    def _relieve_disks(self) -> Iterator[GroupMove | Obstacle]:
        """Yields the moves that take shards off the disks that are filling, the largest shard first.

        A target keeps ample room, so that it need not pass the shard on.
        """
        constraints = self._constraints
        nodes = self._state.nodes
        for source in sorted(
            filter(constraints.is_filling, constraints.alive), key=lambda node: nodes[node].spare_bytes
        ):
            reason = f"the disk of {node_name(source)} is filling"
            held = [group for group in self._shards if source in group.voters]
            moves = [
                replica_move(group, source, target, reason)
                for group in sorted(held, key=lambda shard: -shard.used_bytes)
                for target in sorted(constraints.targets(group, source), key=lambda node: self._bytes[node])
                if constraints.has_ample_room(target, group.used_bytes)
                and constraints.crowding(group, source, target) <= constraints.crowding(group, source, source)
            ]
            yield from moves[:1]
            if held and not moves and source not in constraints.usable:
                obstacle = constraints.copy_obstacle(held[0]) or "no other node has room for its shards: add a node"
                yield Obstacle(held[0].name, f"{reason}, but {obstacle}")

    def _may_fill(self, source: int, target: int, size: int) -> bool:
        """Returns whether evening out may move `size` bytes to `target`, without giving `_relieve_disks` new work.

        Nodes of one machine that are both short of room probably share a disk, which such a move leaves as it is.
        """
        constraints = self._constraints
        nodes = self._state.nodes
        if nodes[source].locality.host == nodes[target].locality.host and not constraints.has_ample_room(source, 0):
            return constraints.has_room(target, size)
        return constraints.has_ample_room(target, size)

    def _even_out(self, groups: list[GroupState], totals: Counter[int]) -> Iterator[GroupMove]:
        """Yields at most one move, from a full node to an empty one. It lowers the sum of the squared `totals`."""
        constraints = self._constraints
        mean = sum([totals[node] for node in constraints.alive]) / max(1, len(constraints.alive))
        for source in sorted(constraints.alive, key=lambda node: -totals[node]):
            held = [group for group in groups if source in group.voters]
            for target in sorted(constraints.usable, key=lambda node: totals[node]):
                gap = totals[source] - totals[target]
                are_near_mean = max(totals[source] - mean, mean - totals[target]) <= TOLERANCE * mean
                if are_near_mean or gap <= TOLERANCE * totals[target]:  # zones can keep both far from the mean
                    break
                if (group := self._best_replica(held, source, target, gap)) is not None:
                    yield replica_move(group, source, target, self._imbalance(group, source, target))
                    return

    def _best_replica(self, held: list[GroupState], source: int, target: int, gap: int) -> GroupState | None:
        """Returns the group that should move from `source` to `target`, whose totals differ by `gap`, or None. Prefers
        the replica that closes most of the gap, and then one that needs no handover.
        """
        constraints = self._constraints
        fitting = [
            group
            for group in held
            if MIN_GAP * _weight(group) <= gap
            and target not in group.voters
            and (group.name, target) not in self._just_left
            and constraints.crowding(group, source, target) <= constraints.crowding(group, source, source)
            and not constraints.copy_obstacle(group)
            and self._may_fill(source, target, group.used_bytes)
        ]
        fitting.sort(key=lambda group: (abs(gap - 2 * _weight(group)), group.voters[0] == source))
        return fitting[0] if fitting else None

    def _imbalance(self, moved: GroupState, source: int, target: int) -> str:
        """Returns the reason of a move that evens out replicas, for operators."""

        def share(node: int) -> str:
            if not moved.shard:
                return f"{self._system_replicas[node]} of the system groups"
            sizes = [group.used_bytes for group in self._live if group.shard and node in self._constraints.goal(group)]
            return f"{len(sizes)} of the shards ({size_text(sum(sizes))})"

        return f"{node_name(source)} has {share(source)}, and {node_name(target)} has {share(target)}"

    # -- leaders

    def _handovers(self, groups: list[GroupState], totals: Counter[int]) -> list[tuple[GroupState, int, int]]:
        """Returns each possible (group, source, target) whose totals differ by two or more.

        The widest gap comes first, and equal gaps keep the order of `groups`. A node does not get back a group that it
        has recently handed over.
        """
        since_ms = self._state.clock_ms - HAND_BACK_AFTER_MS
        recent = [move for move in self._state.membership.ended_moves if move.ended_ms > since_ms]
        given_up = {(move.group, move.source) for move in recent if move.kind == GroupMoveKind.LEADER}
        handovers = [
            (group, group.voters[0], node)
            for group in groups
            for node in group.voters[1:]
            if totals[group.voters[0]] - totals[node] > 1 and node in self._constraints.usable
            if (group.name, node) not in given_up
        ]
        return sorted(handovers, key=lambda handover: totals[handover[2]] - totals[handover[1]])

    def _system_leaders(self) -> Iterator[GroupMove]:
        """Yields handovers that spread the leaders of the system groups.

        Among equally useful ones the oracle's comes last, because all transactions wait for it.
        """
        counts = self._led(lambda group: int(not group.shard))
        groups = sorted(self._system, key=lambda group: group.name == ORACLE_GROUP)
        for group, source, target in self._handovers(groups, counts):
            reason = f"{node_name(source)} leads {counts[source]} system groups, and {node_name(target)} leads"
            yield _leader_move(group, target, f"{reason} {counts[target]}")

    def _relieves(self, source: int, target: int, load: int) -> bool:
        """Returns whether it is worth a handover to shift this `load` from `source` to `target`.

        The source must serve more than `split_load`, and LOAD_GAP times as much as the target. The load must narrow
        their gap noticeably, and must not merely swap their roles.
        """
        high = self._loads[source]
        low = self._loads[target]
        is_overloaded = 0 < self._settings.split_load < high and high > LOAD_GAP * low
        return is_overloaded and TOLERANCE * (high - low) < load < (high - low) / LOAD_GAP

    def _leaders_by_load(self) -> Iterator[GroupMove]:
        """Yields handovers that relieve an overloaded node. For equal gaps between two nodes, the busiest shard comes
        first.
        """
        loads = self._loads
        for group, source, target in self._handovers(sorted(self._shards, key=lambda shard: -shard.load), loads):
            if self._relieves(source, target, group.load):
                reason = f"{node_name(source)} serves {loads[source]:,} requests per second, and {node_name(target)}"
                yield _leader_move(group, target, f"{reason} serves {loads[target]:,}")

    def _leaders_by_count(self) -> Iterator[GroupMove]:
        """Yields handovers that even out how many groups each node leads, preferring idle shards for equal gaps.

        The oracle's work grows with the cluster. It counts as two groups with three nodes, and as more than a node's
        share of the shards with nine. A shard with load moves only if the target then serves no more than the source
        did, or than half of `split_load`.
        """
        nodes = max(3, len(self._constraints.alive))
        loads = self._loads
        limit = self._settings.split_load
        weights = {SYSTEM_SHARD: 0, ORACLE_GROUP: 2 + len(self._state.shards.live) * (nodes - 3) // (6 * nodes)}
        counts = self._led(lambda group: weights.get(group.name, 1))
        for group, source, target in self._handovers(sorted(self._shards, key=lambda shard: shard.load), counts):
            if not limit or not group.load or loads[target] + group.load <= max(limit // 2, loads[source]):
                reason = f"{node_name(source)} leads more than its share, compared with {node_name(target)}"
                yield _leader_move(group, target, reason)

    # -- splits

    def _split(self, group: GroupState, reason: str, futility: str) -> GroupMove | Obstacle:
        """Returns the split, or an Obstacle if it is impossible or `futility` says why it would not help."""
        if obstacle := futility or self._constraints.split_obstacle(group):
            return Obstacle(group.name, f"{reason}, but it is not split: {obstacle}")
        return split_move(group, reason)

    def _split_by_size(self) -> Iterator[GroupMove | Obstacle]:
        limit = self._settings.split_bytes
        large = [shard for shard in self._free if shard.shard and 0 < limit < shard.used_bytes]
        for group in sorted(large, key=lambda shard: -shard.used_bytes):
            reason = f"it has {size_text(group.used_bytes)}, more than {size_text(limit)}"
            yield self._split(group, reason, "its rows have too few shard keys" if self._is_skewed(group) else "")

    def _is_skewed(self, group: GroupState) -> bool:
        """Returns whether the shard is so much larger than its sibling that another split would not divide its rows."""
        shards = self._state.shards
        parent = shards.parent_of(group.shard)
        # The sum of the numbers of both children, less this one's, is the sibling's number.
        sibling = self._state.groups.get(f"s{sum(shards.children_of(parent)) - group.shard}") if parent else None
        return sibling is not None and not sibling.is_retired and group.used_bytes > MAX_SKEW * sibling.used_bytes

    def _split_by_load(self) -> Iterator[GroupMove | Obstacle]:
        """Yields the splits of shards that have stayed hot, if half of such a shard could then relieve its leader."""
        hot = [group for group in self._shards if group.hot_ms > self._settings.split_load_after_s * 1_000]
        for group in sorted(hot, key=lambda shard: -shard.load):
            futility = ""
            if not group.is_divisible:
                futility = "most requests are for one key, or for all rows"
            elif not any(self._relieves(group.voters[0], node, group.load // 2) for node in group.voters[1:]):
                futility = "it has no replica on a node that is much less busy"
            yield self._split(group, f"it serves {group.load:,} requests per second", futility)
