"""Changes many rows in one transaction."""

from __future__ import annotations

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
