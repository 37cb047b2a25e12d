"""Keeps named files in a folder or in an S3 bucket.

*Invariant*: a file has its name only once it is complete and durable.
"""

import os
import secrets
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from txstore.server.config.data_dir import sync

S3_SCHEME = "s3://"
S3_DELETE_BATCH = 1_000
CONNECT_TIMEOUT_S = 3
READ_TIMEOUT_S = 10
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


def open_storage(location: str) -> Storage:
    """Returns the storage at `s3://BUCKET/PREFIX`, or at the path of a folder."""
    return S3Storage(location) if location.startswith(S3_SCHEME) else FolderStorage(Path(location))


def check_storage(location: str) -> None:
    """Writes, reads, lists and deletes a file, as the archiver will. Raises OSError with a sentence if that fails."""
    name = f"test-{secrets.token_hex(8)}.tmp"
    content = secrets.token_bytes(TEST_BYTES)
    try:
        storage = open_storage(location)
        storage.write(name, content)
        try:
            is_intact = storage.read(name) == content and name in storage.names("")
        finally:
            storage.delete([name])
    except OSError as error:
        raise OSError(f"The backups cannot be kept in {location}: {error}.") from error
    if not is_intact:
        raise OSError(f"The backups cannot be kept in {location}: it does not return what was written to it.")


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
        descriptor, temporary = tempfile.mkstemp(".tmp", f"{path.name}.", path.parent)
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


class S3Storage:
    """Keeps the files below a prefix in an S3 bucket.

    boto3 finds the server and the credentials. It is imported late, because that takes a third of a second.
    """

    def __init__(self, url: str) -> None:
        import boto3
        from botocore.config import Config

        self._url = url
        self._bucket, _, prefix = url.removeprefix(S3_SCHEME).partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        retries = {"mode": "standard", "total_max_attempts": 3}
        config = Config(connect_timeout=CONNECT_TIMEOUT_S, read_timeout=READ_TIMEOUT_S, retries=retries)
        with self._as_os_errors():
            self._client = boto3.Session().client("s3", config=config)

    def read(self, name: str) -> bytes:
        with self._as_os_errors():
            try:
                return bytes(self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)["Body"].read())
            except self._client.exceptions.NoSuchKey:
                raise FileNotFoundError(name) from None

    def write(self, name: str, data: bytes) -> None:
        with self._as_os_errors():
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + name, Body=data)

    def names(self, folder: str) -> list[str]:
        prefix = self._prefix + folder
        paginator = self._client.get_paginator("list_objects_v2")
        with self._as_os_errors():
            pages = paginator.paginate(Bucket=self._bucket, Prefix=prefix, Delimiter="/")
            keys = filter(None, pages.search("[Contents[].Key, CommonPrefixes[].Prefix][]"))
            return [key.removeprefix(prefix).rstrip("/") for key in keys]

    def delete(self, names: Sequence[str]) -> None:
        for start in range(0, len(names), S3_DELETE_BATCH):
            keys = [{"Key": self._prefix + name} for name in names[start : start + S3_DELETE_BATCH]]
            with self._as_os_errors():
                errors = self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": keys}).get("Errors")
            if errors:
                raise OSError(f"{self._url}: {errors[0]['Key']} was not deleted: {errors[0].get('Message')}")

    @contextmanager
    def _as_os_errors(self) -> Iterator[None]:
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            yield
        except (BotoCoreError, ClientError, ValueError) as error:
            raise OSError(f"{self._url}: {error}") from error
