"""While a node's disk is full or not writable, it hands over its leaderships, and refuses writes where it still leads.

Reads continue, and started transactions still end. The node accepts writes again as soon as there is room.
*Left out*: detecting the problem, which nodes/storage/reserve.py, the journal and the stores do.
"""

from __future__ import annotations

from nodes.core.replicated_log import TICK_MS
from nodes.recorders.activity import EventKind
from nodes.replicas.interfaces import LocalNode
from txstore.errors import ErrorInfo, Unavailable

HAND_OVER_TICKS = 2_000 // TICK_MS  # if this node still leads after this long, the others have no room either
RETRY_AFTER_S = 5


class DiskMonitor:
    """Tracks whether this node can write, and hands over its leaderships when it cannot.

    `write_error` describes the disk's problem, or is "". `refusal` is the error for new writes, or None.
    """

    def __init__(self, driver: LocalNode) -> None:
        self.write_error = ""
        self.refusal: ErrorInfo | None = None
        self.low_bytes = 0  # the node refuses writes with less free space than this
        self._driver = driver
        self._since = 0  # the tick at which the problem began or ended

    def update(self, error: str) -> None:
        """Starts or stops refusing writes. The node calls it several times a second.

        `error` is the problem of the node's disk reserve or journal, or "". If they have none, a running replica's
        store may still have one.
        """
        driver = self._driver
        error = error or next(
            (
                group.store.write_error
                for group in driver.groups.values()
                if not group.stopped and group.store.write_error
            ),
            "",
        )
        if bool(error) != bool(self.write_error):
            self._since = driver.now
            driver.events.record(EventKind.DISK_LOW if error else EventKind.DISK_OK, driver.node)
            driver.log.warning("n%d %s", driver.node, f"refuses writes: {error}" if error else "takes writes again")
            if error:
                driver.transfer_leadership()
        self.refusal = self._refusal(error) if error else None
        self.write_error = error

    def _refusal(self, error: str) -> ErrorInfo:
        """Returns the error for writes.

        For HAND_OVER_TICKS, clients may retry at once, because another node is probably taking over. After that, the
        error has `retry_after_s`, which stops the client's own retries.
        """
        is_lasting = self._driver.now - self._since >= HAND_OVER_TICKS
        detail = {"retry_after_s": RETRY_AFTER_S} if is_lasting else {}
        return Unavailable(f"n{self._driver.node} refuses writes: {error}", detail=detail).info
