"""Gathers the facts that the rules of advice need, and applies the rules."""

from datetime import timedelta
from functools import cache
from itertools import islice

from django.utils import timezone

from monitoring import collect, scrapes
from monitoring.advice import locks, statements
from monitoring.advice.base import Advice
from monitoring.workload import running
from monitoring.workload.statements import Selection
from monitoring.workload.usage import Interval
from txstore.errors import BadRequest, NotFound, StoreError
from txstore.protocol.visibility import EVERYTHING, Visibility

RECENT_S = 15
RECENT_STATEMENTS = timedelta(minutes=5)
MAX_PER_RULE = 3
LOOK_UP_S = 1


def current_advice(visibility: Visibility) -> list[Advice]:
    """Returns the advice for this moment, the most urgent first."""
    now = timezone.now()
    recent = Selection(Interval.covering(now - RECENT_STATEMENTS, now))
    return [*_advice_on_locks(visibility), *advice_on_statements(recent, visibility)]


def advice_on_statements(selection: Selection, visibility: Visibility) -> list[Advice]:
    """Returns the advice on the selected statements. That on indexes is missing if no node answers."""
    try:
        indexes = list(islice(statements.missing_indexes(selection, cache(_table_version), visibility), MAX_PER_RULE))
    except StoreError:
        indexes = []
    return [*indexes, *islice(statements.loops(selection, visibility), MAX_PER_RULE)]


def _table_version(database: str, table: str) -> int | None:
    try:
        return collect.cluster().in_database(database).table(table, LOOK_UP_S).version
    except NotFound, BadRequest:  # the table or its database is gone
        return None


def _advice_on_locks(visibility: Visibility) -> list[Advice]:
    """Returns the advice on the waits of this moment. There is none if no node answers."""
    samples = collect.node_samples()
    # The dashboard has these samples anyway. So while nobody waits, advice costs the nodes no request.
    if not any(sample.value for sample in samples if sample.name == "txstore_lock_waiters"):
        return []
    try:
        trees, _ = running.wait_trees(EVERYTHING)
    except StoreError:
        return []
    idle_blockers = locks.idle_blockers(trees, visibility)
    hot_rows = locks.hot_rows(trees, scrapes.window(RECENT_S, samples), visibility)
    return [*idle_blockers[:MAX_PER_RULE], *hot_rows[:MAX_PER_RULE]]
