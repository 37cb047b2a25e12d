"""Tells the planner of token searches what only the embedded database knows about expressions.

nodes/sql/gather/token_conditions.py decides which conditions these searches answer.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.session.context import enter_sql
from nodes.sql.gather import indexes
from nodes.sql.gather.token_conditions import PlannedIndex
from nodes.sql.pushdown.expressions import conjuncts
from nodes.sql.schema import TableDef
from nodes.sql.tree import Node
from txstore.errors import BadRequest
from txstore.protocol.quoting import quote_literal


class EmbeddedExpressions:
    """The `ExpressionSource` of one statement. `plan_of` returns PostgreSQL's plan of a query of our own, after a
    script.
    """

    def __init__(self, database: EmbeddedDatabase, plan_of: Callable[[str, str], Node]) -> None:
        self._database = database
        self._plan_of = plan_of

    def planned(self, table: TableDef, index: TableDef) -> PlannedIndex | None:
        """Has PostgreSQL plan the expressions of an index, so that they get the form that a statement's would have.

        It returns None if that would run a user's code, or if the condition is no plain filter.
        """
        detail = indexes.detail_of(index)
        if index.calls_routine or detail.checked_types or index.name in self._database.broken:
            return None
        keys = ", ".join([key.tokens.indexed for key in detail.keys if key.tokens is not None])
        query = f"SELECT {keys} FROM {table.sql_name} WHERE {detail.condition or 'true'}"
        try:
            scan = self._plan_of(query, loader.guard_code_sql(self._database, [table]))["planTree"]
        except BadRequest:
            return None
        if scan[""] != "SEQSCAN":
            return None
        return PlannedIndex([target["expr"] for target in scan["targetlist"]], conjuncts(scan["qual"]))

    def is_immutable(self, function: str) -> bool:
        return self._database.names.is_immutable(function)

    def type(self, id: str) -> str:
        return self._database.names.type(id)

    def deparse(self, printed_trees: list[str]) -> list[str]:
        """Returns the SQL of each expression, as it must be written under the client's settings."""
        database = self._database
        calls = ", ".join([f"pg_catalog.txstore_deparse({quote_literal(printed)}, 0)" for printed in printed_trees])
        context = f"{enter_sql(database, database.names.times)}; {loader.OWN_ROLE_SQL}"
        try:
            return list(database.connection.rows(f"BEGIN; {context}; SELECT {calls}")[0])
        finally:
            database.roll_back({})
