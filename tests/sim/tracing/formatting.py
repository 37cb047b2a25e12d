"""Formats messages, records and entries: `Append term=4 prev=12/4 entries=13/4:PrepareTxn n2.1.17 commit=12`.

A transaction is shown as the node, boot and counter of its id, a timestamp in milliseconds since the simulated epoch,
and a ballot as number.node. Fields are formatted by name and type, so new messages need no code here.
"""

from __future__ import annotations

import re
from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX, decode_members
from nodes.core.oracle import LOGICAL_BITS
from nodes.core.paxos import ballots
from nodes.core.txn.entries import decode_coordinator_entry, decode_shard_entry
from nodes.core.txn.messages import Refused, SnapshotRefused
from tests.sim.env.runtime import EPOCH_MS
from txstore.errors import ErrorInfo, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Reply, TxnStatus

CAUSES = (
    "", "not the leader", "wounded", "timed out", "stale", "failed", "ended", "busy", "too late", "behind", "deadlock",
    "retired",
)  # fmt: skip
# These fields are too large or do not help a reader.
HIDDEN = frozenset((
    "priority", "timeout_ms", "clock_ms", "rows", "digest", "result", "data", "boot", "locks", "images", "binding",
    "table", "waited_ms", "status", "incarnations", "statement", "attempt", "membership", "membership_slot",
))  # fmt: skip
SHOWN_WHEN_FALSE = frozenset(("granted", "commit", "is_active", "is_leader"))
TIMESTAMPS_FROM = 1 << 50  # only timestamps and ballots are this large
PAIRS = {"prev_slot": "prev_epoch", "last_slot": "last_epoch", "hint_slot": "hint_epoch"}
HEX_ID = re.compile(rf"\b[0-9a-f]{{{2 * ids.ID_BYTES}}}\b")
TEXT_ID = re.compile(rf"\bt[a-z2-7]{{{ids.TEXT_CHARS - 1}}}\b")
NUMBER_MASK = (1 << 40) - 1  # the higher bits hold the boot
MAX_ITEMS = 4  # the number of list items shown


def txn_name(id: bytes) -> str:
    return f"n{ids.node_of(id)}.{int.from_bytes(id[9:12], 'big')}.{int.from_bytes(id[12:17], 'big')}"


def with_short_ids(text: str) -> str:
    """Replaces the transaction ids in the text with their short names."""
    text = HEX_ID.sub(lambda match: txn_name(bytes.fromhex(match[0])), text)
    return TEXT_ID.sub(lambda match: txn_name(ids.from_text(match[0])), text)


def timestamp(ts: int) -> str:
    return f"{(ts >> LOGICAL_BITS) - EPOCH_MS}.{ts & (1 << LOGICAL_BITS) - 1}"


def epoch(group: str, number: int) -> str:
    """Formats a Raft term or a Paxos ballot."""
    if group[0] != "c" or number <= ids.MAX_NODE:
        return str(number)
    return "chosen" if number == ballots.CHOSEN else f"{number >> 8}.{ballots.node_of(number)}"


def format_message(group: str, message: Any) -> str:
    """Formats a message to a replica of `group`, or one of its records."""
    names = message.__struct_fields__
    text = [_field(group, message, name) for name in names if name not in HIDDEN and name not in PAIRS.values()]
    return " ".join(filter(None, [type(message).__name__, *text]))


def _field(group: str, message: Any, name: str) -> str:
    value = getattr(message, name)
    if isinstance(value, bool):
        return name if value else f"not {name}" if name in SHOWN_WHEN_FALSE else ""
    if name in PAIRS and hasattr(message, PAIRS[name]):
        return f"{name[:-5]}={value}/{epoch(group, getattr(message, PAIRS[name]))}"
    if isinstance(message, Refused | SnapshotRefused) and name == "cause":
        return f"({CAUSES[value]})"
    if value is None or value in (0, "", b"", [], ()):
        return ""
    text = _value(group, name, value)
    return text if name == "txn" else f"{name}={text}"


def _value(group: str, name: str, value: Any) -> str:
    if isinstance(value, Entry):
        return entry(group, value)
    if isinstance(value, bytes):
        return txn_name(value) if len(value) == ids.ID_BYTES else value.hex()[:8]
    if isinstance(value, ErrorInfo):
        return value.code
    if name in ("ballot", "epoch", "promised"):
        return epoch(group, value)
    if isinstance(value, int) and value >= TIMESTAMPS_FROM:
        return timestamp(value)
    if name in ("request_id", "transfer_id"):
        return str(value & NUMBER_MASK)
    if isinstance(value, list | tuple):
        return _list(group, name, value)
    if hasattr(value, "__struct_fields__"):
        return f"({format_message(group, value)})"
    return with_short_ids(str(value))


def _list(group: str, name: str, values: list[Any] | tuple[Any, ...]) -> str:
    if name == "fragments":
        return str(len(values))
    rest = len(values) - MAX_ITEMS
    return ",".join(_value(group, name, value) for value in values[:MAX_ITEMS]) + (
        f" and {rest} more" if rest > 0 else ""
    )


def entry(group: str, entry: Entry) -> str:
    """Formats an entry like `13/4:EndTxn n2.1.17 commit` or `14/4:Members voters=1,2,3 learners=4`."""
    return f"{entry.slot}/{epoch(group, entry.epoch)}:{_payload(group, entry.data)}"


def _payload(group: str, data: bytes) -> str:
    if not data:
        return "nothing"
    if data.startswith(CONFIG_CHANGE_PREFIX):
        return format_message(group, decode_members(data))
    return format_message(group, (decode_coordinator_entry if group[0] == "c" else decode_shard_entry)(data))


def answer(response: Reply | TxnStatus | StoreError) -> str:
    """Formats the answer to a client."""
    if isinstance(response, StoreError):
        return with_short_ids(f"{response.info.code} ({response.info.outcome}): {response.info.message}")
    if isinstance(response, TxnStatus):
        return with_short_ids(f"{response.state} {response.transaction} {response.reason}")
    rows = [result.rows or result.row_count for result in response.results]
    text = f"{response.state} as {with_short_ids(response.id)}" if response.id else response.state
    at = f"at {timestamp(response.commit_ts or response.ts)}" if response.commit_ts or response.ts else "under locks"
    return f"{text} {at}{', repeated' if response.repeated else ''}: {' '.join(map(str, rows))}"
