"""Finds the two usual causes of waits for locks: an idle transaction that blocks others, and a hot row.

Both rules judge the waits of this moment (workload/running.py). Short waits are normal, so each also needs a sign that
the trouble lasts.
"""

from collections import defaultdict

from django.urls import reverse

from monitoring.advice.base import Advice
from monitoring.promql import Window
from monitoring.workload.running import WaitNode
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import RequestState, TxnLocks

IDLE_MS = 2_000  # the pauses of a working client are shorter
QUEUE_LENGTH = 2  # a hot row has at least this many waiters now
# Contention lasts if this many transactions wait on average, and this many waits end in a second. A single slow
# holder makes others wait too, but few of these waits end.
AVERAGE_WAITERS = 1
WAITS_PER_S = 1
HOLDER_SLACK_MS = 1_000


def idle_blockers(trees: list[list[WaitNode]], visibility: Visibility) -> list[Advice]:
    """Advises on each transaction that others wait for while its client sends nothing."""
    return [_idle_blocker(tree, visibility) for tree in trees if len(tree) > 1 and _is_left_idle(tree[0])]


def _is_left_idle(work: WaitNode) -> bool:
    return work.state == RequestState.IDLE and work.idle_ms >= IDLE_MS


def _idle_blocker(tree: list[WaitNode], visibility: Visibility) -> Advice:
    root = tree[0]
    others = "another one" if root.blocks == 1 else f"{root.blocks} others"
    evidence = f"A transaction of {root.user} on {root.node} has been idle for {root.idle_ms // 1_000} s."
    # The tree is in depth-first order, so its second vertex waits for the root itself.
    wait = tree[1].waits[0]
    if visibility.shows_namespaces(wait.namespaces):
        evidence += f" It holds a lock on {wait.wanted}."
    if root.statements and visibility.shows_namespaces(root.namespaces):
        evidence += f" Its last statement was: {root.statements[-1]}"
    return Advice(
        cause=f"An idle transaction blocks {others}",
        evidence=evidence,
        remedy="End it, or let its client commit. Move slow work, such as calls to other services, out of the"
        " transaction. The setting idle_in_transaction_session_timeout ends such transactions by itself.",
        link=reverse("monitoring:running"),
    )


def hot_rows(trees: list[list[WaitNode]], recent: Window, visibility: Visibility) -> list[Advice]:
    """Advises on each row that transactions queue for, if the `recent` metrics show lasting contention.

    How often a row is used does not matter, because a popular row that nobody waits for slows nothing down.
    """
    average_waiters = sum(recent.rates("txstore_lock_wait_seconds_sum").values())
    waits_per_s = sum(recent.rates("txstore_lock_wait_seconds_count").values())
    if average_waiters < AVERAGE_WAITERS or waits_per_s < WAITS_PER_S:
        return []
    queues = defaultdict[str, list[TxnLocks]](list)
    for root, *waiters in trees:
        if waiters and not _holds_for_long(root, waiters):
            for waiter in waiters:
                if waiter.waits[0].row_table:
                    queues[waiter.waits[0].wanted].append(waiter.waits[0])
    # The metrics do not name rows. A queue explains them only if it has a good part of the usual waiters.
    least = max(QUEUE_LENGTH, average_waiters / 4)
    return [_hot_row(queue, waits_per_s, recent, visibility) for queue in queues.values() if len(queue) >= least]


def _holds_for_long(root: WaitNode, waiters: list[WaitNode]) -> bool:
    """Returns whether the root itself is the cause of the waits. The holder of a hot row has just left the queue, so it
    is not much older than the waiters.
    """
    longest_wait_ms = max(waiter.waits[0].waited_ms for waiter in waiters)
    return _is_left_idle(root) or (root.age_ms or 0) > 2 * longest_wait_ms + HOLDER_SLACK_MS


def _hot_row(queue: list[TxnLocks], waits_per_s: float, recent: Window, visibility: Visibility) -> Advice:
    row = queue[0].wanted if visibility.shows_namespaces(queue[0].namespaces) else "one row"
    longest_ms = max(wait.waited_ms for wait in queue)
    return Advice(
        cause=f"A row of {queue[0].row_table} is hot",
        evidence=f"{len(queue)} transactions queue for {row}, the first for {longest_ms:,} ms so far. The cluster had"
        f" {waits_per_s:,.0f} waits for locks a second in the last {recent.seconds:.0f} s.",
        remedy="Only one transaction at a time can change a row. Change it last, just before the commit. Or spread it:"
        " keep a counter in several rows, or insert a row for each change, and add them up when you read.",
        link=reverse("monitoring:running"),
    )
