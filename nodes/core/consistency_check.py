"""The replicas of a shard compare digests of their rows with these messages (nodes/replicas/consistency_check.py).

A timestamp is *closed* as of a slot if the log up to that slot has every commit at or below it. All replicas that have
applied the slot must then have the same rows at that timestamp, however far each has got since.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Digest, Evaluator, TableRange


class DigestRows(msgspec.Struct, array_like=True, tag="digest"):
    """Each replica has a worker process run this `Work`, which hashes the next part of the `tables` as of `ts`."""

    result_type: ClassVar[Any] = Digest

    tables: list[TableRange]
    ts: int

    def run(self, evaluator: Evaluator) -> Digest:
        return evaluator.digest(self.tables, self.ts)


class DigestRequest(msgspec.Struct, array_like=True, tag=93):
    """The leader asks each voter, itself included, for a digest. `rows.ts` is closed as of `slot`."""

    request_id: int
    slot: int
    rows: DigestRows


class DigestResponse(msgspec.Struct, array_like=True, tag=94):
    """A voter answers a DigestRequest with the digest of its own rows."""

    request_id: int
    digest: Digest


class DigestMismatch(msgspec.Struct, array_like=True, tag=95):
    """The leader reports to a replica that its digest differs from the majority's. That replica then replaces its
    store.
    """

    request_id: int


Message = DigestRequest | DigestResponse | DigestMismatch
