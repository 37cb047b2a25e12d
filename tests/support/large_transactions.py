"""Changes many rows in one transaction."""

from __future__ import annotations

from contextlib import closing, suppress

import apsw

from tests.support.cluster import LocalCluster
from txstore.client import Transaction

TABLE = "CREATE TABLE events (id BIGINT PRIMARY KEY, amount BIGINT NOT NULL CHECK (amount >= 0), note TEXT)"
TOTALS = "SELECT count(*), sum(amount) FROM events"
STEP_ROWS = 10_000
NOTE = "a note of about forty characters, no more"

UPDATE = "UPDATE events SET amount = amount + 1"
DELETE = "DELETE FROM events"
_INSERT = "INSERT INTO events SELECT id, 1, $3 FROM generate_series($1::bigint, $2) AS id"


def load(txn: Transaction, keys: range) -> None:
    """Inserts rows with the amount 1, in calls of STEP_ROWS."""
    for first in range(0, len(keys), STEP_ROWS):
        batch = keys[first : first + STEP_ROWS]
        txn.execute(_INSERT, [batch[0], batch[-1], NOTE], expect_rows=len(batch))


def discarded_spills(cluster: LocalCluster, node: int, shard: str) -> int:
    """Counts the spills that wait for their purge in a node's store. The node may be running or dead."""
    count = 0
    for path in (cluster.data_dir(node) / "data/engines").glob(f"{shard}.*.db"):
        # A node that has got a copy of the store deletes the old file.
        with suppress(apsw.CantOpenError), closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as db:
            if db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'engine_spills'").get:
                count += db.execute("SELECT count(*) FROM engine_spills WHERE txn = x''").get
    return count
