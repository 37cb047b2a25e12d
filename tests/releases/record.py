"""Records what a release writes: the three nodes of a `make up` that was killed under load, and its backups.

Run this file with the release's own Python, in the release's checkout. It writes into the folder of that version:

    PYTHONPATH=. .venv/bin/python ../txstore/tests/releases/record.py

So it uses only what all releases have. The upgrade tests call `send_with_keys` again, with today's code.
"""

import io
import json
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from uuid import UUID

import psycopg

from tests.support import bank
from tests.support.cluster import HOST
from tests.support.rest import ApiClient
from tests.support.transfers import TransferLoad
from tests.support.up import Up, ports
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir, Topology
from txstore.version import VERSION

# The keys must outlast the years between the recording and a test.
CONSTANTS = f"election_timeout_ms = 5000\noutcomes_kept_ms = {100 * 365 * 86_400_000}\n"
# Certificates are left out, because they expire.
KEPT = ("constants.toml", "home.toml", "django-secret-key", "django.sqlite3*", "admin-password", "nodes/*/data")
PAYMENTS = "CREATE TABLE payments (id SERIAL PRIMARY KEY, via TEXT, n INT, amount FLOAT, doc JSONB, note TEXT)"
FILE_ROWS = 30


def payments_file(via: str, rows: int = FILE_ROWS, note: str = "") -> bytes:
    return ("via,n,note\n" + "".join(f"{via},{n},{note}\n" for n in range(rows))).encode()


def send_with_keys(client: Cluster, api: ApiClient, stopped_rows: int) -> None:
    """Inserts payments in each way that takes an idempotency key. One load gets only to the row `stopped_rows`."""
    insert = "INSERT INTO payments (via, n, amount, doc) VALUES ($1, 0, $2, $3)"
    client.execute(insert, ["client", 0.1, '{"a": 1.50}'], idempotency_key=UUID(int=1))
    body = b'{"statements": [{"sql": "%b", "params": ["rest", 1.10, {"a": [1.50, 1e3, 2]}]}]}' % insert.encode()
    responses = [api.request("POST", "/api/v1/transactions", body, Idempotency_Key=str(UUID(int=2)))]
    headers = {"Content_Type": "text/csv", "Idempotency_Key": str(UUID(int=3))}
    responses.append(api.request("POST", "/api/v1/rows/payments", payments_file("rest load"), **headers))
    assert [response.status for response in responses] == [200, 200], responses
    client.load("payments", [{"via": "dicts", "n": n} for n in range(FILE_ROWS)], idempotency_key=UUID(int=4))
    stopped = io.BytesIO(payments_file("stopped", stopped_rows))
    client.load("payments", stopped, "csv", batch_rows=10, idempotency_key=UUID(int=5))
    # The size in bytes ends these batches, and the versions count it differently.
    wide = io.BytesIO(payments_file("wide", note="\\" * 40_000))
    client.load("payments", wide, "csv", idempotency_key=UUID(int=6))


def record(folder: Path) -> None:
    data_dir = DataDir(folder / "var")
    data_dir.path.mkdir()
    data_dir.topology_file.write_text(Topology(shards=3).as_toml())
    (data_dir.path / "constants.toml").write_text(CONSTANTS)
    variables = ports() | {"TXSTORE_BACKUPS": str(folder / "backups")}
    up = Up(data_dir, "up", "--without-celery", **variables)
    try:
        up.wait_ready()
        options = {"host": HOST, "port": variables["TXSTORE_SQL_PORT"], "dbname": "txstore", "user": "admin"}
        with psycopg.connect(**options, password=data_dir.admin_password(), autocommit=True) as connection:
            for sql in [*Path(__file__).with_name("data.sql").read_text().split(";\n")[:-1], PAYMENTS]:
                connection.execute(sql)
        with Cluster.connect(**data_dir.client_options(), timeout=10) as client:
            bank.create(client, 3)
            send_with_keys(client, ApiClient(f"{HOST}:{variables['TXSTORE_WEB_PORT']}", data_dir.api_token()), 20)
            with Cluster.connect(",".join(data_dir.node_addresses()), secret=data_dir.operator_secret_file) as operator:
                operator.split_shard("s3")
                eventually(lambda: "s3" in [group.group for group in operator.placement().groups if group.is_retired])
            backup = [sys.executable, "manage.py", "backup"]
            subprocess.run(backup, env={"TXSTORE_HOME": str(data_dir.path), **variables}, check=True)
            transfers = TransferLoad(client, 3)
            transfers.wait_for_more(100)
            up.end(signal.SIGKILL)
            transfers.stop()
    finally:
        up.process.kill()
        eventually(lambda: not up.pids())
    outcomes = {"committed": sorted(transfers.committed), "unknown": sorted(transfers.unknown)}
    (folder / "transfers.json").write_text(json.dumps(outcomes))


def pack(folder: Path, target: Path) -> None:
    kept = [path for pattern in KEPT for path in sorted((folder / "var").glob(pattern))]
    with tarfile.open(target, "w:xz", preset=9) as archive:
        for path in (folder / "transfers.json", folder / "backups", *kept):
            archive.add(path, path.relative_to(folder))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        record(Path(scratch))
        pack(Path(scratch), Path(__file__).with_name(VERSION) / "cluster.tar.xz")
