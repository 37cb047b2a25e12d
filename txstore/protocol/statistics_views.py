"""Names the sets of rows behind PostgreSQL's statistics views and functions (decision 036).

A set travels as a JSON array with one object for each row. The keys are the names of PostgreSQL's columns, and a
missing one is NULL. `datname` stands for the columns that have the id of a database.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec


class RowSet(StrEnum):
    """A set of rows that a statement can ask for. nodes/postgres/setup/63-statistics.sql reads it under this name."""

    ACTIVITY = "activity"  # pg_stat_activity
    LOCKS = "locks"  # pg_locks
    BLOCKERS = "blockers"  # pg_blocking_pids
    STATEMENTS = "statements"  # pg_stat_statements; 65-monitoring.sql reads this and the next two
    STATEMENTS_INFO = "statements_info"  # pg_stat_statements_info
    DATABASES = "databases"  # pg_stat_database


class ClusterRows(msgspec.Struct, array_like=True):
    """The rows that one role may see. `sets` maps the name of a `RowSet` to its JSON.

    Each of the `gaps` is a sentence about a part of the cluster whose rows are missing.
    """

    sets: dict[str, str]
    gaps: list[str]
