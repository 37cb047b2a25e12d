"""Runs the store's share of a transaction over registered databases: its own statements, and the decision.

Both go into one request that belongs to the user and has the user's permissions. Only the decision runs as the program.

An `Idempotency-Key` adds two statements. One contains a digest of the databases' statements, so that a different
request with the same key is refused. The other contains their results, so that the store keeps them for a repeat.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any
from uuid import UUID, uuid4

import msgspec
from msgspec.structs import replace

from txstore.atomic.decisions import Decided, Part, insert
from txstore.client import Cluster
from txstore.errors import NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.json_values import result_to_json
from txstore.protocol.requests import COMMITTED, Reply, Request, Statement

TEXT = "SELECT CAST($1 AS TEXT)"
KEPT_BYTES = 24 << 10  # the store keeps 32 KiB for a repeat, including its own results
REFUSED = Statement("a repeat runs nothing", of_program=True)  # a node looks up the key before it refuses a request

Results = dict[int, Any]
"""Maps a statement's number to its result in JSON."""


class Share:
    """`own` has the statements for txstore's tables, and `places` their numbers in the whole request. `foreign` has the
    databases' statements. `client` acts on behalf of the user, and `left_s` returns the remaining time."""

    def __init__(
        self, client: Cluster, user: int, own: Request, places: Sequence[int], foreign: Any, left_s: Callable[[], float]
    ) -> None:
        self._client, self._own, self._places, self._left_s = client, own, places, left_s
        self._digest = hashlib.blake2b(msgspec.msgpack.encode(foreign), digest_size=16).hexdigest()
        self._user, self._named = user, own.key or str(uuid4())
        self.results: Results = {}
        self.reply = Reply("", COMMITTED, 0, 0, [], [])

    @property
    def takes_part(self) -> bool:
        return bool(self._places or self._own.key)

    @property
    def key(self) -> str:
        """Returns the key by which recovery, which acts as the program, can fence the request."""
        return str(UUID(bytes=ids.kept_key(self._named, self._user)))

    def commit(self, parts: Sequence[Part]) -> Decided | None:
        """Implements `Share.commit` of txstore/atomic/coordinator.py."""
        statements = [Statement(*insert(parts), of_program=True)] if parts else []
        self.reply = self._submit(self._named if parts else self._own.key, statements)
        return None if self.reply.repeated else Decided(self.reply.id)

    def forget(self) -> None:
        """Picks a new key, because recovery may have fenced a generated one. There is nothing to roll back."""
        self._named = self._own.key or str(uuid4())

    def repeated(self) -> bool:
        """Returns whether an earlier request with this key committed, and if so loads its `reply` and `results`. Raises
        KeyReused if that request was different, and TransactionAborted if the key is fenced."""
        if not self._own.key:
            return False
        try:
            self._client.fate(self._own.key)
        except NotFound:
            return False
        self.reply = self._submit(self._own.key, [REFUSED])
        return True

    def in_order(self) -> list[Any]:
        """Returns the results of all statements, or none if this is a repeat whose results were not kept."""
        return [] if self.reply.results_lost else [result for _, result in sorted(self.results.items())]

    def _submit(self, key: str, added: list[Statement]) -> Reply:
        before = self._kept_for_a_repeat() if self._own.key else []
        request = replace(
            self._own,
            statements=[*before, *self._own.statements, *added],
            key=key,
            timeout_ms=max(1, int(self._left_s() * 1000)),
        )
        if self._own.key:  # the client would infer it from the statements, which differ in a repeat
            request.read_only = bool(self._own.read_only)
        try:
            reply = self._client.submit(request)
        except StoreError as error:
            at = error.info.statement - len(before)
            error.info.statement = self._places[at] if 0 <= at < len(self._places) else -1
            raise
        self._take(reply, len(before))
        return reply

    def _kept_for_a_repeat(self) -> list[Statement]:
        # Results stay encoded, because a database may return JSON that we cannot decode, such as half a surrogate pair.
        texts = [(place, msgspec.json.encode(result).decode()) for place, result in sorted(self.results.items())]
        text = msgspec.json.encode(texts).decode()
        kept = text if len(text) <= KEPT_BYTES else ""
        return [Statement(TEXT, [self._digest]), Statement(TEXT, [kept], of_program=True)]

    def _take(self, reply: Reply, before: int) -> None:
        """Keeps the store's results, and for a repeat also those of the databases."""
        if reply.repeated and not reply.results_lost:
            (((text,),),) = (reply.results[1].rows,)
            reply.results_lost = not text
            kept = msgspec.json.decode(text or "[]", type=list[tuple[int, str]])
            self.results = {place: msgspec.Raw(result.encode()) for place, result in kept}
        if not reply.results_lost:
            own = reply.results[before:]
            self.results |= {place: result_to_json(each) for place, each in zip(self._places, own, strict=False)}
