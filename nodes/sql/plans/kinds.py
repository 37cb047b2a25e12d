"""Defines the plan of a whole statement."""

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


class Plan(msgspec.Struct, array_like=True, frozen=True):
    """Describes one statement.

    `parameters` has the types of the parameters, and `names` their names if they are written as `:name`. `changed`
    names the tables that it writes or locks.

    `entries` has the name, id and version of each entry that the plan relies on. The plan is valid while those in
    `entries`, `database` and `grants` are unchanged, and no entry has a name in `absent`. Unless `catalog` is -1, the
    catalog must also keep that version.
    """

    kind: PlanKind
    text: str  # normalized, for the statistics
    parameters: list[str] = []
    names: list[str] | None = None
    columns: tuple[Column, ...] = ()
    entries: list[tuple[str, int, int]] = []
    catalog: int = -1
    changed: list[str] = []
    pushdown: SearchPlan | InsertPlan | None = None
    gathered: GatherPlan | None = None
    is_explained: bool = False
    is_reusable: bool = True  # it may be cached
    constraints: tuple[tuple[str, ...], bool] | None = None  # the names in SET CONSTRAINTS, and whether it defers them
    times: TimeSettings = DEFAULT_TIMES
    type_ids: dict[int, int] = {}  # see `Description`
    template: Template | None = None
    absent: tuple[str, ...] = ()  # see `Catalog.absent_names`
    database: list[tuple[str, int, int]] = []  # like `entries`, but no shard checks or locks it
    outline: str = ""  # see outline.py
    explain_format: ExplainFormat = ExplainFormat.TEXT
    grants: list[tuple[str, int, int]] = []  # see `Fragment`
    denial: ErrorInfo | None = None  # its role lacks a privilege, so it can be described, but running it raises this
    wanted_indexes: tuple[WantedIndex, ...] = ()
    generic_text: str = ""  # for pg_stat_statements
    namespace: str = UNKNOWN_NAMESPACE  # identifies its database in the statistics, whatever name that gets later
    is_carried_out: bool = False  # it `is_explained` with ANALYZE, and keeps its writes, locks and effects


_EXPLAIN_TYPES = {
    ExplainFormat.TEXT: TEXT,
    ExplainFormat.YAML: TEXT,
    ExplainFormat.JSON: "JSON",
    ExplainFormat.XML: "XML",
}
EXPLAIN_COLUMNS = {format: (Column("QUERY PLAN", type),) for format, type in _EXPLAIN_TYPES.items()}
