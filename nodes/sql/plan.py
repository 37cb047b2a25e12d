"""Defines plans as plain data, so that a helper process can make them and the node can keep them.

PostgreSQL analyses a text once (nodes/postgres/analysis.py). A plan then says how the shards run the statement themselves
(`fast`), or which rows PostgreSQL needs to run it (`gathered`). It has both if an index may spare the shards a scan.

A plan refers to values by their position in its *pool*: the parameters, the transaction's time, and its constants.
"""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.sql.schema import SKIP_LOCKED, WAIT, ForeignKey, RowLocks, TableDef
from txstore.protocol.requests import DEFAULT_TIMES, Column, TimeSettings

# -- the fast path


class Route(msgspec.Struct, array_like=True):
    """Says which nodes of the lock tree a statement names, and so which shards it needs.

    `named` lists the first `depth` columns of the primary key, and then the other columns of the shard key if they are
    known. `parts` has the pool positions of each one's values. The nodes get `mode`, and their ancestors `intention`.
    """

    named: list[int]
    depth: int
    parts: list[list[int]]
    intention: str
    mode: str


class Texts(msgspec.Struct, array_like=True):
    """Holds SQL for current rows and for a snapshot, the position of its WHERE, and how many values it takes."""

    current: str = ""
    snapshot: str = ""
    condition: tuple[int, int] = (0, 0)
    values: int = 0


class Search(msgspec.Struct, array_like=True, tag="search"):
    """Plans a SELECT, UPDATE or DELETE.

    A single shard runs `whole`. Several shards run `partial`, and the gateway runs `merged` over their rows, whose
    columns are `names`. `bounds` has the pool positions of LIMIT and OFFSET (-1: absent), which become two more values.
    """

    table: TableDef | None
    route: Route | None
    constants: list[Any]
    whole: Texts
    partial: Texts
    merged: Texts = msgspec.field(default_factory=Texts)
    names: tuple[str, ...] = ()
    bounds: tuple[int, int] | None = None
    locking: RowLocks | None = None

    @property
    def skips_locked(self) -> bool:
        return self.locking is not None and self.locking.wait == SKIP_LOCKED


class Insert(msgspec.Struct, array_like=True, tag="insert"):
    """`rows` has a pool position for each column of each row. The values of `computed` follow the constants."""

    table: TableDef
    rows: list[list[int]]
    constants: list[Any]
    computed: list[Texts]
    returning: Texts


# -- gathered statements


class Stored(msgspec.Struct, array_like=True):
    """Holds a table and those of its indexes that have rows."""

    table: TableDef
    indexes: list[TableDef] = []


class Equal(msgspec.Struct, array_like=True):
    """Says that a scan only needs rows in which the engine's expression `compared` has one of some values.

    These are the `constants`, the results of `computed`, the elements of the parameter `array`, or the values of the
    column `source[1]` in the rows of the scan `source[0]`. `column` is the position of the compared column, or -1.
    """

    compared: str
    type: str
    column: int
    constants: list[Any] = []
    computed: Texts | None = None
    array: int = -1
    source: tuple[int, int] | None = None


class Range(msgspec.Struct, array_like=True):
    compared: str
    operator: str
    computed: Texts


class Order(msgspec.Struct, array_like=True):
    column: int
    is_descending: bool
    nulls_first: bool


class Scan(msgspec.Struct, array_like=True):
    """Describes the rows that one scan of PostgreSQL's plan needs from `tables[table]`.

    They satisfy all `equal` and all `conjuncts`, which include the `ranges`. A scan that `writes` finds rows that may
    be changed, or that the statement locks for update. `wait` is WAIT, NOWAIT or SKIP_LOCKED.
    """

    table: int
    equal: list[Equal] = []
    conjuncts: list[str] = []
    ranges: list[Range] = []
    writes: bool = False
    wait: int = WAIT


class First(msgspec.Struct, array_like=True):
    """Says that the first rows of `scan` in this `order` are enough, once the statement returns as many rows as its
    LIMIT. `limit` computes LIMIT and OFFSET. Unless the order `is_whole`, later sort keys decide between equal rows."""

    scan: int
    order: list[Order]
    is_whole: bool
    limit: Texts


class Stream(msgspec.Struct, array_like=True):
    """Says that a SELECT can run page by page over the rows of `scan` in this `order`, which has no ties."""

    scan: int
    order: list[Order]


class Reference(msgspec.Struct, array_like=True):
    """Connects a foreign key with its tables, which are positions in `Gathered.tables`."""

    key: TableDef
    child: int
    parent: int

    @property
    def detail(self) -> ForeignKey:
        assert isinstance(self.key.detail, ForeignKey), "a reference is a foreign key"
        return self.key.detail


class Gathered(msgspec.Struct, array_like=True):
    """Plans a statement that PostgreSQL runs on gathered rows.

    `rounds` lists the scans that are read together, in order. `written` lists the tables that may change, and
    `references` their foreign keys. `sequences` are those that the statement may use, each with the number of values
    that it certainly takes: 0 if it only looks at it, and -1 if that is unknown.
    A write may run page by page over the rows of the scan `paged`, unless that is -1. If it `may_replace_rows`, a row
    that looks updated may have been deleted and inserted again. If it `reads_catalogs`, it uses no table of a user,
    and changes nothing.
    """

    sql: str
    parameters: list[str]
    tables: list[Stored] = []
    scans: list[Scan] = []
    rounds: list[list[int]] = []
    first: First | None = None
    paged: int = -1
    written: list[int] = []
    references: list[Reference] = []
    resolves_conflicts: bool = False
    sequences: list[tuple[TableDef, int]] = []
    sets_sequences: bool = False
    stream: Stream | None = None
    may_replace_rows: bool = False
    reads_catalogs: bool = False
    times: TimeSettings = DEFAULT_TIMES

    @property
    def skipping(self) -> list[Scan]:
        return [scan for scan in self.scans if scan.wait == SKIP_LOCKED]


# -- both


class Plan(msgspec.Struct, array_like=True):
    """Describes one statement. `kind` is "select", "insert", "update", "delete", "merge", "ddl" or "constraints".

    `names` are those of `:name` parameters. The plan is valid while its `entries` keep their ids and versions, and, if
    `catalog` is not -1, while the catalog has that version. `changed` names the tables that it writes or locks.
    """

    kind: str
    text: str  # normalized, for the statistics
    parameters: list[str] = []
    names: list[str] | None = None
    columns: tuple[Column, ...] = ()
    entries: list[tuple[str, int, int]] = []
    catalog: int = -1
    changed: list[str] = []
    fast: Search | Insert | None = None
    gathered: Gathered | None = None
    is_explained: bool = False
    is_reusable: bool = True
    constraints: tuple[tuple[str, ...], bool] | None = None  # the names in SET CONSTRAINTS, and whether it defers them
    times: TimeSettings = DEFAULT_TIMES
    type_ids: dict[int, int] = {}  # see `Description`
