"""A shard's leader keeps multi-granularity locks in this table.

Locks form a tree of `(table, key)` nodes: the whole table on this shard (the key b""), the prefixes of its primary key,
and single rows. In this module, "node" always means a node of that tree. The modes are IS, IX, S, SIX and X (Gray,
Lorie, Putzolu, Traiger 1976). A row has two more, which are PostgreSQL's FOR KEY SHARE (KS) and FOR NO KEY UPDATE (NX):
KS keeps others from deleting the row or changing its key, and NX allows its holder to change all other columns.

A request gets all its locks at once, or waits and keeps its earlier ones. It waits for conflicting holders, and for
*older* conflicting waiters unless these wait for it. A transaction that gives way in a deadlock leaves a *reservation*,
which counts as a waiter until it comes back. Priorities are compared bytewise, and the lower one is the older
(nodes/core/txn/priorities.py).

A waiter is linked to one transaction in its way, if possible its predecessor in the queue, and is looked at again only
when that gives something up. So a release costs the same however long the queue is, as in an MCS lock (Mellor-Crummey
and Scott 1991).

A lock lasts until its transaction ends, with two exceptions. `roll_back` gives back all that was granted since a
*checkpoint*, which each statement sets. And a *short* lock ends with its statement (`release_short`), unless that has
also requested it as a lasting one.

A large transaction *spills* its locks on rows and prefixes to a file, where they count as before (spilled_locks.py).

*Invariant*: no two transactions hold conflicting modes on a node.
*Left out*: aborting a younger holder (a *wound*, txn/participant/execution.py), and finding cycles (txn/deadlocks.py).
See docs/architecture/transactions.md#locks.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from operator import attrgetter
from typing import NamedTuple

from nodes.core.engine import LockFile
from nodes.core.spilled_locks import SpilledLocks
from nodes.sql.locks import LockMode
from nodes.sql.schema import CATALOG_TABLE

Resource = tuple[int, bytes]  # a node of the tree: (table id, encoded key or key prefix)

MAX_LOCKS = 4_096  # a transaction that has more locks on rows and prefixes spills them before its next step
HIGHEST_PRIORITY = bytes(8)  # nobody wounds a transaction of this priority

# Callers append the transaction's id to its priority. A retry has another id, so only these first bytes identify it.
PRIORITY_BYTES = 20


class Mode(IntEnum):
    """A `LockMode` as the lock table holds it. The numbers index CONFLICT and JOIN, and log entries store them."""

    IS = 0
    IX = 1
    S = 2
    SIX = 3
    X = 4
    KS = 5
    NX = 6


_BY_NUMBER = tuple(Mode)
MODES = {LockMode(mode.name): mode for mode in Mode}


# COARSE[mode] is the mode that a prefix or the table needs in order to stand for a lock below it.
COARSE = (
    Mode.IS,
    Mode.IX,
    Mode.S,
    Mode.SIX,
    Mode.X,
    Mode.S,
    Mode.X,
)
_COMPATIBLE = {
    (Mode.IS, Mode.IS),
    (Mode.IS, Mode.IX),
    (Mode.IS, Mode.S),
    (Mode.IS, Mode.SIX),
    (Mode.IX, Mode.IX),
    (Mode.S, Mode.S),
    (Mode.KS, Mode.KS),
    (Mode.KS, Mode.S),
    (Mode.KS, Mode.NX),
}
# CONFLICT[a][b] says whether two transactions cannot hold these modes on one node together.
CONFLICT = tuple(tuple(not {(a, b), (b, a)} & _COMPATIBLE for b in Mode) for a in Mode)
# Maps each mode to those that it includes.
_WEAKER = {
    Mode.IS: set(),
    Mode.IX: {Mode.IS},
    Mode.S: {Mode.IS, Mode.KS},
    Mode.SIX: {Mode.IS, Mode.IX, Mode.S},
    Mode.X: set(Mode),
    Mode.KS: set(),
    Mode.NX: {Mode.KS, Mode.S},
}


def _join(a: Mode, b: Mode) -> Mode:
    if a == b or b in _WEAKER[a]:
        return a
    if a in _WEAKER[b]:
        return b
    return Mode.SIX if {a, b} == {Mode.IX, Mode.S} else Mode.X


# JOIN[a][b] is the mode that a transaction holds after it has got both: the weakest one that includes them.
# A row's KS or NX never meets an intention mode on one node, so those pairs simply give X.
JOIN = tuple(tuple(_join(a, b) for b in Mode) for a in Mode)


Modes = dict[Resource, Mode | None]  # None stands for no lock


class Waiter:
    """Holds a transaction's request for the locks in `requested`, a list of (node, mode).

    A client may begin several transactions with the same priority, so the id breaks ties. Otherwise they could wait for
    each other. While it waits, `queued` has the modes that it would hold, and `blocker` is the transaction to which it
    is linked.
    """

    __slots__ = ("blocker", "priority", "queued", "requested", "skips_queue", "txn")

    def __init__(self, txn: bytes, priority: bytes, requested: list[tuple[Resource, Mode]]) -> None:
        self.txn = txn
        self.priority = priority + txn
        self.requested = requested
        self.skips_queue = False
        self.queued: list[tuple[Resource, Mode]] = []
        self.blocker = b""

    @property
    def rank(self) -> tuple[bool, bytes]:
        """Returns its place in a queue. The lowest comes first."""
        return not self.skips_queue, self.priority


_RANK = attrgetter("rank")


def _is_stronger(held: Mode | None, mode: Mode | None) -> bool:
    return held is not None and held != mode and (mode is None or JOIN[held][mode] == held)


class Reservation(NamedTuple):
    """Keeps the place of a transaction that has given way in a deadlock: younger ones do not get these `locks`."""

    txn: bytes
    locks: dict[Resource, Mode]
    until: int  # a tick


class LockTable:
    """Grants and queues the locks of all transactions on one shard.

    It never blocks and calls nobody back. A method that may unblock waiters grants their locks, and returns their ids.
    """

    def __init__(self) -> None:
        # Holders and waiters are kept by node and then by mode, so that a request looks only at those in its way.
        self._holders: dict[Resource, dict[Mode, dict[bytes, None]]] = {}
        self._queues: dict[Resource, dict[Mode, list[Waiter]]] = {}  # each list is sorted by rank
        self._held: dict[bytes, dict[Resource, Mode]] = {}  # the modes by transaction, then by node
        self._counts: dict[bytes, dict[int, int]] = {}  # the number of locks by transaction, then by table
        self._priorities: dict[bytes, bytes] = {}
        self._waiters: dict[bytes, Waiter] = {}
        self._linked: dict[bytes, dict[bytes, Waiter]] = {}  # the waiters by their `blocker`
        # A transaction has a record for each checkpoint, oldest first: the number of the statement, and the modes that
        # its grants have replaced (None: it had no lock).
        self._undo_logs: dict[bytes, list[tuple[int, Modes]]] = {}
        self._after_short: dict[bytes, Modes] = {}  # the modes that remain when a transaction's short locks end
        self._spilled: dict[bytes, SpilledLocks] = {}
        self.reservations: dict[bytes, Reservation] = {}  # by priority

    # -- acquiring and releasing

    def request(
        self,
        txn: bytes,
        priority: bytes,
        requested: Iterable[tuple[Resource, Mode]],
        short: Sequence[tuple[Resource, Mode]] = (),
    ) -> bool:
        """Grants all locks, the lasting `requested` ones and the `short` ones, and returns True. Or it queues `txn` and
        returns False. `victims_of` then names the younger holders in its way.
        """
        assert txn not in self._waiters, "a transaction waits for one request at a time"
        waiter = Waiter(txn, priority, list(requested))
        if short or txn in self._after_short:
            self._note_durations(txn, waiter.requested, short)
            waiter.requested.extend(short)
        blocker = self._find_blocker(waiter)
        if not blocker:
            self._grant(waiter)
            return True
        self._enqueue(waiter)
        self._link(waiter, blocker)
        return False

    def is_free(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, Mode]]) -> bool:
        """Returns whether `request` would grant all these locks at once."""
        return not self._find_blocker(Waiter(txn, priority, list(requested)))

    def may_pass_queue(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, Mode]]) -> bool:
        """Returns whether only the waiters for rows stand in the way of these locks, and each of them waits for a
        holder of that row anyway. In PostgreSQL, a request that can share the row with its holders passes those.
        """
        waiter = Waiter(txn, priority, [])
        for resource, mode in requested:
            waiter.requested = [(resource, mode)]
            if not self._find_blocker(waiter):
                continue
            if not resource[1] or self.reservations or self._has_conflicting_holder(txn, resource, mode):
                return False
            target = self._target(txn, resource, mode)
            queues = [queue for queued, queue in self._queues.get(resource, {}).items() if CONFLICT[queued][target]]
            for other in [other for queue in queues for other in queue if other.txn != txn]:
                modes = [wanted for node, wanted in other.requested if node == resource]
                if not any(self._has_conflicting_holder(other.txn, resource, wanted) for wanted in modes):
                    return False
        return True

    def release(self, txn: bytes) -> list[bytes]:
        """Drops the locks and the request of `txn`. Returns the transactions that this unblocks, in queue order."""
        self._drop(txn)
        return self._wake_behind(txn)

    def withdraw(self, txn: bytes) -> list[bytes]:
        """Drops the request of `txn`, which keeps its locks. Returns the transactions that this unblocks."""
        self._dequeue(txn)
        return self._wake_behind(txn)

    def retain(self, txn: bytes) -> list[bytes]:
        """Works like `withdraw` for an aborted transaction, which keeps its locks until its spills are given up.

        They get HIGHEST_PRIORITY, so that nobody tries to wound their holder.
        """
        self._priorities[txn] = HIGHEST_PRIORITY + txn
        return self.withdraw(txn)

    def raise_priority(self, txn: bytes, priority: bytes) -> list[bytes]:
        """Gives `txn` a higher priority. Returns the transactions that this unblocks."""
        if txn in self._priorities:
            self._priorities[txn] = priority
        waiter = self._dequeue(txn)
        if waiter is None:
            return []
        waiter.priority = priority
        self._enqueue(waiter)
        return self._wake([waiter])

    def rebuild(self, txn: bytes, priority: bytes, held: Iterable[tuple[Resource, Mode]]) -> None:
        """Restores the locks of a prepared transaction on a new leader."""
        waiter = Waiter(txn, priority, list(held))
        assert not self._find_blocker(waiter), "two prepared transactions hold conflicting locks"
        self._grant(waiter)

    def rebuild_spilled(self, txn: bytes, tables: Iterable[int]) -> None:
        """Keeps further transactions out of the tables in which `txn` had locks that a new leader does not know.

        It must follow all calls of `rebuild`, because other prepared transactions may share these tables.
        """
        if txn not in self._held:
            self._grant(Waiter(txn, HIGHEST_PRIORITY, []))
        self._spilled[txn] = SpilledLocks(None, tables)

    def spill(self, txn: bytes, new_file: Callable[[], LockFile]) -> None:
        """Moves the locks of `txn` on rows and prefixes to its file, if they are too many."""
        held = self._held.get(txn, {})
        counts = self._counts.get(txn, {})
        limit = MAX_LOCKS // 4 if txn in self._spilled else MAX_LOCKS  # small batches keep its further steps short
        if len(held) - len(counts) - counts.get(CATALOG_TABLE, 0) <= limit:
            return
        after_short = self._after_short.get(txn, {})
        lasting: Modes = {}
        short: list[tuple[int, bytes, int, int]] = []
        for resource in [node for node in held if node[1] and node[0] != CATALOG_TABLE]:
            mode = held.pop(resource)
            counts[resource[0]] -= 1
            self._drop_holder(txn, resource, mode)
            lasting[resource] = mode
            if resource in after_short and _is_stronger(mode, remaining := after_short.pop(resource)):
                lasting[resource] = remaining
                short.append((resource[0], resource[1], self._undo_logs[txn][-1][0], int(mode)))
        if txn not in self._spilled:
            self._spilled[txn] = SpilledLocks(new_file())
        self._spilled[txn].add(self._by_statement(txn, lasting))
        if short:
            self._spilled[txn].add(short, is_short=True)

    def _by_statement(self, txn: bytes, modes: Modes) -> list[tuple[int, bytes, int, int]]:
        """Takes the nodes of `modes` out of the undo log. Returns (table, key, statement, mode) for each mode that a
        statement has given to one of them.
        """
        locks: list[tuple[int, bytes, int, int]] = []
        undo_log = self._undo_logs.get(txn, [])
        for statement, replaced in reversed(undo_log):
            for resource in [node for node in replaced if node in modes]:
                if (mode := modes[resource]) is not None:
                    locks.append((resource[0], resource[1], statement, int(mode)))
                modes[resource] = replaced.pop(resource)
        undo_log[:-1] = [record for record in undo_log[:-1] if record[1]]
        return locks + [(table, key, 0, int(mode)) for (table, key), mode in modes.items() if mode is not None]

    # -- giving locks back early; a returned list has the transactions that got their locks

    def checkpoint(self, txn: bytes, statement: int) -> None:
        """Marks the current locks of `txn` as those from before this `statement`. The numbers must rise."""
        undo_log = self._undo_logs.setdefault(txn, [])
        if undo_log and not undo_log[-1][1]:
            undo_log.pop()
        undo_log.append((statement, {}))
        self._after_short.pop(txn, None)
        if txn in self._spilled:
            self._spilled[txn].short_batches.clear()

    def _since_checkpoint(self, txn: bytes) -> Modes | None:
        """Returns the latest record of the undo log, or None if `txn` has no checkpoint."""
        undo_log = self._undo_logs.get(txn)
        return undo_log[-1][1] if undo_log else None

    def roll_back(self, txn: bytes, statement: int, must_stay: Callable[[Resource], bool]) -> list[bytes]:
        """Leaves `txn` with the locks that it had before this `statement`, and those that `must_stay`."""
        undo_log = self._undo_logs[txn]
        current = undo_log[-1][0]
        earlier: Modes = {}
        while undo_log and undo_log[-1][0] >= statement:
            earlier.update(undo_log.pop()[1])
        self.checkpoint(txn, current)
        # A later rollback may still release the locks that stay.
        undo_log[-1][1].update(earlier)
        if txn in self._spilled:
            self._spilled[txn].roll_back(statement)
        return self._weaken(txn, {node: mode for node, mode in earlier.items() if not must_stay(node)})

    def make_short(self, txn: bytes) -> None:
        """Turns the locks that `txn` has taken on keys since its checkpoint into short ones."""
        replaced = {resource: mode for resource, mode in self._undo_logs[txn][-1][1].items() if resource[1]}
        if replaced:
            self._after_short.setdefault(txn, {}).update(replaced)
        if txn in self._spilled:
            self._spilled[txn].make_short()

    def release_short(self, txn: bytes) -> list[bytes]:
        if txn in self._spilled:
            self._spilled[txn].release_short(self._undo_logs[txn][-1][0])
        return self._weaken(txn, self._after_short.pop(txn, {}))

    def _note_durations(
        self, txn: bytes, lasting: Sequence[tuple[Resource, Mode]], short: Sequence[tuple[Resource, Mode]]
    ) -> None:
        remaining = self._after_short.setdefault(txn, {})
        held = self.held_by(txn)
        for resource, _ in short:
            remaining.setdefault(resource, held.get(resource))
        for resource, mode in lasting:
            if resource in remaining:
                current = remaining[resource]
                remaining[resource] = mode if current is None else JOIN[current][mode]

    def _weaken(self, txn: bytes, modes: Modes) -> list[bytes]:
        """Lowers the locks of `txn` to these `modes`, which must not be weaker than those of its checkpoint."""
        held = self.held_by(txn)
        replaced = self._undo_logs[txn][-1][1]
        weakened = [node for node, mode in modes.items() if _is_stronger(held.get(node), mode)]
        for resource in weakened:
            mode = modes[resource]
            self._drop_holder(txn, resource, held[resource])
            if mode is None:
                del held[resource]
                self._counts[txn][resource[0]] -= 1
            else:
                held[resource] = mode
                self._holders.setdefault(resource, {}).setdefault(mode, {})[txn] = None
            if replaced.get(resource) == mode:
                replaced.pop(resource, None)
        return self._wake_behind(txn)

    # -- breaking deadlocks

    def skip_queue(self, txn: bytes) -> list[bytes]:
        """Lets the request of `txn` wait only for holders, and puts all other waiters behind it."""
        waiter = self._waiters[txn]
        self._dequeue(txn)
        waiter.skips_queue = True
        self._enqueue(waiter)
        return self._wake([waiter])

    def reserve(self, txn: bytes, priority: bytes, until: int) -> None:
        """Keeps younger transactions from the locks that `txn` has taken or requested since its checkpoint. Otherwise
        they could push it into the same deadlock each time. The caller must `unreserve` them after the tick `until`.
        """
        held = self.held_by(txn)
        replaced = self._since_checkpoint(txn)
        locks = dict(held) if replaced is None else {resource: held[resource] for resource in replaced}
        for resource, mode in self._waiters[txn].requested if txn in self._waiters else []:
            locks[resource] = self._target(txn, resource, mode)
        self.reservations.setdefault(priority[:PRIORITY_BYTES], Reservation(txn, locks, until))

    def unreserve(self, priority: bytes) -> list[bytes]:
        """Drops the reservation of this priority, if there is one."""
        reservation = self.reservations.pop(priority[:PRIORITY_BYTES], None)
        return [] if reservation is None else self._wake_behind(reservation.txn)

    # -- queries

    def spilled_tables(self, txn: bytes) -> list[int]:
        """Returns the tables in which `txn` has spilled locks."""
        return sorted(self._spilled[txn].tables) if txn in self._spilled else []

    def spilled_mode(self, txn: bytes, resource: Resource) -> Mode | None:
        """Returns the mode that the spilled locks of `txn` give it on a node, or None."""
        numbers = self._spilled[txn].modes_of(resource[0], resource[1]) if txn in self._spilled else []
        if numbers is None:
            return Mode.X
        joined: Mode | None = None
        for number in numbers:
            joined = _BY_NUMBER[number] if joined is None else JOIN[joined][number]
        return joined

    def held_by(self, txn: bytes) -> dict[Resource, Mode]:
        """Returns the locks of `txn` that are in memory."""
        return self._held.get(txn, {})

    def lasting_of(self, txn: bytes) -> dict[Resource, Mode]:
        """Works like `held_by`, without the short locks. Whoever needs one of those for longer must request it."""
        held = self.held_by(txn)
        remaining = self._after_short.get(txn)
        if not remaining:
            return held
        lasting = dict(held)
        for resource, mode in remaining.items():
            if mode is None:
                lasting.pop(resource, None)
            elif _is_stronger(held.get(resource), mode):
                lasting[resource] = mode
        return lasting

    def has_short(self, txn: bytes) -> bool:
        """Returns whether `release_short` has anything to do."""
        if txn in self._spilled and self._spilled[txn].short_batches:
            return True
        remaining = self._after_short.get(txn)
        if not remaining:
            return False
        held = self.held_by(txn)
        return any(_is_stronger(held.get(resource), mode) for resource, mode in remaining.items())

    def counts_of(self, txn: bytes) -> dict[int, int]:
        """Returns how many locks `txn` holds in each table."""
        return self._counts.get(txn, {})

    def requested_by(self, txn: bytes) -> list[tuple[Resource, Mode]]:
        return self._waiters[txn].requested

    def victims_of(self, txn: bytes) -> dict[bytes, Resource]:
        """Maps each younger holder that blocks `txn` to a node on which they conflict."""
        waiter = self._waiters[txn]
        victims: dict[bytes, Resource] = {}
        for resource, target in waiter.queued:
            for holder in self._holders_against(resource, target, txn):
                if self._priorities[holder] > waiter.priority:
                    victims.setdefault(holder, resource)
        return victims

    def with_victims(self, is_woundable: Callable[[bytes], bool]) -> list[bytes]:
        """Returns the waiters that are older than a woundable holder in their way, oldest first. It looks up the
        holders once for each queue, and not for each waiter.
        """
        older: dict[bytes, bytes] = {}  # by priority
        for resource, queues in self._queues.items():
            for mode, queue in queues.items():
                holders = [txn for txn in self._holders_against(resource, mode) if is_woundable(txn)]
                if holders:
                    youngest = max([self._priorities[txn] for txn in holders])
                    older.update({waiter.priority: waiter.txn for waiter in queue if waiter.priority < youngest})
        return [older[priority] for priority in sorted(older)]

    def is_waiting(self, txn: bytes) -> bool:
        return txn in self._waiters

    @property
    def is_any_waiting(self) -> bool:
        return bool(self._waiters)

    @property
    def waiter_count(self) -> int:
        return len(self._waiters)

    def waiting(self) -> list[bytes]:
        """Returns all waiting transactions, oldest first."""
        return [waiter.txn for waiter in sorted(self._waiters.values(), key=lambda waiter: waiter.priority)]

    def conflicting(self, requested: Iterable[tuple[Resource, Mode]]) -> dict[bytes, None]:
        """Returns the holders that conflict with `requested`. Snapshot reads take no locks, but may wait for these."""
        holders: dict[bytes, None] = {}
        for resource, mode in requested:
            if resource in self._holders or self._spilled:
                holders.update(dict.fromkeys(self._holders_against(resource, mode)))
        return holders

    def blocker_of(self, txn: bytes) -> tuple[bytes, Resource] | None:
        """Returns a transaction that blocks `txn` and the contested node, for error messages. Prefers a holder to an
        older waiter. Returns None if `txn` is not waiting."""
        waiter = self._waiters.get(txn)
        if waiter is None:
            return None
        for resource, target in waiter.queued:
            if holders := self._holders_against(resource, target, txn):
                return next(iter(holders)), resource
        for resource, target in waiter.queued:
            if ahead := self._ahead_of(waiter, resource, target):
                return ahead, resource
        return None

    def holders_against(self, txn: bytes) -> dict[bytes, tuple[Resource, bool]]:
        """Maps each holder that blocks `txn` to (contested node, is_new).

        `is_new` means that the holder got all conflicting locks after its checkpoint, so that its `roll_back` would
        free them.
        """
        blockers: dict[bytes, tuple[Resource, bool]] = {}
        for resource, target in self._waiters[txn].queued:
            for holder, held_mode in self._holders_against(resource, target, txn).items():
                # A conflict that a rollback would not end replaces one that it would.
                if holder not in blockers or blockers[holder][1]:
                    mode_at_checkpoint = (self._since_checkpoint(holder) or {}).get(resource, held_mode)
                    # A lock that is missing from the checkpoint's record has not changed since the checkpoint.
                    blockers[holder] = resource, mode_at_checkpoint is None or not CONFLICT[mode_at_checkpoint][target]
        return blockers

    def count_locked(self) -> int:
        """Returns how many rows, key ranges and tables are locked."""
        return len(self._holders)

    def __len__(self) -> int:
        return len(self._held) + len(self._waiters)

    # -- granting

    def _target(self, txn: bytes, resource: Resource, mode: Mode) -> Mode:
        """Returns the mode that `txn` would hold on the node after getting `mode` too."""
        held = self._held.get(txn)
        current = held.get(resource) if held else None
        return mode if current is None else JOIN[current][mode]

    def _holders_against(self, resource: Resource, target: Mode, requester: bytes = b"") -> dict[bytes, Mode]:
        """Returns the modes on a node that conflict with `target`, by transaction. They include the spilled locks, and
        leave out those of the `requester`.
        """
        holders: dict[bytes, Mode] = {}
        for held_mode, txns in self._holders.get(resource, {}).items():
            if CONFLICT[held_mode][target]:
                holders.update(dict.fromkeys(txns, held_mode))
        for txn in self._spilled:
            if txn != requester and (mode := self.spilled_mode(txn, resource)) is not None and CONFLICT[mode][target]:
                holders[txn] = JOIN[holders.get(txn, mode)][mode]
        holders.pop(requester, None)
        return holders

    def _has_conflicting_holder(self, txn: bytes, resource: Resource, mode: Mode) -> bool:
        return bool(self._holders_against(resource, self._target(txn, resource, mode), txn))

    def _find_blocker(self, waiter: Waiter) -> bytes:
        """Returns a transaction that keeps `waiter` from any of its locks, or b"". It prefers one that waits ahead."""
        txn = waiter.txn
        for resource, mode in waiter.requested if self._queues or self.reservations else ():
            is_wanted = resource in self._queues or bool(self.reservations)
            if is_wanted and (ahead := self._ahead_of(waiter, resource, self._target(txn, resource, mode))):
                return ahead
        for resource, mode in waiter.requested:
            if resource in self._holders or self._spilled:
                target = self._target(txn, resource, mode)
                is_held = txn in self._holders.get(resource, {}).get(target, ())
                if not is_held and (holders := self._holders_against(resource, target, txn)):
                    return next(reversed(holders))  # the latest holder will probably be the last to end
        return b""

    def _ahead_of(self, waiter: Waiter, resource: Resource, target: Mode) -> bytes:
        """Returns a transaction that is ahead of `waiter`, and requests or has reserved `resource` in a mode that
        conflicts with `target`. Of the waiters, it is the nearest one. Returns b"" if there is none.
        """
        held = self.held_by(waiter.txn)
        if waiter.skips_queue or held.get(resource) == target:
            return b""
        nearest: list[Waiter] = []
        for mode, queue in self._queues.get(resource, {}).items():
            end = bisect_left(queue, waiter.rank, key=_RANK) if CONFLICT[mode][target] else 0
            for index in range(end - 1, -1, -1):
                other = queue[index]
                # If `other` waits for a lock that this waiter holds, queueing behind it would be a deadlock.
                if not (self._clashes(other, held) or self._waits_for_spilled(other, waiter.txn)):
                    nearest.append(other)
                    break
        if nearest:
            return max(nearest, key=_RANK).txn
        for priority, reservation in self.reservations.items():
            reserved = reservation.locks.get(resource)
            if reserved is not None and CONFLICT[reserved][target] and priority < waiter.priority[:PRIORITY_BYTES]:
                return reservation.txn
        return b""

    def _waits_for_spilled(self, waiter: Waiter, txn: bytes) -> bool:
        """Returns whether the request of `waiter` conflicts with a spilled lock of `txn`."""
        for resource, target in waiter.queued if txn in self._spilled else []:
            held = self.spilled_mode(txn, resource)
            if held is not None and CONFLICT[held][target]:
                return True
        return False

    def _clashes(self, waiter: Waiter, locks: dict[Resource, Mode]) -> bool:
        """Returns whether the request of `waiter` conflicts with any of these `locks`."""
        return any(resource in locks and CONFLICT[locks[resource]][target] for resource, target in waiter.queued)

    def _grant(self, waiter: Waiter) -> None:
        txn = waiter.txn
        held = self._held.setdefault(txn, {})
        counts = self._counts.setdefault(txn, {})
        self._priorities[txn] = waiter.priority
        replaced = self._since_checkpoint(txn)
        for resource, mode in waiter.requested:
            current = held.get(resource)
            target = mode if current is None else JOIN[current][mode]
            if target == current:
                continue
            held[resource] = target
            if current is None:
                counts[resource[0]] = counts.get(resource[0], 0) + 1
            else:
                self._drop_holder(txn, resource, current)
            if replaced is not None:
                replaced.setdefault(resource, current)
            holders = self._holders.get(resource)
            if holders is None:
                self._holders[resource] = {target: {txn: None}}
            else:
                holders.setdefault(target, {})[txn] = None

    def _drop(self, txn: bytes) -> None:
        """Drops the locks and the request of `txn`."""
        self._dequeue(txn)
        for resource, mode in self._held.pop(txn, {}).items():
            self._drop_holder(txn, resource, mode)
        if txn in self._spilled:
            self._spilled.pop(txn).close()
        self._counts.pop(txn, None)
        self._priorities.pop(txn, None)
        self._undo_logs.pop(txn, None)
        self._after_short.pop(txn, None)

    def _drop_holder(self, txn: bytes, resource: Resource, mode: Mode) -> None:
        holders = self._holders[resource]
        del holders[mode][txn]
        if not holders[mode]:
            del holders[mode]
            if not holders:
                del self._holders[resource]

    # -- queueing

    def _enqueue(self, waiter: Waiter) -> None:
        self._waiters[waiter.txn] = waiter
        targets = [(resource, self._target(waiter.txn, resource, mode)) for resource, mode in waiter.requested]
        waiter.queued = list(dict.fromkeys(targets))
        for resource, target in waiter.queued:
            insort(self._queues.setdefault(resource, {}).setdefault(target, []), waiter, key=_RANK)

    def _dequeue(self, txn: bytes) -> Waiter | None:
        """Drops the request of `txn`, and returns it, or None if it has none."""
        waiter = self._waiters.pop(txn, None)
        if waiter is None:
            return None
        self._link(waiter, b"")
        for resource, target in waiter.queued:
            queues = self._queues[resource]
            del queues[target][bisect_left(queues[target], waiter.rank, key=_RANK)]
            if not queues[target]:
                del queues[target]
                if not queues:
                    del self._queues[resource]
        return waiter

    def _link(self, waiter: Waiter, blocker: bytes) -> None:
        """Links `waiter` to another blocker, or to none if that is b""."""
        if waiter.blocker:
            linked = self._linked[waiter.blocker]
            del linked[waiter.txn]
            if not linked:
                del self._linked[waiter.blocker]
        waiter.blocker = blocker
        if blocker:
            self._linked.setdefault(blocker, {})[waiter.txn] = waiter

    def _wake_behind(self, txn: bytes) -> list[bytes]:
        """Wakes the waiters that are linked to `txn`, which has given something up."""
        return self._wake(sorted(self._linked[txn].values(), key=_RANK)) if txn in self._linked else []

    def _wake(self, waiters: list[Waiter]) -> list[bytes]:
        """Grants the requests that are free, and returns their transactions. The others are linked anew.

        A grant wakes nobody, because a request that was in another's way is still so as a lock.
        """
        granted = []
        for waiter in waiters:
            if blocker := self._find_blocker(waiter):
                self._link(waiter, blocker)
            else:
                self._dequeue(waiter.txn)
                self._grant(waiter)
                granted.append(waiter.txn)
        return granted
