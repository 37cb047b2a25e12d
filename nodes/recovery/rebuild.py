"""Turns the replicas of all survivors into one whole cluster, as of one timestamp.

1. For each group, it takes the replica that is complete up to the latest timestamp (survivor.py).
2. The cluster's timestamp is the latest one for which these replicas cover `s0` and every hash slot. The slots of a
   shard that has split are covered by that shard or by its children.
3. Each store is rewound to that timestamp, and gets one node as its only voter. The rest of the logs is dropped.

A coordinator group has no rows. So if it is lost or far behind, it begins empty, and its outcomes count as expired.
If a shard is lost, all groups begin empty, and the caller restores the archive. This module opens no file, so the
simulator runs it too.

*Invariants*: a rewound cluster has exactly the commits at or below the timestamp, which are a prefix of the serial
order. The oracle, the sequences and the catalog version continue beyond every value of which a survivor knows.
One further commit takes away the access that has ended since (access.py).
See docs/architecture/cluster.md#lost-majority.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce
from typing import Any, cast

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import initial_configurations
from nodes.core.engine import CHILD_BASE_SLOT, StoreManager
from nodes.core.entry import Entry
from nodes.core.membership import ClusterMembership, Configuration, Members, Split, initial_configuration, newer
from nodes.core.oracle import at_ms
from nodes.core.txn.coordinator.state_machine import RESERVATION_MS
from nodes.core.txn.entries import (
    AdvanceWatermarks,
    CommitTxn,
    DecideTxn,
    EndTxn,
    ExpireDecisions,
    PrepareTxn,
    ReserveTimestamps,
    Spill,
    decode_decision,
    decode_outcome_head,
    decode_prepared,
    encode,
)
from nodes.recovery.access import SharedState, Write, final_entries, later_definitions, revoke_grants
from nodes.recovery.survivor import StoppedReplica, Survivor, UnusableReplica
from nodes.sql import sequences
from nodes.sql.databases import all_databases, database_def
from nodes.sql.images import Image
from nodes.sql.schema import EntryKind, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import SqliteStore
from txstore.protocol import ids
from txstore.protocol.namespaces import first_name, namespace_of
from txstore.protocol.revoked_access import LaterAccess
from txstore.protocol.roles import STATE_TABLE

MARGIN_MS = RESERVATION_MS + 2_000  # how far the lost oracle may have been ahead of this node's clock
MAX_COORDINATOR_LAG_MS = 10_000  # commits of at most this long are given up to keep a coordinator group's outcomes


class Rebuild:
    """Rebuilds a cluster in `stores`, which must be empty. The first of the `survivors` will lead it.

    The constructor gathers the replicas, and sets the attributes below. Afterwards, call `rewind` or `start_empty`,
    once.

    - `ts` is the latest timestamp to which the cluster can be rewound. If there is none, `obstacle` says why.
    - `forgotten` names the coordinator groups whose outcomes and idempotency keys a rewind loses.
    - `warnings` describes the replicas that were passed over.
    - `membership` is the newest that is known. `members` are the survivors in it, and `removed` all other nodes that
      the cluster has ever had.
    """

    def __init__(self, survivors: Sequence[Survivor], stores: StoreManager) -> None:
        self._survivors = survivors
        self._stores = stores
        self._node = survivors[0].node
        self._identity = survivors[0].identity
        self.warnings: list[str] = []
        self._replicas = self._open_best_replicas()
        self.membership = self._newest_membership()
        nodes = {*self._identity.incarnations, *(descriptor.node for descriptor in self.membership.joined)}
        staying = nodes.intersection(survivor.node for survivor in survivors).difference(self.membership.removed)
        self.members = sorted({self._node, *staying})
        self.removed = sorted(nodes.union(self.membership.removed).difference(self.members))
        self._known_splits = {shard: ts for survivor in survivors for shard, ts in survivor.point.splits.items()}
        self._unsplit = ShardMap(self._identity.shards)
        self._coordinators = [name for name in initial_configurations(self._identity) if name[0] == "c"]
        self._logs = list(self._unapplied_entries())
        self._tails = [entry for log in self._logs for entry in log]
        shards_ts = min(self._closed_ts(SYSTEM_SHARD), *map(self._covered_ts, self._unsplit.live))
        needed_ts = min(shards_ts, self.newest_commit_ts()) - at_ms(MAX_COORDINATOR_LAG_MS)
        self.forgotten = [name for name in self._coordinators if self._closed_ts(name) <= max(0, needed_ts)]
        self.ts = min(
            [shards_ts, *(self._closed_ts(name) for name in self._coordinators if name not in self.forgotten)]
        )
        self._map = ShardMap(self._identity.shards, tuple(sorted(self._retired(self._unsplit.live))))
        self.obstacle = self._find_obstacle()

    # -- choosing the replicas and the timestamp

    def _open_best_replicas(self) -> dict[str, StoppedReplica]:
        """Opens the most complete usable replica of each group that any survivor has."""
        holders: dict[str, list[Survivor]] = {}
        for survivor in self._survivors:
            for name in survivor.replicas():
                holders.setdefault(name, []).append(survivor)
        replicas = {}
        for name, candidates in holders.items():
            for survivor in sorted(candidates, key=lambda candidate: -candidate.point.closed_ts(name)):
                try:
                    replicas[name] = survivor.open(name, self._stores)
                    break
                except UnusableReplica as error:
                    self.warnings.append(str(error))
        return replicas

    def _newest_membership(self) -> ClusterMembership:
        """Returns the membership in `s0`. If all its stores are lost, the journals still tell who has joined."""
        configurations = [
            survivor.replicas().get(SYSTEM_SHARD, initial_configuration()) for survivor in self._survivors
        ]
        if SYSTEM_SHARD in self._replicas:
            configurations.append(self._replicas[SYSTEM_SHARD].configuration)
        return reduce(newer, configurations).members.membership

    def _unapplied_entries(self) -> Iterator[list[Any]]:
        """Yields, for each log of each survivor, the entries that the chosen replicas have not applied."""
        for survivor in self._survivors:
            for name in survivor.replicas():
                applied = self._replicas[name].store.applied if name in self._replicas else 0
                yield list(survivor.entries_after(name, applied))

    def _closed_ts(self, group: str) -> int:
        return self._replicas[group].closed_ts if group in self._replicas else 0

    def _covered_ts(self, shard: int) -> int:
        """Returns the timestamp up to which a shard or its descendants have every commit to its hash slots."""
        own_ts = self._closed_ts(ids.group_name(shard))
        if shard not in self._known_splits:
            return own_ts
        return max(own_ts, min(map(self._covered_ts, self._unsplit.children_of(shard))))

    def _retired(self, shards: Sequence[int]) -> Iterator[int]:
        """Yields those of the shards and their descendants whose splits are kept.

        A split is undone if the parent is complete up to `ts`. Otherwise the children are used, which have the parent's
        history, even if `ts` is before the split.
        """
        for shard in shards:
            if shard in self._known_splits and self._closed_ts(ids.group_name(shard)) < max(self.ts, 1):
                yield shard
                yield from self._retired(self._unsplit.children_of(shard))

    def _find_obstacle(self) -> str:
        live = [SYSTEM_SHARD, *self._map.names]
        if missing := [name for name in live if not self._closed_ts(name)]:
            return f"no survivor has a complete replica of {', '.join(missing)}"
        for name in live:
            # Versions that ended up to `horizon` are deleted. That does no harm if the shard has no later commit.
            watermarks = self._shards()[name].watermarks
            if self.ts < min(watermarks.horizon, watermarks.largest_ts):
                time = f"{ids.time_at(self.ts):%Y-%m-%d %H:%M:%S} UTC"
                return f"some groups are complete only up to {time}, and {name} keeps no history that old"
        return ""

    def _shards(self) -> dict[str, SqliteEngine]:
        stores = {name: replica.store for name, replica in self._replicas.items()}
        return {name: store for name, store in stores.items() if isinstance(store, SqliteEngine)}

    def _decisions(self) -> list[SqliteDecisions]:
        return [replica.store for replica in self._replicas.values() if isinstance(replica.store, SqliteDecisions)]

    def has_majorities(self) -> bool:
        """Returns whether the members seem to be a majority of every group, so that they could simply be started."""
        groups = [replica.configuration.members for replica in self._replicas.values()]
        is_whole = not (self.obstacle or self.forgotten or self.warnings)
        return is_whole and all(len(set(group.voters).intersection(self.members)) >= group.quorum for group in groups)

    # -- what is lost

    def newest_commit_ts(self) -> int:
        """Returns the timestamp of the last commit of which any survivor knows."""
        applied = [engine.watermarks.largest_ts for engine in self._shards().values()]
        return max([0, *applied, *self._commits_in_tails().values()])

    def outcome_horizon(self) -> int:
        """Returns the time up to which transactions may have been forgotten, so that `lost_after` lacks them."""
        horizons = [engine.watermarks.outcome_horizon for engine in self._shards().values()]
        return max([0, *horizons, *(store.watermarks().outcome_horizon for store in self._decisions())])

    def lost_after(self, ts: int) -> dict[bytes, int]:
        """Maps the ids of the known transactions after `ts` to their commit timestamps, or to 0 if no survivor has
        learnt their outcome.
        """
        ended = {entry.txn for entry in self._tails if isinstance(entry, EndTxn)}
        prepared = [txn for engine in self._shards().values() for txn, _ in engine.prepared()]
        prepared += [entry.txn for entry in self._tails if isinstance(entry, PrepareTxn)]
        lost = {txn: 0 for txn in prepared if txn not in ended}
        lost |= {txn: commit_ts for txn, commit_ts in self._commits_in_tails().items() if commit_ts > ts}
        for engine in self._shards().values():
            lost |= rewind.commits_after(engine, ts)
        for store in self._decisions():
            lost |= rewind.decisions_after(store, ts)
        return {txn: commit_ts for txn, commit_ts in lost.items() if not self._is_kept(txn, ts)}

    def tables_of(self, lost: dict[bytes, int], ts: int) -> dict[bytes, set[str]]:
        """Maps the transactions in the result of `lost_after(ts)` to the names of the tables that they have changed.

        It lacks what only a lost shard knew.
        """
        engines = self._shards().values()
        entries = [entry for entry in self._tails if isinstance(entry, PrepareTxn | CommitTxn | Spill)]
        entries += [decode_prepared(record) for engine in engines for _, record in engine.prepared()]
        changes = {(entry.txn, image.table) for entry in entries for image in entry.images}
        changes.update(change for engine in engines for change in rewind.changed_tables(engine, ts, lost))
        names = _table_names([lifetime.table for engine in engines for lifetime in engine.lifetimes()])
        tables: dict[bytes, set[str]] = {txn: set() for txn in lost}
        for txn, table in changes:
            if txn in lost and table in names:
                tables[txn].add(names[table])
        return tables

    def later_access(self, ts: int) -> LaterAccess:
        """Returns what the survivors know of the definitions after `ts`, and of the newest users and tokens."""
        engines = list(self._shards().values())
        writes = self._unapplied_writes(ts)
        later = LaterAccess(later_definitions(engines, writes, ts))
        if table := next(filter(None, (engine.table_named(STATE_TABLE) for engine in engines)), None):
            newest_map = reduce(ShardMap.after_split, sorted(self._known_splits), self._unsplit)
            closed_ts = {name: self._closed_ts(name) for name in self._shards()}
            later.kinds = self._shared_state(table, newest_map).newest(closed_ts, writes)
        return later

    def _unapplied_writes(self, ts: int) -> list[Write]:
        """Returns the changes that may have committed after `ts`, and are only prepared or logged, oldest first."""
        engines = self._shards().values()
        entries: list[Any] = [decode_prepared(record) for engine in engines for _, record in engine.prepared()]
        entries += [entry for log in self._logs for entry in final_entries(log)]
        commits = self.lost_after(ts)
        for entry in [entry for entry in entries if isinstance(entry, PrepareTxn) and commits.get(entry.txn) == 0]:
            has_ended = any(engine.outcome(entry.txn, home) for engine in engines for home in (False, True))
            if not has_ended:  # it holds its locks, so any other change of the same objects is later
                commits[entry.txn] = max(ts, entry.min_commit_ts) + 1
        writes = [Write(commits[entry.txn], entry) for entry in entries if commits.get(entry.txn)]
        return sorted(writes, key=lambda write: write.ts)

    def _commits_in_tails(self) -> dict[bytes, int]:
        commits = [entry for entry in self._tails if isinstance(entry, CommitTxn | EndTxn | DecideTxn)]
        return {entry.txn: entry.commit_ts for entry in commits if entry.commit_ts}

    def _is_kept(self, txn: bytes, ts: int) -> bool:
        """Returns whether the transaction is known to have committed by `ts`, and so is not lost.

        A tail may have a late copy of an entry whose transaction had already committed. The outcome is at the commit
        group or the anchor, which the id names (docs/reference/glossary.md).
        """
        return any(0 < self._commit_ts(group, txn) <= ts for group in (ids.commit_group_of(txn), ids.anchor_of(txn)))

    def _commit_ts(self, group: str, txn: bytes) -> int:
        """Returns the commit timestamp that a group has recorded for the transaction, or 0."""
        if group not in self._replicas:
            return 0
        store = self._replicas[group].store
        if isinstance(store, SqliteDecisions):
            record = store.decision(txn)
            return 0 if record is None else int(decode_decision(record).commit_ts)
        record = cast(SqliteEngine, store).outcome(txn, is_commit_group=True)
        return 0 if record is None else int(decode_outcome_head(record).commit_ts)

    # -- the new cluster

    def rewind(self, clock_ms: int, skipped_values: int, archived: LaterAccess | None = None) -> list[bytes]:
        """Rewinds all stores to `ts`, and returns the groups' records for a new journal.

        `clock_ms` is the current wall time. Each sequence skips `skipped_values`, which the lost nodes may have handed
        out. `archived` is what the archive knows of later changes of access.
        """
        assert not self.obstacle, f"the cluster cannot be rewound: {self.obstacle}"
        # What must not go back is collected before any store changes.
        reserved = self._reserved_ts(clock_ms)
        catalog_version = max(engine.catalog_version for engine in self._shards().values())
        drawn = self._sequence_rows()
        later = self.later_access(self.ts)
        later.add(archived or LaterAccess())
        for name in [name for name in self._replicas if not self._is_used(name)]:
            self._drop(name)
        for name, engine in self._shards().items():
            rewind.rewind_shard(engine, self.ts, catalog_version)
            for table in engine.tables():
                if table.kind == EntryKind.SEQUENCE and sequences.shard_of(table, self._map) == name:
                    _advance_sequence(engine, table, drawn[table.id], skipped_values, reserved)
        if state_table := self._shards()[SYSTEM_SHARD].table_named(STATE_TABLE):
            self._shared_state(state_table, self._map).revoke(later.rows(), reserved)
        revoke_grants(
            {name: self._shards()[name] for name in (SYSTEM_SHARD, *self._map.names)},
            [version for version in later.definitions if version.ts > self.ts],
            reserved,
        )
        for store in self._decisions():
            rewind.rewind_decisions(store, self.ts, reserved)
        for name in self.forgotten:
            self._create_empty(name, reserved)
        return self._restart_logs()

    def start_empty(self, clock_ms: int, archived_ts: int) -> list[bytes]:
        """Replaces all stores by empty ones, and returns the groups' records for a new journal.

        The oracle continues after `archived_ts` too, which is the end of the archive.
        """
        reserved = max(self._reserved_ts(clock_ms), archived_ts + at_ms(MARGIN_MS))
        for name in list(self._replicas):
            self._drop(name)
        for name in [*self._coordinators, SYSTEM_SHARD, *self._map.names]:
            self._create_empty(name, reserved)
        return self._restart_logs()

    def system_configuration(self) -> Configuration:
        """Returns the members of `s0` in the rebuilt cluster."""
        return Configuration(self._replicas[SYSTEM_SHARD].store.applied, self._members(SYSTEM_SHARD))

    def _shared_state(self, table: TableDef, shards: ShardMap) -> SharedState:
        """Returns the users' rows in the complete replicas, which leaves out a child that waits for its rows."""
        engines = {name: engine for name, engine in self._shards().items() if self._closed_ts(name)}
        return SharedState(table, engines, shards)

    def _is_used(self, group: str) -> bool:
        """Returns whether the rewound cluster keeps the group's store. A later split or move would mistake any other
        for its own.

        A retired shard is kept only for its outcomes, so it must have all of them.
        """
        if group in self._coordinators:
            return group not in self.forgotten
        if (code := ids.group_code(group)) in self._map.retired:
            return self._closed_ts(group) >= self._known_splits[code]
        return group == SYSTEM_SHARD or code in self._map.live

    def _drop(self, group: str) -> None:
        self._stores.drop(group, self._replicas.pop(group).store)

    def _create_empty(self, group: str, reserved: int) -> None:
        """Creates a store for which all earlier transactions have expired, so that it calls none of them aborted."""
        replica = StoppedReplica(group, cast(SqliteStore, self._stores.open(group)), 0)
        changes: list[Any] = [AdvanceWatermarks(reserved, reserved, reserved)]
        if group in self._coordinators:
            changes = [ReserveTimestamps(reserved), ExpireDecisions(reserved)]
        # No later change of the members may get CHILD_BASE_SLOT, which marks a child that waits for its parent's rows.
        replica.apply([Entry(slot, 1, encode(change)) for slot, change in enumerate(changes, CHILD_BASE_SLOT)])
        self._replicas[group] = replica

    def _reserved_ts(self, clock_ms: int) -> int:
        """Returns the timestamp after which the new oracle continues."""
        known = [at_ms(clock_ms), self.newest_commit_ts(), *self._known_splits.values()]
        known += [ts for survivor in self._survivors for ts in (survivor.point.ts, *survivor.point.closed.values())]
        known += [engine.watermarks.horizon for engine in self._shards().values()]
        known += [store.watermarks().reserved for store in self._decisions()]
        known += [entry.until for entry in self._tails if isinstance(entry, ReserveTimestamps)]
        known += [ts for store in self._decisions() for ts in rewind.decisions_after(store, self.ts).values()]
        return max(known) + at_ms(MARGIN_MS)

    def _sequence_rows(self) -> dict[int, list[list[int]]]:
        """Maps each sequence's id to its newest rows, from the stores and from the tails of the logs. A row is [id,
        last value, is called] (nodes/sql/sequences.py).
        """
        rows: dict[int, list[list[int]]] = {}
        for engine in [
            store for name, store in self._shards().items() if ids.group_code(name) not in self._map.retired
        ]:
            for sequence in [
                lifetime.table for lifetime in engine.lifetimes() if lifetime.table.kind == EntryKind.SEQUENCE
            ]:
                rows.setdefault(sequence.id, []).extend(list(row[1:]) for row in rewind.current_rows(engine, sequence))
        for entry in self._tails:
            for image in entry.images if isinstance(entry, CommitTxn) else ():
                if image.table in rows and image.row is not None:
                    rows[image.table].append(image.row)
        return rows

    def _restart_logs(self) -> list[bytes]:
        return [
            record for name, replica in self._replicas.items() for record in replica.restart_log(self._members(name))
        ]

    def _members(self, group: str) -> Members:
        """Returns a group's members in the rebuilt cluster.

        The first survivor is the only voter. The others are learners of `s0`, like nodes that have just joined, so the
        balancer gives them replicas. A retired shard without a store counts as deleted, so its outcomes have expired.
        """
        members = Members((self._node,), former=tuple(self.removed))
        if (code := ids.group_code(group)) in self._map.retired:
            return replace(members, split=Split(self._known_splits[code], members.voters))
        if group != SYSTEM_SHARD:
            return members
        membership = ClusterMembership(
            joined=tuple(descriptor for descriptor in self.membership.joined if descriptor.node in self.members),
            removed=members.former,
            deleted={
                shard: self._known_splits[shard]
                for shard in self._map.retired
                if ids.group_name(shard) not in self._replicas
            },
            settings=self.membership.settings,
        )
        learners = tuple(node for node in self.members if node != self._node)
        return replace(members, learners=learners, membership=membership)


def _table_names(entries: list[TableDef]) -> dict[int, str]:
    """Maps the ids of the tables to their newest names, which are like `orders` or `orders in shop`."""
    ordered = sorted(entries, key=lambda entry: entry.version)
    databases = {database_def(entry).namespace: entry.short_name for entry in all_databases(ordered)}
    names = {}
    for table in [entry for entry in ordered if entry.kind == EntryKind.TABLE and not entry.job_id]:
        names[table.id] = table.local_name
        if namespace := namespace_of(table.name):
            names[table.id] += f" in {databases.get(namespace) or first_name(namespace)}"
    return names


def _advance_sequence(engine: SqliteEngine, sequence: TableDef, drawn: list[list[int]], skipped: int, ts: int) -> None:
    """Moves a sequence past all values that may have been handed out, and commits that at `ts`.

    It takes the furthest state among the rewound row and `drawn`, the rows from before the rewind (see
    `_sequence_rows`). Then it skips `skipped` values, but at most a hundredth of those left, so that a small sequence
    is not used up.
    """
    # This has one row (commit timestamp, id, last value, is called), or none if the sequence was never used.
    current = rewind.current_rows(engine, sequence)
    state = sequences.from_row(current[0][2:]) if current else sequences.initial(sequence)
    for later in (sequences.from_row(row[1:]) for row in drawn):
        state = sequences.after(sequence, state, max(0, sequences.distance(sequence, state, later)))
    # `after` stops at the end of the sequence, so this counts the values that are left.
    left = sequences.distance(sequence, state, sequences.after(sequence, state, 1 << 64))
    row = [sequence.id, *sequences.to_row(sequences.after(sequence, state, min(skipped, left // 100)))]
    image = Image(sequence.id, row[:1] if current else None, current[0][0] if current else 0, row)
    rewind.commit_images(engine, [image], ts)
