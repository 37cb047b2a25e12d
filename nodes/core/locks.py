"""A shard's leader keeps multi-granularity locks in this table, and prevents deadlocks by wound-wait.

Locks form a tree of `(table, key)` nodes, where the key b"" means the whole table on this shard. The modes are IS, IX,
S, SIX and X (Gray, Lorie, Putzolu, Traiger 1976). A request gets all its locks at once, or waits and keeps its earlier
ones. Every request, including an upgrade, waits only for conflicting holders and for *older* conflicting waiters.

*Invariants*: no two transactions hold conflicting modes on a node. An older transaction waits for a younger one only if
it also wounds it. Waiters get their locks in order of priority.
*Left out*: the participant decides whether and how a wound aborts a transaction.
See docs/architecture/5-shard-transactions.md.
"""

from __future__ import annotations

from collections.abc import Iterable

Resource = tuple[int, bytes]

HIGHEST_PRIORITY = bytes(8)  # nobody wounds a transaction of this priority

IS, IX, S, SIX, X = range(5)
MODES = {"IS": IS, "IX": IX, "S": S, "SIX": SIX, "X": X}
MODE_NAMES = ("IS", "IX", "S", "SIX", "X")
_COMPATIBLE = {(IS, IS), (IS, IX), (IS, S), (IS, SIX), (IX, IS), (IX, IX), (S, IS), (S, S), (SIX, IS)}
CONFLICT = tuple(tuple((a, b) not in _COMPATIBLE for b in range(5)) for a in range(5))
_WEAKER = {IS: {IS}, IX: {IS, IX}, S: {IS, S}, SIX: {IS, IX, S, SIX}, X: {IS, IX, S, SIX, X}}


def _join(a: int, b: int) -> int:
    if b in _WEAKER[a]:
        return a
    return b if a in _WEAKER[b] else SIX


JOIN = tuple(tuple(_join(a, b) for b in range(5)) for a in range(5))


class Waiter:
    """A transaction waits for `requested`, a list of (node, mode). A client may begin several transactions with the
    same priority, so the id breaks ties. Otherwise they could wait for each other."""

    __slots__ = ("priority", "requested", "txn")

    def __init__(self, txn: bytes, priority: bytes, requested: list[tuple[Resource, int]]) -> None:
        self.txn = txn
        self.priority = priority + txn
        self.requested = requested


class LockTable:
    def __init__(self) -> None:
        self._holders: dict[Resource, dict[bytes, int]] = {}
        self._held: dict[bytes, dict[Resource, int]] = {}
        self._priorities: dict[bytes, bytes] = {}
        self._waiters: dict[bytes, Waiter] = {}
        self._queues: dict[Resource, dict[bytes, Waiter]] = {}

    # -- acquiring and releasing

    def request(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, int]]) -> bool:
        """Grants all locks and returns True, or queues `txn` and returns False. `victims_of` then names its victims."""
        assert txn not in self._waiters, "a transaction waits for one request at a time"
        waiter = Waiter(txn, priority, list(requested))
        if not self._is_blocked(waiter):
            self._grant(waiter)
            return True
        self._waiters[txn] = waiter
        for resource, _ in waiter.requested:
            self._queues.setdefault(resource, {})[txn] = waiter
        return False

    def is_free(self, txn: bytes, priority: bytes, requested: Iterable[tuple[Resource, int]]) -> bool:
        """Returns whether `request` would grant all these locks at once."""
        return not self._is_blocked(Waiter(txn, priority, list(requested)))

    def release(self, txn: bytes) -> list[bytes]:
        """Drops the locks and the request of `txn`. Returns the transactions that this unblocks, oldest first."""
        return self._grant_waiters(self._drop(txn))

    def withdraw(self, txn: bytes) -> list[bytes]:
        """Drops the request of `txn`, which keeps its locks. Returns the transactions that this unblocks."""
        return self._grant_waiters(self._drop_waiter(txn))

    def keep_only(self, txn: bytes, resources: Iterable[Resource]) -> list[bytes]:
        """Works like `release`, but keeps the locks on `resources`. Everybody waits for those, whatever their
        priority."""
        retained = Waiter(txn, HIGHEST_PRIORITY, [(resource, self._held[txn][resource]) for resource in resources])
        touched = self._drop(txn)
        self._grant(retained)
        return self._grant_waiters(touched)

    def raise_priority(self, txn: bytes, priority: bytes) -> list[bytes]:
        """Gives `txn` a higher priority. Returns the transactions that this unblocks."""
        if txn in self._priorities:
            self._priorities[txn] = priority
        waiter = self._waiters.get(txn)
        if waiter is None:
            return []
        waiter.priority = priority
        return self._grant_waiters([resource for resource, _ in waiter.requested])

    def rebuild(self, txn: bytes, priority: bytes, held: Iterable[tuple[Resource, int]]) -> None:
        """Restores the locks of a prepared transaction on a new leader."""
        waiter = Waiter(txn, priority, list(held))
        assert not self._is_blocked(waiter), "two prepared transactions hold conflicting locks"
        self._grant(waiter)

    # -- queries

    def held_by(self, txn: bytes) -> dict[Resource, int]:
        return self._held.get(txn, {})

    def victims_of(self, txn: bytes) -> dict[bytes, Resource]:
        """Maps each younger holder that blocks `txn` to a node on which they conflict."""
        waiter = self._waiters[txn]
        found: dict[bytes, Resource] = {}
        for resource, mode in waiter.requested:
            target = self._target(txn, resource, mode)
            for other, held in self._holders.get(resource, {}).items():
                if other != txn and CONFLICT[held][target] and self._priorities[other] > waiter.priority:
                    found.setdefault(other, resource)
        return found

    def is_waiting(self, txn: bytes) -> bool:
        return txn in self._waiters

    @property
    def is_any_waiting(self) -> bool:
        return bool(self._waiters)

    def waiting(self) -> list[bytes]:
        """Returns all waiting transactions, oldest first."""
        return [w.txn for w in sorted(self._waiters.values(), key=lambda w: w.priority)]

    def conflicting(self, requested: Iterable[tuple[Resource, int]]) -> dict[bytes, None]:
        """Returns the holders that conflict with `requested`. Snapshot reads take no locks, but may wait for these."""
        found: dict[bytes, None] = {}
        for resource, mode in requested:
            for other, held in self._holders.get(resource, {}).items():
                if CONFLICT[held][mode]:
                    found[other] = None
        return found

    def blocker_of(self, txn: bytes) -> tuple[bytes, Resource] | None:
        """Returns a transaction that blocks `txn` and the contested node, for error messages. Prefers a holder to an
        older waiter. Returns None if `txn` is not waiting."""
        waiter = self._waiters.get(txn)
        if waiter is None:
            return None
        for resource, mode in waiter.requested:
            target = self._target(txn, resource, mode)
            for other, held in self._holders.get(resource, {}).items():
                if other != txn and CONFLICT[held][target]:
                    return other, resource
        for resource, mode in waiter.requested:
            others = (other for other in self._queues[resource].values() if other.priority < waiter.priority)
            older = self._conflicting_waiter(others, resource, self._target(txn, resource, mode))
            if older is not None:
                return older.txn, resource
        return None

    def count_locked(self) -> int:
        """Returns how many rows, key ranges and tables are locked."""
        return len(self._holders)

    def __len__(self) -> int:
        return len(self._held) + len(self._waiters)

    # -- granting

    def _target(self, txn: bytes, resource: Resource, mode: int) -> int:
        held = self._held.get(txn)
        current = held.get(resource) if held else None
        return mode if current is None else JOIN[current][mode]

    def _is_blocked(self, waiter: Waiter) -> bool:
        txn = waiter.txn
        for resource, mode in waiter.requested:
            holders = self._holders.get(resource)
            queue = self._queues.get(resource)
            if holders is None and queue is None:
                continue
            target = self._target(txn, resource, mode)
            if holders:
                if holders.get(txn) == target:
                    continue
                for other, held in holders.items():
                    if other != txn and CONFLICT[held][target]:
                        return True
            if queue:
                older = (other for other in queue.values() if other.priority < waiter.priority)
                if self._conflicting_waiter(older, resource, target) is not None:
                    return True
        return False

    def _conflicting_waiter(self, others: Iterable[Waiter], resource: Resource, target: int) -> Waiter | None:
        """Returns one of `others` that waits for `resource` in a mode that conflicts with `target`."""
        for other in others:
            for wanted, mode in other.requested:
                if wanted == resource and CONFLICT[self._target(other.txn, resource, mode)][target]:
                    return other
        return None

    def _grant(self, waiter: Waiter) -> None:
        txn = waiter.txn
        held = self._held.setdefault(txn, {})
        self._priorities[txn] = waiter.priority
        for resource, mode in waiter.requested:
            current = held.get(resource)
            target = mode if current is None else JOIN[current][mode]
            held[resource] = target
            holders = self._holders.get(resource)
            if holders is None:
                self._holders[resource] = {txn: target}
            else:
                holders[txn] = target

    def _drop(self, txn: bytes) -> list[Resource]:
        """Drops the locks and the request of `txn`, and returns their nodes."""
        touched = list(self._drop_waiter(txn))
        for resource in self._held.pop(txn, ()):
            holders = self._holders[resource]
            del holders[txn]
            if not holders:
                del self._holders[resource]
            touched.append(resource)
        self._priorities.pop(txn, None)
        return touched

    def _drop_waiter(self, txn: bytes) -> list[Resource]:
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
        candidates: dict[bytes, Waiter] = {}
        for resource in touched:
            candidates.update(self._queues.get(resource, {}))
        granted = []
        for waiter in sorted(candidates.values(), key=lambda w: w.priority):
            if not self._is_blocked(waiter):
                self._drop_waiter(waiter.txn)
                self._grant(waiter)
                granted.append(waiter.txn)
        return granted
