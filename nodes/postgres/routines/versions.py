"""Has PostgreSQL report each row that code tries to write, and reads these reports.

Such a row is a *version*. A CHECK reports it, because a CHECK sees each row before the indexes do.
"""

from __future__ import annotations

import re
from typing import cast

from nodes.postgres import loader
from nodes.postgres.client.connection import Result
from nodes.sql.gather.indexes import detail_of
from nodes.sql.plan import GatherPlan

_FIELD = re.compile(r'("(?:[^"]|"")*+"|[^,]*+),')  # in the text of a record


def check_sql(plan: GatherPlan, at: int) -> str:
    """Returns the statement that adds the CHECK to the table at this position."""
    report = f"txstore_version({at}, ROW({', '.join(_reported_items(plan, at))}))"
    check = f"CASE txstore_real_current_setting('debug_print_plan') WHEN 'on' THEN {report} END"
    table = plan.tables[at].table
    # PostgreSQL runs CHECKs in the order of their names, so "~" comes after the usual ones.
    return loader.as_table(table, f'ALTER TABLE {table.sql_name} ADD CONSTRAINT "~" CHECK ({check}) NOT VALID')


def parse_versions(plan: GatherPlan, at: int, reported: list[tuple[str, str]]) -> list[loader.FetchedRow]:
    """Returns the versions of the table at this position among `Recorder.versions`. Raises a StoreError, a ValueError
    or a LookupError if one is unreadable.
    """
    stored = plan.tables[at]
    records = [record for table, record in reported if table == str(at)]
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
        self._rows = [_FIELD.findall(f"{record[1:-1]},") for record in records]
        self.ntuples = len(records)
        self.nfields = width

    def get_value(self, row: int, column: int) -> bytes | None:
        field: str = self._rows[row][column]
        if field.startswith('"'):
            return field[1:-1].replace('""', '"').replace("\\\\", "\\").encode()
        return field.encode() or None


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
