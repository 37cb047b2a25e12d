"""Defines the plans of whole statements, with a type for each kind. `Plan` is their union."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.pushdown import InsertPlan, SearchPlan, ShardSql
from nodes.sql.schema import TEXT
from txstore.errors import ErrorInfo
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE
from txstore.protocol.requests import DEFAULT_TIMES, Column, TimeSettings


class PlanKind(StrEnum):
    """The kind of statement that a plan runs. EXPLAIN shows the value in upper case."""

    SELECT = "select"
    INSERT = "insert"
    UPDATE = "update"
    DELETE = "delete"
    MERGE = "merge"
    DDL = "ddl"
    CONSTRAINTS = "constraints"  # SET CONSTRAINTS
    LOCK_TABLE = "lock"
    BLOCK = "do"  # a DO block
    CALL = "call"
    RESTORE = "restore"  # inserts the saved rows of a backup
    JUDGE_UNDO = "judge undo"  # these two are the statements of txstore/protocol/undo.py
    UNDO = "undo"
    MOVE_ROWS = "move rows"  # these three are the statements of txstore/protocol/moved_rows.py
    CLEAR_ROWS = "clear rows"
    SET_SEQUENCES = "set sequences"


class ExplainFormat(StrEnum):
    """The FORMAT option of EXPLAIN."""

    TEXT = "text"
    JSON = "json"
    XML = "xml"
    YAML = "yaml"


class Template(msgspec.Struct, array_like=True, frozen=True):
    """Marks a plan in which literals have become parameters, so that it serves many texts (literals.py).

    `literals` says which literals of the text are the plan's last parameters. `casts` computes those casts of their
    values that may fail. PostgreSQL reports such a failure even if the statement finds no row.

    `ties` maps further literals to those whose parameters they share. An IN list is one parameter, unless `lengths` has
    the number of its values. Each of these is then a parameter, and `literals` names the list for each.
    """

    literals: list[int]
    casts: ShardSql
    ties: dict[int, int] = {}
    lengths: dict[int, int] = {}


class IndexGain(StrEnum):
    """Says which counts of a run show whether a wanted index would help."""

    RETURNED = "returned"  # the rows that it has read of the table, against those of its result
    SUMMARIZED = "summarized"  # the same against those that have matched, which an aggregate hides
    OTHER_START = "other start"  # the rows that it has read of all tables, against those of its result


class WantedIndex(msgspec.Struct, array_like=True, frozen=True):
    """Describes an index that a plan would use if it existed (index_advice.py).

    `table` is the table's name within its database, and `version` its version. `columns` names its keys, for a reader.
    """

    table_id: int
    table: str
    version: int
    columns: tuple[str, ...]
    ddl: str
    gain: IndexGain


EntryVersions = list[tuple[str, int, int]]  # the name, id and version of each entry


class StatementPlan(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """The base of the plans, with what every statement has. It is valid while the entry in `database` is unchanged."""

    text: str  # normalized, for the statistics
    generic_text: str = ""  # for pg_stat_statements
    parameters: list[str] = []  # their types
    type_ids: dict[int, int] = {}  # see `Description`
    times: TimeSettings = DEFAULT_TIMES
    database: EntryVersions = []  # no shard checks or locks this entry
    namespace: str = UNKNOWN_NAMESPACE  # identifies its database in the statistics, whatever name that gets later
    is_reusable: bool = True  # it may be cached


class DdlStatementPlan(StatementPlan, tag="ddl", frozen=True, kw_only=True):
    """Stands for a schema change. That gets its `DdlPlan` only when it runs, under its locks."""


class ConstraintsPlan(StatementPlan, tag="constraints", frozen=True, kw_only=True):
    """Plans SET CONSTRAINTS. `constraints` has the names of their entries, or "" for ALL."""

    constraints: tuple[str, ...]
    defers: bool


class DataPlan(StatementPlan, frozen=True, kw_only=True):
    """The base of the plans that read or write rows. `changed` names the tables that it writes or locks.

    It is valid while the `entries` and the `grants` are unchanged, and no entry has a name in `absent`. Unless
    `catalog` is -1, the catalog must also keep that version.
    """

    kind: PlanKind
    changed: list[str] = []
    entries: EntryVersions = []
    grants: EntryVersions = []  # see `Fragment`
    absent: tuple[str, ...] = ()  # see `Catalog.absent_names`
    catalog: int = -1
    denial: ErrorInfo | None = None  # it can be described, but running it raises this, as for a missing privilege


class MaintenancePlan(DataPlan, tag="maintenance", frozen=True, kw_only=True):
    """Plans a statement of a restore, an undo or a move, which is no SQL. `gathered` only lists its tables."""

    gathered: GatherPlan


class QueryPlan(DataPlan, tag="query", frozen=True, kw_only=True):
    """Plans a query or a write, or else DO, CALL or LOCK TABLE, which are gathered statements with code.

    It has a `pushdown` if the shards can run it, and is `gathered` if they cannot, or if an index may spare them a
    scan. Only a plan with a `denial` may have neither.
    """

    names: list[str] | None = None  # those of the parameters, if they are written as `:name`
    columns: tuple[Column, ...] = ()
    pushdown: SearchPlan | InsertPlan | None = None
    gathered: GatherPlan | None = None
    template: Template | None = None
    outline: str = ""  # see outline.py
    wanted_indexes: tuple[WantedIndex, ...] = ()


class ExplainPlan(msgspec.Struct, array_like=True, tag="explain", frozen=True):
    """Plans the EXPLAIN of a `query`. If it `is_carried_out`, it keeps its writes, locks and effects."""

    query: QueryPlan
    format: ExplainFormat
    is_carried_out: bool


Plan = QueryPlan | ExplainPlan | DdlStatementPlan | ConstraintsPlan | MaintenancePlan

_EXPLAIN_TYPES = {
    ExplainFormat.TEXT: TEXT,
    ExplainFormat.YAML: TEXT,
    ExplainFormat.JSON: "JSON",
    ExplainFormat.XML: "XML",
}
EXPLAIN_COLUMNS = {format: (Column("QUERY PLAN", type),) for format, type in _EXPLAIN_TYPES.items()}
