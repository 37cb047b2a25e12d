"""Keeps the files of an archive below a prefix in an S3 bucket. boto3 finds the server and the credentials."""

import base64
import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import batched
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

DELETE_BATCH = 1_000
DOWNLOAD_ATTEMPTS = 3
CONFIG = Config(
    connect_timeout=3,
    read_timeout=10,
    retries={"mode": "standard"},
    # Otherwise uploads get a checksum in a trailer, which many servers refuse, or store as a part of the file.
    request_checksum_calculation="when_required",
)
# botocore passes on urllib3's error if TLS fails within a body, and raises RuntimeError for expired credentials.
ERRORS = (BotoCoreError, ClientError, ResponseParserError, HTTPError, RuntimeError, ValueError)


class S3Storage:
    """Implements `Storage` (storage.py) for `s3://BUCKET/PREFIX`."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._bucket, _, prefix = url.partition("://")[2].partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        with self._as_os_errors():
            self._client = boto3.Session().client("s3", config=CONFIG)
        for operation in ("PutObject", "DeleteObjects"):
            self._client.meta.events.register(f"before-call.s3.{operation}", _add_content_md5)

    def read(self, name: str) -> bytes:
        with self._as_os_errors():
            # botocore repeats a request only until its headers have arrived.
            for _ in range(DOWNLOAD_ATTEMPTS - 1):
                with self._open(name) as body, suppress(BotoCoreError, HTTPError):
                    return bytes(body.read())
            with self._open(name) as body:
                return bytes(body.read())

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
        with self._as_os_errors():
            deleted = self._delete({"Key": self._prefix + name} for name in names)
        # A bucket with versioning has only hidden the files behind delete markers.
        if any(entry.get("DeleteMarker") for entry in deleted):
            self.delete_old_versions(names)

    def delete_old_versions(self, names: Sequence[str]) -> None:
        """Deletes the versions of these files that were replaced or deleted, and then their delete markers.

        A server may have no versions, and its owner may protect them by a policy or a lock. Then they stay.
        """
        keys = {self._prefix + name for name in names}
        prefix = os.path.commonprefix(list(keys))  # noqa: RUF071 (keys are not paths)
        with self._as_os_errors(), suppress(ClientError, PermissionError):
            pages = self._client.get_paginator("list_object_versions").paginate(Bucket=self._bucket, Prefix=prefix)
            listed = pages.build_full_result()
            noncurrent = [version for version in listed.get("Versions", ()) if not version["IsLatest"]]
            # The markers go last, because a version without its marker would come back.
            for entries in (noncurrent, listed.get("DeleteMarkers", ())):
                self._delete(
                    {"Key": old["Key"], "VersionId": old["VersionId"]} for old in entries if old["Key"] in keys
                )

    def _open(self, name: str) -> Any:
        try:
            return closing(self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)["Body"])
        except self._client.exceptions.NoSuchKey:
            raise FileNotFoundError(name) from None

    def _delete(self, objects: Iterable[dict[str, str]]) -> list[dict[str, Any]]:
        """Deletes objects or versions, and returns the server's entry for each. Raises PermissionError if one stays."""
        deleted = []
        for batch in batched(objects, DELETE_BATCH, strict=False):
            reply = self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": batch})
            if errors := reply.get("Errors"):
                raise PermissionError(f"{self._url}: {errors[0]['Key']} was not deleted: {errors[0].get('Message')}")
            deleted += reply.get("Deleted", [])
        return deleted

    @contextmanager
    def _as_os_errors(self) -> Iterator[None]:
        try:
            yield
        except ERRORS as error:
            raise OSError(f"{self._url}: {error}") from error


def _add_content_md5(params: dict[str, Any], **_: Any) -> None:
    """Adds the header that botocore no longer sends. Object Lock needs it, and so do many servers for a deletion."""
    body = params["body"]
    digest = hashlib.md5(body if isinstance(body, bytes) else body.getvalue(), usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(digest).decode()
