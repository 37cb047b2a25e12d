"""Inspects the lock tables of all shard leaders from outside.

*Invariants checked* (docs/architecture/overview.md#invariants):
- 11: a transaction holds a lock on each of its images from the evaluation until its end is applied, and on
  the rows and entries of its spills until they are committed or given up. A schema change is evaluated under X on its
  new names.
- 13: an older transaction waits for a younger one-shot request only while that is in flight and is being wounded.
  Every waiter has a blocker, and no cycle of waits across shards lasts.

Lock coverage and the wait-for graph are recomputed here from the held and requested locks. A cycle may last while
messages are lost or nodes are down, so only the time since the last fault counts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any

from nodes.core.entry import Entry
from nodes.core.locks import CONFLICT, JOIN, LockTable, Mode, Resource, Waiter
from nodes.core.membership import CONFIG_CHANGE_PREFIX
from nodes.core.txn.entries import CommitTxn, EndTxn, PrepareTxn, Spill, decode_shard_entry
from nodes.core.txn.messages import Wound
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn
from nodes.core.txn.participant.execution import WOUND_AGAIN_TICKS, Participant
from nodes.core.txn.participant.lock_planning import planned_locks
from nodes.replicas.group import Group
from nodes.sql import keys
from nodes.sql.schema import CATALOG_TABLE, TEXT, TableDef
from tests.sim.checks.lock_tree import holds, is_prefix, lock_paths, locks_of_spill, may_write
from tests.sim.checks.priorities import PriorityMonitor
from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from tests.sim.env.network import NetworkFaults
from tests.sim.env.timeline import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimCluster

LOCKS = "11 locks"
WAITS = "13 wait graph"
POLL_INTERVAL = 50 * MS
# Without faults, this is enough for a wound to reach the gateway and the outcome the shards.
MAX_CYCLE_DURATION = 2 * SECOND
MAX_WOUND_TICKS = WOUND_AGAIN_TICKS + 2


class LockMonitor:
    """`InvariantMonitor` calls `on_lead` and `before_apply`, and the timeline calls `poll`."""

    def __init__(self, priorities: PriorityMonitor) -> None:
        self._priority_monitor = priorities
        self._wounded: dict[tuple[str, int, bytes, bytes], int] = {}  # group, epoch, winner, victim -> tick
        self._seen_at: dict[tuple[str, int, bytes, bytes], int] = {}  # the same key -> tick when the wait was seen
        self._edges: dict[tuple[str, bytes, bytes], int] = {}  # group, waiter, blocker -> start of the wait
        # group, epoch, txn, number -> the locks that this spill needs
        self._spill_locks: dict[tuple[str, int, bytes, int], list[tuple[Resource, Mode]]] = {}

    # -- held locks

    def on_lead(self, group: Group) -> None:
        if group.group[0] != "s":
            return
        machine: Any = group.machine
        participant: Participant = machine.leadership.participant
        self._watch_releases(group.group, participant)
        self._watch_evaluations(group.group, participant)
        self._watch_wounds(group, participant)

    def _watch_releases(self, name: str, participant: Participant) -> None:
        release = participant.locks.release

        def watched(txn: bytes) -> list[bytes]:
            active = participant.active.get(txn)
            state = "prepared" if txn in participant.state.prepared else active.state.name.lower() if active else ""
            has_ended = state in ("", "aborting")
            require(has_ended, LOCKS, f"{name}: locks of {txn.hex()} are released while it is {state}")
            return release(txn)

        participant.locks.release = watched  # type: ignore[method-assign]

    def _watch_evaluations(self, name: str, participant: Participant) -> None:
        evaluate = participant.runner.evaluate
        finish = participant.finish

        def watched_evaluate(active: ActiveTxn) -> None:
            self._check_planned_locks(name, participant, active, is_evaluating=True)
            evaluate(active)

        def watched_finish(active: ActiveTxn) -> None:
            self._check_planned_locks(name, participant, active, is_evaluating=False)
            for image in active.images:
                table = participant.state.engine.table(image.table)
                assert table is not None, "the image belongs to a table that this shard does not have"
                paths = lock_paths(image, table)
                keeps_key = paths[:1] == paths[1:]
                nodes = [((image.table, node), Mode.X) for path in paths for node in path]
                held = with_spilled(participant.locks, active.txn, nodes)
                for path in paths:
                    message = f"{name}: {active.txn.hex()} writes {path[-1]!r} of {table.name} and holds no lock for it"
                    require(
                        image.table == CATALOG_TABLE or may_write(held, image.table, path, keeps_key), LOCKS, message
                    )
                    self._count(participant, active, table, path)
            self._check_names(name, participant, active)
            finish(active)

        participant.runner.evaluate = watched_evaluate  # type: ignore[method-assign]
        participant.finish = watched_finish  # type: ignore[method-assign]

    def _check_names(self, name: str, participant: Participant, active: ActiveTxn) -> None:
        for change in [each.ddl for each in active.fragments if each.ddl is not None]:
            old = {entry.name for id in change.ids if (entry := participant.state.engine.table(id))}
            new = [each.name for each in change.put if not each.job_id and each.name not in old]
            wanted = [((CATALOG_TABLE, keys.encode([TEXT], [each])), Mode.X) for each in new]
            message = f"{name}: {active.txn.hex()} has not locked the names {new}"
            require(holds(participant.locks.held_by(active.txn), wanted), LOCKS, message)

    def _count(self, participant: Participant, active: ActiveTxn, table: TableDef, path: list[bytes]) -> None:
        """Counts the prefix locks that others have while this one writes."""
        for other, other_locks in participant.locks._held.items():
            for (table_id, key), mode in (
                other_locks.items() if other != active.txn and len(table.primary_key) > 1 else ()
            ):
                if table_id == table.id and mode in (Mode.S, Mode.SIX) and is_prefix(table, key):
                    count("written beside a prefix that is locked")

    def _check_planned_locks(self, name: str, participant: Participant, active: ActiveTxn, is_evaluating: bool) -> None:
        lasting, short = planned_locks(active.fragments, {}, active.is_nonserializable)
        wanted = [*lasting.items(), *short.items()]
        if active.is_nonserializable and not is_evaluating and not active.images:  # see needless_waits.py
            is_free = partial(participant.locks.is_free, active.txn, active.priority)
            # It may do without a key's lock only if that is in another's hands, and never without one for a write.
            kept = [lock for lock in lasting.items() if lock[1] != Mode.KS]
            wanted = [lock for lock in wanted if lock in kept or not lock[0][1] or is_free([lock])]
        message = f"{name}: {active.txn.hex()} is evaluated without the locks of its plan"
        require(holds(participant.locks.held_by(active.txn), wanted), LOCKS, message)

    def before_apply(self, group: Group, entries: list[Entry]) -> None:
        """Checks that a transaction still holds all its locks just before its prepare or its end is applied."""
        machine: Any = group.machine
        leading = machine.leadership
        if group.group[0] != "s" or leading is None:
            return
        participant: Participant = leading.participant
        for entry in entries:
            decoded = (
                decode_shard_entry(entry.data)
                if entry.data and not entry.data.startswith(CONFIG_CHANGE_PREFIX)
                else None
            )
            if isinstance(decoded, Spill):
                spill = (group.group, group.served_epoch, decoded.txn, decoded.number)
                self._spill_locks[spill] = locks_of_spill(decoded, participant.state.engine.table)
            elif isinstance(decoded, EndTxn):
                decoded = participant.state.prepared.get(decoded.txn)
            elif isinstance(decoded, PrepareTxn | CommitTxn) and decoded.txn not in participant.active:
                decoded = None
            if isinstance(decoded, PrepareTxn | CommitTxn):
                wanted = [((table, key), mode) for table, key, mode in decoded.locks]
                message = (
                    f"{group.group}: {decoded.txn.hex()} does not hold the locks of its entry when that is applied"
                )
                require(holds(with_spilled(participant.locks, decoded.txn, wanted), wanted), LOCKS, message)
                count("locks held until the entry is applied")

    # -- the wait-for graph

    def _watch_wounds(self, group: Group, participant: Participant) -> None:
        send = participant.send
        epoch = group.served_epoch

        def watched(node: int, message: object) -> None:
            if isinstance(message, Wound):
                self._wounded[group.group, epoch, message.winner, message.txn] = group.now
            send(node, message)

        victims_of = participant.locks.victims_of

        def watched_wounds(txn: bytes) -> dict[bytes, Resource]:
            found = victims_of(txn)
            for loser in found:
                self._priority_monitor.on_won(group.group, txn, loser)
            return found

        participant.send = watched  # type: ignore[method-assign]
        participant.locks.victims_of = watched_wounds  # type: ignore[method-assign]

    def poll(self, cluster: SimCluster) -> None:
        leaders: dict[str, Group] = {}
        for driver in cluster.drivers():
            for group in driver.groups.values():
                if group.group[0] == "s" and group.served_epoch:
                    self._check_shard(group)
                    newest = leaders.get(group.group)
                    if newest is None or newest.served_epoch < group.served_epoch:
                        leaders[group.group] = group
        self._check_cycles(cluster, leaders)

    def _check_shard(self, group: Group) -> None:
        machine: Any = group.machine
        participant: Participant = machine.leadership.participant
        for txn, spilled in participant.state.spilled.items():
            in_tables = set(spilled.rows.values())
            wanted = [((table, b""), Mode.IX) for table in in_tables]
            for number in range(1, spilled.count + 1):  # those of earlier leaders are not known here
                wanted += self._spill_locks.get((group.group, group.served_epoch, txn, number), [])
            held = with_spilled(participant.locks, txn, wanted)
            require(holds(held, wanted), LOCKS, f"{group.group}: spills are not locked")
        for waiter in participant.locks._waiters.values():
            blockers = dict(waits_for(participant.locks, waiter))
            message = f"{group.group}: {waiter.txn.hex()} waits although nothing blocks it"
            require(bool(blockers or participant.locks.reservations), WAITS, message)
            for other, priority in blockers.items():
                if priority > waiter.priority:
                    self._check_wounded(group, participant, waiter, other)
                elif other in participant.locks._waiters:
                    self._priority_monitor.on_won(group.group, other, waiter.txn)

    def _check_wounded(self, group: Group, participant: Participant, waiter: Waiter, younger: bytes) -> None:
        count("older waited behind younger")
        active = participant.active.get(younger)
        pair = (group.group, group.served_epoch, waiter.txn, younger)
        if active is not None and not active.is_woundable:
            self._seen_at.pop(pair, None)  # it may have been prepared tentatively
            return
        label = f"{group.group}: {waiter.txn.hex()} waits behind the younger {younger.hex()}"
        require(
            active is None or active.state not in (ActiveState.LOCKING, ActiveState.TIMESTAMPING),
            WAITS,
            f"{label}, which is not in flight",
        )
        if active is not None or younger not in participant.state.prepared:
            return
        since = max(self._wounded.get(pair, 0), self._seen_at.setdefault(pair, group.now))
        require(
            group.now - since <= MAX_WOUND_TICKS, WAITS, f"{label}, which was not wounded for {group.now - since} ticks"
        )

    def _check_cycles(self, cluster: SimCluster, leaders: dict[str, Group]) -> None:
        now = cluster.timeline.now
        if not is_fault_free(cluster):
            self._edges = {}
            return
        found: dict[tuple[str, bytes, bytes], int] = {}
        for name, group in leaders.items():
            machine: Any = group.machine
            locks: LockTable = machine.leadership.participant.locks
            for waiter in locks._waiters.values():
                for other, _ in waits_for(locks, waiter):
                    edge = (name, waiter.txn, other)
                    found[edge] = self._edges.get(edge, now)
        self._edges = found
        if not found:
            return
        if cycle_in([(one, other) for _, one, other in found]):
            count("cycle of waits")
        cycle = cycle_in(
            [(one, other) for (_, one, other), since in found.items() if now - since >= MAX_CYCLE_DURATION]
        )
        message = " -> ".join(txn.hex() for txn in cycle)
        require(not cycle, WAITS, f"a cycle has lasted {MAX_CYCLE_DURATION // SECOND} s without faults: {message}")


def with_spilled(locks: LockTable, txn: bytes, wanted: Iterable[tuple[Resource, Mode]]) -> dict[Resource, Mode]:
    """Returns the locks of `txn` in memory, and those that it has spilled on the `wanted` nodes and their tables."""
    held = locks.held_by(txn)
    if txn not in locks._spilled:
        return held
    held = dict(held)
    for resource in [node for (table, key), _ in wanted for node in ((table, b""), (table, key))]:
        if (mode := locks.spilled_mode(txn, resource)) is not None:
            held[resource] = JOIN[held.get(resource, mode)][mode]
    return held


def cycle_in(edges: Iterable[tuple[Any, Any]]) -> list[Any]:
    """Returns the vertices of a cycle in order, or [] if there is none."""
    graph: TopologicalSorter[Any] = TopologicalSorter()
    for source, target in edges:
        graph.add(target, source)
    try:
        graph.prepare()
    except CycleError as error:
        return error.args[1][:-1]
    return []


def is_fault_free(cluster: SimCluster) -> bool:
    """Returns whether no fault is active in the network, the remaining nodes, their disks or their stores."""
    if cluster.network_faults != NetworkFaults() or cluster.lost():
        return False
    for number, node in cluster.nodes.items():
        if number not in cluster.decommissioned:
            runs = node.process is not None and not node.process.is_paused and node.tick_factor == 1
            if not runs or not node.disk.is_healthy():
                return False
    return True


def waits_for(locks: LockTable, waiter: Waiter) -> Iterator[tuple[bytes, bytes]]:
    """Yields (transaction, priority) for each blocker: holders of a conflicting mode, and older waiters for one.

    The mode that a waiter wants on a node combines the mode that it holds with the mode that it needs.
    """

    def target_mode(requester: Waiter, resource: Resource, mode: int) -> int:
        held = locks.held_by(requester.txn).get(resource)
        return mode if held is None else JOIN[held][mode]

    own = locks.held_by(waiter.txn)
    wanted = {resource for resource, _ in waiter.requested}
    queued: dict[Resource, list[tuple[Waiter, int]]] = {}
    for older in () if waiter.skips_queue else locks._waiters.values():
        if not older.skips_queue and older.priority >= waiter.priority:
            continue
        held = with_spilled(locks, waiter.txn, older.requested)
        if any(at in held and CONFLICT[held[at]][target_mode(older, at, mode)] for at, mode in older.requested):
            continue  # it stands behind this waiter's locks
        for resource, mode in older.requested:
            if resource in wanted:
                queued.setdefault(resource, []).append((older, mode))
    for resource, mode in waiter.requested:
        target = target_mode(waiter, resource, mode)
        if own.get(resource) == target:
            continue
        for other in locks._held:
            held = with_spilled(locks, other, [(resource, mode)])
            if other != waiter.txn and resource in held and CONFLICT[held[resource]][target]:
                yield other, locks._priorities[other]
        for older, each in queued.get(resource, ()):
            if CONFLICT[target_mode(older, resource, each)][target]:
                yield older.txn, older.priority
