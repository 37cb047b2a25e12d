"""Records a node with two shards that was killed while three large transactions were unfinished. Run it like record.py.

Each transaction has its own table, adds a column to it, and then runs CHANGES:

| table | its transaction |
|---|---|
| `open` | is still open |
| `prepared` | has committed, but the shards have only its prepare |
| `undone` | was rolled back. The shards' logs have undone some of its spills, and their stores fewer |

The node runs with tiny limits, so that a few rows spill, and with `hold_back`.
"""

import runpy
import sys
import tarfile
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec

from nodes.core.txn.participant import spilling
from nodes.replicas.driver import Group
from tests.support.cluster import LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.version import VERSION

TABLES = ("open", "prepared", "undone")
ROWS = 90  # at first, id and n are equal
CHANGES = (
    "ALTER TABLE {} ADD added INT DEFAULT 5",
    "UPDATE {} SET n = -n, added = 6 WHERE id <= 60",
    "DELETE FROM {} WHERE id BETWEEN 31 AND 70",
    "INSERT INTO {} SELECT id, id, 7 FROM generate_series(101, 130) AS id",
    "SELECT count(*) FROM {}",  # a shard spills before its next step
)
END_TXN = 42  # these are the tags of log entries
CLEAN_UP = (51, 54)
UNDONE_SPILLS = 6  # on each shard


def hold_back(signals: Path) -> None:
    """Once the file `loaded` is in the folder `signals`, no shard ends a transaction that has spills, or undoes more
    than UNDONE_SPILLS. A shard that has stopped undoing creates a file with its name.
    """
    propose = Group.propose
    undone = Counter[str]()

    def propose_some(group: Any, data: bytes) -> bool:
        if group.group in ("s1", "s2") and (signals / "loaded").exists():
            tag, *fields = msgspec.msgpack.decode(data)
            state = group.machine.state
            if tag == END_TXN and fields[0] in state.spilled:
                return True
            if tag in CLEAN_UP:
                undone[group.group] += 1
                if undone[group.group] > UNDONE_SPILLS // 2:
                    state.flush = lambda: None
                if undone[group.group] > UNDONE_SPILLS:
                    (signals / group.group).touch()
                    return True
        return propose(group, data)

    vars(spilling).update(MAX_BUFFERED_ROWS=8, SPILL_ROWS=4)
    Group.propose = propose_some  # type: ignore[assignment,method-assign]


def record(folder: Path) -> Path:
    """Returns the data directory of the killed node."""
    wrapper = [sys.executable, __file__, str(folder)]
    cluster = LocalCluster(folder / "var", nodes=1, shards=2, replicas=1, restart_s=None, wrapper=wrapper)
    cluster.start_all()
    try:
        cluster.wait_ready()
        client = cluster.client()
        for table in TABLES:
            client.execute(f"CREATE TABLE {table} (id INT PRIMARY KEY, n INT UNIQUE)")
            client.execute(f"INSERT INTO {table} SELECT id, id FROM generate_series(1, {ROWS}) AS id")
            client.query(f"SELECT count(*) FROM {table}")  # this waits until the shards have the commit
        (folder / "loaded").touch()
        txns = {table: client.transaction(timeout=TIMEOUT_S) for table in TABLES}
        for table, txn in txns.items():
            txn.begin()
            for sql in CHANGES:
                txn.execute(sql.format(table))
        txns["prepared"].commit()
        txns["undone"].rollback()
        eventually(lambda: all((folder / shard).exists() for shard in ("s1", "s2")))
        cluster.kill(1)
    finally:
        cluster.terminate()
    return cluster.data_dir(1) / "data"


if __name__ == "__main__" and len(sys.argv) > 1:  # the folder is followed by `python -m nodes serve …`
    hold_back(Path(sys.argv[1]))
    del sys.argv[:4]
    runpy.run_module("nodes", run_name="__main__")
elif __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        data = record(Path(scratch))
        with tarfile.open(Path(__file__).with_name(VERSION) / "spills.tar.xz", "w:xz", preset=9) as archive:
            archive.add(data, "data")
