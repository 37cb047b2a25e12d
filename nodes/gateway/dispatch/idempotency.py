"""Binds an idempotency key (`Idempotency-Key`) to a commit, and answers repeats
(docs/architecture/transactions.md#retries).

A client chooses the key, and at most one request commits under it. The commit group stores the key together with the
decision, the results and a *digest* of the request. The digest tells a repeat from another request that reuses the key.
It covers `read_only` and the user's statements, with their parameters, expected row counts, settings, databases
and search paths. It does not cover the timeout.
"""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec

from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import KeyBinding, KeyRecord, KeyStatusResponse
from nodes.gateway.authorization.ownership import key_of
from txstore.errors import BadRequest, KeyReused, NotFound, StoreError, TransactionAborted, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.old_digests import OLD_DIGEST_BYTES, old_request_digest
from txstore.protocol.requests import (
    DEFAULT_DATABASE,
    DEFAULT_TIMES,
    Reply,
    Result,
    Results,
    Statement,
    TxnState,
    TxnStatus,
)

MAX_RESULT_BYTES = 32 << 10  # a larger result is not kept, so a repeat gets the commit without its rows
DIGEST_BYTES = 20  # the digests of earlier releases are recognized by another length

_encoder = msgspec.msgpack.Encoder(order="sorted")  # equal dicts must give equal digests
_result_decoder: Any = msgspec.msgpack.Decoder(tuple[list[str], list[Result]])


class IdempotencyKey:
    """The idempotency key of one request, with the request's digest.

    `text` is the key as its user wrote it, and `key` is its stored form. `content` is what the digest covers. `is_load`
    says that the request is one batch of a load (txstore/client/loading.py).
    """

    def __init__(self, text: str, key: bytes, content: tuple[Any, ...], is_load: bool) -> None:
        self.text = text
        self.key = key
        self._content = content
        self._digest = hashlib.blake2b(_encoder.encode(content), digest_size=DIGEST_BYTES).digest()
        self._is_load = is_load

    def binding(self, shards: list[str], results: Results) -> KeyBinding:
        """Returns what the commit group stores under the key if the request commits with these results."""
        encoded = _encoder.encode((shards, results))
        return KeyBinding(self.key, self._digest, encoded if len(encoded) <= MAX_RESULT_BYTES else b"")

    def replay(self, record: KeyRecord, upgraded_040_ts: int) -> Reply | StoreError:
        """Returns the answer to this request, given that its key already has a record."""
        # A record without a transaction means that the key was fenced.
        if not record.txn:
            return TransactionAborted("nothing will ever be committed under this key: it is fenced")
        shards, results = _result_decoder.decode(record.result) if record.result else ([], [])
        is_old = len(record.digest) == OLD_DIGEST_BYTES
        if record.digest != (old_request_digest(self._content) if is_old else self._digest):
            detail: dict[str, Any] = {}
            if self._is_load and results and not results[0].columns:
                # The load may have ended this batch at another row. 0.4.0 sent its rows in another form, so their
                # digest cannot be compared.
                detail = {"row_count": results[0].row_count, "is_comparable": record.commit_ts >= upgraded_040_ts}
            message = "this key belongs to another request, which was committed; nothing happened now"
            return KeyReused(message, transaction=self.text, detail=detail)
        id = ids.to_text(record.txn)
        ts = record.commit_ts
        return Reply(id, TxnState.COMMITTED, ts, 1, shards, results, ts, results_lost=not record.result, repeated=True)


def idempotency_key_of(text: str, statements: list[Statement], read_only: bool | None, user: int) -> IdempotencyKey:
    """Returns the key `text` with the digest of its request. Raises BadRequest for a malformed key."""
    try:
        key = key_of(text, user)
    except ValueError as error:
        raise BadRequest(f"{error}; nothing happened") from error
    calls = [
        (statement.sql, statement.params, statement.expect_rows)
        for statement in statements
        if not statement.is_internal
    ]
    # Settings count only if they differ from the defaults, because the digests of older versions have none.
    times = [statement.times for statement in statements if statement.times != DEFAULT_TIMES]
    contexts = [statement.context for statement in statements]
    databases = [context.database for context in contexts if context.database != DEFAULT_DATABASE]
    paths = [context.search_path for context in contexts if context.search_path != ("public",)]
    settings = [statement.settings for statement in statements if statement.settings]
    content = (calls, read_only, *times, *databases, *paths, *settings)
    return IdempotencyKey(text.lower(), key, content, any(statement.is_copy for statement in statements))


def status_of_key(text: str, status: KeyStatusResponse, since: int) -> TxnStatus | StoreError:
    """Turns the commit group's answer into the status of the key `text`. Returns NotFound for an unknown key.

    `since` is a timestamp before the key's first use, or 0. The commit group has records only from `known_since` on. If
    `since` is not later than that, a key without a known commit is EXPIRED: a commit may have been forgotten, even if
    the key was fenced afterwards.
    """
    record = status.record
    if (record is None or not record.txn) and 0 < since <= status.known_since:
        return TxnStatus(text, TxnState.EXPIRED, TxnOutcome.UNKNOWN, 0, "", known_since=status.known_since)
    if record is None:
        when = ids.time_at(status.known_since).isoformat()
        message = f"nothing is known of this key; that is conclusive if it was first sent after {when}"
        return NotFound(message, transaction=text, detail={"known_since": status.known_since})
    if not record.txn:  # the key is fenced
        return TxnStatus(text, TxnState.ABORTED, TxnOutcome.DID_NOT_HAPPEN, 0, FENCED)
    return TxnStatus(text, TxnState.COMMITTED, TxnOutcome.HAPPENED, record.commit_ts, "", ids.to_text(record.txn))
