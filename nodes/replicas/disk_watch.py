"""What a node does while its disk takes nothing new: it has others lead, and refuses writes where it still leads.

Reads go on, and so does all that ends what has begun. When there is room again the node takes writes again by itself.
*Left out*: what is wrong with the disk. The node looks (`nodes/storage/reserve.py`), and journal and stores tell.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.errors import ErrorInfo, Unavailable
from nodes.replicas.interfaces import LocalNode
from nodes.reports.activity import DISK_LOW, DISK_OK

HAND_OVER_TICKS = 2_000 // TICK_MS  # if this node leads for so long after that, the others have no room either
RETRY_AFTER_S = 5


class DiskWatch:
    """`trouble`: what is wrong, "" for nothing. `refusal`: what those are told who want to write."""

    def __init__(self, driver: LocalNode) -> None:
        self.trouble = ""
        self.refusal: ErrorInfo | None = None
        self._driver = driver
        self._since = 0

    def look(self, trouble: str) -> None:
        """What the node and its journal say; the stores are asked here."""
        driver = self._driver
        trouble = trouble or next((group.store.trouble for group in driver.groups.values() if not group.stopped), "")
        if bool(trouble) != bool(self.trouble):
            self._since = driver.now
            driver.changes.note(DISK_LOW if trouble else DISK_OK, driver.node)
            driver.log.warning("n%d %s", driver.node, f"refuses writes: {trouble}" if trouble else "takes writes again")
            if trouble:
                driver.hand_over()
        self.trouble, self.refusal = trouble, self._refusal(trouble) if trouble else None

    def _refusal(self, trouble: str) -> ErrorInfo:
        """A client tries again at once, for another node may lead by then, but not when that did not help."""
        is_lasting = self._driver.now - self._since >= HAND_OVER_TICKS
        detail = {"retry_after_s": RETRY_AFTER_S} if is_lasting else {}
        return Unavailable(f"n{self._driver.node} refuses writes: {trouble}", detail=detail).info
