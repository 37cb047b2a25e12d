"""Joins what the gateways run with the locks at the shards, and orders it as trees of who waits for whom."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import chain, repeat

from django.contrib.auth import get_user_model

from monitoring import collect
from monitoring.collect import CachedCall
from txstore.protocol import ids
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import TxnLocks, Workload, owner_of

FRESH_S = 0.5  # all viewers share one request to the nodes
WAITING = "waiting for a lock"
UNLISTED = "holding locks"  # the state of a transaction that only shards report, and no gateway

_running = CachedCall(lambda: collect.cluster().running())


@dataclass
class WaitNode:
    """A request or transaction, as a vertex in a tree of waits.

    `node` names a node that runs it. `age_ms` is None if only shards know it. `depth` is 0 for the root of a tree, and
    `blocks` counts all that wait behind it, directly or not.
    """

    id: str
    node: str
    state: str = UNLISTED
    age_ms: int | None = None
    statements: list[str] = field(default_factory=list)
    locks: list[TxnLocks] = field(default_factory=list)
    user: str = ""
    depth: int = 0
    blocks: int = 0
    rows_read: int = 0
    bytes_read: int = 0
    rows_written: int = 0
    plans: list[str] = field(default_factory=list)
    idle_ms: int = 0
    namespaces: tuple[str, ...] = ()  # of its `statements`

    @property
    def planned(self) -> list[tuple[str, str]]:
        """Returns each statement with its plan, or with ""."""
        return list(zip(self.statements, chain(self.plans, repeat("")), strict=False))

    @property
    def waits(self) -> list[TxnLocks]:
        """Returns its locks at the shards where it waits, the longest wait first."""
        return sorted((locks for locks in self.locks if locks.blocker), key=lambda locks: -locks.waited_ms)


def wait_trees(visibility: Visibility) -> tuple[list[list[WaitNode]], Workload]:
    """Returns the trees of what runs now, with the users' names, and the nodes' answer that they come from.

    They have the statements and keys of the databases that `visibility` shows. Raises a StoreError if no node answers.
    """
    response = visibility.limit(_running.get(FRESH_S))
    forest = trees(response)
    owners = {work.id: owner_of(work.id) for tree in forest for work in tree}
    names = dict(get_user_model().objects.filter(pk__in=set(owners.values())).values_list("pk", "username"))
    for work in (work for tree in forest for work in tree):
        owner = owners[work.id]
        work.user = names.get(owner, f"user {owner}" if owner else "a program")
    return forest, response


def trees(response: Workload) -> list[list[WaitNode]]:
    """Returns each tree as a list in depth-first order: its root cause first, and each waiter below the blocker of its
    longest wait.

    The tree with the longest wait comes first, because a long queue may still move quickly. Work that neither waits
    nor blocks is a tree of its own.
    """
    remaining = _wait_nodes(response)
    waiters = defaultdict[str, list[str]](list)
    for work in remaining.values():
        if work.waits:
            waiters[work.waits[0].blocker].append(work.id)
    forest = []
    # Nodes answer at different moments, so waits can form a cycle. Its oldest member then serves as the root.
    for root in sorted(remaining.values(), key=lambda work: (bool(work.waits), -(work.age_ms or 0))):
        tree = list[WaitNode]()
        # Each entry has an id and the vertices above it. A root that an earlier tree has taken gives an empty tree.
        stack = [(root.id, list[WaitNode]())]
        while stack:
            id, ancestors = stack.pop()
            if id in remaining:
                work = remaining.pop(id)
                work.depth = len(ancestors)
                for blocker in ancestors:
                    blocker.blocks += 1
                tree.append(work)
                stack += [(waiter, [*ancestors, work]) for waiter in reversed(waiters[id])]
        forest.append(tree)
    return sorted(filter(None, forest), key=_urgency, reverse=True)


def _urgency(tree: list[WaitNode]) -> tuple[int, int]:
    return max([work.waits[0].waited_ms for work in tree if work.waits], default=0), len(tree)


def _wait_nodes(response: Workload) -> dict[str, WaitNode]:
    """Returns the work that gateways run, and the other transactions that wait or block at a shard, by id."""
    by_id: dict[str, WaitNode] = {}
    for request in response.running:  # several nodes may list one snapshot
        node = ids.node_name(request.node)
        work = by_id.setdefault(
            request.id,
            WaitNode(
                request.id,
                node,
                request.state,
                statements=request.statements,
                plans=request.plans,
                namespaces=request.namespaces,
            ),
        )
        work.age_ms = max(work.age_ms or 0, request.age_ms)
        work.idle_ms = request.idle_ms
        work.rows_read += request.rows_read
        work.bytes_read += request.bytes_read
        work.rows_written += request.rows_written
    blockers = {locks.blocker for locks in response.locks}
    for locks in response.locks:
        if locks.id in by_id or locks.id in blockers or locks.blocker:
            work = by_id.setdefault(locks.id, WaitNode(locks.id, ids.node_name(ids.node_of(ids.from_text(locks.id)))))
            work.locks.append(locks)
            work.state = WAITING if locks.blocker else work.state
    return by_id
