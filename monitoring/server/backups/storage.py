"""Keeps named files in a folder or in an S3 bucket.

*Invariant*: a file has its name only once it is complete and durable.
"""

import os
import secrets
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from txstore.config.data_dir import sync

S3_SCHEME = "s3://"
TEMPORARY = ".tmp"  # ends the name of a file that is being written
TEST_BYTES = 64 << 10  # more than a file system keeps without a block of its own


class Storage(Protocol):
    """The interface of a place that keeps files. Names have `/` between their parts. All methods raise OSError."""

    def read(self, name: str) -> bytes:
        """Returns the content of a file. Raises FileNotFoundError if it is missing."""

    def write(self, name: str, data: bytes) -> None:
        """Creates or replaces a file."""

    def names(self, folder: str) -> list[str]:
        """Returns the last parts of the names of the files and folders in a folder, which is "" or ends with `/`."""

    def delete(self, names: Sequence[str]) -> None:
        """Deletes these files, and ignores those that are missing."""

    def delete_old_versions(self, names: Sequence[str]) -> None:
        """Deletes the earlier contents that the storage has kept of these files."""


def open_storage(location: str) -> Storage:
    """Returns the storage at `s3://BUCKET/PREFIX`, or at the path of a folder."""
    if not location.startswith(S3_SCHEME):
        return FolderStorage(Path(location))
    from monitoring.server.backups.s3 import S3Storage  # importing boto3 takes a third of a second

    return S3Storage(location)


def check_storage(location: str) -> None:
    """Writes, reads, lists and deletes a file, as the archiver will. Raises OSError if that fails."""
    name = f"test-{secrets.token_hex(8)}{TEMPORARY}"
    content = secrets.token_bytes(TEST_BYTES)
    storage = open_storage(location)
    storage.write(name, content)
    try:
        if storage.read(name) != content or name not in storage.names(""):
            raise OSError("it does not return what was written to it")
    finally:
        storage.delete([name])


class FolderStorage:
    """Keeps the files in a local or network folder. Only their owner can read them."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()

    def read(self, name: str) -> bytes:
        return (self._root / name).read_bytes()

    def write(self, name: str, data: bytes) -> None:
        path = self._root / name
        # Missing folders are created from the top down, and each is made durable in its parent.
        for folder in reversed([parent for parent in path.parents if not parent.exists()]):
            folder.mkdir(mode=0o700, exist_ok=True)
            sync(folder.parent)
        descriptor, temporary = tempfile.mkstemp(TEMPORARY, f"{path.name}.", path.parent)
        try:
            with open(descriptor, "wb") as file:
                file.write(data)
            sync(Path(temporary))
            os.replace(temporary, path)
        finally:
            Path(temporary).unlink(missing_ok=True)
        sync(path.parent)

    def names(self, folder: str) -> list[str]:
        with suppress(FileNotFoundError):
            return os.listdir(self._root / folder)
        return []

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            (self._root / name).unlink(missing_ok=True)

    def delete_old_versions(self, names: Sequence[str]) -> None:
        """A folder keeps none."""
