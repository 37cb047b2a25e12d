"""Decides what a node does about full disks, its own and those of its peers.

A disk is *low* if it has no room for new rows, and *blocked* if it cannot be written at all. A node with either hands
over its leaderships, and tells its peers. A group takes no new rows unless a majority of its voters has room, and no
transactions if its leader is blocked or it has no majority without the blocked voters.

*Invariant*: what a node hears of its peers only causes refusals, so safety does not depend on it.
*Left out*: detecting the problem, which nodes/storage/reserve.py, the journal and the stores do.
See docs/architecture/replication.md#full-and-slow-disks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.disk_space import DiskSpace
from nodes.core.engine import StoreBlocked
from nodes.core.replicated_log import TICK_MS
from nodes.messages import DiskNotice
from nodes.recorders.activity import EventKind
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.replicas.placement import Placement
from txstore.errors import DiskFull, ErrorInfo, ReplicaStopped
from txstore.protocol.ids import node_name

HAND_OVER_TICKS = 2_000 // TICK_MS  # if this node still leads after this long, the others have no room either
NOTICE_TICKS = 1_000 // TICK_MS  # a node repeats its notice this often while its disk has a problem
NOTICE_KEPT_TICKS = 5 * NOTICE_TICKS
RETRY_AFTER_S = 5
MIN_UNUSED_BYTES = 2 << 20  # shrinking a store with less is not worth its sync
ADVICE = "DROP, TRUNCATE and DELETE still work. If a trigger of theirs inserts or updates rows, disable it meanwhile"
BLOCKED_ADVICE = (
    "Not even DROP or DELETE can be logged. Delete other files on these disks, enlarge them,"
    " or stop each node and move its folder `data` to a larger disk"
)


class _Problem(NamedTuple):
    """A node's notice about its disk, and the tick at which it was heard."""

    notice: DiskNotice
    heard_at: int


class DiskMonitor:
    """Tracks which nodes lack room, and makes room on this one.

    `write_error` describes the problem of this node's disk, or is "". `refusal` is the error for all transactions at
    its replicas while it is blocked. `outage` is the error for all writes at its gateway while some group has no
    majority without its blocked voters. Such a group could not even log a refusal. `has_shortage` says whether some
    group takes no new rows.
    """

    def __init__(self, driver: LocalNode, placement: Placement) -> None:
        self.write_error = ""
        self.refusal: ErrorInfo | None = None
        self.outage: ErrorInfo | None = None
        self.has_shortage = False
        self.space = DiskSpace()
        self._driver = driver
        self._placement = placement
        self._since = 0  # the tick at which the disk became blocked
        self._problems: dict[int, _Problem] = {}  # by node, including this one
        self._sent = DiskNotice("", False)
        self._sent_at = 0
        self._shrink_turn = 0

    # -- this node's disk

    def update(self, space: DiskSpace, journal_error: str = "") -> None:
        """Notes the state of this node's disk. The node calls it several times a second."""
        driver = self._driver
        store_errors = (group.store.write_error for group in driver.groups.values() if not group.stopped)
        failure = journal_error or next(filter(None, store_errors), "")
        error = space.problem or failure
        is_blocked = space.is_blocked or bool(failure)
        if bool(error) != bool(self.write_error):
            driver.events.record(EventKind.DISK_LOW if error else EventKind.DISK_OK, driver.node)
            driver.log.warning("n%d %s", driver.node, f"refuses writes: {error}" if error else "takes writes again")
            if error:
                driver.transfer_leadership()
        if self.refusal is None:
            self._since = driver.now
        self.refusal = self._own_refusal(error) if is_blocked else None
        self.write_error = error
        self.space = space
        self.on_notice(driver.node, DiskNotice(error, is_blocked))

    def _own_refusal(self, error: str) -> ErrorInfo:
        """Returns the error for transactions on a blocked node.

        For HAND_OVER_TICKS, clients may retry at once, because another node is probably taking over. After that, the
        error has `retry_after_s`, which stops the client's own retries.
        """
        is_lasting = self._driver.now - self._since >= HAND_OVER_TICKS
        detail = {"retry_after_s": RETRY_AFTER_S} if is_lasting else {}
        return DiskFull(f"n{self._driver.node} refuses writes: {error}", detail=detail).info

    def maintain(self) -> None:
        """Tells the peers about this node's disk, and forgets their old notices. It follows `update`."""
        driver = self._driver
        notice = DiskNotice(self.write_error, self.refusal is not None)
        if notice.is_blocked != self._sent.is_blocked or bool(notice.problem) != bool(self._sent.problem):
            self._announce(notice)
        elif notice.problem and driver.now - self._sent_at >= NOTICE_TICKS:
            self._announce(notice)
            self._hand_over()
        oldest = driver.now - NOTICE_KEPT_TICKS
        self._problems = {node: problem for node, problem in self._problems.items() if problem.heard_at >= oldest}
        groups = self._placement.all_members().values() if self._problems else ()
        blockage = next(filter(None, [self.blockage(members.voters) for members in groups]), None)
        self.outage = blockage and replace(blockage, message=f"{blockage.message}; nothing happened")
        self.has_shortage = any(self.shortage(members.voters) for members in groups)

    def _announce(self, notice: DiskNotice) -> None:
        self._sent = notice
        self._sent_at = self._driver.now
        for node in self._placement.nodes():
            if node != self._driver.node:
                self._driver.send(node, SYSTEM_SHARD, notice)

    def _hand_over(self) -> None:
        """Gives the groups that this node still leads, or has won since, to voters with room."""
        for group in self._driver.groups.values():
            if group.log.is_leader and not group.stopped:
                voters = group.configuration.members.voters
                successors = [node for node in voters if node not in self._problems and group.log.is_caught_up(node)]
                if successors:
                    group.transfer_leadership(successors[0])

    def shrink_stores(self) -> int:
        """Lets one store give back unused space, each in its turn, and returns the unused bytes of all stores.

        Unless space is scarce, it does nothing and returns 0.
        """
        if not self.space.is_scarce:
            return 0
        running = [group for group in self._driver.groups.values() if not group.stop_reason]
        unused = {group: _use_store(group, group.store.unused_bytes) or 0 for group in running}
        if due := [group for group in running if unused[group] >= MIN_UNUSED_BYTES]:
            self._shrink_turn += 1
            group = due[self._shrink_turn % len(due)]
            _use_store(group, group.store.shrink)
            unused[group] = _use_store(group, group.store.unused_bytes) or 0
        return sum(unused.values())

    # -- the disks of a group

    def on_notice(self, node: int, notice: DiskNotice) -> None:
        if notice.problem:
            self._problems[node] = _Problem(notice, self._driver.now)
        else:
            self._problems.pop(node, None)

    def shortage(self, voters: Collection[int]) -> ErrorInfo | None:
        """Returns the error for new rows if these voters have no majority with room."""
        if not self._problems:
            return None
        reason = self._explain(voters, [node for node in voters if node in self._problems])
        detail = {"retry_after_s": RETRY_AFTER_S, "hint": f"{ADVICE}."}
        return DiskFull(f"{reason}; nothing happened", detail=detail).info if reason else None

    def blockage(self, voters: Collection[int]) -> ErrorInfo | None:
        """Returns the error for all writes if these voters have no majority that is not blocked."""
        if not self._problems:
            return None
        blocked = [node for node in voters if node in self._problems and self._problems[node].notice.is_blocked]
        reason = self._explain(voters, blocked)
        detail = {"retry_after_s": RETRY_AFTER_S, "hint": f"{BLOCKED_ADVICE}."}
        return DiskFull(reason, detail=detail).info if reason else None

    def _explain(self, voters: Collection[int], full: list[int]) -> str:
        """Says why the `full` voters leave no majority, or returns "" if they do leave one, or if there are none."""
        driver = self._driver
        others = [node for node in voters if node not in full]
        reachable = [node for node in others if node == driver.node or driver.network.is_connected(node)]
        if not full or 2 * len(reachable) > len(voters):
            return ""
        first = full[0]
        nodes = ", ".join(map(node_name, sorted(full)))
        return f"there is no room on {nodes} ({node_name(first)}: {self._problems[first].notice.problem})"


def _use_store(group: Replica, call: Callable[[], int | None]) -> int | None:
    """Returns the result of a call of the group's store, or None if that is blocked or fails."""
    try:
        return None if group.stopped else call()
    except StoreBlocked:
        return None
    except ReplicaStopped as error:
        group.fail(error)
        return None
