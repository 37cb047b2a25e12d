"""Asks a simulated gateway for the few inner facts that no report shows.

Other tests may not use the gateway's private names (tests/static/test_lint.py), so a change of these ends here.
"""

from __future__ import annotations

from nodes.gateway.interactive import InteractiveTxn
from nodes.replicas.driver import Driver
from txstore.protocol import ids


def cached_tables(driver: Driver) -> int:
    """Returns the number of tables of which the node has a complete copy."""
    return sum(copy.ts > 0 for copy in driver.gateway.table_cache._copies.values())


def deferred_checks(driver: Driver, txn: str) -> int:
    """Returns the number of checks that an open transaction keeps for its commit."""
    return len(driver.gateway.interactive.open[ids.from_text(txn)]._access.deferred)


def is_at_work(txn: InteractiveTxn) -> bool:
    """Returns whether the transaction's last request still runs, or waits for something."""
    return txn._task._running is not None


def new_request_id(driver: Driver) -> int:
    """Returns an id for a read that a check makes in the gateway's name."""
    return driver.gateway._next_request_id()
