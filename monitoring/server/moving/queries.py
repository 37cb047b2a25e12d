"""Has the store plan the queries that the source's pg_stat_statements has seen. It runs none of them, on either side.

That view has parameters in place of constants, so many texts are not valid any more, such as `interval $1`. A text
counts as an obstacle only if the store refuses it and the source can prepare it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable

import psycopg
from psycopg.pq import ExecStatus
from psycopg.sql import SQL, Identifier

from monitoring.server.moving.access import TIMEOUT_S
from monitoring.server.moving.findings import Finding
from monitoring.server.moving.schema import is_refusal
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.dump import DumpedObject
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol import lexer
from txstore.protocol.classifier import is_dml
from txstore.protocol.requests import Request, Statement, StatementContext

MAX_QUERIES = 1_000  # the most frequent ones
MAX_SCHEMAS = 20  # on the search path
SHOWN_CHARACTERS = 300

_EXTENSION_SCHEMA = """SELECT nspname FROM pg_extension JOIN pg_namespace ON pg_namespace.oid = extnamespace
    WHERE extname = 'pg_stat_statements'"""
# Statements within functions name variables, so they cannot be planned alone. Older versions do not mark them.
_TEXTS = """SELECT query FROM {}.pg_stat_statements AS statistics
    WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND query IS NOT NULL
        AND coalesce((to_jsonb(statistics) ->> 'toplevel')::bool, true)
    GROUP BY query ORDER BY sum(calls) DESC, query"""
_SYSTEM_RELATIONS = """SELECT relname FROM pg_class WHERE relkind IN ('r', 'v') AND starts_with(relname, 'pg_')"""
_HIDDEN = "<insufficient privilege>"
# The store needs a constant in these calls, and the text no longer shows whether it had one.
_LOST_CONSTANT = re.compile(r"\b(nextval|setval|currval|pg_get_serial_sequence|set_config|current_setting)\s*\(\s*\$")
_UNDEFINED = ("42P01", "42883", "42704", "3F000")  # the sqlstates for a missing table, function, type or schema


class QueryTrial:
    """Plans the source's queries in the scratch `database`, which has the dumped `objects` but for the `missing` ones.

    After `run`, it has the `obstacles` and `notes`, and the `summary` is a sentence on what it has done.
    """

    def __init__(
        self,
        cluster: Cluster,
        conn: Connection,
        database: str,
        objects: list[DumpedObject],
        missing: list[DumpedObject],
    ) -> None:
        self.obstacles: list[Finding] = []
        self.notes: list[Finding] = []
        self.summary = "No query was planned, because the source's database has no working pg_stat_statements."
        self._cluster = cluster
        self._conn = conn
        self._relations = {obj.name for obj in objects if obj.kind in ("TABLE", "VIEW", "MATERIALIZED VIEW")}
        self._has_missing = bool(missing)
        # The view does not say which path a query had.
        schemas = ["public", *[obj.name for obj in objects if obj.kind == "SCHEMA" and obj.name != "public"]]
        self._context = StatementContext(database=database, search_path=tuple(schemas[:MAX_SCHEMAS]))

    def run(self, show: Callable[[str], None]) -> None:
        with source_errors():
            texts = self._read_texts()
            system_relations = {"information_schema", *[name for (name,) in self._conn.execute(_SYSTEM_RELATIONS)]}
        if texts is None:
            return
        if _HIDDEN in texts:
            problem = "pg_stat_statements hides the queries of other roles, so they were not planned."
            self.notes.append(Finding(problem, "GRANT pg_read_all_stats to the role of the move, and check again."))
        queries = [text for text in texts if self._is_applications(text, system_relations)]
        planned = 0
        refused: dict[str, list[str]] = defaultdict(list)
        for number, query in enumerate(queries[:MAX_QUERIES]):
            show(f"planning the source's queries: {number:,} of {min(len(queries), MAX_QUERIES):,}")
            error = self._refusal_of(query)
            if error is None:
                planned += 1
            elif self._is_stores_fault(query, error):
                refused[str(error)].append(query)
        self.obstacles = [_obstacle(message, examples) for message, examples in refused.items()]
        refused_count = sum(len(examples) for examples in refused.values())
        self.summary = (
            f"Of {len(queries):,} queries in pg_stat_statements, the store has planned {planned:,}, and refuses"
            f" {refused_count:,}."
        )
        if planned + refused_count < len(queries):
            self.summary += " The others are rare, need a missing object, or cannot be judged without their constants."

    def _read_texts(self) -> list[str] | None:
        """Returns the texts from the most frequent one on, or None if there is no such view."""
        for (schema,) in self._conn.execute(_EXTENSION_SCHEMA).fetchall():
            try:
                return [text for (text,) in self._conn.execute(SQL(_TEXTS).format(Identifier(schema)))]
            except psycopg.errors.ObjectNotInPrerequisiteState, psycopg.errors.InsufficientPrivilege:
                return None  # the server has not loaded the library, or the role may not read the view
        return None

    def _is_applications(self, text: str, system_relations: set[str]) -> bool:
        """Returns whether it is a query of the application, and not one of a tool that looks at PostgreSQL itself."""
        if not is_dml(text) or "txstore move" in text or "txstore_move_" in text:
            return False
        names = {lexer.name(token.text) for token in lexer.scan(text)}
        if not names.isdisjoint(system_relations):
            return False
        return not names.isdisjoint(self._relations) or not any(name.startswith("pg_") for name in names)

    def _refusal_of(self, query: str) -> StoreError | None:
        statement = Statement(query, is_described=True, context=self._context)
        try:
            self._cluster.submit(Request([statement], round(TIMEOUT_S * 1000), read_only=True))
        except StoreError as error:
            if not is_refusal(error):
                raise
            return error
        return None

    def _is_stores_fault(self, query: str, error: StoreError) -> bool:
        if _LOST_CONSTANT.search(query.lower()) or (self._has_missing and error.info.sqlstate in _UNDEFINED):
            return False
        # PostgreSQL reads a constant array of a domain at once, and would run the domain's CHECK as the mover.
        if any(token.text.endswith(("'", "$")) for token in lexer.scan(query)):
            return False
        path = SQL(", ").join(Identifier(schema) for schema in self._context.search_path)
        with source_errors(), self._conn.transaction(force_rollback=True):
            self._conn.execute(SQL("SET LOCAL search_path = {}").format(path))
            return self._conn.pgconn.prepare(b"", query.encode()).status == ExecStatus.COMMAND_OK


def _obstacle(message: str, queries: list[str]) -> Finding:
    example = " ".join(min(queries, key=len).split())
    if len(example) > SHOWN_CHARACTERS:
        example = f"{example[:SHOWN_CHARACTERS]} …"
    which = f"the query `{example}`" if len(queries) == 1 else f"{len(queries):,} queries such as `{example}`"
    remedy = (
        "Change the application (docs/reference/unsupported.md). If it no longer sends that, run"
        " pg_stat_statements_reset() at the source."
    )
    return Finding(f"The store refuses {which}: {message}.", remedy)
