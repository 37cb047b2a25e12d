"""Defines what the gateway gives to an evaluation (evaluation.py), and what it gets back."""

from __future__ import annotations

import msgspec

from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.pages import SpoolCursor
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.kinds import ExplainFormat
from nodes.sql.schema import NO_LAYER, CatalogLayer, SequenceState
from txstore.errors import ErrorInfo
from txstore.protocol.effects import Effect
from txstore.protocol.requests import Column
from txstore.protocol.requests import Result as StatementResult


class GatherInput(msgspec.Struct, array_like=True):
    """Holds a statement and the `rows` of its tables. `seq_states` has the state of each of its sequences.

    `seed` is different for each statement, and makes its hidden keys. The result continues the encoded Result
    `prior_result`, if there is one. `catalog_ts` and `layer` are as in `with_database`. If it `is_dry_run`, nothing is
    to be written. With `explains`, the result is PostgreSQL's account of the run. `as_text` is as in `Statement`.
    `earlier_effects` are those on the session that `gathered.session` does not show yet.
    """

    context: ReadContext
    gathered: GatherStatement
    columns: tuple[Column, ...]
    rows: list[PackedRows]
    seq_states: list[SequenceState]
    seed: bytes
    prior_result: bytes = b""
    as_json: bool = False
    is_dry_run: bool = False
    explains: bool = False
    catalog_ts: int = 0
    as_text: bool = False
    user: int = 0
    scanned: list[int] = []  # how many items of each table's `rows` are from its scans; the rest is locked already
    spool: SpoolCursor | None = None  # where the rest of a large result may go
    marked_tables: list[int] = []  # the positions of the tables for which `GatherResult.touched` is wanted
    layer: CatalogLayer = NO_LAYER
    earlier_effects: list[Effect] = []
    explain_format: ExplainFormat = ExplainFormat.TEXT
    random_key: bytes = b""  # is secret, and makes the random values of all runs
    clock_readings: list[int] = []  # of an earlier run; this one gets them again
    plan_id: int = 0  # is the same for a worker's tasks with the same plan, unless it is 0 (workers/kept_plans.py)
    avoids_full_scans: bool = False  # see nodes/gateway/execution/foreign_rows.py


class GatherResult(msgspec.Struct, array_like=True):
    """Holds what an evaluation found.

    - `result` is an encoded Result for the client. The default is MessagePack's nil.
    - `steps` are the encoded messages that write the changes on the shards. They, or the `error`, are final unless the
      `dependent_reads` find new rows.
    - `checks` are the checks of constraints that must follow the writes.
    - `seq_states` has the state of each sequence, even after an error.
    - With `is_stale`, the catalog has changed since the statement was planned, and nothing has run.
    - With SKIP LOCKED, `locked` maps a table's position to the number of rows that PostgreSQL has locked, and a read
      that locks them on the shards.
    """

    result: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"\xc0"))
    row_count: int = 0
    steps: list[msgspec.Raw] = []
    dependent_reads: list[ReadPlan] = []
    checks: list[ConstraintCheck] = []
    seq_states: list[SequenceState | None] = []
    error: ErrorInfo | None = None
    is_stale: bool = False
    locked: dict[int, tuple[int, ReadPlan]] = {}
    is_converted: bool = False  # a schema change has copied rows, and changed their values (ddl/changes.py)
    spooled_pages: int = 0  # that follow the `result`, or that were written before the `error`
    change_files: list[str] = []  # each has a GatherResult with further `steps`, `checks` and `dependent_reads`
    needed_tables: set[int] = set()  # the ids of tables for which there would be too many `dependent_reads`
    locked_files: list[str] = []  # each has ChosenRows, in place of `locked`
    # The packed rows that it has changed or locked, by table position. If a table is missing here, all its rows count.
    touched: dict[int, bytes] = {}
    released: dict[int, bytes] = {}  # if a failed EXCEPTION block has released some, these are all that it has locked
    touched_files: list[str] = []  # each has a GatherResult with further `touched` and `released` rows
    effects: list[Effect] = []
    cached_rows_read: list[int] = []  # from each table of the plan, if it has run on their copies (table_cache.py)
    clock_readings: list[int] = []  # the first times that clock_timestamp() has returned, if the run may be repeated

    @classmethod
    def of(cls, result: StatementResult) -> GatherResult:
        """Returns an outcome that has nothing but this result."""
        return cls(msgspec.Raw(msgspec.msgpack.encode(result)), result.row_count)
