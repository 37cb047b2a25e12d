"""Defines the table through which sessions and requests send the notifications of NOTIFY to all listeners.

A transaction writes all its notifications into one row, and the listeners follow the table's change feed
(nodes/gateway/sessions/notifications.py). The row replaces the previous one in its *slot*, so the table never has more
than SLOTS rows.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from txstore.errors import TooLarge
from txstore.protocol.requests import Statement

TABLE = "txstore_notifications"
CREATE_TABLE = f"CREATE TABLE IF NOT EXISTS {TABLE} (slot INT PRIMARY KEY, sender INT NOT NULL, sent BYTEA NOT NULL)"
SLOTS = 16_384  # two transactions that share a slot may conflict, but only if they commit at the same moment
MAX_ACTION_BYTES = 512 << 10  # in one transaction
ENTRY_BYTES = 100  # the memory of a notification, besides its texts


def bytes_of(channel: str, payload: str | None) -> int:
    """Returns how much one notification counts towards MAX_ACTION_BYTES."""
    return ENTRY_BYTES + len(channel) + len(msgspec.json.encode(payload))


def check_size(size: int) -> None:
    """Raises TooLarge unless a transaction may send this many bytes."""
    if size > MAX_ACTION_BYTES:
        message = f"the notifications of a transaction have at most {MAX_ACTION_BYTES >> 10} KiB"
        raise TooLarge(f"{message}, of which each takes {ENTRY_BYTES} bytes besides its text: use a change feed")


def notify_statements(slot: int, sender: int, database: str, sent: Sequence[tuple[str, str]]) -> list[Statement]:
    """Returns the statements that send notifications when their transaction commits.

    `sent` has the channel and the payload of each. `sender` is the pid that the listeners see.
    """
    row = [slot, sender, msgspec.json.encode([database, sent])]
    return [
        Statement(f"DELETE FROM {TABLE} WHERE slot = $1", [slot], is_internal=True),
        Statement(f"INSERT INTO {TABLE} VALUES ($1, $2, $3)", row, is_internal=True),
    ]
