"""Keeps the chosen log of each group, and derives the reference state from it with a simple interpreter.

Every entry that a replica applies is compared with this log. A new entry is interpreted and checked against
docs/architecture/overview.md#invariants. The final checks (history.py) use this state as the truth.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from typing import Any

from nodes.constants import Constants
from nodes.core.engine import Watermarks
from nodes.core.entry import Entry
from nodes.core.locks import CONFLICT, Mode
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Members, decode_members
from nodes.core.txn.entries import (
    AbortTxn,
    AdvanceWatermarks,
    CommitTxn,
    DecideTxn,
    DiscardSpills,
    DoneTxns,
    EndTxn,
    ExpireDecisions,
    FenceKey,
    PrepareTxn,
    ReserveTimestamps,
    Spill,
    UndoSpill,
    UnprepareTxn,
    decode_coordinator_entry,
    decode_shard_entry,
)
from nodes.core.txn.messages import KeyBinding, KeyRecord
from nodes.sql import keys
from nodes.sql.images import Image
from nodes.sql.schema import CATALOG_TABLE, SHARD_SLOTS, Change, TableDef
from tests.sim.checks.lock_tree import lock_paths, locks_of_spill, may_write
from tests.sim.coverage import count
from tests.sim.env.timeline import MS, Timeline
from txstore.protocol import ids


class Violation(Exception):
    """An invariant does not hold; `invariant` is its name."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant


def require(holds: bool, invariant: str, message: str) -> None:
    if not holds:
        raise Violation(invariant, message)


FOREVER = 1 << 63
SPLITS = "23 splits"
Version = tuple[int, bytes, list[Any] | None]  # commit_ts, txn, row (None: deleted)


def tables_of(spill: Spill) -> list[int]:
    return [spill.images[0].table] if spill.ddl is None else spill.ddl.locked_ids


class ShardModel:
    """Interprets one shard's log entry by entry."""

    def __init__(self, model: ReferenceModel, group: str, slots: list[int]) -> None:
        self.model = model
        self.group = group
        self.slots = slots  # hash slots, without gaps
        self.born_ts = 0  # the timestamp of its parent's split
        self.split_ts = 0
        self.prepared: dict[bytes, PrepareTxn] = {}
        self.outcomes: dict[bytes, tuple[bool, int]] = {}
        self.tables: dict[int, TableDef] = {}
        self.created: dict[int, int] = {}  # table -> timestamp from which it is no longer staged
        self.dropped: dict[int, int] = {}  # table -> timestamp of its drop
        self.rows: dict[tuple[int, tuple[Any, ...]], list[Version]] = {}
        self.spills: dict[bytes, list[Spill]] = {}  # those that are neither committed nor undone
        self.watermarks = Watermarks()
        self.version = 0  # of the catalog
        self._replaced: dict[tuple[int, int], TableDef] = {}  # (table, version) -> the definition before it

    def apply(self, data: bytes) -> None:
        entry = decode_shard_entry(data)
        if self.split_ts and isinstance(entry, PrepareTxn | CommitTxn | Spill):
            raise Violation(SPLITS, f"{self.group} logs {entry.txn.hex()} after its split")
        if isinstance(entry, PrepareTxn):
            self._prepare(entry)
        elif isinstance(entry, CommitTxn):
            self._commit(entry)
        elif isinstance(entry, EndTxn):
            self._end(entry)
        elif isinstance(entry, AdvanceWatermarks) and not self.split_ts:
            self._advance_watermarks(entry)
        elif isinstance(entry, Spill):
            self._spill(entry)
        elif isinstance(entry, UndoSpill):
            self._undo_spill(entry)
        elif isinstance(entry, DiscardSpills):  # unlike a shard, this class has nothing to purge afterwards
            for number in range(len(self.spills[entry.txn]), entry.kept, -1):
                self._undo_spill(UndoSpill(entry.txn, number))
        elif isinstance(entry, UnprepareTxn):
            self._unprepare(entry)
        elif isinstance(entry, AbortTxn) and entry.txn not in self.outcomes and entry.txn not in self.prepared:
            self.outcomes[entry.txn] = (False, 0)

    def retire(self, ts: int) -> None:
        is_drained = not self.prepared and not any(self.spills.values())
        require(is_drained, SPLITS, f"{self.group} splits with a prepared transaction or a spill")
        newest = max([self.born_ts, *(commit_ts for _, commit_ts in self.outcomes.values())])
        require(newest < ts, SPLITS, f"{self.group} splits at {ts}, but has a commit at {newest}")
        self.split_ts = ts

    def children(self) -> list[ShardModel]:
        """Derives the first states of a retired shard's children. It shares only the hash function with the product."""
        first = self.model.initial_shards + 2 * int(self.group[1:]) - 1
        half = len(self.slots) // 2
        return [self._child(f"s{first}", self.slots[:half]), self._child(f"s{first + 1}", self.slots[half:])]

    def _child(self, group: str, slots: list[int]) -> ShardModel:
        child = ShardModel(self.model, group, slots)
        child.born_ts = self.split_ts
        child.watermarks = self.watermarks
        child.version = self.version
        child.tables = dict(self.tables)
        child.created = dict(self.created)
        child.dropped = dict(self.dropped)
        child.rows = {at: list(versions) for at, versions in self.rows.items() if child.owns(*at)}
        return child

    def owns(self, id: int, key: tuple[Any, ...]) -> bool:
        table = self.tables[id]
        values = [key[table.primary_key.index(at)] for at in table.shard_by]
        slot = keys.shard_slot([table.columns[at].type for at in table.shard_by], values)
        return self.slots[0] <= slot <= self.slots[-1]

    def _advance_watermarks(self, entry: AdvanceWatermarks) -> None:
        """Checks and moves the watermarks. Unlike a shard, this class keeps all outcomes."""
        old = self.watermarks
        new = Watermarks(
            max(old.txn_horizon, entry.txn_horizon),
            max(old.outcome_horizon, entry.outcome_horizon),
            max(old.horizon, entry.horizon),
        )
        require(
            new.outcome_horizon <= new.txn_horizon,
            "garbage collection",
            f"{self.group} forgets outcomes of ids that it still accepts: {new}",
        )
        constants = self.model.constants
        is_early = (
            self.model.is_younger(entry.txn_horizon, constants.txn_age_max_ms)
            or self.model.is_younger(entry.outcome_horizon, constants.outcomes_kept_ms)
            or self.model.must_keep_history(entry.horizon)
        )
        require(not is_early, "garbage collection", f"{self.group} forgets data earlier than promised")
        for txn in self.prepared:
            require(
                ids.time_of(txn) > new.txn_horizon,
                "garbage collection",
                f"{self.group} passes {txn.hex()}, which is prepared",
            )
        self.watermarks = new

    def _spill(self, entry: Spill) -> None:
        """Installs the rows at the spill's timestamp. The clients' answers show whether they stay hidden."""
        locks = self._locks_of(entry)
        label = f"{self.group}: {entry.txn.hex()}"
        require(entry.txn not in self.prepared, "4 atomicity", f"{label} spills after its prepare")
        self._check_locks(CommitTxn(entry.txn, entry.images, locks, [], entry.ts))
        self.spills.setdefault(entry.txn, []).append(entry)
        self._install(entry.txn, entry.images, entry.ts)
        if entry.ddl is not None:
            self.model.on_spilled_version(entry.txn, entry.ddl.version)
            self._define(entry.ddl, FOREVER)

    def _locks_of(self, spill: Spill) -> list[tuple[int, bytes, Mode]]:
        return [(table, key, mode) for (table, key), mode in locks_of_spill(spill, self.tables.get)]

    def _undo_spill(self, entry: UndoSpill) -> None:
        require(entry.txn not in self.prepared, "4 atomicity", f"{self.group} undoes the prepared {entry.txn.hex()}")
        spill = self.spills[entry.txn].pop()
        kept = {key: [each for each in versions if each[0] != spill.ts] for key, versions in self.rows.items()}
        self.rows = {key: versions for key, versions in kept.items() if versions}
        if spill.ddl is not None:
            self._undo_ddl(spill.ddl)

    def _undo_ddl(self, change: Change) -> None:
        for id in change.dropped:
            del self.dropped[id]
        for table in change.put:
            old = self._replaced.pop((table.id, table.version), None)
            if old is None or old.job_id:
                self.created.pop(table.id, None)
            if old is None:
                del self.tables[table.id]
                continue
            self.tables[table.id] = old
            for key, (since, txn, row) in self.current(table.id).items():
                self.rows[table.id, key][-1] = (since, txn, (row or [])[: len(old.columns)])

    def _publish(self, txn: bytes, ts: int) -> None:
        for id in [id for spill in self.spills.pop(txn, ()) for id in tables_of(spill)]:
            for timestamps in (self.created, self.dropped):
                if timestamps.get(id) == FOREVER:
                    timestamps[id] = ts

    def _is_late(self, txn: bytes) -> bool:
        """Returns whether shards must ignore the id, because they may have forgotten its record."""
        return ids.time_of(txn) <= self.watermarks.txn_horizon

    def _prepare(self, entry: PrepareTxn) -> None:
        if entry.txn in self.prepared or entry.txn in self.outcomes or self._is_late(entry.txn):
            return
        self._check_locks(entry)
        self.prepared[entry.txn] = entry
        if isinstance(entry.ddl, Change) and not entry.ddl.ids:
            self.model.reservations[entry.txn] = range(self.version + 1, entry.ddl.version + 1)

    def _unprepare(self, entry: UnprepareTxn) -> None:
        prepared = self.prepared.pop(entry.txn, None)
        decided = self.model.decisions.get(entry.txn)
        label = f"{self.group} takes back its vote for {entry.txn.hex()}"
        require(prepared is None or prepared.is_tentative, "4 atomicity", f"{label}, which was final")
        require(decided is None or not decided.commit, "4 atomicity", f"{label}, which is committed")

    def _commit(self, entry: CommitTxn) -> None:
        if entry.txn in self.outcomes or self._is_late(entry.txn):
            return
        require(
            self.group in (ids.commit_group_of(entry.txn), ids.anchor_of(entry.txn)),
            "3 one decision",
            f"{self.group} commits an id of another commit group",
        )
        require(entry.txn not in self.model.decisions, "3 one decision", f"{self.group} commits a decided id")
        if ids.anchor_of(entry.txn):
            count("interactive transaction committed in one phase")
        self._check_locks(entry)
        if entry.commit_ts:
            self.model.on_committed(entry.txn, entry.commit_ts, [self.group])
        else:
            self.model.unchanged.add(entry.txn)
        self.outcomes[entry.txn] = (True, entry.commit_ts)
        self._install(entry.txn, entry.images, entry.commit_ts)

    def _end(self, entry: EndTxn) -> None:
        prepared = self.prepared.pop(entry.txn, None)
        if prepared is None:
            record = self.outcomes.setdefault(entry.txn, (False, 0))
            require(record[0] == entry.commit, "3 one decision", f"{self.group} gives {entry.txn.hex()} two outcomes")
            return
        decided = self.model.decisions.get(entry.txn)
        if entry.commit:
            require(
                decided is not None and decided.commit, "3 one decision", f"{self.group} commits without a decision"
            )
            assert decided is not None, "checked above"
            require(decided.commit_ts == entry.commit_ts, "4 atomicity", f"{self.group} commits at another timestamp")
            require(self.group in decided.participants, "4 atomicity", f"{self.group} commits but is not a participant")
        else:
            require(decided is None or not decided.commit, "3 one decision", f"{self.group} aborts a committed id")
            self.model.aborted_at_shard.add(entry.txn)
        self.outcomes[entry.txn] = (entry.commit, entry.commit_ts)
        if entry.commit:
            self._publish(entry.txn, entry.commit_ts)
            if prepared.ddl is not None:
                self._define(prepared.ddl, entry.commit_ts)
            self._install(entry.txn, prepared.images, entry.commit_ts)

    def _define(self, change: Change, ts: int) -> None:
        """`ts` is FOREVER for a spill."""
        self.version = max(self.version, change.version)
        for id in change.dropped:
            require(id in self.tables and id not in self.dropped, "15 tables", f"{self.group} drops {id} twice")
            self.dropped[id] = ts
        for table in change.put:
            old = self.tables.get(table.id)
            is_newer = old is None or (old.version < table.version and table.id not in self.dropped)
            require(is_newer, "15 tables", f"{self.group}: table {table.id} is created twice")
            self.tables[table.id] = table
            if old is not None:
                self._replaced[table.id, table.version] = old
            if not table.job_id:
                self.created.setdefault(table.id, ts)
            defaults = [column.missing_value for column in table.columns[len(old.columns) :]] if old else []
            for key, (since, txn, row) in self.current(table.id).items() if defaults else ():
                self.rows[table.id, key][-1] = (since, txn, [*(row or ()), *defaults])
        if self.group == "s0":
            names = [each.name for each in self.live_tables()]
            require(len(set(names)) == len(names), "15 tables", f"two entries have the same name: {names}")

    def live_tables(self) -> list[TableDef]:
        return [self.tables[id] for id in sorted(self.tables) if id not in self.dropped]

    def _check_locks(self, entry: PrepareTxn | CommitTxn) -> None:
        locks = {(table, key): mode for table, key, mode in entry.locks}
        for other in self.prepared.values():
            for table, key, mode in other.locks:
                held = locks.get((table, key))
                free = held is None or not CONFLICT[held][mode]
                require(free, "11 locks", f"{self.group}: {entry.txn.hex()} and {other.txn.hex()} hold {table} {key!r}")
        for spill in [spill for spills in self.spills.values() for spill in spills]:
            is_free = not any(
                (table, key) in locks and CONFLICT[locks[table, key]][mode]
                for table, key, mode in self._locks_of(spill)
            )
            message = f"{self.group}: {entry.txn.hex()} locks rows in the spills of {spill.txn.hex()}"
            require(is_free or spill.txn == entry.txn, "11 locks", message)
        for image in entry.images:
            if image.table == CATALOG_TABLE:
                continue
            paths = lock_paths(image, self.tables[image.table])
            for path in paths:
                message = f"{self.group}: an image of table {image.table} is not covered by its entry's locks"
                require(may_write(locks, image.table, path, keeps_key=paths[:1] == paths[1:]), "11 locks", message)

    def _key_at(self, image: Image) -> tuple[int, ...]:
        return self.tables[image.table].primary_key

    def _install(self, txn: bytes, images: list[Image], ts: int) -> None:
        images = [image for image in images if image.table != CATALOG_TABLE]
        require(not images or ts > self.born_ts, SPLITS, f"{self.group} commits below the split of its parent")
        for image in images:
            exists = image.table in self.tables and image.table not in self.dropped
            require(exists, "15 tables", f"{self.group}: {txn.hex()} writes the missing table {image.table}")
            fits = image.row is None or len(image.row) == len(self.tables[image.table].columns)
            require(fits, "15 tables", f"{self.group}: {txn.hex()} writes a row of another shape: {image.row}")
            if image.old_key is not None:
                versions = self.rows.get((image.table, tuple(image.old_key)), [])
                latest = versions[-1] if versions else (0, b"", None)
                exact = latest[2] is not None and latest[0] == image.old_ts
                require(exact, "10 images", f"{self.group}: {txn.hex()} replaces a version that does not exist")
                versions.append((ts, txn, None))
                require(latest[0] < ts, "10 images", f"{self.group}: _ts does not rise at {image.old_key}")
        for image in images:
            if image.row is not None:
                self._insert(txn, image, ts)

    def _insert(self, txn: bytes, image: Image, ts: int) -> None:
        assert image.row is not None, "a delete inserts nothing"
        key = tuple(image.row[i] for i in self._key_at(image))
        require(self.owns(image.table, key), SPLITS, f"{self.group} gets the row {key}, whose slot it does not have")
        versions = self.rows.setdefault((image.table, key), [])
        if versions and versions[-1][:2] == (ts, txn):
            versions[-1] = (ts, txn, image.row)
            return
        free = not versions or versions[-1][2] is None
        require(free, "10 images", f"{self.group}: {txn.hex()} inserts {key} over a version")
        require(not versions or versions[-1][0] < ts, "10 images", f"{self.group}: _ts does not rise at {key}")
        versions.append((ts, txn, image.row))

    def current(self, table: int) -> dict[tuple[Any, ...], Version]:
        return {key: v[-1] for (t, key), v in self.rows.items() if t == table and v[-1][2] is not None}


class ReferenceModel:
    """The reference state of all groups.

    `committed` maps ids to their commit_ts. `unchanged` has the ids that a log records as committed without changes,
    and `read_only` those that their gateway reports as such. `decisions` has a coordinator's first decision per id.
    """

    def __init__(self, initial_shards: int) -> None:
        self.initial_shards = initial_shards
        self.membership_changes = 0
        self.members: dict[str, Members] = {}  # of the groups that are new, or have changed them
        self.first_states: dict[str, ShardModel] = {}  # of the children of splits
        self.retired: list[int] = []  # in the order of their splits
        self.deleted: set[str] = set()
        self.logs: dict[str, list[Entry]] = {}
        self.shards = {f"s{number}": ShardModel(self, f"s{number}", []) for number in range(initial_shards + 1)}
        for slot in range(SHARD_SLOTS):
            self.shards[f"s{1 + slot * initial_shards // SHARD_SLOTS}"].slots.append(slot)
        self.decisions: dict[bytes, DecideTxn] = {}
        self.committed: dict[bytes, int] = {}
        self.committed_at: dict[bytes, int] = {}  # in the simulator's time
        self.unchanged: set[bytes] = set()
        self.read_only: set[bytes] = set()
        self.participants: dict[bytes, list[str]] = {}
        self.aborted_at_shard: set[bytes] = set()
        self.issued: dict[int, int] = {}
        self.gc_watermarks: dict[str, int] = {}
        self.unacknowledged: set[bytes] = set()
        self.keys: dict[bytes, KeyRecord] = {}
        self.reservations: dict[bytes, range] = {}  # the catalog versions that each transaction tried to reserve
        self._reserved_for: dict[bytes, bytes] = {}  # such a transaction -> the one that uses its versions
        self.max_commit_ts = 0  # the largest commit_ts in any log
        self.low_disk_until = 0  # the simulator's time after which no disk has been low; 0 if none ever was
        self.constants = Constants()  # replaced by the run's constants
        self.timeline = Timeline()  # replaced by the run's timeline
        self._timestamp_requests: list[tuple[int, int]] = []  # (time of the request, timestamp) for the oracle, sorted
        self._txn_by_commit_ts: dict[int, bytes] = {}

    def live_shards(self) -> list[str]:
        """Returns the user shards that have not split, oldest first."""
        return [name for name, shard in self.shards.items() if shard.slots and not shard.split_ts]

    def on_entries(self, group: str, position: int, entries: list[Entry]) -> int:
        """Checks the entries that a replica applies after the slot `position`, and returns its new position."""
        log = self.logs.setdefault(group, [])
        for entry in entries:
            position += 1
            require(entry.slot == position, "1 agreement", f"{group}: expected slot {position}, got {entry.slot}")
            if position <= len(log):
                chosen = log[position - 1]
                require(chosen == entry, "1 agreement", f"{group}: slot {position} is both {chosen} and {entry}")
            else:
                last_epoch = log[-1].epoch if log else 0
                require(
                    entry.epoch >= last_epoch or not entry.data, "1 agreement", f"{group}: the epoch goes backwards"
                )
                log.append(entry)
                self._apply(group, entry)
        return position

    def _apply(self, group: str, entry: Entry) -> None:
        if entry.data.startswith(CONFIG_CHANGE_PREFIX):
            self._change_members(group, decode_members(entry.data))
        elif entry.data and group[0] == "s":
            self.shards[group].apply(entry.data)
        elif entry.data:
            decoded = decode_coordinator_entry(entry.data)
            if isinstance(decoded, DecideTxn):
                self._decide(group, decoded)
            elif isinstance(decoded, ExpireDecisions):
                self._expire_decisions(group, decoded)
            elif isinstance(decoded, DoneTxns):
                self._done(decoded)
            elif isinstance(decoded, FenceKey):
                self._fence_key(group, decoded)
            elif isinstance(decoded, ReserveTimestamps):
                require(group == "c1", "14 oracle", "a reservation outside the oracle's group")

    def _change_members(self, group: str, members: Members) -> None:
        self.membership_changes += 1
        earlier = self.members[group].split if group in self.members else None
        require(earlier in (None, members.split), SPLITS, f"{group} changes its split")
        self.members[group] = members
        if members.split is not None and earlier is None:
            self.shards[group].retire(members.split.ts)
            self.retired.append(int(group[1:]))
            self.first_states |= {child.group: child for child in self.shards[group].children()}
            for child in self.shards[group].children():
                self.shards[child.group] = child
                self.logs[child.group] = [Entry(1, 0, b"")]  # it stands for the first state
                self.members[child.group] = Members(members.voters)
        for number, ts in members.membership.deleted.items():
            self._delete(self.shards[f"s{number}"], ts)

    def _delete(self, shard: ShardModel, ts: int) -> None:
        require(ts == shard.split_ts > 0, SPLITS, f"{shard.group} is deleted, but has not split at {ts}")
        is_early = self.is_younger(ts, max(self.constants.outcomes_kept_ms, self.constants.history_kept_ms))
        require(not is_early, "garbage collection", f"{shard.group} is deleted earlier than promised")
        self.deleted.add(shard.group)
        shard.watermarks = Watermarks(ts, ts, ts + 1)

    def _expire_decisions(self, group: str, entry: ExpireDecisions) -> None:
        """Checks and moves a commit group's watermark. Unlike a commit group, this class keeps all decisions."""
        for txn in self.unacknowledged:
            passes = ids.commit_group_of(txn) == group and ids.time_of(txn) <= entry.until
            require(not passes, "garbage collection", f"{group} forgets {txn.hex()}, which is committed and not done")
        self.gc_watermarks[group] = max(self.gc_watermarks.get(group, 0), entry.until)

    def _key(self, group: str, key: bytes) -> KeyRecord | None:
        record = self.keys.get(key)
        return record if record is not None and record.created_ts > self.gc_watermarks.get(group, 0) else None

    def _try_bind(self, group: str, decision: DecideTxn, binding: KeyBinding) -> bool:
        if self._key(group, binding.key) is not None:
            return False
        self.keys[binding.key] = KeyRecord(decision.txn, decision.commit_ts, decision.commit_ts)
        return True

    def _fence_key(self, group: str, entry: FenceKey) -> None:
        record = self._key(group, entry.key)
        if 0 < entry.since <= self.gc_watermarks.get(group, 0):
            return
        if record is None or not record.txn:
            self.keys[entry.key] = KeyRecord(
                b"", 0, max(entry.created_ts, record.created_ts if record is not None else 0)
            )

    def _done(self, entry: DoneTxns) -> None:
        for txn in entry.txns:
            for group in self.participants.get(txn, ()):
                ended = txn in self.shards[group].outcomes
                require(ended, "garbage collection", f"{txn.hex()} is marked as done but has not ended at {group}")
            self.unacknowledged.discard(txn)

    def _decide(self, group: str, decision: DecideTxn) -> None:
        if decision.txn in self.decisions or ids.time_of(decision.txn) <= self.gc_watermarks.get(group, 0):
            return
        if decision.commit and decision.binding is not None and not self._try_bind(group, decision, decision.binding):
            decision = DecideTxn(decision.txn, False, 0, [], "its key is taken")
        if decision.commit:
            self.unacknowledged.add(decision.txn)
        self.decisions[decision.txn] = decision
        if decision.commit:
            is_valid = decision.txn not in self.aborted_at_shard
            require(is_valid, "3 one decision", f"{decision.txn.hex()} was committed after a shard had aborted it")
            self.on_committed(decision.txn, decision.commit_ts, decision.participants)

    def on_committed(self, txn: bytes, ts: int, participants: list[str]) -> None:
        require(
            ts not in self._txn_by_commit_ts,
            "14 oracle",
            f"{txn.hex()} shares its commit_ts {ts} with another transaction",
        )
        self._txn_by_commit_ts[ts] = txn
        self.max_commit_ts = max(self.max_commit_ts, ts)
        self.committed[txn] = ts
        self.committed_at[txn] = self.timeline.now
        self.participants[txn] = participants

    def on_spilled_version(self, txn: bytes, version: int) -> None:
        found = [each for each, versions in self.reservations.items() if version in versions and each in self.committed]
        is_own = len(found) == 1 and self._reserved_for.setdefault(found[0], txn) == txn
        require(is_own, "15 tables", f"{txn.hex()} has not reserved the version {version}")

    def must_keep_history(self, ts: int) -> bool:
        """Returns whether reads at `ts` are still promised. Only while a disk is low is that promise shorter."""
        last_low_at = min(self.low_disk_until, self.timeline.now)
        if last_low_at and not self.is_younger(ts, self.constants.shortest_history_ms, last_low_at):
            return False
        return self.is_younger(ts, self.constants.history_kept_ms)

    def is_younger(self, ts: int, age_ms: int, now: int = 0) -> bool:
        """Returns whether `ts` was issued less than `age_ms` before `now`, which defaults to the present.

        This uses simulator time, not the nodes' clocks: `ts` is young if the first value requested since then is <= it.
        """
        since = (now or self.timeline.now) - age_ms * MS
        first = bisect_right(self._timestamp_requests, (since, FOREVER))
        return first < len(self._timestamp_requests) and self._timestamp_requests[first][1] <= ts

    def on_timestamp(self, node: int, ts: int, after: int, sent_at: int) -> None:
        """Checks a timestamp from the oracle. `after` was the largest issued timestamp when it was requested."""
        require(ts not in self.issued, "14 oracle", f"{ts} was issued twice")
        require(ts > after, "14 oracle", f"{ts} was issued although {after} had been issued before its request")
        self.issued[ts] = node
        insort(self._timestamp_requests, (sent_at, ts))
