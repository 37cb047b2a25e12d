"""Defines the files of a backup: one manifest, and one file of compressed JSON lines for each table.

*Invariant*: a folder has a backup's name only once all its files are on the disk.
"""

import fcntl
import gzip
import hashlib
import io
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Annotated, Any

import msgspec

from txstore.protocol.requests import SchemaObject
from txstore.server.config.data_dir import sync

MANIFEST, MANIFEST_SUM = "manifest.json", "manifest.sha256"
FORMAT = 1
_TIME, _NAME = "%Y-%m-%dT%H%M%S.%fZ", re.compile(r"\d{4}-\d\d-\d\dT\d{6}\.\d{6}Z_\w+")
_STAGING = "txstore-backup.part"


class BackupError(Exception):
    """The message says what is wrong and what to do."""


class RowsDigest(msgspec.Struct, frozen=True):
    """Describes the rows of a table. `digest` is the sum of their hashes, so it does not depend on their order."""

    count: int
    digest: str


class TableFile(msgspec.Struct, frozen=True):
    table: str
    file: Annotated[str, msgspec.Meta(pattern=r"^\d+\.jsonl\.gz$")]
    sha256: str
    rows: RowsDigest


class SequenceState(msgspec.Struct, frozen=True):
    sql_name: str
    last_value: int
    is_called: bool


class Manifest(msgspec.Struct, frozen=True):
    """`ts` is the timestamp of the snapshot."""

    format: int
    ts: int
    definitions: list[SchemaObject]
    tables: list[TableFile]
    sequences: list[SequenceState]

    @property
    def row_count(self) -> int:
        return sum(each.rows.count for each in self.tables)


class DigestWriter(io.BytesIO):
    """Takes whole JSON lines like a file, sums them up, and passes them on to `target`."""

    def __init__(self, target: IO[bytes] | gzip.GzipFile | None = None) -> None:
        self._target, self._count, self._sum = target, 0, 0
        self.longest = 0  # bytes of one line

    def write(self, data: Any) -> int:
        lines = data.split(b"\n")[:-1]
        self._count += len(lines)
        self.longest = max([self.longest, *map(len, lines)])
        self._sum += sum(int.from_bytes(hashlib.sha256(line).digest()) for line in lines)
        return len(data) if self._target is None else self._target.write(data)

    @property
    def rows(self) -> RowsDigest:
        return RowsDigest(self._count, f"{self._sum % (1 << 256):064x}")


def list_backups(folder: Path) -> list[str]:
    """Returns the names of the backups in a folder, oldest first. It leaves out those that a wrong clock has dated in
    the future. A name has the time at which the backup began, and the id of its cluster."""
    now = datetime.now(UTC).strftime(_TIME)
    found = filter(_NAME.fullmatch, os.listdir(folder) if folder.exists() else ())
    return sorted(name for name in found if name.partition("_")[0] <= now)


def time_of(name: str) -> datetime:
    return datetime.strptime(name.partition("_")[0], _TIME).replace(tzinfo=UTC)


def cluster_of(name: str) -> str:
    return name.partition("_")[2]


def find_backup(path: Path, must_be_unambiguous: bool) -> Path:
    """Returns the path if it is a backup, or else the newest backup in it. Raises BackupError if there is none, or if
    the choice `must_be_unambiguous` and they are of several clusters: the newest may be of the one that awaits a
    restore."""
    if (path / MANIFEST).exists():
        return path
    if not (names := list_backups(path)):
        raise BackupError(f"{path} is no backup and has none")
    newest = {cluster_of(name): name for name in names}
    if must_be_unambiguous and len(newest) > 1:
        raise BackupError(f"{path} has backups of several clusters, so name one: {', '.join(newest.values())}")
    return path / names[-1]


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Creates the folder, and keeps others from writing to it. Raises BackupError if one does."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (folder / "txstore-backup.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError(f"another backup is being written to {folder}") from None
        yield


@contextmanager
def staging_folder(folder: Path, cluster: str) -> Iterator[tuple[Path, Path]]:
    """Yields an empty folder to fill, and the path that it gets at the end. The caller must have locked `folder`."""
    staging, final = folder / _STAGING, folder / f"{datetime.now(UTC):{_TIME}}_{cluster}"
    shutil.rmtree(staging, ignore_errors=True)  # a process that was killed has left it
    staging.mkdir(mode=0o700)
    try:
        yield staging, final
        for path in [*staging.iterdir(), staging]:
            sync(path)
        staging.rename(final)
        sync(folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def delete(backup: Path) -> None:
    """The caller must have locked the backup's folder. A crash leaves no half of it under its name."""
    shutil.rmtree(backup.rename(backup.with_name(_STAGING)))


def write_manifest(backup: Path, manifest: Manifest) -> None:
    (backup / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    (backup / MANIFEST_SUM).write_text(f"{sha256_of(backup / MANIFEST)}  {MANIFEST}\n")


def verify_backup(backup: Path) -> Manifest:
    """Returns the manifest. Raises BackupError unless every file has its checksum, or OSError."""
    _verify(backup / MANIFEST, (backup / MANIFEST_SUM).read_text(errors="replace").partition(" ")[0])
    try:
        manifest = msgspec.json.decode((backup / MANIFEST).read_bytes(), type=Manifest)
    except msgspec.DecodeError as error:
        raise BackupError(f"this version of txstore cannot read {backup / MANIFEST}: {error}") from error
    if manifest.format != FORMAT:
        raise BackupError(f"{backup} has the format {manifest.format}, which needs a newer version of txstore")
    for each in manifest.tables:
        _verify(backup / each.file, each.sha256)
    return manifest


def sha256_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _verify(path: Path, sha256: str) -> None:
    if sha256_of(path) != sha256:
        raise BackupError(f"{path} is damaged, because it does not have its checksum: take another backup")
