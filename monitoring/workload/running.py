"""Joins what the gateways run with the locks at the shards, and orders it as trees of who waits for whom."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from django.contrib.auth import get_user_model

from monitoring.checks import collect
from monitoring.metrics.shared import Shared
from txstore.protocol import ids
from txstore.protocol.workload import Locks, Workload, owner_of

FRESH_S = 0.5  # all viewers share one question to the nodes
WAITING, UNLISTED = "waiting for a lock", "holding locks"

_asked = Shared(lambda: collect.cluster().running())


@dataclass
class Work:
    """A request or transaction. `age_ms` is None if only shards know it. `blocks` counts all that wait behind it."""

    id: str
    node: str
    state: str = UNLISTED
    age_ms: int | None = None
    statements: list[str] = field(default_factory=list)
    locks: list[Locks] = field(default_factory=list)
    user: str = ""
    depth: int = 0
    blocks: int = 0

    @property
    def waits(self) -> list[Locks]:
        return sorted((each for each in self.locks if each.blocker), key=lambda each: -each.waited_ms)


def now() -> tuple[list[list[Work]], Workload]:
    """Returns the trees, and the answer that they come from. Raises a StoreError if no node answers."""
    answer = _asked.get(FRESH_S)
    found = trees(answer)
    owners = {work.id: owner_of(work.id) for tree in found for work in tree}
    names = dict(get_user_model().objects.filter(pk__in=set(owners.values())).values_list("pk", "username"))
    for work in (work for tree in found for work in tree):
        owner = owners[work.id]
        work.user = names.get(owner, f"user {owner}" if owner else "a program")
    return found, answer


def trees(answer: Workload) -> list[list[Work]]:
    """Returns each tree with its root cause first, and each waiter below the blocker of its longest wait.
    The largest tree comes first. Work that neither waits nor blocks is a tree of its own."""
    left = _joined(answer)
    behind = defaultdict[str, list[str]](list)
    for work in left.values():
        if work.waits:
            behind[work.waits[0].blocker].append(work.id)
    found = []
    # Nodes answer at different moments, so waits can form a circle. Its oldest member then serves as the root.
    for root in sorted(left.values(), key=lambda work: (bool(work.waits), -(work.age_ms or 0))):
        tree, stack = list[Work](), [(root.id, list[Work]())]
        while stack:
            id, above = stack.pop()
            if (work := left.pop(id, None)) is not None:
                work.depth = len(above)
                for blocker in above:
                    blocker.blocks += 1
                tree.append(work)
                stack += [(waiter, [*above, work]) for waiter in reversed(behind[id])]
        found.append(tree)
    return sorted(filter(None, found), key=len, reverse=True)


def _joined(answer: Workload) -> dict[str, Work]:
    found = {
        each.id: Work(each.id, ids.node_name(each.node), each.state, each.age_ms, each.statements)
        for each in answer.running
    }
    blockers = {each.blocker for each in answer.locks}
    for locks in answer.locks:
        if locks.id in found or locks.id in blockers or locks.blocker:
            work = found.setdefault(locks.id, Work(locks.id, ids.node_name(ids.node_of(ids.from_text(locks.id)))))
            work.locks.append(locks)
            work.state = WAITING if locks.blocker else work.state
    return found
