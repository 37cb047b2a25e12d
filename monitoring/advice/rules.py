"""Gathers the facts that the rules of advice need, and applies the rules."""

from monitoring import collect, scrapes
from monitoring.advice import locks
from monitoring.advice.base import Advice
from monitoring.workload import running
from txstore.errors import StoreError

RECENT_S = 15
MAX_PER_RULE = 3


def current_advice(may_read: bool) -> list[Advice]:
    """Returns the advice for this moment, the most urgent first. There is none if no node answers."""
    samples = collect.node_samples()
    # The dashboard has these samples anyway. So while nobody waits, advice costs the nodes no request.
    if not any(sample.value for sample in samples if sample.name == "txstore_lock_waiters"):
        return []
    try:
        trees, _ = running.wait_trees()
    except StoreError:
        return []
    idle_blockers = locks.idle_blockers(trees, may_read)
    hot_rows = locks.hot_rows(trees, scrapes.window(RECENT_S, samples), may_read)
    return [*idle_blockers[:MAX_PER_RULE], *hot_rows[:MAX_PER_RULE]]
