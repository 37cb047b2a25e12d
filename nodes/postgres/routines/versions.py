"""Has PostgreSQL report each row that code tries to write, and reads these reports.

Such a row is a *version*. A CHECK reports it, because a CHECK sees each row before the indexes do.
"""

from __future__ import annotations

import re
from typing import NamedTuple, cast

from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.scripts import with_suspended_domains
from nodes.postgres.catalog.version_checks import add_sql
from nodes.postgres.client.connection import Result
from nodes.sql.gather.indexes import detail_of
from nodes.sql.plans.gathered import GatherPlan

_FIELD = re.compile(r'("(?:[^"]|"")*+"|[^,]*+),')  # in the text of a record


class _Check(NamedTuple):
    """Holds the condition of a table's CHECK, and whether that may stay after the run."""

    condition: str
    may_stay: bool
    has_checked_constant: bool  # see `IndexDef.checked_types`


def install_checks(database: EmbeddedDatabase, plan: GatherPlan, may_read_catalogs: bool) -> list[str]:
    """Gives the written tables their CHECKs, where these can stay for later runs. Returns the statements that add the
    others within the run's transaction.
    """
    tables = [plan.tables[at].table for at in plan.written]
    entries = [entry for at in plan.written for entry in (plan.tables[at].table, *plan.tables[at].indexes)]
    key = install_checks, *[(entry.id, entry.version) for entry in entries]
    checks = database.derived(key, lambda: [_check_of(database, plan, at) for at in plan.written])
    if may_read_catalogs:
        database.version_checks.drop_all()
    kept = dict[str, str]()
    script = []
    for table, check in zip(tables, checks, strict=True):
        if check.may_stay and not may_read_catalogs:
            kept[table.sql_name] = check.condition
        else:
            adding = loader.as_table(table, add_sql(table.sql_name, check.condition))
            script.append(with_suspended_domains(adding) if check.has_checked_constant else adding)
    database.version_checks.keep(kept)
    database.vacuum.count_dead_entries(len(script))
    return script


def _check_of(database: EmbeddedDatabase, plan: GatherPlan, at: int) -> _Check:
    stored = plan.tables[at]
    report = f"txstore_version({stored.table.id}, ROW({', '.join(_reported_items(plan, at))}))"
    condition = f"CASE txstore_real_current_setting('debug_print_plan') WHEN 'on' THEN {report} END"
    # The condition computes the keys of all indexes, so it runs only the code that these run for the same row. But no
    # other task may get an index that is unfinished.
    has_checked_constant = any(detail_of(index).checked_types for index in stored.indexes)
    has_special_index = has_checked_constant or any(index.job_id for index in stored.indexes)
    may_stay = not (has_special_index or stored.table.is_materialized_view)
    return _Check(condition, may_stay, has_checked_constant)


def parse_versions(plan: GatherPlan, at: int, reported: list[tuple[str, str]]) -> list[loader.FetchedRow]:
    """Returns the versions of the table at this position among `Recorder.versions`. Raises a StoreError, a ValueError
    or a LookupError if one is unreadable.
    """
    stored = plan.tables[at]
    records = [record for table, record in reported if table == str(stored.table.id)]
    result = cast("Result", _Records(records, len(_reported_items(plan, at))))
    versions = loader.parse_rows(result, stored.table, stored.indexes, set())
    if stored.table.has_hidden_key:
        loader.assign_hidden_keys(stored.table, versions, b"")
    return versions


class _Records:
    """Shows the texts of records, such as `(1,"a b",)`, as a result of libpq, so that `loader.parse_rows` can read
    them.
    """

    def __init__(self, records: list[str], width: int) -> None:
        self._rows = list(map(fields_of, records))
        self.ntuples = len(records)
        self.nfields = width

    def get_value(self, row: int, column: int) -> bytes | None:
        field = self._rows[row][column]
        return None if field is None else field.encode()


def fields_of(record: str) -> list[str | None]:
    """Returns the texts of the fields in the text of a record."""
    return [
        field[1:-1].replace('""', '"').replace("\\\\", "\\") if field.startswith('"') else field or None
        for field in _FIELD.findall(f"{record[1:-1]},")
    ]


def _reported_items(plan: GatherPlan, at: int) -> list[str]:
    """Returns the select list by which the CHECK reports a row of the table at this position. It has placeholders for
    the ctid, and for large values by which no row is looked up.
    """
    table = plan.tables[at].table
    items = loader.selected_items(plan.tables[at].table, plan.tables[at].indexes)
    keys = {column for reference in plan.references if reference.child == at for column in reference.detail.columns}
    keys |= {column for index in plan.tables[at].indexes for column in detail_of(index).columns}
    for number, column in enumerate(table.visible, 1):
        if column not in keys and table.columns[column].type in ("JSON", "JSONB", "TSVECTOR", "XML"):
            items[number] = "NULL::text"
    return ["0", *items[1:]]
