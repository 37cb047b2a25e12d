"""What a node asks of a helper process, and what it is answered. A frame is four bytes of length and MessagePack."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import msgspec

from nodes.core.comparison import DigestRows
from nodes.core.engine import Evaluator
from nodes.core.txn.evaluated import MAX_BYTES
from nodes.core.work import Evaluate, PlanStatements, ReadRows
from nodes.errors import ErrorInfo, TooLarge
from nodes.json_values import large_as_text
from nodes.requests import Result
from nodes.sql.bound import Bound
from nodes.sql.schema import ShardRows
from nodes.storage.merge import results_of
from nodes.storage.sqlite_view import StoreView
from nodes.wire.codec import Codec
from nodes.wire.frames import encode_frame
from nodes.workload import TableSize

TABLES_MEASURED = 200


class MergeRows(msgspec.Struct, array_like=True, tag="merge"):
    """The results of a request from the rows of its shards, each an encoded list[ShardRows]. It is Work that needs no
    store. A node passes the results on to the client as they are, encoded."""

    answer: ClassVar[Any] = tuple[msgspec.Raw, list[int]]  # the results and their row counts

    bounds: list[Bound]
    rows: dict[str, msgspec.Raw]

    def run(self, evaluator: Evaluator | None) -> tuple[list[Result] | msgspec.Raw, list[int]]:
        results = results_of(self.bounds, {shard: decode_rows(rows) for shard, rows in self.rows.items()})
        encoded, counts = msgspec.msgpack.encode(results), [result.row_count for result in results]
        if len(encoded) > MAX_BYTES:
            raise TooLarge(f"the results have over {MAX_BYTES} bytes together: ask for less at once")
        if not any(bound.from_json for bound in self.bounds):
            return msgspec.Raw(encoded), counts
        together = zip(self.bounds, results, strict=True)
        return [large_as_text(result) if bound.from_json else result for bound, result in together], counts


class MeasureTables(msgspec.Struct, array_like=True, tag="measure"):
    """Measures the largest tables in the store of `shard`. It reads every page of them."""

    answer: ClassVar[Any] = list[TableSize]

    shard: str

    def run(self, evaluator: StoreView) -> list[TableSize]:
        sizes = [TableSize(table.name, self.shard, *evaluator.size_of(table)) for table in evaluator.tables()]
        return sorted(sizes, key=lambda size: -size.bytes)[:TABLES_MEASURED]


decode_rows: Callable[[msgspec.Raw], list[ShardRows]] = msgspec.msgpack.Decoder(list[ShardRows]).decode


class Task(msgspec.Struct, array_like=True, tag="task"):
    """Work on the store in the file `path`, or "" for none."""

    path: str
    work: ReadRows | Evaluate | PlanStatements | MergeRows | DigestRows | MeasureTables


class Ready(msgspec.Struct, array_like=True, tag="ready"):
    """A helper has begun: its process id."""

    pid: int


NOTHING = msgspec.Raw(msgspec.msgpack.encode(None))


class Answer(msgspec.Struct, array_like=True, tag="answer"):
    """`found`: the answer, encoded; or an error, or what the damage is that the store has."""

    found: msgspec.Raw = NOTHING
    error: ErrorInfo | None = None
    damage: str = ""


tasks: Codec[Any] = Codec(Task)
replies: Codec[Any] = Codec(Ready | Answer)


def task_frame(task: Task) -> bytes:
    return encode_frame(tasks.encode(task))
