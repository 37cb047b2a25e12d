"""What replicas of a shard say to each other when they compare their rows (nodes/replicas/comparison.py).

At a timestamp that is closed as of a slot, every replica that has applied the slot has the same rows, whatever it has
applied since.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.digests import Digest, TablePart
from nodes.core.engine import Evaluator


class DigestRows(msgspec.Struct, array_like=True, tag="digest"):
    """The Work of one replica."""

    answer: ClassVar[Any] = Digest

    tables: list[TablePart]
    ts: int

    def run(self, evaluator: Evaluator) -> Digest:
        return evaluator.digest(self.tables, self.ts)


class Compare(msgspec.Struct, array_like=True, tag=93):
    """The leader to each voter, itself included: what is the digest of these rows at `ts`, which is closed as of
    `slot`?"""

    number: int
    slot: int
    rows: DigestRows


class Compared(msgspec.Struct, array_like=True, tag=94):
    number: int
    digest: Digest


class Differs(msgspec.Struct, array_like=True, tag=95):
    """The leader to a replica: a majority agrees on another digest than yours."""

    number: int


Message = Compare | Compared | Differs
