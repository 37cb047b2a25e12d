"""Binds an idempotency key (`Idempotency-Key`) to a commit, and answers repeats
(docs/architecture/6-two-phase-commit.md).

A digest identifies the request. It covers the user's statements, their parameters and expected row counts, and
`read_only`, but not the timeout.
"""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec

from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import KeyBinding, KeyRecord, KeyStatusResponse
from nodes.gateway.base.ownership import key_of
from txstore.errors import (
    DID_NOT_HAPPEN,
    HAPPENED,
    UNKNOWN,
    BadRequest,
    KeyReused,
    NotFound,
    StoreError,
    TransactionAborted,
)
from txstore.protocol import ids
from txstore.protocol.requests import (
    ABORTED,
    COMMITTED,
    DEFAULT_DATABASE,
    DEFAULT_TIMES,
    EXPIRED,
    Reply,
    Request,
    Result,
    Results,
    TxnStatus,
)

MAX_RESULT_BYTES = 32 << 10  # a larger result is not kept, so a repeat gets the commit without its rows

_encoder = msgspec.msgpack.Encoder(order="sorted")
_result_decoder: Any = msgspec.msgpack.Decoder(tuple[list[str], list[Result]])


class IdempotencyKey:
    """`text` is the key as its user wrote it, and `key` is its stored form."""

    def __init__(self, text: str, key: bytes, digest: bytes) -> None:
        self.text = text
        self.key = key
        self._digest = digest

    def binding(self, shards: list[str], results: Results) -> KeyBinding:
        encoded = _encoder.encode((shards, results))
        return KeyBinding(self.key, self._digest, encoded if len(encoded) <= MAX_RESULT_BYTES else b"")

    def replay(self, record: KeyRecord) -> Reply | StoreError:
        """Returns the answer to this request, given that its key already has a record."""
        if not record.txn:
            return TransactionAborted("nothing will ever be committed under this key: it is fenced")
        if record.digest != self._digest:
            message = "this key belongs to another request, which was committed; nothing happened now: use a new key"
            return KeyReused(message, transaction=self.text)
        shards, results = _result_decoder.decode(record.result) if record.result else ([], [])
        id = ids.to_text(record.txn)
        ts = record.commit_ts
        return Reply(id, COMMITTED, ts, 1, shards, results, ts, results_lost=not record.result, repeated=True)


def idempotency_key_of(request: Request, user: int) -> IdempotencyKey | None:
    """Returns None for a request without a key. Raises BadRequest for a malformed key."""
    if not request.key:
        return None
    try:
        key = key_of(request.key, user)
    except ValueError as error:
        raise BadRequest(f"{error}; nothing happened") from error
    statements = [(each.sql, each.params, each.expect_rows) for each in request.statements if not each.is_internal]
    times = [each.times for each in request.statements if each.times != DEFAULT_TIMES]  # older versions have none
    databases = [each.context.database for each in request.statements if each.context.database != DEFAULT_DATABASE]
    paths = [each.context.search_path for each in request.statements if each.context.search_path != ("public",)]
    content = _encoder.encode((statements, request.read_only, *times, *databases, *paths))
    return IdempotencyKey(request.key.lower(), key, hashlib.blake2b(content, digest_size=16).digest())


def status_of_key(text: str, status: KeyStatusResponse, since: int) -> TxnStatus | StoreError:
    """Returns NotFound for an unknown key. A key without a known commit is EXPIRED if its first use (`since`) precedes
    the commit group's records: a commit may have been forgotten, even if the key was fenced later."""
    record = status.record
    if (record is None or not record.txn) and 0 < since <= status.known_since:
        return TxnStatus(text, EXPIRED, UNKNOWN, 0, "", known_since=status.known_since)
    if record is None:
        when = ids.time_at(status.known_since).isoformat()
        message = f"nothing is known of this key; that is conclusive if it was first sent after {when}"
        return NotFound(message, transaction=text, detail={"known_since": status.known_since})
    if not record.txn:
        return TxnStatus(text, ABORTED, DID_NOT_HAPPEN, 0, FENCED)
    return TxnStatus(text, COMMITTED, HAPPENED, record.commit_ts, "", ids.to_text(record.txn))
