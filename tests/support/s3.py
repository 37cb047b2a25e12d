"""Runs SeaweedFS as a real S3 server, with TLS and one account."""

import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import boto3
import pytest
from botocore.exceptions import BotoCoreError, ClientError

from tests.support import programs
from tests.support.cluster import free_ports
from tests.support.processes import die_with_parent
from tests.support.waiting import eventually

ACCOUNT = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}


@contextmanager
def running_server(folder: Path) -> Iterator[dict[str, str]]:
    """Starts the server, and yields the variables with which boto3 reaches it. `new_bucket` waits for it."""
    key, certificate, accounts = (folder / name for name in ("s3.key", "s3.crt", "s3.json"))
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    account = {"name": "test", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Admin"]}
    accounts.write_text(json.dumps({"identities": [account]}))
    names = [f"{server}.port{kind}" for server in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    options = dict[str, object](zip(names, free_ports(len(names)), strict=True))
    options |= {"dir": folder, "ip": "127.0.0.1", "master.volumeSizeLimitMB": 16, "volume.max": 200, "s3": "true"}
    options |= {"s3.port.iceberg": 0, "s3.config": accounts, "s3.key.file": key, "s3.cert.file": certificate}
    options |= {"master.telemetry": "false"}
    command = [programs.COMMON_BIN / "weed", "server", *(f"-{name}={value}" for name, value in options.items())]
    with subprocess.Popen([*die_with_parent(), *command], cwd=folder) as process:
        try:
            yield {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{options['s3.port']}", "AWS_CA_BUNDLE": str(certificate)}
        finally:
            process.kill()


def use(monkeypatch: pytest.MonkeyPatch, server: Mapping[str, str]) -> None:
    """Points boto3 to a server of the tests, in this process and its children. It hides any other account."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    no_other_sources = {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
    no_other_sources |= {"AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "127.0.0.1"}
    for name, value in {**no_other_sources, **ACCOUNT, **server}.items():
        monkeypatch.setenv(name, value)


def new_bucket() -> str:
    """Creates a bucket that also has a file of somebody else, and returns the location of an archive in it."""
    client = boto3.Session().client("s3")
    bucket = uuid4().hex

    def is_writable() -> bool:
        with suppress(BotoCoreError, ClientError):
            if bucket not in [each["Name"] for each in client.list_buckets()["Buckets"]]:
                client.create_bucket(Bucket=bucket)
            # A new server takes one write, and holds the next for longer than our timeout. If the store gave that one
            # up and repeated it, the first attempt could arrive after the file's deletion.
            return all(client.put_object(Bucket=bucket, Key="other", Body=b"x") for _ in range(2))
        return False

    eventually(is_writable, "SeaweedFS")
    return f"s3://{bucket}/of/txstore"
