"""Decides whether the statements that a run of code has had analysed may stay cached for later runs.

PostgreSQL reports a cached statement only when it makes a new plan. With `force_custom_plan` it does that for each
execution of one that has parameters. So a later run misses nothing if each statement is of one of two kinds:

- It uses tables and has parameters. Each execution then reports its scans and its functions.
- It uses no table, and calls only built-in functions of which no run takes notice.

Any other one makes the session forget its plans (client/routine_plans.py). That costs time, and changes no answer.
"""

from __future__ import annotations

import itertools
import re
from typing import NamedTuple

from nodes.postgres.catalog.bodies import HANDLER_CALL
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.sandbox import FIRST_USER_ID, PARSED, utility_of
from nodes.postgres.planning.time_input import tried_types
from nodes.sql import routines
from nodes.sql.gather.planner import SEQUENCE_STATES
from nodes.sql.schema import TableDef
from txstore.protocol.requests import TimeSettings

_RELATION = re.compile(r" :relid [1-9]")
_PARAMETER = " :paramkind 0 "
_FUNCTION = re.compile(r" :(?:funcid|opfuncid|aggfnoid|winfnoid) (\d+) ")
_CONSTANT = re.compile(r"\{CONST :consttype (\d+) [^{}]*? :constisnull false ")
# The analysis of a statement converts its literals. Those of other types may read the clock, or run a domain's CHECK.
# These are the ids of booleans, numbers, texts, JSON, UUID, INTERVAL and REGCLASS, and of arrays of integers and texts.
_PLAIN_TYPES = {
    "16", "17", "18", "19", "20", "21", "23", "25", "26", "114", "700", "701", "705", "1007", "1009", "1016", "1042",
    "1043", "1186", "1700", "2205", "2950", "3802",
}  # fmt: skip
# dependencies.py looks for these functions among the reported ones.
_NOTICED = f"^(txstore_real_)?(nextval|setval|currval|lastval|{'|'.join(SEQUENCE_STATES)}|{HANDLER_CALL})$"
# A cached statement fails if a field of such a variable has another type than when the statement was analysed.
_CHANGING_TYPES = {"record", "anyelement", "anynonarray", "anycompatible", "anycompatiblenonarray"}


_scopes = itertools.count(-1, -1)  # the positive ones are the ids of plans


class PreparedStatement(NamedTuple):
    """Describes a client's statement that may be prepared in this `Command.scope`. PostgreSQL then reports only its
    plans, so `query` has its parse tree.
    """

    scope: int
    query: str


def prepared_statement(database: EmbeddedDatabase, sql: str, times: TimeSettings) -> PreparedStatement | None:
    """Returns what `note_statement` has noted for the task's role and settings."""
    return database.derived((PreparedStatement, sql, database.context, times), lambda: None, len(sql))


def note_statement(database: EmbeddedDatabase, sql: str, times: TimeSettings, query: str) -> None:
    """Lets later runs prepare a client's statement, if its parse tree allows that."""
    if _is_planned_anew(query):
        key = PreparedStatement, sql, database.context, times
        database.derived(key, lambda: PreparedStatement(next(_scopes), query), len(sql) + len(query))


def has_system_columns(query: str) -> bool:
    """Returns whether a printed query may depend on where its rows are stored."""
    return " :varattno -" in query or "{TABLESAMPLECLAUSE " in query


def _is_planned_anew(query: str) -> bool:
    """Returns whether each execution of this printed query gets a plan, which tells all that a run must know."""
    return _PARAMETER in query and _is_plain(query)


def _is_plain(query: str) -> bool:
    return not utility_of(query) and not has_system_columns(query) and _PLAIN_TYPES.issuperset(_CONSTANT.findall(query))


class NestedStatements:
    """Examines the trees of the statements within the code of one run. Create it outside a transaction."""

    def __init__(self, database: EmbeddedDatabase) -> None:
        self._noticed = database.derived(NestedStatements, lambda: _noticed_functions(database))
        self._are_reusable = True
        self._functions: set[str] = set()  # the ids of those that a later run would call without a report

    def on_tree(self, title: str, tree: str) -> None:
        if not self._are_reusable:
            return
        if not _RELATION.search(tree):
            self._functions.update(_FUNCTION.findall(tree))
            self._are_reusable = (title != PARSED or _is_plain(tree)) and not tried_types(tree)
        elif title == PARSED:
            self._are_reusable = _is_planned_anew(tree)

    def may_stay_cached(self, code: list[TableDef]) -> bool:
        """`code` has the routines that the run may have called."""
        if not self._are_reusable or any(_CHANGING_TYPES & routines.names_in(routine.script) for routine in code):
            return False
        return self._noticed.isdisjoint(self._functions) and all(int(id) < FIRST_USER_ID for id in self._functions)


def _noticed_functions(database: EmbeddedDatabase) -> set[str]:
    query = f"SELECT oid FROM pg_proc WHERE oid < {FIRST_USER_ID} AND proname ~ '{_NOTICED}'"
    return {*database.names.missing_functions, *[id for (id,) in database.connection.rows(query)]}
