"""Makes and restores backups without the commands."""

from __future__ import annotations

from pathlib import Path

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive, Timeline
from monitoring.server.backups.archiver import LogWriter
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.restore import Restored, restore
from monitoring.server.backups.targets import Target, TargetFinder
from txstore.client import Cluster

JOBS = ParallelJobs(concurrency=1)
END = Target()


def back_up(client: Cluster, folder: Path) -> Archive:
    dump.back_up(client, archive := Archive(str(folder)), JOBS)
    return archive


def start_log(client: Cluster, archive: Archive) -> tuple[Timeline, LogWriter]:
    """Begins as an archiver does. The test decides when the log is extended."""
    timeline = Timeline(archive, dump.cluster_id(client))
    writer = LogWriter(lambda: client, timeline, "test")
    dump.back_up(client, archive, JOBS)
    return timeline, writer


def restore_from(
    client: Cluster,
    archive: Archive,
    target: Target = END,
    new_name: str = "",
    jobs: ParallelJobs = JOBS,
    **options: bool,
) -> Restored:
    with TargetFinder(archive, target, lambda: client).open(jobs, bool(new_name))[1] as snapshot:
        return restore(client, snapshot, jobs, target.table, new_name, **options)
