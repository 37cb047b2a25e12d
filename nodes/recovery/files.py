"""Replaces a node's files with rebuilt ones, so that a crash at any step loses neither.

The node's folder may be a mount point, so everything happens inside it. One subfolder goes through three names:

    rebuilding   has a copy that is being changed; the node ignores it, and the next recovery deletes it
    rebuilt      is complete and confirmed; the old files are being moved into its `before-recovery-…`
    installing   has all old files; its contents are being moved up

*Invariant*: the old files are only moved, and never changed or deleted. A node does not start while one of the last two
names exists.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from nodes.replicas.compaction import read_records
from nodes.runtime.config import INSTALLING, REBUILT
from nodes.storage.journal import Journal

REBUILDING = "rebuilding"
ARCHIVE_PREFIX = "before-recovery-"


def _node_files(folder: Path) -> list[Path]:
    """Returns what a recovery replaces: the journal's files, and the folder of the stores."""
    return [*_journal_files(folder), *folder.glob("engines")]


def _journal_files(folder: Path) -> list[Path]:
    """Returns the journal's segments, and the marker file that names the newest one (nodes/storage/journal.py)."""
    return sorted([*folder.glob("segment-*"), *folder.glob("begun-*")])


def copy(data: Path) -> dict[int, list[Any]]:
    """Copies the stores to `rebuilding`, and returns the journal's records. Reading a journal may repair it, so that is
    done with a copy too."""
    discard(data)
    work = data / REBUILDING
    work.mkdir()
    for path in _node_files(data):
        if path.is_dir():
            shutil.copytree(path, work / path.name)
        else:
            shutil.copy(path, work)
    with closing(Journal(work, on_durable=lambda _: None, on_failure=lambda _: None)) as journal:
        records = read_records(journal.replay())
    for path in _journal_files(work):
        path.unlink()
    return records


def write_journal(data: Path, records: list[bytes]) -> None:
    """Writes a new journal with these records in `rebuilding`. Raises OSError unless they are durable."""
    failures: list[BaseException] = []
    with closing(Journal(data / REBUILDING, on_durable=lambda _: None, on_failure=failures.append)) as journal:
        list(journal.replay())  # a journal must be replayed before it is written, even an empty one
        journal.append(records)
        ticket = journal.submit()
    if journal.durable < ticket:
        raise OSError(f"the new journal cannot be written: {journal.write_error or failures}")
    (data / REBUILDING / "lock").unlink()  # it must not replace the one that this process holds


def discard(data: Path) -> None:
    """Deletes the copy of a recovery that was not committed."""
    if (data / REBUILDING).exists():
        shutil.rmtree(data / REBUILDING)


def commit(data: Path) -> None:
    """Makes the recovery final: it syncs `rebuilding`, and renames it to `rebuilt`. The caller must have created the
    folder `before-recovery-…` in it, and calls `install` next.
    """
    _sync([*(data / REBUILDING).rglob("*"), data / REBUILDING])
    _move(data / REBUILDING, data / REBUILT)


def install(data: Path) -> bool:
    """Finishes a recovery that was committed. Returns False if there is none."""
    if (data / REBUILT).exists():
        (archive,) = (data / REBUILT).glob(f"{ARCHIVE_PREFIX}*")
        for path in _node_files(data):
            _move(path, archive / path.name)
        _move(data / REBUILT, data / INSTALLING)
    if not (data / INSTALLING).exists():
        return False
    for path in sorted((data / INSTALLING).iterdir()):
        _move(path, data / path.name)
    (data / INSTALLING).rmdir()
    _sync([data])
    return True


def _move(source: Path, target: Path) -> None:
    """Renames a file or folder durably."""
    source.rename(target)
    _sync([target.parent, source.parent])


def _sync(paths: Iterable[Path]) -> None:
    for path in paths:
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
