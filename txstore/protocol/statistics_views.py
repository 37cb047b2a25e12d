"""Names the sets of rows behind PostgreSQL's statistics views and functions.

A set travels as a JSON array with one object for each row. The keys are the names of PostgreSQL's columns, and a
missing one is NULL. `datname` stands for the columns that have the id of a database.
See docs/architecture/sql.md#statistics-views.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

FIGURE_PARTS = 251  # a node splits the sets `sizes` and `tables` into this many parts, by the ids of the tables

HIDDEN_QUERY = "<insufficient privilege>"  # as in PostgreSQL, this stands for a text that the role may not see


class RowSet(StrEnum):
    """A set of rows that a statement can ask for. nodes/postgres/setup/63-statistics.sql reads it under this name."""

    ACTIVITY = "activity"  # pg_stat_activity
    LOCKS = "locks"  # pg_locks
    BLOCKERS = "blockers"  # pg_blocking_pids
    # These two are JSON objects (monitoring/server/pgwire/table_views.py), and 64-tables.sql reads them.
    SIZES = "sizes"  # the size functions, and the estimates in pg_class
    TABLES = "tables"  # pg_stat_all_tables and pg_stat_all_indexes
    STATEMENTS = "statements"  # pg_stat_statements; 65-monitoring.sql reads this and the next two
    STATEMENTS_INFO = "statements_info"  # pg_stat_statements_info
    DATABASES = "databases"  # pg_stat_database


class ClusterRows(msgspec.Struct, array_like=True):
    """The rows that one role may see. `sets` maps the name of a `RowSet` to its JSON.

    Each of the `gaps` is a sentence about a part of the cluster whose rows are missing.
    """

    sets: dict[str, str]
    gaps: list[str]


class ScopedIndex(msgspec.Struct, array_like=True):
    """An index of a `ScopedTable`. It `is_stored` if it has entries of its own, and it `is_table_key` if it stands for
    the order in which the table is stored.
    """

    id: int
    first_id: int
    name: str
    is_stored: bool
    is_table_key: bool


class ScopedTable(msgspec.Struct, array_like=True):
    """A table in a `TableScope`. Its rows are stored under `id`, which TRUNCATE changes, and its counters under
    `first_id`. It `is_readable` if the role has SELECT on it. The times of its last samples, by ANALYZE and in the
    background, count from 1970, and are 0 if the session's node knows none.
    """

    id: int
    first_id: int
    oid: int
    is_temporary: bool
    is_readable: bool
    analyzed_ms: int = 0
    auto_analyzed_ms: int = 0
    indexes: list[ScopedIndex] = []


class TableScope(msgspec.Struct, array_like=True):
    """The `tables` of a session's database, and the `databases` whose sizes it may see, as namespaces by name."""

    tables: list[ScopedTable]
    databases: dict[str, str]
