"""Replaces a node's files with rebuilt ones, so that a crash at any step loses neither.

The node's folder may be a mount point, so everything happens inside it. One subfolder goes through three names:

    rebuilding   has a copy that is being changed; the node ignores it, and the next recovery deletes it
    rebuilt      is complete and confirmed; the old files are being moved into its `before-recovery-…`
    installing   has all old files; its contents are being moved up

`NodeFiles` is the view that a recovery has of a survivor's folder, on this host or on another one (offer.py).

*Invariant*: the old files are only moved, and never changed or deleted. A node does not start while one of the last two
names exists.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any, Protocol

import msgspec

from nodes.replicas.compaction import read_records
from nodes.runtime.config import INSTALLING, REBUILT, UNSTARTED
from nodes.storage.journal import Journal

REBUILDING = "rebuilding"
ENGINES = "engines"
ARCHIVE_PREFIX = "before-recovery-"
REPORT = "lost-transactions.txt"
SHUT_OUT = "shut-out"  # names the lost nodes, so that the data directory can forget them (`DataDir.forget_shut_out`)

_JOURNAL_FILE = re.compile(r"(segment|begun)-[0-9]+")


def _node_files(folder: Path) -> list[Path]:
    """Returns what a recovery replaces: the journal's files, and the folder of the stores."""
    return [*_journal_files(folder), *folder.glob(ENGINES)]


def _journal_files(folder: Path) -> list[Path]:
    """Returns the journal's segments, and the marker file that names the newest one (nodes/storage/journal.py)."""
    return sorted([*folder.glob("segment-*"), *folder.glob("begun-*")])


class NewStart(msgspec.Struct, frozen=True):
    """Holds what a survivor needs to take part in the rebuilt cluster.

    `records` are those of its new journal. Its old data goes into the folder `before-recovery-` + `label`. `removed`
    has the numbers of the nodes that the cluster no longer has.
    """

    records: list[bytes]
    label: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]+\Z")]
    removed: list[int]


class NodeFiles(Protocol):
    """The files of a stopped node. The methods raise OSError."""

    def sizes(self) -> dict[str, int]:
        """Returns the bytes in each file of the journal and the stores, by its path within the node's folder."""

    def copy(self, name: str, target: Path) -> None:
        """Copies one of these files."""

    def rejoin(self, start: NewStart) -> None:
        """Sets the node's data aside, so that it starts as an empty member of the rebuilt cluster.

        It does nothing if that has already happened.
        """


class LocalFiles:
    """Implements `NodeFiles` for the folder `data`, which the caller must have locked."""

    def __init__(self, data: Path) -> None:
        self.data = data

    def sizes(self) -> dict[str, int]:
        paths = [*_journal_files(self.data), *self.data.glob(f"{ENGINES}/*")]
        return {str(path.relative_to(self.data)): path.stat().st_size for path in paths if path.is_file()}

    def copy(self, name: str, target: Path) -> None:
        shutil.copyfile(self.data / name, target)

    def rejoin(self, start: NewStart) -> None:
        if (self.data / f"{ARCHIVE_PREFIX}{start.label}").exists():
            return
        begin(self.data)
        write_journal(self.data, start.records)
        commit(self.data, start)
        install(self.data)


def begin(data: Path) -> Path:
    """Creates an empty `rebuilding`, and returns its folder for the stores."""
    discard(data)
    (engines := data / REBUILDING / ENGINES).mkdir(parents=True)
    return engines


def read_journal(node_files: NodeFiles, data: Path) -> dict[int, list[Any]]:
    """Returns the records of a node's journal by group code. Reading a journal may repair it, so that is done with a
    copy in `rebuilding`.
    """
    with tempfile.TemporaryDirectory(dir=data / REBUILDING) as folder:
        for name in filter(_JOURNAL_FILE.fullmatch, node_files.sizes()):
            node_files.copy(name, Path(folder, name))
        with closing(Journal(Path(folder), on_durable=lambda _: None, on_failure=lambda _: None)) as journal:
            return read_records(journal.replay())


def store_files(sizes: dict[str, int], group: str) -> dict[str, int]:
    """Picks from `NodeFiles.sizes` the group's current store and its write-ahead log (nodes/storage/stores.py).

    Returns their sizes by name, or {} if the node has no store of the group.
    """
    matches = [re.fullmatch(rf"{ENGINES}/{group}\.([0-9]+)\.db", name) for name in sizes]
    current = f"{ENGINES}/{group}.{max((int(match[1]) for match in matches if match), default=0)}.db"
    return {name: sizes[name] for name in (current, f"{current}-wal") if name in sizes}


def write_journal(data: Path, records: list[bytes]) -> None:
    """Writes a new journal with these records in `rebuilding`. Raises OSError unless they are durable."""
    failures: list[BaseException] = []
    with closing(Journal(data / REBUILDING, on_durable=lambda _: None, on_failure=failures.append)) as journal:
        list(journal.replay())  # a journal must be replayed before it is written, even an empty one
        journal.append(records)
        ticket = journal.submit()
    if journal.durable < ticket:
        raise OSError(f"the new journal cannot be written: {journal.write_error or failures}")


def discard(data: Path) -> None:
    """Deletes the copy of a recovery that was not committed."""
    if (data / REBUILDING).exists():
        shutil.rmtree(data / REBUILDING)


def commit(data: Path, start: NewStart, report: str = "") -> None:
    """Makes the recovery final: it completes and syncs `rebuilding`, and renames it to `rebuilt`. The caller calls
    `install` next. Only the node on which the cluster is rebuilt has a `report`.
    """
    work = data / REBUILDING
    # A node that has run in this folder has left files that must not replace those in `data`, such as its lock.
    for path in set(work.iterdir()).difference(_node_files(work)):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    (archive := work / f"{ARCHIVE_PREFIX}{start.label}").mkdir()
    if report:
        (archive / REPORT).write_text(report)
        (work / UNSTARTED).touch()
    (work / SHUT_OUT).write_text("".join(f"n{node}\n" for node in start.removed))
    _sync([*work.rglob("*"), work])
    _move(work, data / REBUILT)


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
