"""Computes the locks and checks the limits that a shard's leader needs before and after an evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import reduce

from nodes.core.engine import Engine
from nodes.core.locks import IS, IX, JOIN, MODES, Node, X
from nodes.core.txn.entries import PrepareTxn
from nodes.core.txn.states import Active, LockNeed
from nodes.sql import keys
from nodes.sql.schema import CATALOG_TABLE, SKIP_LOCKED, Fragment, Image, ShardRows
from txstore.errors import ErrorInfo
from txstore.protocol.limits import MAX_MESSAGE_BYTES, NUMBER_BYTES

QUICK_MS = 5.0  # a statement may block the event loop this long; a helper process runs slower ones
QUICK_FRAGMENTS, QUICK_VALUES = 100, 2_000  # measured: an INSERT of more values hardly ever ends within QUICK_MS
MAX_IMAGES = 10_000
MAX_BYTES = MAX_MESSAGE_BYTES  # limits a transaction's log entry, and the rows that it returns, on each shard
MAX_LOCKS = 4_096  # limits a transaction's locks in one table on one shard

TOOK_TOO_LONG = ErrorInfo("too_large", "canceling statement due to statement timeout: it took too long", "57014")


def planned_locks(fragments: Sequence[Fragment]) -> dict[Node, int]:
    """Returns the locks to take before the evaluation."""
    need: dict[Node, int] = {}
    for fragment in fragments:
        if fragment.rows is not None and fragment.rows.wait == SKIP_LOCKED:
            continue  # SKIP LOCKED never waits for a lock
        for lock in fragment.locks:
            node = (lock.table, lock.key)
            mode = MODES[lock.mode]
            need[node] = mode if node not in need else JOIN[need[node]][mode]
    return need


def stale_version(engine: Engine, active: Active) -> tuple[int, int] | None:
    """Returns None if the plan is current, or else the stale table or catalog and its version here (0: missing). The
    caller holds the planned locks, so the versions cannot change afterwards. Also sets `active.ddl`."""
    active.ddl = None
    for fragment in active.fragments:
        for table, version in (*fragment.tables, *fragment.also) if fragment.also else fragment.tables:
            known = engine.table(table)
            if known is None or known.version != version:
                return table, 0 if known is None else known.version
        if _is_stale_ddl(engine, fragment):
            return CATALOG_TABLE, engine.catalog_version
        active.ddl = fragment.ddl or active.ddl
    return None


def is_overtaken(engine: Engine, fragments: Sequence[Fragment]) -> bool:
    """Returns whether another schema change has already changed an entry of this one, or taken one of its new ids.
    Versions only grow, so this needs no lock. Its locks would hit the users of a table that it will not change."""
    if not fragments or fragments[0].ddl is None or fragments[0].catalog >= 0:
        return False
    planned = dict(fragments[0].tables)
    entries = [engine.table(lock.table) for lock in fragments[0].locks]
    return any(entry is not None and entry.version > planned.get(entry.id, 0) for entry in entries)


def _is_stale_ddl(engine: Engine, fragment: Fragment) -> bool:
    """Only `s0` orders all DDL. On other shards, a DDL statement may end before an older one on another table."""
    if fragment.catalog >= 0:
        return fragment.catalog != engine.catalog_version
    return fragment.ddl is not None and fragment.ddl.version <= engine.catalog_version


def may_be_quick(fragments: Sequence[Fragment]) -> bool:
    """Returns whether to try the event loop first, because there are few fragments and all use keys."""
    if len(fragments) > 1 and sum([len(fragment.params) for fragment in fragments]) > QUICK_VALUES:
        return False
    return len(fragments) <= QUICK_FRAGMENTS and all((f.point or f.is_narrow) and f.ddl is None for f in fragments)


def over_bound(images: Sequence[Image], replies: Sequence[ShardRows]) -> ErrorInfo | None:
    if len(images) > MAX_IMAGES:
        words = f"the transaction changes {len(images)} rows on one shard; at most {MAX_IMAGES} are allowed: split it"
        return ErrorInfo("too_large", words, "54000", detail={"changes": len(images)})
    size = sum(map(bytes_of, replies)) if len(replies) > 1 else 0  # a single statement has its own limit
    return over_reply(size)


def over_reply(size: int) -> ErrorInfo | None:
    """Returns an error if the results of all statements together, of `size` bytes, are too large."""
    if size <= MAX_BYTES:
        return None
    words = f"the statements return over {MAX_BYTES} bytes of rows on one shard: ask for less at once"
    return ErrorInfo("too_large", words, "54000")


def bytes_of(reply: ShardRows) -> int:
    """Estimates the size of the rows in a message."""
    return sum([_size(value) for row in reply.rows for value in row])


def _size(value: object) -> int:
    if isinstance(value, str):
        return len(value) if value.isascii() else len(value.encode())
    return len(value) if isinstance(value, bytes) else NUMBER_BYTES


def over_length(entry: bytes) -> ErrorInfo | None:
    """Returns an error if the entry is too large, because every replica has to receive and write it."""
    if len(entry) <= MAX_BYTES:
        return None
    words = f"the transaction writes and reads {len(entry)} bytes on one shard; at most {MAX_BYTES} are allowed"
    return ErrorInfo("too_large", f"{words}: split it", "54000", detail={"changes": 0})


def over_step(size: int) -> ErrorInfo | None:
    """Returns an error if one evaluation adds too many bytes of images."""
    if size <= MAX_BYTES:
        return None
    words = f"the statements write {size} bytes on one shard; at most {MAX_BYTES} are allowed at once: split them"
    return ErrorInfo("too_large", words, "54000", detail={"changes": 0})


def image_locks(engine: Engine, held: Mapping[Node, int], images: Sequence[Image]) -> LockNeed:
    """Returns the missing locks among X on each image's old and new key, and IX on the nodes above them."""
    need: dict[Node, int] = {}
    for image in images:
        table = engine.table(image.table)
        assert table is not None, "an image names a table that this shard does not have"
        path_of = keys.path_encoder(tuple([table.columns[i].type for i in table.primary_key]))
        new_key = None if image.row is None else [image.row[i] for i in table.primary_key]
        need[image.table, b""] = IX
        for key in (image.old_key, new_key) if image.old_key != new_key else (new_key,):
            if key is not None:
                path = path_of(key)
                need[image.table, path.pop()] = X
                for prefix in path:
                    need[image.table, prefix] = IX
    return bounded(held, need)


def bounded(held: Mapping[Node, int], need: Mapping[Node, int]) -> LockNeed:
    """Returns the locks that `need` adds to `held`. If a table would have more than MAX_LOCKS, escalates to the topmost
    prefixes, and to the whole table if these are still too many."""
    if len(held) + len(need) <= MAX_LOCKS:
        return _added(held, need)
    larger: dict[Node, int] = {}
    for table in dict.fromkeys(table for table, _ in need):
        larger |= _escalated(held, {node: mode for node, mode in need.items() if node[0] == table}, table)
    return _added(held, larger)


def _added(held: Mapping[Node, int], need: Mapping[Node, int]) -> LockNeed:
    return [(node, mode) for node, mode in need.items() if (now := held.get(node)) is None or JOIN[now][mode] != now]


def _escalated(held: Mapping[Node, int], need: dict[Node, int], table: int) -> dict[Node, int]:
    """Returns the locks needed in one table, escalated if they are too many."""
    count = sum(node[0] == table for node in held)
    if count + sum(node not in held for node in need) <= MAX_LOCKS:
        return need
    found, topmost = dict[Node, int](), b""
    for node in sorted(need):
        topmost = topmost if topmost and node[1].startswith(topmost) else node[1]
        found[table, topmost] = JOIN[found.get((table, topmost), IS)][need[node]]
    if count + sum(node not in held for node in found) <= MAX_LOCKS:
        return found
    return {(table, b""): reduce(lambda one, other: JOIN[one][other], need.values())}


def prepare_entry(active: Active, locks: list[tuple[int, bytes, int]]) -> PrepareTxn:
    """Returns the entry from which any leader of the shard can commit the transaction."""
    return PrepareTxn(
        active.txn, active.age, active.gateway, active.images, locks, active.rows, active.floor, active.ddl
    )
