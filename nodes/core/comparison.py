"""The replicas of a shard compare their rows with these messages (nodes/replicas/comparison.py).

If a timestamp is closed as of a slot, all replicas that have applied the slot have the same rows at that timestamp.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.digests import Digest, TablePart
from nodes.core.engine import Evaluator


class DigestRows(msgspec.Struct, array_like=True, tag="digest"):
    """Each replica runs this `Work` to compute its digest."""

    answer: ClassVar[Any] = Digest

    tables: list[TablePart]
    ts: int

    def run(self, evaluator: Evaluator) -> Digest:
        return evaluator.digest(self.tables, self.ts)


class Compare(msgspec.Struct, array_like=True, tag=93):
    """The leader asks each voter, itself included, for a digest. `rows.ts` is closed as of `slot`."""

    number: int
    slot: int
    rows: DigestRows


class Compared(msgspec.Struct, array_like=True, tag=94):
    number: int
    digest: Digest


class Differs(msgspec.Struct, array_like=True, tag=95):
    """The leader reports to a replica that its digest differs from the majority's."""

    number: int


Message = Compare | Compared | Differs
