"""Checks that whatever a history of DDL has left can be loaded again, dumped, restored and dropped."""

from __future__ import annotations

import difflib
import re
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
from psycopg.conninfo import make_conninfo

from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.dump import cluster_id
from monitoring.server.backups.targets import Target
from tests.support.backups import back_up, restore_from
from tests.support.cluster import drop_everything
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S
from txstore.errors import StoreError

_PG_DUMP = ["pg_dump", "--schema-only", "--no-owner", "--no-acl"]
# The store logs every table and has no storage parameters, and the tests replace PostgreSQL's schema public.
_IGNORED = re.compile(
    r"^(--|\\|COMMENT ON SCHEMA public |ALTER TABLE .* SET (STORAGE |COMPRESSION |\()).*|UNLOGGED |^ +(UN)?LOGGED$"
    r"|\nWITH \(.*\)(?=;)",
    re.M,
)


def find_faults(server: SqlServer, reference: str) -> dict[str, str]:
    """Describes what went wrong in each step. `reference` is a PostgreSQL with the same history. Empties the store."""
    address = make_conninfo(**server.options())
    _restart_embedded_servers(server)
    dumped = _dump(address)
    faults = {"the dump after a restart": _difference(_dump(reference), dumped)}
    with server.cluster.client() as client, tempfile.TemporaryDirectory() as folder:
        try:
            archive = back_up(client, Path(folder))
            drop_everything(client)
            # This compares all rows, and refuses a store that is not empty.
            restore_from(client, archive, Target(cluster=cluster_id(client)))
            faults["the dump after a restore"] = _difference(dumped, _dump(address))
            drop_everything(client)
        except (BackupError, StoreError) as error:
            faults["dropping and restoring"] = str(error)
    return {step: fault for step, fault in faults.items() if fault}


def _restart_embedded_servers(server: SqlServer) -> None:
    """A node starts its server again with empty databases."""
    nodes = [psutil.Process(node.pid) for node in server.cluster.processes.values()]
    killed = []
    for process in [child for node in nodes for child in node.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            if process.name() == "postgres":
                process.kill()
                killed.append(process)
    assert killed, "each node has an embedded server"


def _dump(address: str) -> list[str]:
    """Also returns the warnings, such as that about an object that cannot be loaded."""
    done = subprocess.run([*_PG_DUMP, address], capture_output=True, text=True, timeout=10 * TIMEOUT_S, check=False)
    return [line for line in _IGNORED.sub("", done.stdout + done.stderr).splitlines() if line]


def _difference(expected: list[str], found: list[str]) -> str:
    return "\n".join(difflib.unified_diff(expected, found, "expected", "found", n=1, lineterm=""))
