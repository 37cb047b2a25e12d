"""A shard's leader keeps multi-granularity locks in this table.

Locks form a tree of `(table, key)` nodes: the whole table on this shard (the key b""), the prefixes of its primary key,
and single rows. In this module, "node" always means a node of that tree. The modes are IS, IX, S, SIX and X (Gray,
Lorie, Putzolu, Traiger 1976). A row has two more, which are PostgreSQL's FOR KEY SHARE (KS) and FOR NO KEY UPDATE (NX):
KS keeps others from deleting the row or changing its key, and NX allows its holder to change all other columns.

A request gets all its locks at once, or waits and keeps its earlier ones. It waits for conflicting holders, and for
*older* conflicting waiters unless these wait for it. A transaction that gives way in a deadlock leaves a *reservation*,
which counts as a waiter until it comes back. Priorities are compared bytewise, and the lower one is the older
(nodes/core/txn/priorities.py).

A lock lasts until its transaction ends, with two exceptions. `roll_back` gives back all that was granted since a
*checkpoint*, which each statement sets. And a *brief* lock ends with its statement (`release_brief`), unless that has
also requested it as a lasting one.

A large transaction *spills* its locks on rows and prefixes to a file, where they count as before (spilled_locks.py).

*Invariant*: no two transactions hold conflicting modes on a node.
*Left out*: aborting a younger holder (a *wound*, txn/participant/execution.py), and finding cycles (txn/deadlocks.py).
See docs/architecture/transactions.md#locks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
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
    each other.
    """

    __slots__ = ("priority", "requested", "skips_queue", "txn")

    def __init__(self, txn: bytes, priority: bytes, requested: list[tuple[Resource, Mode]]) -> None:
        self.txn = txn
        self.priority = priority + txn
        self.requested = requested
        self.skips_queue = False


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
        self._holders: dict[Resource, dict[bytes, Mode]] = {}  # the modes by node, then by transaction
        self._held: dict[bytes, dict[Resource, Mode]] = {}  # the same modes by transaction, then by node
        self._counts: dict[bytes, dict[int, int]] = {}  # the number of locks by transaction, then by table
        self._priorities: dict[bytes, bytes] = {}
        self._waiters: dict[bytes, Waiter] = {}
        self._queues: dict[Resource, dict[bytes, Waiter]] = {}
        # These are the modes that the grants since a transaction's checkpoint have replaced (None: it had no lock).
        self._checkpoints: dict[bytes, Modes] = {}
        # These are the same records, oldest first and up to the latest, each with the number of its statement.
        self._undo_logs: dict[bytes, list[tuple[int, Modes]]] = {}
        self._after_brief: dict[bytes, Modes] = {}  # the modes that remain when a transaction's brief locks end
        self._spilled: dict[bytes, SpilledLocks] = {}
        self.reservations: dict[bytes, Reservation] = {}  # by priority

    # -- acquiring and releasing

    def request(
        self,
        txn: bytes,
        priority: bytes,
        requested: Iterable[tuple[Resource, Mode]],
        brief: Sequence[tuple[Resource, Mode]] = (),
    ) -> bool:
        """Grants all locks, the lasting `requested` ones and the `brief` ones, and returns True. Or it queues `txn` and
        returns False. `victims_of` then names the younger holders in its way.
        """
        assert txn not in self._waiters, "a transaction waits for one request at a time"
        waiter = Waiter(txn, priority, list(requested))
        if brief or txn in self._after_brief:
            self._note_durations(txn, waiter.requested, brief)
            waiter.requested.extend(brief)
        if not self._is_blocked(waiter):
            self._grant(waiter)
            return True
        self._waiters[txn] = waiter
        for resource, _ in waiter.requested:
            self._queues.setdefault(resource, {})[txn] = waiter
        return False

    def is_free(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, Mode]]) -> bool:
        """Returns whether `request` would grant all these locks at once."""
        return not self._is_blocked(Waiter(txn, priority, list(requested)))

    def may_pass_queue(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, Mode]]) -> bool:
        """Returns whether only the waiters for rows stand in the way of these locks, and each of them waits for a
        holder of that row anyway. In PostgreSQL, a request that can share the row with its holders passes those.
        """
        waiter = Waiter(txn, priority, [])
        for resource, mode in requested:
            waiter.requested = [(resource, mode)]
            if not self._is_blocked(waiter):
                continue
            if not resource[1] or self.reservations or self._has_conflicting_holder(txn, resource, mode):
                return False
            target = self._target(txn, resource, mode)
            for other in self._queues.get(resource, {}).values():
                if other.txn != txn and self._clashes(other, {resource: target}):
                    modes = [wanted for node, wanted in other.requested if node == resource]
                    if not any(self._has_conflicting_holder(other.txn, resource, wanted) for wanted in modes):
                        return False
        return True

    def release(self, txn: bytes) -> list[bytes]:
        """Drops the locks and the request of `txn`. Returns the transactions that this unblocks, in queue order."""
        return self._grant_waiters(self._drop(txn))

    def withdraw(self, txn: bytes) -> list[bytes]:
        """Drops the request of `txn`, which keeps its locks. Returns the transactions that this unblocks."""
        return self._grant_waiters(self._drop_waiter(txn))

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
        waiter = self._waiters.get(txn)
        if waiter is None:
            return []
        waiter.priority = priority
        return self._grant_waiters([resource for resource, _ in waiter.requested])

    def rebuild(self, txn: bytes, priority: bytes, held: Iterable[tuple[Resource, Mode]]) -> None:
        """Restores the locks of a prepared transaction on a new leader."""
        waiter = Waiter(txn, priority, list(held))
        assert not self._is_blocked(waiter), "two prepared transactions hold conflicting locks"
        self._grant(waiter)

    def rebuild_spilled(self, txn: bytes, tables: Iterable[int]) -> None:
        """Keeps further transactions out of the tables in which `txn` had locks that a new leader does not know.

        It must follow all calls of `rebuild`, because other prepared transactions may share these tables.
        """
        if txn not in self._held:
            self._grant(Waiter(txn, HIGHEST_PRIORITY, []))
        self._spilled[txn] = SpilledLocks(None, tables)

    def spill(self, txn: bytes, new_file: Callable[[], LockFile]) -> None:
        """Moves the locks of `txn` on rows and prefixes to its file, if they are too many.

        Brief locks stay in memory, unless they are very many themselves. They then become lasting ones.
        """
        held = self._held.get(txn, {})
        counts = self._counts.get(txn, {})
        if len(held) - len(counts) - counts.get(CATALOG_TABLE, 0) <= MAX_LOCKS:
            return
        brief = self._after_brief.get(txn, {})
        if len(brief) > MAX_LOCKS // 2:
            brief = self._after_brief[txn] = {node: mode for node, mode in brief.items() if not node[1]}
        moved: Modes = {
            node: mode for node, mode in held.items() if node[1] and node[0] != CATALOG_TABLE and node not in brief
        }
        for resource in moved:
            del held[resource]
            counts[resource[0]] -= 1
            self._drop_holder(txn, resource)
        if txn not in self._spilled:
            self._spilled[txn] = SpilledLocks(new_file())
        self._spilled[txn].add(self._by_statement(txn, moved))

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
        replaced: Modes = {}
        self._checkpoints[txn] = replaced
        undo_log.append((statement, replaced))
        self._after_brief.pop(txn, None)

    def roll_back(self, txn: bytes, statement: int, must_stay: Callable[[Resource], bool]) -> list[bytes]:
        """Leaves `txn` with the locks that it had before this `statement`, and those that `must_stay`."""
        undo_log = self._undo_logs[txn]
        current = undo_log[-1][0]
        earlier: Modes = {}
        while undo_log and undo_log[-1][0] >= statement:
            earlier.update(undo_log.pop()[1])
        self.checkpoint(txn, current)
        # A later rollback may still release the locks that stay.
        self._checkpoints[txn].update(earlier)
        granted = self._weaken(txn, {node: mode for node, mode in earlier.items() if not must_stay(node)})
        if txn in self._spilled:
            self._spilled[txn].roll_back(statement)
            granted += self._grant_waiters(list(self._queues))
        return granted

    def make_brief(self, txn: bytes) -> None:
        """Turns the locks that `txn` has taken on keys since its checkpoint into brief ones."""
        replaced = {resource: mode for resource, mode in self._checkpoints[txn].items() if resource[1]}
        if replaced:
            self._after_brief.setdefault(txn, {}).update(replaced)

    def release_brief(self, txn: bytes) -> list[bytes]:
        return self._weaken(txn, self._after_brief.pop(txn, {}))

    def _note_durations(
        self, txn: bytes, lasting: Sequence[tuple[Resource, Mode]], brief: Sequence[tuple[Resource, Mode]]
    ) -> None:
        remaining = self._after_brief.setdefault(txn, {})
        held = self.held_by(txn)
        for resource, _ in brief:
            remaining.setdefault(resource, held.get(resource))
        for resource, mode in lasting:
            if resource in remaining:
                current = remaining[resource]
                remaining[resource] = mode if current is None else JOIN[current][mode]

    def _weaken(self, txn: bytes, modes: Modes) -> list[bytes]:
        """Lowers the locks of `txn` to these `modes`, which must not be weaker than those of its checkpoint."""
        held = self.held_by(txn)
        replaced = self._checkpoints[txn]
        weakened = [node for node, mode in modes.items() if _is_stronger(held.get(node), mode)]
        for resource in weakened:
            mode = modes[resource]
            if mode is None:
                del held[resource]
                self._counts[txn][resource[0]] -= 1
                self._drop_holder(txn, resource)
            else:
                held[resource] = mode
                self._holders[resource][txn] = mode
            if replaced.get(resource) == mode:
                replaced.pop(resource, None)
        return self._grant_waiters(weakened)

    # -- breaking deadlocks

    def skip_queue(self, txn: bytes) -> list[bytes]:
        """Lets the request of `txn` wait only for holders, and puts all other waiters behind it."""
        self._waiters[txn].skips_queue = True
        return self._grant_waiters([resource for resource, _ in self._waiters[txn].requested])

    def reserve(self, txn: bytes, priority: bytes, until: int) -> None:
        """Keeps younger transactions from the locks that `txn` has taken or requested since its checkpoint. Otherwise
        they could push it into the same deadlock each time. The caller must `unreserve` them after the tick `until`.
        """
        held = self.held_by(txn)
        locks = {resource: held[resource] for resource in self._checkpoints.get(txn, held)}
        for resource, mode in self._waiters[txn].requested if txn in self._waiters else []:
            locks[resource] = self._target(txn, resource, mode)
        self.reservations.setdefault(priority[:PRIORITY_BYTES], Reservation(txn, locks, until))

    def unreserve(self, priority: bytes) -> list[bytes]:
        """Drops the reservation of this priority, if there is one."""
        reservation = self.reservations.pop(priority[:PRIORITY_BYTES], None)
        return [] if reservation is None else self._grant_waiters(list(reservation.locks))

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
        """Works like `held_by`, without the brief locks. Whoever needs one of those for longer must request it."""
        held = self.held_by(txn)
        remaining = self._after_brief.get(txn)
        if not remaining:
            return held
        lasting = dict(held)
        for resource, mode in remaining.items():
            if mode is None:
                lasting.pop(resource, None)
            elif _is_stronger(held.get(resource), mode):
                lasting[resource] = mode
        return lasting

    def has_brief(self, txn: bytes) -> bool:
        """Returns whether `release_brief` has anything to do."""
        remaining = self._after_brief.get(txn)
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
        for resource, mode in waiter.requested:
            target = self._target(txn, resource, mode)
            for holder, held_mode in self._holders_of(resource).items():
                if holder != txn and CONFLICT[held_mode][target] and self._priorities[holder] > waiter.priority:
                    victims.setdefault(holder, resource)
        return victims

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
            for holder, held_mode in self._holders_of(resource).items():
                if CONFLICT[held_mode][mode]:
                    holders[holder] = None
        return holders

    def blocker_of(self, txn: bytes) -> tuple[bytes, Resource] | None:
        """Returns a transaction that blocks `txn` and the contested node, for error messages. Prefers a holder to an
        older waiter. Returns None if `txn` is not waiting."""
        waiter = self._waiters.get(txn)
        if waiter is None:
            return None
        for resource, mode in waiter.requested:
            target = self._target(txn, resource, mode)
            for holder, held_mode in self._holders_of(resource).items():
                if holder != txn and CONFLICT[held_mode][target]:
                    return holder, resource
        for resource, mode in waiter.requested:
            if ahead := self._ahead_of(waiter, resource, self._target(txn, resource, mode)):
                return ahead, resource
        return None

    def holders_against(self, txn: bytes) -> dict[bytes, tuple[Resource, bool]]:
        """Maps each holder that blocks `txn` to (contested node, is_new).

        `is_new` means that the holder got all conflicting locks after its checkpoint, so that its `roll_back` would
        free them.
        """
        blockers: dict[bytes, tuple[Resource, bool]] = {}
        for resource, mode in self._waiters[txn].requested:
            target = self._target(txn, resource, mode)
            for holder, held_mode in self._holders_of(resource).items():
                # A conflict that a rollback would not end replaces one that it would.
                if holder != txn and CONFLICT[held_mode][target] and (holder not in blockers or blockers[holder][1]):
                    mode_at_checkpoint = self._checkpoints.get(holder, {}).get(resource, held_mode)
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

    def _holders_of(self, resource: Resource, requester: bytes = b"") -> dict[bytes, Mode]:
        """Returns the modes on a node by transaction, including the spilled locks of all but the `requester`."""
        holders = self._holders.get(resource, {})
        for txn in self._spilled:
            if txn != requester and (mode := self.spilled_mode(txn, resource)) is not None:
                holders = holders | {txn: JOIN[holders.get(txn, mode)][mode]}
        return holders

    def _has_conflicting_holder(self, txn: bytes, resource: Resource, mode: Mode) -> bool:
        return any(holder != txn for holder in self.conflicting([(resource, self._target(txn, resource, mode))]))

    def _is_blocked(self, waiter: Waiter) -> bool:
        """Returns whether a holder, a waiter ahead or a reservation conflicts with any lock of the request."""
        txn = waiter.txn
        for resource, mode in waiter.requested:
            holders = self._holders_of(resource, txn) if self._spilled else self._holders.get(resource)
            if holders:
                target = self._target(txn, resource, mode)
                if holders.get(txn) == target:
                    continue
                for holder, held_mode in holders.items():
                    if holder != txn and CONFLICT[held_mode][target]:
                        return True
        # The queues come last, and that of a row before that of its table. All waiters for one row also queue at its
        # table, where they do not conflict, so a search there would take quadratic time at each release.
        for resource, mode in waiter.requested[::-1] if self._queues or self.reservations else ():
            is_wanted = resource in self._queues or bool(self.reservations)
            if is_wanted and self._ahead_of(waiter, resource, self._target(txn, resource, mode)):
                return True
        return False

    def _ahead_of(self, waiter: Waiter, resource: Resource, target: Mode) -> bytes:
        """Returns a transaction that is ahead of `waiter`, and requests or has reserved `resource` in a mode that
        conflicts with `target`. Returns b"" if there is none.
        """
        held = self.held_by(waiter.txn)
        if waiter.skips_queue or held.get(resource) == target:
            return b""
        for other in self._queues.get(resource, {}).values():
            is_ahead = other.skips_queue or other.priority < waiter.priority
            # If `other` waits for a lock that this waiter holds, queueing behind it would be a deadlock.
            is_in_way = is_ahead and self._clashes(other, {resource: target})
            if is_in_way and not (self._clashes(other, held) or self._waits_for_spilled(other, waiter.txn)):
                return other.txn
        for priority, reservation in self.reservations.items():
            mode = reservation.locks.get(resource)
            if mode is not None and CONFLICT[mode][target] and priority < waiter.priority[:PRIORITY_BYTES]:
                return reservation.txn
        return b""

    def _waits_for_spilled(self, waiter: Waiter, txn: bytes) -> bool:
        """Returns whether the request of `waiter` conflicts with a spilled lock of `txn`."""
        for resource, mode in waiter.requested if txn in self._spilled else []:
            held = self.spilled_mode(txn, resource)
            if held is not None and CONFLICT[held][self._target(waiter.txn, resource, mode)]:
                return True
        return False

    def _clashes(self, waiter: Waiter, locks: dict[Resource, Mode]) -> bool:
        """Returns whether the request of `waiter` conflicts with any of these `locks`."""
        for resource, mode in waiter.requested if locks else []:
            if resource in locks and CONFLICT[locks[resource]][self._target(waiter.txn, resource, mode)]:
                return True
        return False

    def _grant(self, waiter: Waiter) -> None:
        txn = waiter.txn
        held = self._held.setdefault(txn, {})
        counts = self._counts.setdefault(txn, {})
        self._priorities[txn] = waiter.priority
        replaced = self._checkpoints.get(txn)
        for resource, mode in waiter.requested:
            current = held.get(resource)
            target = mode if current is None else JOIN[current][mode]
            held[resource] = target
            if current is None:
                counts[resource[0]] = counts.get(resource[0], 0) + 1
            if replaced is not None and target != current:
                replaced.setdefault(resource, current)
            holders = self._holders.get(resource)
            if holders is None:
                self._holders[resource] = {txn: target}
            else:
                holders[txn] = target

    def _drop(self, txn: bytes) -> list[Resource]:
        """Drops the locks and the request of `txn`, and returns their nodes."""
        touched = list(self._drop_waiter(txn))
        for resource in self._held.pop(txn, ()):
            self._drop_holder(txn, resource)
            touched.append(resource)
        if txn in self._spilled:
            self._spilled.pop(txn).close()
            touched.extend(self._queues)
        self._counts.pop(txn, None)
        self._priorities.pop(txn, None)
        self._checkpoints.pop(txn, None)
        self._undo_logs.pop(txn, None)
        self._after_brief.pop(txn, None)
        return touched

    def _drop_holder(self, txn: bytes, resource: Resource) -> None:
        holders = self._holders[resource]
        del holders[txn]
        if not holders:
            del self._holders[resource]

    def _drop_waiter(self, txn: bytes) -> list[Resource]:
        """Drops the request of `txn`, if it has one, and returns the request's nodes."""
        waiter = self._waiters.pop(txn, None)
        if waiter is None:
            return []
        for resource, _ in waiter.requested:
            queue = self._queues.get(resource)
            if queue is not None:
                queue.pop(txn, None)
                if not queue:
                    del self._queues[resource]
        return [resource for resource, _ in waiter.requested]

    def _grant_waiters(self, touched: list[Resource]) -> list[bytes]:
        """Grants the requests for the `touched` nodes that are free, in queue order. Returns their transactions."""
        candidates: dict[bytes, Waiter] = {}
        for resource in touched:
            candidates.update(self._queues.get(resource, {}))
        granted = []
        for waiter in sorted(
            candidates.values(), key=lambda candidate: (not candidate.skips_queue, candidate.priority)
        ):
            if not self._is_blocked(waiter):
                self._drop_waiter(waiter.txn)
                self._grant(waiter)
                granted.append(waiter.txn)
        return granted
