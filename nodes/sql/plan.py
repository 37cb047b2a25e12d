"""Defines plans and bound statements as plain data, so that a worker process can send them to the node.

PostgreSQL analyses a text once (nodes/postgres/planning/analysis.py). A `Plan` then says how the shards run the
statement themselves (`pushdown`), or which rows PostgreSQL needs to run it (`gathered`). It has both if an index may
spare the shards a scan. A `BoundStatement` is a plan together with the values of one execution (binding.py). An
`InlinePlan` is the part of a gathered plan by which the gateway can do without PostgreSQL.

Plans are frozen, because all runs of a text share them. A plan refers to values by their position in its *pool*: the
parameters, the CLOCKS, and its constants. The *lock tree* has a table at its root, and below that the prefixes of its
primary key (docs/architecture/transactions.md#locks).
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from nodes.sql.fragments import Fragment
from nodes.sql.locks import LockMode, RowLocks, WaitPolicy
from nodes.sql.schema import TEXT, ForeignKeyDef, SequenceState, TableDef
from txstore.errors import ErrorInfo
from txstore.protocol.effects import Effect
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE
from txstore.protocol.requests import (
    DEFAULT_CONTEXT,
    DEFAULT_TIMES,
    NO_SEED,
    Column,
    CopyPart,
    Description,
    PageRequest,
    RandomSeed,
    Statement,
    StatementContext,
    TimeSettings,
)
from txstore.protocol.workload import EvaluatedBy

CLOCKS = 2  # the time of the statement, and then that of its transaction

# -- pushdown


class KeyRoute(msgspec.Struct, array_like=True, frozen=True):
    """Says which nodes of the lock tree a statement names, and so which shards it needs.

    `key_columns` lists the first `depth` columns of the primary key, and then the other columns of the shard key if
    they are known. `parts` has the pool positions of each one's values. The nodes get the lock `mode`, and their
    ancestors `intention`.

    For the primary key (a, b, c) and `WHERE a = $1 AND b IN ($2, $3)`, `depth` is 2 and `parts` is [[0], [1, 2]].
    """

    key_columns: list[int]
    depth: int
    parts: list[list[int]]
    intention: LockMode
    mode: LockMode
    is_scan: bool = False  # see `Fragment`


class ShardSql(msgspec.Struct, array_like=True, frozen=True):
    """Holds SQL in the engine's dialect, which may be a whole statement or only some expressions.

    `current` reads the current rows, and `snapshot` those as of a timestamp. `condition` is the start and the end of
    the WHERE clause in `current`. `values` is the number of parameters that it takes.
    """

    current: str = ""
    snapshot: str = ""
    condition: tuple[int, int] = (0, 0)
    values: int = 0


MATCHES = "matches"  # the last of the `names` of a partial group, which counts its rows


class Aggregation(StrEnum):
    """Says which columns the aggregates of a pushdown need from the rows that an index finds (gather/aggregates.py)."""

    NONE = "none"  # the gateway gathers these rows
    OF_KEYS = "of keys"  # none but the primary key
    OF_ROWS = "of rows"


class SearchPlan(msgspec.Struct, array_like=True, tag="search", frozen=True):
    """Plans a SELECT, UPDATE or DELETE.

    A single shard runs `whole`. Several shards run `partial`, and the gateway runs `merged` over their rows, whose
    columns are `names`. `limit_positions` has the pool positions of LIMIT and OFFSET (-1: absent), which become two
    more values.
    """

    table: TableDef | None
    route: KeyRoute | None
    constants: list[Any]
    whole: ShardSql
    partial: ShardSql
    merged: ShardSql = msgspec.field(default_factory=ShardSql)
    names: tuple[str, ...] = ()
    limit_positions: tuple[int, int] | None = None
    locking: RowLocks | None = None
    aggregation: Aggregation = Aggregation.NONE

    @property
    def skips_locked(self) -> bool:
        return self.locking is not None and self.locking.wait == WaitPolicy.SKIP_LOCKED


class InsertPlan(msgspec.Struct, array_like=True, tag="insert", frozen=True):
    """Plans an INSERT that the shards run.

    `rows` has a pool position for each column of each row. The gateway evaluates the `computed` expressions, whose
    values follow the constants in the pool. `returning` is the RETURNING clause, or empty.
    """

    table: TableDef
    rows: list[list[int]]
    constants: list[Any]
    computed: list[ShardSql]
    returning: ShardSql
    shows_key: bool = False  # the error of a duplicate may show its key (gather/duplicates.py)


# -- gathered statements


class IndexedTable(msgspec.Struct, array_like=True, frozen=True):
    """Holds a table and those of its indexes that have rows."""

    table: TableDef
    indexes: list[TableDef] = []


class EqualityFilter(msgspec.Struct, array_like=True, frozen=True):
    """Says that a scan only needs rows in which the engine's expression `compared` has one of some values.

    These are the `constants`, the results of `computed`, or the elements of the parameter at the position `array`. In a
    join, `source` is (number of another scan, position of a column), and the values are those of that column in the
    rows of that scan. `column` is the position of the compared column, or -1 if `compared` is no plain column. With a
    `folding`, the values must first be mapped to their keys, such as lower case for CITEXT (values/collations.py).
    If it `is_cast`, they must first be converted to its `type` (values/key_casts.py).
    """

    compared: str
    type: str
    column: int
    constants: list[Any] = []
    computed: ShardSql | None = None
    array: int = -1
    source: tuple[int, int] | None = None
    folding: str = ""
    is_cast: bool = False


class RangeFilter(msgspec.Struct, array_like=True, frozen=True):
    """Says that a scan only needs rows in which `compared` `operator` `computed` holds, such as `price < ?1`.

    `compared` is the engine's expression over the row, and `computed` gives the bound from the parameters.
    """

    compared: str
    operator: str
    computed: ShardSql


class JoinedRange(msgspec.Struct, array_like=True, frozen=True):
    """Says that a scan only needs rows in which `compared` `operator` holds for some value of another scan.

    `source` is as in `EqualityFilter`. See gather/joined_ranges.py.
    """

    compared: str
    operator: str
    source: tuple[int, int]


class Recursion(msgspec.Struct, array_like=True, frozen=True):
    """Says that a scan only needs rows whose `column` has a value of the source `first`, or of the column `following`
    in another such row. `first` is like `EqualityFilter.source`. See gather/recursion.py.
    """

    column: int
    first: tuple[int, int]
    following: int


class SortKey(msgspec.Struct, array_like=True, frozen=True):
    """Describes one key of an ORDER BY. `column` is a position in the table."""

    column: int
    is_descending: bool
    nulls_first: bool


class FirstMatches(msgspec.Struct, array_like=True, frozen=True):
    """Says that a scan needs only its first rows for each value of `column`, or of all if that is -1.

    The other fields are as in `TopN`. See gather/first_matches.py.
    """

    column: int
    order: list[SortKey]
    is_full_order: bool
    limit: ShardSql


class TokenOperator(StrEnum):
    """Says how a `TokenCondition` combines its parts, or how the value of its key relates to its operand."""

    AND = "and"
    OR = "or"
    CONTAINS = "contains"  # these three compare the elements of arrays
    OVERLAPS = "overlaps"
    WITHIN = "within"
    CONTAINS_JSON = "contains json"
    HAS_ANY_KEY = "has any key"
    HAS_ALL_KEYS = "has all keys"
    MATCHES = "matches"  # a TSQUERY
    LIKE = "like"
    ILIKE = "ilike"
    SIMILAR = "similar"
    WORD_SIMILAR = "word similar"
    STRICT_WORD_SIMILAR = "strict word similar"


class TokenCondition(msgspec.Struct, array_like=True, frozen=True):
    """Combines its `parts`, or else tests the `key` of an inverted `index`, a position in `IndexedTable.indexes`.

    `operand` is a column of `TokenSearch.sql`. So many `guards` follow it, each a pair of columns that must be equal.
    """

    operator: TokenOperator
    parts: list[TokenCondition]
    index: int = 0
    key: int = 0
    operand: int = 0
    guards: int = 0


class TokenSearch(msgspec.Struct, array_like=True, frozen=True):
    """Holds a `condition` that the rows of a scan satisfy (gather/token_conditions.py).

    PostgreSQL computes its operands by `sql`, which takes the statement's `parameters` at these positions.
    """

    condition: TokenCondition
    sql: str
    parameters: list[int]


class Scan(msgspec.Struct, array_like=True, frozen=True):
    """Describes the rows that one scan of PostgreSQL's plan needs from the table `GatherPlan.tables[table]`.

    They satisfy all `equal` and all `conjuncts`, which are conditions in the engine's SQL and include the `ranges`. A
    scan that `writes` finds rows that may be changed, or that the statement locks for update.
    If `first_by` is not None, the `first_count` first rows in that order are enough.
    """

    table: int
    equal: list[EqualityFilter] = []
    conjuncts: list[str] = []
    ranges: list[RangeFilter] = []
    writes: bool = False
    wait: WaitPolicy = WaitPolicy.WAIT
    first_by: list[SortKey] | None = None
    row_mode: LockMode = LockMode.NONE  # see `ReadContext`
    first_count: int = 1
    planning: int = 0  # which nested statement has it, in code that may catch lock errors (gather/nested.py); else 0
    has_row_mark: bool = False  # FOR UPDATE or FOR SHARE locks its rows
    is_key_share: bool = False  # that mark is FOR KEY SHARE
    has_like: bool = False  # one of the `conjuncts` searches with LIKE or ILIKE, and is not negated
    patterns: list[RangeFilter] = []  # the conditions `compared LIKE computed`, whose fixed start bounds an index
    restated: list[str] = []  # the `conjuncts` that say no more than one of `equal` or `ranges`
    is_complete: bool = False  # the `conjuncts` are PostgreSQL's whole filter
    tokens: TokenSearch | None = None  # inverted indexes may narrow it
    first_matches: FirstMatches | None = None
    joined_ranges: list[JoinedRange] = []
    recursion: Recursion | None = None
    is_narrowed: bool = False  # some constants of `equal` follow from a join, and not from its own filter

    @property
    def sources(self) -> list[tuple[int, int]]:
        """Returns the columns whose values may restrict it, each with the number of its scan in front."""
        joined = [equal.source for equal in self.equal if equal.source is not None]
        joined += [bound.source for bound in self.joined_ranges]
        return joined if self.recursion is None else [*joined, self.recursion.first]


class KeySearch(msgspec.Struct, array_like=True, frozen=True):
    """Finds primary keys of a table, as the values of `columns` in the rows of the last of its `scans`.

    Each scan but the first is joined with the one before it. Their numbers are their positions in this list.
    """

    scans: list[Scan]
    columns: list[int]


class UnionFilter(msgspec.Struct, array_like=True, frozen=True):
    """Says that `scan` needs only the keys that one search from each of the `branches` finds (gather/unions.py).

    The `rivals` are the ways to find its rows without that. The first one reads the scan by itself.
    """

    scan: int
    branches: list[list[KeySearch]]
    rivals: list[KeySearch]


class TopN(msgspec.Struct, array_like=True, frozen=True):
    """Says that an `ORDER BY … LIMIT` needs only the first rows of `scan` in this `order`, provided that these give a
    full result. Otherwise the gateway reads more.

    `limit` computes LIMIT and OFFSET. If `is_full_order` is False, the ORDER BY has further keys after those in
    `order`. If each row that passes the scan's filter gives one result, the gateway can skip rows and lower the OFFSET.
    Then `offset_parameter` is the position of the parameter that is the OFFSET and nothing else, or the OFFSET is the
    number with which the statement's text ends, from the position `offset_start` on.

    It `is_shared` if other scans read the same table. The scan then sees their rows too, whose results must not count
    (`count_own_results`). `shown_key` has the positions of its primary key in the result, or is [].
    If it `is_counted`, the LIMIT is in a subquery, and the statement's only value is the number of its rows, or
    whether it has any.
    """

    scan: int
    order: list[SortKey]
    is_full_order: bool
    limit: ShardSql
    offset_parameter: int = -1
    offset_start: int = -1
    is_shared: bool = False
    shown_key: list[int] = []
    is_counted: bool = False

    @property
    def may_skip(self) -> bool:
        return self.offset_parameter >= 0 or self.offset_start >= 0


class PagedScan(msgspec.Struct, array_like=True, frozen=True):
    """Says that a SELECT can run page by page over the rows of `scan` in this `order`, which has no ties."""

    scan: int
    order: list[SortKey]


class ForeignKeyRef(msgspec.Struct, array_like=True, frozen=True):
    """Connects a foreign key with its tables, which are positions in `GatherPlan.tables`."""

    key: TableDef
    child: int
    parent: int
    may_have_orphans: bool = False  # the key is NOT VALID
    shows_child_key: bool = True  # an error may show the key's values, because the role may read these columns
    shows_parent_key: bool = True

    @property
    def detail(self) -> ForeignKeyDef:
        assert isinstance(self.key.detail, ForeignKeyDef), "a reference is a foreign key"
        return self.key.detail


MAX_INSERTED_ROWS = 50  # by an inline plan
MAX_COUNTED_ROWS = 50_000  # see `GatherPlan.sequences_for`


class InlinePlan(msgspec.Struct, array_like=True, dict=True, frozen=True):
    """The base of the plans by which the event loop runs a gathered statement without PostgreSQL (nodes/sql/inline/).

    It has a `__dict__`, in which a node caches what it has built to run the plan (`operators_of`).
    """


class InlineSelect(InlinePlan, tag="select", frozen=True):
    """Plans a SELECT for the event loop.

    The `query` runs over the rows that the plan's operators find (nodes/sql/inline/searches.py).
    """

    query: ShardSql
    folded: ShardSql  # see `InlineUpdate`


class InlineInsert(InlinePlan, tag="insert", frozen=True):
    """Plans an INSERT for the event loop.

    The `query` computes `count` new rows, and returns those that satisfy NOT NULL and the CHECKs, each followed by the
    values of RETURNING. Its parameters are those of the statement, the CLOCKS, and then the next value of each sequence
    in `draws`, which has positions in `GatherPlan.sequences`. `sized` has the positions of the columns whose values may
    be too long for an index.

    `arrays` are the positions of the parameters that the INSERT unnests. If there are any, the query makes one row from
    an element of each.
    """

    query: ShardSql
    count: int
    draws: list[int]
    sized: list[int]
    arrays: list[int] = []


class InlineUpdate(InlinePlan, tag="update", frozen=True):
    """Plans an UPDATE of one row by its key, for the event loop.

    It holds the pieces of SQL with which the row's shard updates it, and tells what that means for indexes and foreign
    keys. A *plain* index has an entry for every row, which consists of columns and needs no later check.
    """

    route: KeyRoute
    constants: list[Any]
    condition: ShardSql
    update: ShardSql  # up to its WHERE
    folded: ShardSql  # expressions such as `1 / $1`, whose errors PostgreSQL reports even if it finds no row
    tracked: str  # lists all columns, with NULL for those that no plain index or foreign key has
    opaque_changes: ShardSql  # the condition that a change needs PostgreSQL
    indexed_changes: ShardSql  # the condition that a change affects any index or foreign key
    indexes: list[int]  # the positions of the table's plain indexes
    sized: list[int]  # see `InlineInsert`
    tries_one_round: bool  # `indexed_changes` is probably false, so the UPDATE alone is tried first


class InlineChange(InlinePlan, tag="change", frozen=True):
    """Plans an UPDATE or a DELETE that searches its rows first, for the event loop.

    `search` returns each of the rows, followed by its new version unless the statement `is_delete`. `returning` runs
    over the new versions, or the deleted rows. `indexes` and `sized` are as in `InlineUpdate`.
    """

    search: InlineSelect
    is_delete: bool
    returning: InlineSelect | None
    indexes: list[int]
    sized: list[int]


class TimeInput(StrEnum):
    """Says whether a plan converts texts to times without a cast (nodes/postgres/planning/time_input.py)."""

    NONE = "none"
    STRICT = "strict"
    WITH_SOFT_ERRORS = "with soft errors"  # of texts that only its parameters and its rows can give the word 'now'
    COMPOSED_WITH_SOFT_ERRORS = "composed with soft errors"  # of texts that it may give that word itself


class GatherPlan(msgspec.Struct, array_like=True, frozen=True):
    """Plans a statement that PostgreSQL runs on gathered rows.

    - `parameters` has the types of the parameters of `sql`.
    - `rounds` lists the positions of the `scans` that are read together, in order. Statistics may change that
      order (gather/scan_order.py).
    - `written` lists the positions of the `tables` that may change, and `references` their foreign keys.
    - `sequences` are those that the statement may use, each with the number of values that it certainly takes: 0 if it
      only looks at the sequence, and -1 if the number is unknown.
    - A write may run page by page over the rows of the scan `paged_scan`, unless that is -1. `stream` says the same for
      the result of a SELECT.
    - It `resolves_conflicts` if it has ON CONFLICT.
    - If it `may_replace_rows`, a row that looks updated may have been deleted and inserted again.
    - If it `reads_catalogs`, it uses no table of a user, and changes nothing.
    - `projections` has the positions of the columns that it uses, for the tables of which it needs only these.
      `loaded_columns` adds those that rows in memory need besides (gather/unused_columns.py).
    - With an `inline_plan`, the event loop tries to evaluate it first.
    """

    sql: str
    parameters: list[str]
    tables: list[IndexedTable] = []
    scans: list[Scan] = []
    rounds: list[list[int]] = []
    top_n: TopN | None = None
    paged_scan: int = -1
    written: list[int] = []
    references: list[ForeignKeyRef] = []
    resolves_conflicts: bool = False
    sequences: list[tuple[TableDef, int]] = []
    sets_sequences: bool = False
    stream: PagedScan | None = None
    may_replace_rows: bool = False
    reads_catalogs: bool = False
    times: TimeSettings = DEFAULT_TIMES
    projections: dict[int, tuple[int, ...]] = {}
    inline_plan: InlineSelect | InlineInsert | InlineUpdate | InlineChange | None = None
    context: StatementContext = DEFAULT_CONTEXT
    has_effects: bool = False  # it calls pg_notify, set_config or a function for advisory locks
    notifies: bool = False
    runs_code: bool = False  # it may run users' functions, so only runs show its scans (gather/nested.py)
    own_scan: Scan | None = None  # the rows that a statement with code changes, if it names their keys
    draws_per_row: list[int] = []  # the values that one row takes from each of the `sequences`; see `sequences_for`
    shown_keys: list[int] = []  # ids of the tables and indexes whose keys an error may show (gather/duplicates.py)
    reads_estimates: bool = False  # it reads pg_class, and names reltuples or relpages
    time_input: TimeInput = TimeInput.NONE
    volatile_reads: list[int] = []  # the ids of the tables that its volatile routines may have read; known after a run
    filters_by_calls: bool = False  # see nodes/postgres/planning/filtering.py
    unions: list[UnionFilter] = []
    aggregation: Aggregation = Aggregation.NONE
    may_be_generic: bool = False  # see nodes/postgres/planning/generic_plans.py
    loaded_columns: dict[int, tuple[int, ...]] = {}

    def sequences_for(self, row_count: int, is_inline: bool = False) -> list[tuple[TableDef, int]]:
        """Returns `sequences` with their numbers of values, for an INSERT of `row_count` rows from a function such as
        `unnest`. `is_inline` says that an inline plan runs it.

        Without these numbers, a trial run must first count the values. A small INSERT without an inline plan keeps that
        run, so that an error uses up as few values as in PostgreSQL. So does one of over MAX_COUNTED_ROWS rows.
        """
        if not self.draws_per_row or not (is_inline or MAX_INSERTED_ROWS < row_count <= MAX_COUNTED_ROWS):
            return self.sequences
        return [
            (sequence, self.draws_per_row[position] * row_count)
            for position, (sequence, _) in enumerate(self.sequences)
        ]

    @property
    def changed_names(self) -> list[str]:
        """Returns the names of the tables that it may write, and of the sequences that it may advance or set."""
        tables = [self.tables[position].table.name for position in self.written]
        return tables + [sequence.name for sequence, count in self.sequences if count]

    @property
    def limited_scans(self) -> list[int]:
        """Returns the numbers of the scans of which a LIMIT or a page needs only a part."""
        firsts = [first.scan for first in (self.top_n, self.stream) if first is not None]
        return firsts if self.paged_scan < 0 else [*firsts, self.paged_scan]

    @property
    def skip_locked_scans(self) -> list[Scan]:
        return [scan for scan in self.scans if scan.wait == WaitPolicy.SKIP_LOCKED]


class TriggerEvent(msgspec.Struct, array_like=True, frozen=True):
    """Records that a deferred trigger has yet to fire.

    `trigger` and `table` name entries. The trigger will fire as `role`, with the rows whose texts are `old` and `new`.
    """

    trigger: str
    table: str
    role: str
    old: str | None
    new: str | None

    @property
    def size(self) -> int:
        """Estimates the bytes that the event takes in memory."""
        return 400 + len(self.old or "") + len(self.new or "")


# -- both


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


# -- bound statements

_EXPLAIN_TYPES = {
    ExplainFormat.TEXT: TEXT,
    ExplainFormat.YAML: TEXT,
    ExplainFormat.JSON: "JSON",
    ExplainFormat.XML: "XML",
}
EXPLAIN_COLUMNS = {format: (Column("QUERY PLAN", type),) for format, type in _EXPLAIN_TYPES.items()}

DecodedColumns = tuple[int, ...]
"""Positions of the result columns that must be converted for the client (`types.decoder`)."""


class MergePlan(msgspec.Struct, array_like=True, frozen=True):
    """Describes how the shards' rows become one result.

    If `sql` is empty, the rows are concatenated. Otherwise it runs with `params` over the table `gathered`, which has
    all rows under the column `names`. For an INSERT, `order` lists each row's shard and its index on that shard.
    """

    decode: DecodedColumns = ()
    sql: str = ""
    names: tuple[str, ...] = ()
    params: list[Any] = []
    order: list[tuple[int, int]] | None = None
    is_partial: bool = False  # `sql` must run even if only one shard answers


class GatherStatement(msgspec.Struct, array_like=True):
    """Holds a gathered statement with the `values` of its parameters, followed by the CLOCKS. `entries` are
    as in `Plan`. With a `page`, only that part of its result is wanted. The other fields are as in `Statement`."""

    plan: GatherPlan
    values: list[Any]
    entries: list[tuple[str, int, int]]
    page: PageRequest | None = None
    random_seed: RandomSeed = NO_SEED
    statement_us: int = 0
    session: str = ""
    lock_timeout_ms: int = 0
    may_spool: bool = False
    absent: tuple[str, ...] = ()
    drawn: list[SequenceState] = []  # the states before the values that it has already taken from its sequences
    unused: dict[int, tuple[int, bool, int]] | None = None  # values of sequences from an undone run (`Statement.drawn`)
    grants: list[tuple[str, int, int]] = []  # see `Fragment`
    copy_part: CopyPart | None = None
    cluster_rows: dict[str, str] | None = None


class PlanLabels(msgspec.Struct, array_like=True, frozen=True):
    """Holds what the statistics and the traces show of a plan. The fields are those of `Plan`."""

    generic_text: str = ""
    namespace: str = UNKNOWN_NAMESPACE
    outline: str = ""
    wanted_indexes: tuple[WantedIndex, ...] = ()


class Caller(msgspec.Struct, array_like=True, frozen=True):
    """Says under whom the statistics count a statement. The fields come from its `Statement`."""

    database: str = ""
    role_id: int = 0
    application: str = ""
    is_internal: bool = False
    is_further_part: bool = False  # it is one more page or batch of a call, which counts only once


class RunOutcome(msgspec.Struct, array_like=True):
    """Holds what the runs of a statement have found out, besides the rows of its result."""

    row_count: int = 0
    rows_read: int = 0  # see `StatementCounts`
    evaluator: EvaluatedBy = EvaluatedBy.GATEWAY  # of a statement with a gathered plan
    effects: list[Effect] = []  # known before its rows are written
    drawn: dict[int, tuple[int, bool, int]] | None = None  # by its code; see `Statement.drawn`
    discovered: GatherStatement | None = None  # the statement with all that the runs of its code have used
    rows_by_table: dict[int, int] | None = (
        None  # what a gathered run has scanned of the tables that want an index, by id
    )
    matches_by_table: dict[int, int] | None = None  # how many of their rows have matched, if the shards have told


class BoundStatement(msgspec.Struct, array_like=True):
    """Holds a statement that is ready to run: each shard's fragment (0 is `s0`), and how to merge the answers.

    `expect_rows` is -1 unless the client demands that count. `reads_only` comes from the plan, and `from_json` and
    `as_text` from the statement. `reserved_table` names a table that it uses in a way which is reserved for programs
    that hold the cluster secret (prepare.py). A statement with a `gathered` plan may have `fragments` too, by which the
    shards can run it without the help of an index.

    `labels` and `caller` serve only the statistics, and a run leaves its results in `outcome`.
    """

    kind: PlanKind
    fragments: dict[int, Fragment]
    merge: MergePlan
    columns: tuple[Column, ...]
    expect_rows: int
    reads_only: bool = False
    from_json: bool = False
    reserved_table: str = ""
    text: str = ""  # normalized, for the statistics
    gathered: GatherStatement | None = None
    is_explained: bool = False
    catalog: int = -1  # if this is not -1, no shard checks the plan, and `s0` must confirm this catalog version
    constraints: tuple[tuple[str, ...], bool] | None = None  # see `Plan`
    as_text: bool = False
    description: Description | None = None  # the statement is only described
    unlockable_table: str = ""  # see `prepare.refuse_locks_on_system_tables`
    zone: str = ""  # see `TimeSettings`
    absent: tuple[str, ...] = ()  # see `Plan`
    explain_format: ExplainFormat = ExplainFormat.TEXT
    searched_table: TableDef | None = None  # the one that its `fragments` search, if it is explained
    grants: list[tuple[str, int, int]] = []  # those of its plan, if a shard can confirm them before they matter
    granting_ids: tuple[int, ...] = ()  # the ids of the entries in `Plan.grants`
    labels: PlanLabels = PlanLabels()
    caller: Caller = Caller()
    outcome: RunOutcome = msgspec.field(default_factory=RunOutcome)
    is_carried_out: bool = False  # see `Plan`
    written_keys: list[tuple[Any, ...]] | None = None  # None until they are computed (gather/keyed_writes.py)

    def have_shards_check_grants(self) -> None:
        """Sends the `grants` along to the shards, which then confirm that the role's privileges are unchanged."""
        for fragment in self.fragments.values():
            fragment.grants = self.grants
        if self.gathered is not None:
            self.gathered.grants = self.grants

    @property
    def is_direct(self) -> bool:
        """Returns whether the shards run the statement by themselves: it has fragments, and is neither gathered nor
        explained.
        """
        return bool(self.fragments) and self.gathered is None and not self.is_explained

    @property
    def is_dry_run(self) -> bool:
        """Returns whether it is an EXPLAIN that must change nothing."""
        return self.is_explained and not self.is_carried_out

    @property
    def entry_ids(self) -> list[int]:
        """Returns the ids of the entries that it was planned with."""
        if self.gathered is not None:
            return [id for _, id, _ in self.gathered.entries]
        return [id for fragment in self.fragments.values() for id, _ in fragment.tables]

    def __post_init__(self) -> None:
        if self.expect_rows >= 0 and len(self.fragments) == 1:
            # A single shard checks the count itself, because it may commit before the gateway sees the rows.
            (fragment,) = self.fragments.values()
            fragment.expect_rows = self.expect_rows


class PlannedStatement(Statement):
    """A statement that brings its plan along, because its session has recognized the text (known_statements.py).

    The first planning takes that plan away, so a restart makes its own.
    """

    bound: BoundStatement | None = None


class PreparedRequest(msgspec.Struct, array_like=True):
    """Holds the bound statements of a request, or the error that prevents it (prepare.py).

    `error` says which statement cannot run, and why. With `may_be_stale`, a newer catalog might accept it. A worker
    process returns the `plans` that the node should keep, by the number of their statement. These may be templates.

    Many statements may have the same large plan, which the node's event loop must not decode for each of them. So
    `pack` removes the repeats, and `same_plan_as` maps each such statement to the first one that has its plan.
    """

    bound_statements: list[BoundStatement]
    error: ErrorInfo | None = None
    may_be_stale: bool = False
    plans: dict[int, msgspec.Raw] = {}
    same_plan_as: dict[int, int] = {}

    def pack(self, same_plan_as: dict[int, int]) -> None:
        """Removes the columns and the gathered plan from each statement whose number is a key of `same_plan_as`."""
        self.same_plan_as = same_plan_as
        for bound in [self.bound_statements[number] for number in same_plan_as]:
            bound.columns = ()
            if bound.gathered is not None:
                bound.gathered.plan = GatherPlan("", [])
                bound.gathered.entries = []

    def unpack(self) -> None:
        """Restores what `pack` has removed."""
        for bound, first in [
            (self.bound_statements[number], self.bound_statements[first]) for number, first in self.same_plan_as.items()
        ]:
            bound.columns = first.columns
            if bound.gathered is not None and first.gathered is not None:
                bound.gathered.plan = first.gathered.plan
                bound.gathered.entries = first.gathered.entries
