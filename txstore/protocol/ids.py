"""Names nodes, groups and transactions.

A node is a small positive number (`1` is shown as `n1`). A group is a coordinator (`c1`, `c2`, …) or a shard (`s0`,
`s1`, …). A gateway generates a transaction id of 25 bytes for every *attempt* to commit
(docs/architecture/transactions.md#retries). These are its fields, with their sizes in bytes:

    time 8 | node 1 | boot 3 | counter 5 | owner 3 | commit group 2 | cluster 3        all big-endian

- `time` is a timestamp of the cluster's oracle: milliseconds since 1970, shifted left by 16 bits.
- `node` is the gateway's node, `boot` counts that node's starts, and `counter` tells apart the ids of one start.
- `owner` is the user who began the transaction, or 0 for a program with the cluster secret.
- The commit group commits the attempt and keeps its outcome. If it is a coordinator, the same two bytes may also name
  an *anchor*: a shard that takes its place if the transaction uses no other shard
  (docs/architecture/transactions.md#two-phase-commit).
- `cluster` is the beginning of the cluster's id.

A transaction's *priority* is derived from the first 20 bytes of its first id (nodes/core/txn/priorities.py), so
priorities are unique and compare as bytes.

*Invariants*: an id is never generated twice, because `boot` is durable before its first use. The id determines the
commit group.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import product
from uuid import UUID

ID_BYTES = 25
PRIORITY_BYTES = 20
TEXT_CHARS = 41
_TEXT = re.compile("t[a-z2-7]{40}")
_BASE32 = "abcdefghijklmnopqrstuvwxyz234567"
_PAIRS = [first + second for first, second in product(_BASE32, repeat=2)]  # the two characters for each ten bits
_PAIR_SHIFTS = range(8 * ID_BYTES - 10, -1, -10)
_TO_DIGITS = str.maketrans(_BASE32, "0123456789abcdefghijklmnopqrstuv")  # the digits that `int` reads in base 32
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


MAX_NODE = 255  # a node's number is one byte
MAX_USER = (1 << 24) - 1  # a user's number is three bytes
# The code of a coordinator group has the top bit set, then eleven bits for the anchor, and four for its own number.
MAX_ANCHOR = 0x7FF
_COORDINATOR_BIT = 0x8000
_ANCHOR_SHIFT = 4


def node_name(node: int) -> str:
    return f"n{node}"


def node_names(nodes: Iterable[int]) -> str:
    """Lists the nodes for a message, as in "n1, n3"."""
    return ", ".join([node_name(node) for node in nodes])


@functools.cache
def group_code(group: str) -> int:
    """Encodes a commit group in the two bytes of an id: `c2` is 0x8002, and `s3` is 3."""
    return int(group[1:]) | (_COORDINATOR_BIT if group[0] == "c" else 0)


def group_name(code: int) -> str:
    """Inverts `group_code`."""
    return f"c{code & 0x7FFF}" if code & _COORDINATOR_BIT else f"s{code}"


def new_txn_id(
    time: int, node: int, boot: int, counter: int, commit_group: str, cluster: bytes, owner: int = 0, anchor: int = 0
) -> bytes:
    """Builds a transaction id, which includes the first 3 bytes of the `cluster` id.

    `anchor` is the number of a user shard, or 0 for none. An anchor above MAX_ANCHOR does not fit, and is left out.
    """
    groups = group_code(commit_group)
    if groups & _COORDINATOR_BIT and anchor <= MAX_ANCHOR:
        groups |= anchor << _ANCHOR_SHIFT
    return (
        time.to_bytes(8, "big")
        + node.to_bytes(1, "big")
        + boot.to_bytes(3, "big")
        + counter.to_bytes(5, "big")
        + owner.to_bytes(3, "big")
        + groups.to_bytes(2, "big")
        + cluster[:3]
    )


def time_of(txn: bytes) -> int:
    """Returns the timestamp in the id."""
    return int.from_bytes(txn[:8], "big")


def node_of(txn: bytes) -> int:
    """Returns the node whose gateway generated the id."""
    return txn[8]


def owner_of(txn: bytes) -> int:
    return int.from_bytes(txn[17:20], "big")


def max_id_at(time: int) -> bytes:
    """Returns an upper bound for all ids of that time or earlier."""
    return time.to_bytes(8, "big") + b"\xff" * (ID_BYTES - 8)


def commit_group_of(txn: bytes) -> str:
    return _groups(txn[20:22])[0]


def anchor_of(txn: bytes) -> str:
    """Returns the shard that may commit the transaction in place of its coordinator group, or ""."""
    return _groups(txn[20:22])[1]


@functools.cache
def _groups(encoded: bytes) -> tuple[str, str]:
    """Returns the names of the commit group and of the anchor, or "" for no anchor, from their two bytes in an id.

    The names are cached, because one transfer between two accounts needs them nine times.
    """
    code = int.from_bytes(encoded, "big")
    anchor = code >> _ANCHOR_SHIFT & MAX_ANCHOR if code & _COORDINATOR_BIT else 0
    return group_name(code - (anchor << _ANCHOR_SHIFT)), f"s{anchor}" if anchor else ""


@functools.cache
def coordinator_groups(count: int) -> tuple[str, ...]:
    return tuple(f"c{number}" for number in range(1, count + 1))


def commit_group_of_key(key: bytes, coordinators: int) -> str:
    """Returns the coordinator group of an idempotency key. Keys hash to 1,024 partitions, which are assigned round
    robin."""
    partition = int.from_bytes(hashlib.blake2b(key, digest_size=2).digest(), "big") % 1024
    return f"c{partition % coordinators + 1}"


def priority_of(txn: bytes) -> bytes:
    return txn[:PRIORITY_BYTES]


def is_key(text: str) -> bool:
    """Returns whether the text looks like an idempotency key rather than an id."""
    return len(text) == 36 and text.count("-") == 4


def key_of(text: str) -> bytes:
    """Returns the 16 bytes of an idempotency key. Raises ValueError unless it is a UUID with dashes."""
    try:
        key = UUID(text)
    except ValueError:
        key = None
    if key is None or str(key) != text.lower():
        raise ValueError("a key is a UUID with dashes, such as 0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1")
    return key.bytes


def stored_key(text: str, user: int) -> bytes:
    """Returns the stored form of an idempotency key, which is hashed with the user so that users do not share keys.

    The keys of user 0, the cluster's own programs, are stored unchanged. So these can reach any user's record by giving
    its stored form as the key.
    """
    key = key_of(text)
    return hashlib.blake2b(key, digest_size=16, salt=user.to_bytes(3, "big")).digest() if user else key


def timestamp_at(time: datetime) -> int:
    """Returns the first oracle timestamp in the millisecond of an aware time, or 0 before 1970."""
    return max(0, (time - _EPOCH) // timedelta(milliseconds=1)) << 16


def time_at(ts: int) -> datetime:
    """Returns the end of a timestamp's millisecond. All timestamps from that time on are greater."""
    return _EPOCH + timedelta(milliseconds=(ts >> 16) + 1) if ts else _EPOCH


def belongs_to(txn: bytes, cluster: bytes) -> bool:
    """Returns whether the id is well formed and comes from this cluster."""
    return len(txn) == ID_BYTES and txn[22:25] == cluster[:3]


def is_rebuilt_from(cluster: bytes, ancestor: bytes) -> bool:
    """Returns whether the cluster with this id was recovered from `ancestor`.

    Each recovery from a lost majority appends random bytes to the id.
    """
    return 0 < len(ancestor) < len(cluster) and cluster.startswith(ancestor)


def have_forked(cluster: bytes, other: bytes) -> bool:
    """Returns whether two different cluster ids go back to the same cluster, as after a recovery (`is_rebuilt_from`).

    The first 16 bytes of an id are drawn once, at the bootstrap.
    """
    return cluster != other and cluster[:16] == other[:16]


def to_text(txn: bytes) -> str:
    """Returns `t` and 40 characters of lower-case base32. This is a hot path, and `base64` takes twice as long."""
    number = int.from_bytes(txn, "big")
    return "t" + "".join([_PAIRS[number >> shift & 1023] for shift in _PAIR_SHIFTS])


def from_text(text: str) -> bytes:
    """Inverts `to_text`. Raises ValueError for malformed text."""
    if not _TEXT.fullmatch(text):
        raise ValueError("a transaction id is 't' and 40 characters of lower-case base32")
    return int(text[1:].translate(_TO_DIGITS), 32).to_bytes(ID_BYTES, "big")
