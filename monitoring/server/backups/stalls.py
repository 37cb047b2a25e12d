"""Records in the archive that the cluster went on while the log stood still, so that a restore can report the loss.

The log needs every shard, so it stops with the first one that has no majority. The other shards may commit for hours.
The leading archiver cannot record that, because its lock may be on the lost shard too. So every archiver watches the
head, and writes the file `stall` while the log is behind. It needs only the status of the nodes that still answer.

*Invariant*: the file gives lower bounds, whichever archiver has written it last.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from monitoring.server.backups.archive import HEAD, SECOND, STALL, Archive, BackupError, Head, Timeline, time_text
from txstore.client import Cluster
from txstore.errors import StoreError

WATCH_S = 3.0
ASK_S = 5.0
MAX_LAG = 6 * SECOND  # a log that is further behind counts as stalled


class Stall(msgspec.Struct, frozen=True):
    """The content of the file `stall`. All times are timestamps.

    The log ended at `since`, while a node still ran at `alive_at`. In the whole seconds in between, the nodes that
    answered acknowledged this many `commits`, the last one in the second that begins at `last_commit_at`.
    """

    since: int
    alive_at: int
    commits: int = 0
    last_commit_at: int = 0


def watch(cluster: Callable[[], Cluster], archive: Archive) -> None:
    """Records stalls for ever. The archiver logs the failures of the cluster and the archive, so this does not."""
    while True:
        with suppress(BackupError, StoreError, OSError):
            record_stall(cluster(), archive)
        time.sleep(WATCH_S)


def record_stall(cluster: Cluster, archive: Archive) -> None:
    """Writes the file `stall` if the log is behind. Raises BackupError, StoreError or OSError."""
    status = cluster.status(wide=False, timeout=ASK_S)
    timeline = Timeline(archive, status["cluster_id"])
    head = timeline.find(HEAD, Head) if status["cluster_id"] else None
    if head is None or _now(status) - head.idle.until <= MAX_LAG:
        return
    status = cluster.status(timeout=ASK_S)
    earlier = _find_stall(timeline)
    if earlier is None or earlier.since != head.idle.until:
        earlier = Stall(head.idle.until, 0)
    # The status has only the last minutes, so the count goes on from the earlier one.
    counted_until = max(earlier.since, earlier.last_commit_at)
    new = {second * SECOND: commits for second, commits, *_ in status["per_second"] if second * SECOND > counted_until}
    last_commit_at = max((ts for ts, commits in new.items() if commits), default=earlier.last_commit_at)
    timeline.write(STALL, Stall(earlier.since, _now(status), earlier.commits + sum(new.values()), last_commit_at))


def _find_stall(timeline: Timeline) -> Stall | None:
    """Returns the last stall. A damaged file counts as none, because it must not stop a restore."""
    try:
        return timeline.find(STALL, Stall)
    except BackupError:
        return None


def _now(status: dict[str, Any]) -> int:
    """Returns the wall clock of the answering node as a timestamp, because the oracle may be lost."""
    return int(status["clock_ms"]) * SECOND // 1_000


def unarchived_commits(timeline: Timeline, end: int) -> int:
    """Returns how many commits were acknowledged at least after `end`, where the archive ends. Raises OSError."""
    stall = _find_stall(timeline)
    return stall.commits if stall and stall.since >= end else 0


def describe_loss(timeline: Timeline, ts: int) -> str:
    """Says which acknowledged commits a restore as of `ts` may lack. Raises BackupError or OSError."""
    end = timeline.inventory().end
    lines = [f"Every commit after {time_text(ts)} is missing, even if it was acknowledged."]
    if end > ts:
        lines.append(f"The archive goes on until {time_text(end)}, and `restore --list` shows the largest commits.")
    stall = _find_stall(timeline)
    if stall is None or stall.alive_at <= end:
        lines.append(
            "No archiver has reported that the cluster outlived the archive. That is no proof, because the archive may"
            " have been out of their reach: compare its end with the time of the failure."
        )
        return "\n".join(lines)
    seconds = (stall.alive_at - end) // SECOND
    lines.append(
        f"The archive stalled at {time_text(end)}, but nodes ran for at least {seconds:,} s more, until"
        f" {time_text(stall.alive_at)}."
    )
    if stall.commits and stall.since >= end:
        lines.append(
            f"They acknowledged at least {stall.commits:,} commits in that time, the last at about"
            f" {time_text(stall.last_commit_at)}."
        )
    return "\n".join(lines)
