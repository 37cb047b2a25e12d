"""Defines work on a shard's store that may take too long for the event loop, so a worker runs it (nodes/workers).

Each kind runs on an `Evaluator`: a view of the store's file in a worker process, or the engine itself in the simulator.
A *fragment* is one shard's part of a statement, and an *image* describes one changed row (nodes/sql/images.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import msgspec

from nodes.core.engine import Evaluation, Evaluator
from nodes.core.limits import bytes_of, check_reply_size, check_step_size
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.images import Image
from nodes.sql.sizes import SAFE_BYTES, check_row
from txstore.errors import StoreError, TooLarge, Unavailable

WorkCallback = Callable[[Any, StoreError | None], None]
"""This callback receives the answer or an error."""


class CorruptionDetected(Unavailable):
    """Reports to the replica that a worker process found its store damaged."""

    def __init__(self, damage: str) -> None:
        super().__init__(f"the replica is stopping because {damage}; nothing happened")
        self.damage = damage


_encode = msgspec.msgpack.Encoder().encode


class Work(Protocol):
    """Describes a job that can be sent to a worker process.

    `run` returns a value of the type `result_type`, or raises StoreError.
    """

    result_type: ClassVar[Any]

    def run(self, evaluator: Any) -> Any: ...


class ReadRows(msgspec.Struct, array_like=True, tag="read"):
    """Reads all fragments at the snapshot `ts`. The answer is an encoded list[ShardRows], so that nodes can forward any
    number of rows without decoding them before the merge."""

    result_type: ClassVar[Any] = msgspec.Raw

    fragments: list[Fragment]
    ts: int

    def run(self, evaluator: Evaluator, budget_ms: float = 0) -> msgspec.Raw:
        """Returns the encoded rows. Raises like `Evaluator.read`, and raises StoreError if the rows of all fragments
        together are too large.
        """
        rows: list[ShardRows] = []
        size = 0
        for fragment in self.fragments:
            rows.append(evaluator.read(fragment, self.ts, budget_ms))
            # The evaluator itself limits the result of a single fragment.
            size += bytes_of(rows[-1]) if len(self.fragments) > 1 else 0
            if error := check_reply_size(size):
                raise StoreError.of(error)
        return msgspec.Raw(_encode(rows))


class Evaluate(msgspec.Struct, array_like=True, tag="evaluate"):
    """Computes the rows and row images of the fragments, on top of the transaction's earlier images in `staged`. The
    caller holds their locks until the answer arrives.
    """

    result_type: ClassVar[Any] = Evaluation

    fragments: list[Fragment]
    staged: list[Image]

    def run(self, evaluator: Evaluator) -> Evaluation:
        """Returns the evaluation, which has an error instead of rows if a row or the new images together are too large.

        The event loop evaluates only short rows, so the limit of a row is enforced here, for every kind of write.
        """
        evaluation = evaluator.evaluate(self.fragments, self.staged)
        size = len(_encode(evaluation.images))
        try:
            for image in evaluation.images if size > SAFE_BYTES else ():
                check_row(image.row or ())
        except TooLarge as refusal:
            return Evaluation([], [], refusal.info)
        error = check_step_size(size - len(_encode(self.staged)))
        return evaluation if error is None else Evaluation([], [], error)
