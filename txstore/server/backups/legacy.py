"""Reads the backups of earlier versions: folders with a manifest, and compressed JSON lines for each table."""

import gzip
import hashlib
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Annotated, Any, Literal, cast

import msgspec

from txstore.client import Cluster
from txstore.client.bulk.records import Record, from_json_lines
from txstore.client.loading import Progress
from txstore.protocol.lexer import tokenize
from txstore.protocol.requests import SchemaObject
from txstore.protocol.versions import DefinitionVersion
from txstore.server.backups import schema
from txstore.server.backups.archive import BackupError
from txstore.server.backups.jobs import TIMEOUT_S
from txstore.server.backups.snapshot import digest

MANIFEST, MANIFEST_SUM = "manifest.json", "manifest.sha256"
_GENERATED_ID = re.compile(r" generated always as \((?:(?!\) (?:stored|virtual) ).)*? tableoid ")


class _Rows(msgspec.Struct):
    count: int
    digest: str


class _TableFile(msgspec.Struct):
    table: str
    file: Annotated[str, msgspec.Meta(pattern=r"^\d+\.jsonl\.gz$")]
    sha256: str
    rows: _Rows


class _Sequence(msgspec.Struct):
    sql_name: str
    last_value: int
    is_called: bool


class _Manifest(msgspec.Struct):
    format: Literal[1]
    ts: int
    definitions: list[SchemaObject]
    tables: list[_TableFile]
    sequences: list[_Sequence]


def find_backups(path: Path) -> list[Path]:
    """Returns the path if it is such a backup, or else the newest one in it of each cluster."""
    if (path / MANIFEST).exists():
        return [path]
    return list({each.name.partition("_")[2]: each for each in sorted(path.glob("????-??-??T*Z_*"))}.values())


class LegacySnapshot:
    """Implements Snapshot. Raises BackupError unless every file has its checksum, or OSError."""

    def __init__(self, folder: Path, table: str = "") -> None:
        _verify(folder / MANIFEST, (folder / MANIFEST_SUM).read_text(errors="replace").partition(" ")[0])
        try:
            manifest = msgspec.json.decode((folder / MANIFEST).read_bytes(), type=_Manifest)
        except msgspec.DecodeError as error:
            raise BackupError(f"this version of txstore cannot read {folder / MANIFEST}: {error}") from error
        for each in manifest.tables:
            _verify(folder / each.file, each.sha256)
        self.ts = manifest.ts
        self.definitions = schema.of_table(manifest.definitions, table) if table else manifest.definitions
        self._folder = folder
        self._objects = {each.id: each for each in manifest.definitions}
        self._files = {each.table: each for each in manifest.tables}
        self._sequences = {each.sql_name: each for each in manifest.sequences}

    def records(self, table: int) -> Iterator[Record]:
        with gzip.open(self._folder / self._files[self._objects[table].name].file) as file:
            yield from from_json_lines(cast(IO[bytes], file))

    def sequence(self, id: int) -> tuple[int, bool]:
        state = self._sequences[self._objects[id].sql_name]
        return state.last_value, state.is_called

    def matches(self, table: int, cluster: Cluster, restored: DefinitionVersion, progress: Progress) -> bool:
        """A column that is generated from `tableoid` has other values after a restore, so only the count can match."""
        saved, writer = self._files[self._objects[table].name].rows, _DigestWriter()
        count = cluster.unload(restored.object.name, writer, "jsonl", progress, TIMEOUT_S).rows
        has_ids = _GENERATED_ID.search(" ".join(each.text for each in tokenize(self._objects[table].script)))
        return count == saved.count and (bool(has_ids) or f"{writer.sum % (1 << 256):064x}" == saved.digest)


class _DigestWriter(io.BytesIO):
    """Takes whole lines like a file."""

    sum = 0

    def write(self, data: Any) -> int:
        self.sum += digest(data.split(b"\n")[:-1])
        return len(data)


def _verify(path: Path, sha256: str) -> None:
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
            raise BackupError(f"{path} is damaged, because it does not have its checksum: take another backup")
