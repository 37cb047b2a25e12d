"""Finds the entries that a statement's code may use, from its text and the catalog alone, and loads them.

PostgreSQL does not record what a body needs. So every word in it counts as a name (nodes/sql/routines.py).
"""

from __future__ import annotations

import re
from typing import NamedTuple

from nodes.postgres.catalog.bodies import has_ddl
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.routines import withholding
from nodes.sql import routines, text
from nodes.sql.schema import ROUTINES, TableDef

# This finds a call whose sequence or setting is not a plain constant, or that changes the search path.
_COMPUTES_NAME = re.compile(
    r"\b(?:nextval|setval|currval|set_config)\b(?!\s*\(\s*'(?!search_path')[^']*'\s*(?:[,)]|::regclass))"
    r"|\breset\s+(?:all|search_path)\b",
    re.I,
)


class Reach(NamedTuple):
    """Describes what a statement's code may use."""

    entries: list[TableDef]  # all that it names, and what these need
    code: list[TableDef]  # the routines among them
    usable: list[TableDef]  # what it may scan or call; with dynamic SQL, that may be more than `entries`
    may_run_ddl: bool
    names_catalogs: bool  # its own words name one of PostgreSQL's catalogs
    may_use_any_entry: bool  # it computes names, or reads the catalogs
    has_own_code: bool  # the caller is no superuser, and has written some of it (withholding.py)


def load_reach(database: EmbeddedDatabase, sql: str, is_block: bool, names: set[str], written: set[str]) -> Reach:
    """Returns the reach of a statement for the task's context, with all its entries loaded.

    `names` are those of the entries that it is known to use, and `written` those of the tables that it writes.
    """
    key = Reach, sql, is_block, frozenset(names), frozenset(written), database.context
    return database.derived(key, lambda: _load(database, sql, is_block, names, written), len(sql))


def _load(database: EmbeddedDatabase, sql: str, is_block: bool, names: set[str], written: set[str]) -> Reach:
    """Follows the names in the bodies of routines until it finds no more, because one routine's search path also holds
    for those that it calls.
    """
    catalog = database.entries
    own = [catalog.by_name[name] for name in sorted(names)]
    in_text = text.identifiers_in(sql)
    words: set[str] = set()
    while True:
        reached = database.with_named([*own, *catalog.mentioned(in_text | words)])
        code = [entry for entry in reached if entry.kind in ROUTINES]
        earlier_words = words
        words = set[str]().union(*[routines.names_in(routine.script) for routine in code])
        if words == earlier_words:
            break
    scripts = [routine.script for routine in code]
    may_run_ddl = is_block or "execute" in words or any(map(has_ddl, scripts))
    # The default of a column or a view may compute a name too.
    computes_names = any(map(_COMPUTES_NAME.search, [sql, *[entry.script for entry in reached]]))
    refreshed = [entry for entry in reached if entry.is_materialized_view and "refresh" in words]
    in_queries = words.union(*[routines.names_in(view.script) for view in refreshed])
    may_use_any = may_run_ddl or computes_names or database.reads_catalogs(in_queries, reached)
    # For a statement that names pg_catalog, `referenced` returns all entries.
    loaded = [*reached, *(database.referenced({"pg_catalog"}) if may_use_any else ())]
    database.load([*database.referenced(in_text), *loaded])
    return Reach(
        reached,
        code,
        usable=loaded if "execute" in words | in_text else reached,
        may_run_ddl=may_run_ddl,
        names_catalogs=database.reads_catalogs(words | in_text, []),
        may_use_any_entry=may_use_any,
        has_own_code=not database.is_admin and (is_block or withholding.has_own_code(database, reached, written)),
    )
