"""While a node's disk is full or not writable, it hands over its leaderships, and refuses writes where it still leads.

Reads continue, and started transactions still end. The node accepts writes again as soon as there is room.
*Left out*: detecting the problem, which nodes/storage/reserve.py, the journal and the stores do.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.replicas.interfaces import LocalNode
from nodes.reports.activity import DISK_LOW, DISK_OK
from txstore.errors import ErrorInfo, Unavailable

HAND_OVER_TICKS = 2_000 // TICK_MS  # if this node still leads after this long, the others have no room either
RETRY_AFTER_S = 5


class DiskWatch:
    """`trouble` describes the disk's problem, or is "". `refusal` is the error for new writes."""

    def __init__(self, driver: LocalNode) -> None:
        self.trouble = ""
        self.refusal: ErrorInfo | None = None
        self._driver = driver
        self._since = 0

    def look(self, trouble: str) -> None:
        """Updates the state from the `trouble` of the node and its journal, or else from a store's."""
        driver = self._driver
        trouble = trouble or next(
            (group.store.trouble for group in driver.groups.values() if not group.stopped and group.store.trouble), ""
        )
        if bool(trouble) != bool(self.trouble):
            self._since = driver.now
            driver.changes.note(DISK_LOW if trouble else DISK_OK, driver.node)
            driver.log.warning("n%d %s", driver.node, f"refuses writes: {trouble}" if trouble else "takes writes again")
            if trouble:
                driver.hand_over()
        self.trouble, self.refusal = trouble, self._refusal(trouble) if trouble else None

    def _refusal(self, trouble: str) -> ErrorInfo:
        """Lets clients retry at once while another node may take over, and asks them to wait after that."""
        is_lasting = self._driver.now - self._since >= HAND_OVER_TICKS
        detail = {"retry_after_s": RETRY_AFTER_S} if is_lasting else {}
        return Unavailable(f"n{self._driver.node} refuses writes: {trouble}", detail=detail).info
