"""Defines the plans of statements that PostgreSQL runs on the rows that their scans need (nodes/sql/gather/)."""

from __future__ import annotations

from enum import StrEnum
from functools import cached_property
from typing import Any

import msgspec

from nodes.sql.locks import LockMode, WaitPolicy
from nodes.sql.plans.inline import MAX_INSERTED_ROWS, InlineChange, InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.plans.pushdown import Aggregation, ShardSql
from nodes.sql.schema import ForeignKeyDef, TableDef
from txstore.protocol.requests import DEFAULT_CONTEXT, DEFAULT_TIMES, StatementContext, TimeSettings


class IndexedTable(msgspec.Struct, array_like=True, frozen=True):
    """Holds a table and those of its indexes that have rows."""

    table: TableDef
    indexes: list[TableDef] = []

    @property
    def with_indexes(self) -> list[TableDef]:
        return [self.table, *self.indexes]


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


class InsertedKeys(msgspec.Struct, array_like=True, frozen=True):
    """Computes the unique keys of the rows that a statement with ON CONFLICT tries to insert (gather/conflicts.py).

    `computed` lists the values of the `columns`, row after row, with NULL for those that only PostgreSQL can compute.
    `table` is a position in `GatherPlan.tables`, and `indexes` has those of its unique indexes on these columns.
    """

    table: int
    columns: list[int]
    indexes: list[int]
    computed: ShardSql


MAX_COUNTED_ROWS = 50_000  # see `GatherPlan.sequences_for`


class TimeInput(StrEnum):
    """Says whether a plan converts texts to times without a cast (nodes/postgres/planning/time_input.py)."""

    NONE = "none"
    STRICT = "strict"
    WITH_SOFT_ERRORS = "with soft errors"  # of texts that only its parameters and its rows can give the word 'now'
    COMPOSED_WITH_SOFT_ERRORS = "composed with soft errors"  # of texts that it may give that word itself


class GatherPlan(msgspec.Struct, array_like=True, dict=True, frozen=True):
    """Plans a statement that PostgreSQL runs on gathered rows.

    - `parameters` has the types of the parameters of `sql`.
    - `rounds` lists the positions of the `scans` that are read together, in order. Statistics may change that
      order (gather/scan_order.py).
    - `written` lists the positions of the `tables` that may change, and `references` their foreign keys.
    - `sequences` are those that the statement may use, each with the number of values that it certainly takes: 0 if it
      only looks at the sequence, and -1 if the number is unknown.
    - A write may run page by page over the rows of the scan `paged_scan`, unless that is -1. `stream` says the same for
      the result of a SELECT.
    - It `resolves_conflicts` if it has ON CONFLICT. It `skips_conflicts` if a conflicting row that it does not update
      needs no lock, which holds unless DO UPDATE has a WHERE. It `only_adds_rows` if its only write has DO NOTHING.
      `arbiters` has the ids of the tables and the indexes in whose keys ON CONFLICT looks for a row.
    - If it `may_replace_rows`, a row that looks updated may have been deleted and inserted again.
    - If it `reads_catalogs`, it uses no table of a user, and changes nothing.
    - `projections` has the positions of the columns that it uses, for the tables of which it needs only these.
      `loaded_columns` adds those that rows in memory need besides (gather/unused_columns.py).
    - With an `inline_plan`, the event loop tries to evaluate it first.

    Its `__dict__` caches what follows from these fields. A copy begins without that.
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
    skips_conflicts: bool = False
    only_adds_rows: bool = False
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
    may_sleep: bool = False  # it runs code, and may call pg_sleep, which then occupies a worker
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
    ignores_session: bool = False  # see nodes/postgres/planning/session_use.py
    inserted_keys: InsertedKeys | None = None
    arbiters: frozenset[int] = frozenset()
    may_do_nothing: bool = False  # one of its writes has ON CONFLICT DO NOTHING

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

    @cached_property
    def known_rounds(self) -> dict[tuple[frozenset[int], int], Any]:
        """Holds the answers of `scan_order.by_form`."""
        return {}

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
