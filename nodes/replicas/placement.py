"""Tracks the members of all groups, and starts and removes this node's replicas (docs/architecture/cluster.md#members).

Each leader announces its group's members to all nodes, when it is new or a change is settled. A new member then
starts a replica, a former member deletes its own, and every node updates its routing. reconciler.py changes the
members.

*Invariants*: the node joins a group, or deletes its store, only after the journal has recorded that. A replica that
joins starts with an empty store. A deleted replica leaves a *tombstone*: a few records with its term and vote, or its
promise. If the node returns to the group, it starts from these, and so cannot vote twice in one epoch
(docs/architecture/cluster.md#members). An older membership entry never overrides a newer one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import dropwhile
from typing import Any

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity, initial_configurations
from nodes.core.engine import CHILD_BASE_SLOT, Store, StoreBlocked
from nodes.core.locality import Locality
from nodes.core.membership import (
    ChangeRefused,
    ClusterMembership,
    Configuration,
    Members,
    ReplicaAdded,
    ReplicaRemoved,
    initial_configuration,
    newer,
)
from nodes.core.replicated_log import LogPosition, NotLeader
from nodes.messages import (
    LogReset,
    MembersAnnouncement,
    ReannounceRequest,
    encode_record,
)
from nodes.replicas.interfaces import LocalNode, Replica
from txstore.protocol import ids

ANNOUNCE_TICKS = 100  # how often `s0` is announced again, and missed announcements are acted on
INTRODUCE_TICKS = 20  # the interval of `_introduce` and `_introduce_children`
NO_MEMBERS = initial_configuration()
_CHANGES = (ReplicaAdded, ReplicaRemoved)
NEVER_AGAIN = 1 << 62  # exceeds every slot, so no late announcement starts the replica again
LEFT = "this node has left the group"


class Placement:
    """Knows the newest members of every group, and keeps this node's replicas in line with them.

    Groups appear by name (`s1`) or by their code (`ids.group_code`). A shard's code is its number.
    """

    def __init__(self, driver: LocalNode, identity: ClusterIdentity) -> None:
        self.driver = driver
        self.removed_at: dict[int, int] = {}  # maps a group code to the slot at which this node left the group
        self._tombstones: dict[int, list[Any]] = {}  # what the logs of these groups have left behind
        self._dropping: set[int] = set()  # the groups whose stores are not deleted yet
        self._initial_nodes = tuple(identity.incarnations)
        self.initial_localities = identity.localities
        self.initial_configs = initial_configurations(identity)
        self._configs = dict(self.initial_configs)
        self._announced: dict[str, tuple[int, int]] = {}  # (slot, epoch) of each group's last announcement from here
        # The newest announcement of each group since startup, including this node's own.
        self._announcements: dict[str, MembersAnnouncement] = {}
        self._joining: dict[int, ReplicaAdded] = {}  # the replicas that start once the journal has this record
        self._blocked: list[int] = []  # those of them whose stores could not be created
        self.announced_count = 0  # counts this node's own announcements; reporter.py reports early when it rises
        self._connected_slot = 0  # the last membership entry of `s0`, chosen or not, that the network was given

    def local_groups(self, records: Mapping[int, Iterable[Any]]) -> Iterator[str]:
        """Yields the groups that have a replica on this node, according to the journal's `records` by group code.

        It also restores the tombstones of the groups that the node has left.
        """
        changed_codes = [
            code for code in sorted(records) if any(isinstance(record, _CHANGES) for record in records[code])
        ]
        for name in dict.fromkeys([*self.initial_configs, *map(ids.group_name, changed_codes)]):
            code = ids.group_code(name)
            initial = self.initial_configs.get(name, NO_MEMBERS)
            changes = [record for record in records.get(code, ()) if isinstance(record, _CHANGES)]
            last_change = changes[-1] if changes else None
            if isinstance(last_change, ReplicaRemoved):
                self.removed_at[code] = last_change.slot
                self._tombstones[code] = _after(last_change, records[code])
                self.driver.stores.drop(name, None)  # the node may have stopped before it deleted the store
            elif last_change is not None or self.driver.node in initial.members.all:
                yield name

    # -- queries

    @property
    def membership(self) -> ClusterMembership:
        """Returns the membership from the newest members of `s0` that this node knows."""
        return self._configs[SYSTEM_SHARD].members.membership

    @property
    def membership_slot(self) -> int:
        """Returns the slot of `s0` that set the known membership."""
        return self._configs[SYSTEM_SHARD].slot

    def records(self) -> list[bytes]:
        """Returns the records that the journal must keep for groups that this node has left or is joining."""
        return [record for code in {**self.removed_at, **self._joining} for record in self._records_of(code)]

    def _records_of(self, code: int) -> list[bytes]:
        change = self._joining.get(code) or ReplicaRemoved(self.removed_at[code])
        return [encode_record((code, record)) for record in (LogReset(), change, *self._tombstones.get(code, ()))]

    def _persist(self, code: int, callback: Callable[[], None]) -> None:
        """Journals that this node joins or has left a group. The records of one turn become durable together."""
        *first, last = self._records_of(code)
        for record in first:
            self.driver.persist(record)
        self.driver.persist(last, callback)

    def nodes(self) -> tuple[int, ...]:
        """Returns all nodes of the cluster."""
        joined = [descriptor.node for descriptor in self.membership.joined]
        return tuple(node for node in (*self._initial_nodes, *joined) if node not in self.membership.removed)

    def locality_of(self, node: int) -> Locality:
        """Returns the host and the zone that were last recorded for a node. Without any record, the host is ""."""
        return self.membership.localities.get(node) or self.initial_localities.get(node, Locality(""))

    def configuration_of(self, group: str, store: Store, records: Iterable[Any]) -> Configuration:
        """Returns the newest members in this node's store and journal."""
        config = store.configuration or self.initial_configs.get(group, NO_MEMBERS)
        for record in records:
            if isinstance(record, ReplicaAdded):
                config = newer(config, record.configuration)
        return config

    def members(self, group: str) -> Members:
        """Returns the newest known members of a group. An unknown group has none."""
        config = self._configs.get(group)
        return config.members if config is not None else Members(())

    def all_members(self) -> dict[str, Members]:
        return {group: config.members for group, config in self._configs.items()}

    def configurations(self) -> list[tuple[str, Configuration]]:
        return list(self._configs.items())

    def announcements(self) -> dict[str, MembersAnnouncement]:
        """Returns the newest announcement of each group that still exists."""
        return {group: announcement for group, announcement in self._announcements.items() if group in self._configs}

    def update_members(self, group: str, configuration: Configuration) -> None:
        """Adopts chosen members if they are newer, and passes them to the router and, for `s0`, to the network."""
        if group not in self._configs:
            # An unknown shard is the child of a split that this node has not heard of, or has been deleted.
            self.on_retired(self.parent_of(group))
        if group not in self._configs or configuration.slot <= self._configs[group].slot:
            return
        self._configs[group] = configuration
        self.driver.router.on_members(group, configuration.members.voters)
        if group == SYSTEM_SHARD:
            self.driver.network.on_membership(self.membership)
            self._connected_slot = configuration.slot  # nodes in later entries are passed to the network again
        self.driver.log.info("%s: members are %s", group, describe_members(configuration.members))
        self._follow_splits(group, configuration.members)

    # -- following splits

    def parent_of(self, group: str) -> int:
        """Returns the number of the shard whose split makes this group, or 0."""
        return self.driver.shards.parent_of(ids.group_code(group)) if group[0] == "s" else 0

    def split_ts(self, shard: int) -> int:
        """Returns the timestamp at which the shard has split, or 0 if this node knows none."""
        split = self.members(ids.group_name(shard)).split
        return self.membership.deleted.get(shard, 0) if split is None else split.ts

    def is_joining(self, code: int) -> bool:
        """Returns whether this node is about to start a replica."""
        return code in self._joining or self._is_due_child(code)

    def on_retired(self, shard: int) -> None:
        """Learns that the shard with this number (0: none) has split, and so have its ancestors. Until its children's
        members are known, its own voters serve as a guess.
        """
        if not shard or shard in self.driver.shards.retired:
            return
        self.on_retired(self.driver.shards.parent_of(shard))
        self.driver.shards = self.driver.shards.after_split(shard)
        voters = self.members(ids.group_name(shard)).voters
        for child in map(ids.group_name, self.driver.shards.children_of(shard)):
            self._configs[child] = initial_configuration(*voters)
            self.driver.router.on_members(child, voters)

    def _follow_splits(self, group: str, members: Members) -> None:
        """Acts on the splits and the deleted shards that a group's new members show.

        Replicas start and end in a later turn, because the node may still be loading them.
        """
        driver = self.driver
        if members.split is not None:
            for child in driver.shards.children_of(ids.group_code(group)):
                self.update_members(
                    ids.group_name(child), Configuration(CHILD_BASE_SLOT, Members(members.split.voters))
                )
                driver.env.call_soon(partial(self._start_child, child))
        # A move of a child proves that its parent has split. After a restart, no announcement may be left to say so.
        for move in members.membership.moves:
            self.on_retired(self.parent_of(move.group))
        for shard in members.membership.deleted:
            self.on_retired(shard)
            if self._configs.pop(ids.group_name(shard), None) is not None:
                driver.env.call_soon(partial(self._delete, shard))

    def _is_due_child(self, code: int) -> bool:
        """Returns whether this node is one of the voters with which a split's child begins, and has not started its
        replica yet.
        """
        config = self._configs.get(ids.group_name(code), NO_MEMBERS)
        is_new = code not in self.driver.groups and code not in self.removed_at
        return is_new and config.slot == CHILD_BASE_SLOT and self.driver.node in config.members.voters

    def _start_child(self, code: int) -> None:
        if self._is_due_child(code):
            self._begin(code, MembersAnnouncement(*self._configs[ids.group_name(code)]))

    def _delete(self, code: int) -> None:
        """Removes the local replica of a retired shard that `s0` lists as deleted."""
        if code in self.driver.groups:
            self._leave(self.driver.groups[code], NEVER_AGAIN)
        self.driver.router.on_deleted(ids.group_name(code), self.driver.node)

    # -- announcing members

    def _connect_to_joining(self) -> None:
        """Connects to nodes as soon as the log of `s0` names them, because choosing that entry may need their votes."""
        group = self.driver.groups.get(ids.group_code(SYSTEM_SHARD))
        latest = group.log.configuration if group is not None else None
        if latest is not None and latest.slot > self._connected_slot:
            self._connected_slot = latest.slot
            self.driver.network.on_membership(replace(self.membership, joined=latest.members.membership.joined))

    def tick(self) -> None:
        self._connect_to_joining()
        now = self.driver.now
        if now % INTRODUCE_TICKS == 0:
            self._introduce()
            self._introduce_children()
        if now % ANNOUNCE_TICKS == 0:
            self._announced.pop(SYSTEM_SHARD, None)  # it is repeated for nodes that know no running peer to ask
            self._reconcile()
        for group in self.driver.awake_groups():
            if group.served_epoch and not self.is_announced(group) and self.is_stable(group):
                self._announce(group)

    def is_announced(self, group: Replica) -> bool:
        """Returns whether this node has announced the group's current members in the epoch that it serves."""
        return self._announced.get(group.group) == (group.configuration.slot, group.served_epoch)

    def _reconcile(self) -> None:
        """Retries the replicas that could not start, and acts on announcements that came while one was started or
        deleted.
        """
        blocked = self._blocked
        self._blocked = []
        for code in blocked:
            self._join(code)
        for name, message in self.announcements().items():
            code = ids.group_code(name)
            if (self.driver.node in message.members.all) != (code in self.driver.groups):
                self.on_announcement(code, message)

    def _introduce(self) -> None:
        """Sends the chosen members of `s0` to all nodes, if this node has joined after the bootstrap and `s0` has no
        leader.

        A node that was away when this one joined would otherwise ignore it for good, although the two may be a
        majority.
        """
        group = self.driver.groups.get(ids.group_code(SYSTEM_SHARD))
        if group is None or group.leader or self.driver.node in self._initial_nodes:
            return
        message = MembersAnnouncement(self.membership_slot, self.members(SYSTEM_SHARD))
        for node in self.nodes():
            if node != self.driver.node:
                self.driver.send(node, SYSTEM_SHARD, message)

    def _introduce_children(self) -> None:
        """Sends the members of each leaderless child of a deleted shard to its other members.

        A voter that was away from the split until the parent's deletion has no other way to learn of the child, whose
        election may need its vote.
        """
        for group in self.driver.awake_groups():
            slot, members = group.configuration
            if not group.leader and slot == CHILD_BASE_SLOT and self.parent_of(group.group) in self.membership.deleted:
                for node in members.others(group.node):
                    self.driver.send(node, group.group, MembersAnnouncement(slot, members))

    def is_stable(self, group: Replica) -> bool:
        """Returns whether no change of the members is under way in a group that this node leads."""
        return group.log.is_config_stable and group.log.configuration == group.configuration

    def _announce(self, group: Replica) -> None:
        """Sends the members to all nodes, including former members, which have to delete their replicas."""
        message = MembersAnnouncement(*group.configuration, group.served_epoch, group.node, group.applied_slot)
        self._announced[group.group] = message.version
        self.announced_count += 1
        self._remember(group.group, message)
        for node in dict.fromkeys((*self.nodes(), *group.configuration.members.former)):
            if node != self.driver.node:
                self.driver.send(node, group.group, message)

    def _remember(self, name: str, message: MembersAnnouncement) -> MembersAnnouncement:
        """Keeps and returns the group's newest announcement."""
        previous = self._announcements.get(name)
        if previous is None or (previous.version, previous.applied_slot) < (message.version, message.applied_slot):
            self._announcements[name] = message
            self.driver.router.on_leader(name, message.epoch, message.leader)
        return self._announcements[name]

    def on_announcement(self, code: int, message: MembersAnnouncement) -> None:
        """Adopts the announced members, and starts or deletes the local replica if they have added or removed this
        node.
        """
        name = ids.group_name(code)
        self.update_members(name, Configuration(message.slot, message.members))
        if name not in self._configs:
            return
        message = self._remember(name, message)
        is_member = self.driver.node in message.members.all
        group = self.driver.groups.get(code)
        if group is None and is_member and message.slot > self.removed_at.get(code, 0):
            self._begin(code, message)
        elif group is not None and not is_member and group.configuration.slot <= message.slot:
            self._on_left_out(group, message)

    def _on_left_out(self, group: Replica, message: MembersAnnouncement) -> None:
        """Deletes the replica, because the announcement does not list this node.

        If the local log has entries beyond the announcement, this node may have been added again since. It then keeps
        the replica, and asks for a fresh announcement.
        """
        tombstone = group.log.tombstone(LogPosition(message.applied_slot, message.epoch))
        if tombstone is None:
            for node in message.members.voters:
                self.driver.send(node, group.group, ReannounceRequest())
        else:
            self._tombstones[group.code] = tombstone
            self._leave(group, message.slot)

    def announce_again(self, group: Replica) -> None:
        """Makes the next tick repeat the group's announcement, if this node leads it."""
        self._announced.pop(group.group, None)

    def _begin(self, code: int, message: MembersAnnouncement) -> None:
        """Journals that this node has joined the group. The replica starts once that is durable."""
        if code in self._joining or code in self._dropping:
            return
        self._joining[code] = ReplicaAdded(message.slot, message.members)
        self._persist(code, partial(self._join, code))

    def _join(self, code: int) -> None:
        """Starts a replica whose ReplicaAdded is durable. Without disk space or file descriptors, `_reconcile` tries
        again later.
        """
        try:
            if code not in self.driver.groups:
                self.driver.join(code, [self._joining[code], *self._tombstones.get(code, ())])
        except (OSError, StoreBlocked) as error:
            self.driver.log.error("%s: the local replica cannot start yet: %s", ids.group_name(code), error)
            self._blocked.append(code)
            return
        del self._joining[code]
        self.removed_at.pop(code, None)
        self._tombstones.pop(code, None)
        if code in self.membership.deleted:
            self._delete(code)

    def _leave(self, group: Replica, slot: int) -> None:
        """Stops the replica, journals that this node has left the group at `slot`, and then deletes the store."""
        driver = self.driver
        store = group.store
        driver.log.info("%s: this node is no longer a member and deletes its replica", group.group)
        group.stop(LEFT)
        group.transfer.close()
        driver.remove_replica(group.code)
        self.removed_at[group.code] = slot
        self._dropping.add(group.code)

        def dropped(_: Any, error: BaseException | None) -> None:
            self._dropping.discard(group.code)  # after an error, the next replica or the next start deletes the rest

        self._persist(group.code, lambda: driver.in_thread(lambda: driver.stores.drop(group.group, store), dropped))

    # -- changing members

    def reconfigure(self, group: Replica, members: Members) -> None:
        """Proposes new members. A refusal is only logged, because the callers try again."""
        try:
            group.reconfigure(members)
        except (ChangeRefused, NotLeader) as error:
            self.driver.log.info("%s: the members cannot be changed now: %s", group.group, error)


def _after(record: Any, records: Iterable[Any]) -> list[Any]:
    """Returns the records that follow `record`."""
    return list(dropwhile(lambda earlier: earlier is not record, records))[1:]


def describe_members(members: Members) -> str:
    """Formats members for the log, as in "n1, n2 (learning: n4)"."""
    voters = ", ".join(map(ids.node_name, members.voters))
    learners = ", ".join(map(ids.node_name, members.learners))
    return f"{voters} (learning: {learners})" if learners else voters
