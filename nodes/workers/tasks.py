"""Defines the messages between a node and its workers. A frame is a four-byte length followed by MessagePack.

The node sends a `WorkerTask`, and the worker answers with a `TaskResult`. A new worker first sends `WorkerReady`. While
a task runs, it may also send `BackendConnected`, `Maintenance` and `BrokenEntries`.

A task's *work* is a struct with a method `run`, and a `result_type` by which the node decodes the answer. Most kinds of
work are defined beside the code that they serve, and `WorkerTask` lists them all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import msgspec

from nodes.core.consistency_check import DigestRows
from nodes.core.engine import Evaluator
from nodes.core.limits import MAX_BYTES
from nodes.core.work import Evaluate, ReadRows
from nodes.pgwire.conversions import (
    DecodeParameters,
    EncodeRows,
    ParseCopy,
    ReadCopyData,
    ReadWholeCopy,
    SplitQuery,
    WriteCopyData,
    WriteWholeCopy,
)
from nodes.postgres.client.temp_files import DeleteTempFiles, ReadTempFile, WriteTempFile
from nodes.postgres.ddl.changes import BackfillPage, PlanDdl
from nodes.postgres.execution import evaluation
from nodes.postgres.execution.exclusion import CheckExclusion
from nodes.postgres.execution.external import EvaluateExternal
from nodes.postgres.execution.moving import ClearRows, DescribeRemoved, MoveRows
from nodes.postgres.execution.operands import BuildTokenQueries
from nodes.postgres.execution.restoring import RestoreRows
from nodes.postgres.execution.table_cache import CleanCache, FillCopy, ReadCache
from nodes.postgres.execution.undoing import FindRivals, JudgeRows, UndoRows
from nodes.postgres.routines.changed_rows import PlanChanges, SearchChanged, WriteChanges
from nodes.postgres.routines.code import EvaluateCode
from nodes.postgres.worker import PlanStatements, WarmUp
from nodes.sql.feed import MergeChanges
from nodes.sql.fragments import ShardRows
from nodes.sql.gather.aggregates import AggregateEntries, AggregateRows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.match_plans import PlanMatches
from nodes.sql.gather.pages import NextRows
from nodes.sql.gather.reads import BuildFragments
from nodes.sql.gather.steps import (
    ComputeValues,
    CountOwnResults,
    EstimateScans,
    IndexLookup,
    InsertRows,
    LimitCandidates,
    NewRows,
    PlanRead,
    RereadRows,
    TakeTopN,
)
from nodes.sql.gather.union_choice import ChooseUnions, UniteKeys
from nodes.sql.moving import MatchRows, RowSearch
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.run_state import RunState
from nodes.sql.sampling import ComputeStatistics
from nodes.sql.schema import EntryKind
from nodes.sql.undo import CountQuery, CountRows, LocateChanged
from nodes.storage.merge import results_of
from nodes.storage.sqlite.split import CopySlots
from nodes.storage.sqlite.view import StoreView
from txstore.errors import ErrorInfo, TooLarge
from txstore.protocol.codec import Codec
from txstore.protocol.frames import encode_frame
from txstore.protocol.json_values import large_as_text
from txstore.protocol.requests import Result
from txstore.protocol.workload import TableSize

MAX_MEASURED_TABLES = 2_000  # including indexes


class MergeRows(msgspec.Struct, array_like=True, tag="merge"):
    """Merges the shards' encoded list[ShardRows] into a request's results.

    This `Work` needs no store. The node forwards the results to the client without decoding them.
    """

    result_type: ClassVar[Any] = tuple[msgspec.Raw, list[tuple[int, int]]]  # results and counts

    bound_statements: list[BoundStatement]
    rows: dict[str, msgspec.Raw]

    def run(self, evaluator: Evaluator | None) -> tuple[list[Result] | msgspec.Raw, list[tuple[int, int]]]:
        """Returns the results, and each statement's `row_count` and `rows_read`.

        The results are one encoded list. If the client uses JSON, they are a list of Results instead, in which the
        large ones are already JSON text.
        """
        states = [RunState(bound) for bound in self.bound_statements]
        results = results_of(states, {shard: decode_rows(rows) for shard, rows in self.rows.items()})
        encoded = msgspec.msgpack.encode(results)
        counts = [(state.row_count, state.rows_read) for state in states]
        if len(encoded) > MAX_BYTES:
            raise results_too_large()
        if not any(bound.from_json for bound in self.bound_statements):
            return msgspec.Raw(encoded), counts
        pairs = zip(self.bound_statements, results, strict=True)
        return [large_as_text(result) if bound.from_json else result for bound, result in pairs], counts


def results_too_large() -> TooLarge:
    return TooLarge(f"the results have over {MAX_BYTES} bytes together: ask for less at once")


class MeasureTables(msgspec.Struct, array_like=True, tag="measure"):
    """Measures the largest tables in the store of `shard`. It reads every page of them."""

    result_type: ClassVar[Any] = list[TableSize]

    shard: str

    def run(self, evaluator: StoreView) -> list[TableSize]:
        sizes = [
            TableSize(table.name, self.shard, *evaluator.size_of(table), table.id)
            for table in evaluator.tables()
            if table.kind == EntryKind.TABLE or table.is_stored_index
        ]
        return sorted(sizes, key=lambda size: -size.bytes)[:MAX_MEASURED_TABLES]


decode_rows: Callable[[msgspec.Raw], list[ShardRows]] = msgspec.msgpack.Decoder(list[ShardRows]).decode


class WorkerTask(msgspec.Struct, array_like=True, tag="task"):
    """Asks for `work` on the store at `path`, which is "" if no store is needed. The worker first drops the
    `forgotten_plans` (kept_plans.py).
    """

    path: str
    work: (
        ReadRows | Evaluate | MergeRows | DigestRows | MeasureTables | PlanStatements | PlanRead | IndexLookup
        | EstimateScans | ChooseUnions | UniteKeys | PlanMatches | AggregateEntries | AggregateRows
        | RereadRows | TakeTopN | ComputeValues | NextRows | ConstraintCheck | evaluation.EvaluateGathered | PlanDdl
        | BackfillPage | WarmUp | MergeChanges | EvaluateExternal | WriteTempFile | ReadTempFile | DeleteTempFiles
        | FillCopy | ReadCache | CleanCache | NewRows | EvaluateCode | CheckExclusion | InsertRows
        | CopySlots | RestoreRows | SplitQuery | DecodeParameters | EncodeRows | WriteCopyData | ReadCopyData
        | ParseCopy | WriteWholeCopy | ReadWholeCopy | LocateChanged | JudgeRows | CountQuery | CountRows | FindRivals
        | UndoRows | DescribeRemoved | RowSearch | MatchRows | MoveRows | ClearRows | ComputeStatistics
        | BuildTokenQueries | LimitCandidates | CountOwnResults | BuildFragments
        | PlanChanges | SearchChanged | WriteChanges
    )  # fmt: skip
    forgotten_plans: list[int] = []


class WorkerReady(msgspec.Struct, array_like=True, tag="ready"):
    """A new worker reports its process id."""

    pid: int


class BackendConnected(msgspec.Struct, array_like=True, tag="connected"):
    """A worker reports the id of the process in the embedded PostgreSQL that it uses now, and of its `idle` ones."""

    pid: int
    idle: list[int] = []


class Maintenance(msgspec.Struct, array_like=True, tag="maintenance"):
    """A worker reports that it begins or ends upkeep of its embedded database.

    Any task could have been the one to trigger that work, and later tasks profit from it. So the pool does not charge
    its time to the task's user, up to a limit.
    """

    begins: bool


class BrokenEntries(msgspec.Struct, array_like=True, tag="broken"):
    """A worker reports the id, the version and a description of each catalog entry that it could not load."""

    entries: list[tuple[int, int, str]]


NO_RESULT = msgspec.Raw(msgspec.msgpack.encode(None))


class TaskResult(msgspec.Struct, array_like=True, tag="answer"):
    """Carries the encoded result in `value`, or an `error`, or a description of the store's `damage`."""

    value: msgspec.Raw = NO_RESULT
    error: ErrorInfo | None = None
    damage: str = ""

    @property
    def has_failed(self) -> bool:
        return self.error is not None or bool(self.damage)


tasks: Codec[Any] = Codec(WorkerTask)
replies: Codec[Any] = Codec(WorkerReady | BackendConnected | Maintenance | BrokenEntries | TaskResult)


def task_frame(task: WorkerTask) -> bytes:
    """Returns the bytes that send a task to a worker."""
    return encode_frame(tasks.encode(task))
