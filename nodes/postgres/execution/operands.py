"""Computes the operands of a statement's conditions on inverted indexes, before any row is read."""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import time_parameter
from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.prepared import Command, commands_of
from nodes.postgres.session.context import enter_sql
from nodes.postgres.worker import with_database
from nodes.sql.gather.token_queries import QueryBuilder, QueryUnion
from nodes.sql.plans.gathered import TokenSearch
from nodes.sql.schema import CatalogLayer
from nodes.sql.text import identifiers_in
from nodes.sql.values import types
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, TooLarge
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import StatementContext, TimeSettings

MAX_OPERAND_BYTES = 1 << 20  # of all operands together; larger ones restrict nothing


class BuildTokenQueries(msgspec.Struct, array_like=True, tag="token queries"):
    """A task that returns the ways to run a `search` (see `QueryBuilder.unions`).

    `parameters` has the type and the value of each that the search names. `entries` are as in `Plan`, and `now_us` is
    the time of the transaction. If an operand fails, there is no way: the statement itself then reports the error, if
    it reaches that operand.
    """

    result_type: ClassVar[Any] = list[QueryUnion]

    search: TokenSearch
    parameters: list[tuple[str, Any]]
    entries: list[tuple[str, int, int]]
    context: StatementContext
    times: TimeSettings
    now_us: int
    catalog_ts: int
    layer: CatalogLayer

    def run(self, evaluator: Evaluator) -> list[QueryUnion]:
        return with_database(evaluator, self.catalog_ts, self._build, self.layer, self.context)

    def _build(self, database: EmbeddedDatabase) -> list[QueryUnion]:
        entries = list(filter(None, [database.entries.table(name) for name, _, _ in self.entries]))
        if [(entry.name, entry.id, entry.version) for entry in entries] != self.entries:
            return []
        database.load([*entries, *database.referenced(identifiers_in(self.search.sql))])
        connection = database.connection
        try:
            connection.send(f"BEGIN; {loader.set_clock_sql(self.now_us, '')}")
            values = [
                None if value is None else time_parameter(connection, type, types.printer(type)(value))
                for type, value in self.parameters
            ]
            enter = commands_of(enter_sql(database, self.times))
            query = Command(self.search.sql, tuple(values), scope=None)
            connection.send_ahead([*enter, query])
            connection.fetch(enter)
            (cells,) = chain.from_iterable(connection.receive(query))
            if sum([len(cell or b"") for cell in cells]) > MAX_OPERAND_BYTES:
                return []
            operands = [None if cell is None else cell.decode() for cell in cells]
            builder = QueryBuilder(operands, dict(self.context.settings), partial(_trigrams, connection))
            return builder.unions(self.search.condition)
        except BadRequest, ConstraintViolation, NotSupported, TooLarge:
            return []
        finally:
            database.roll_back({})


def _trigrams(connection: PostgresConnection, texts: list[str]) -> list[str]:
    calls = [f"pg_catalog.txstore_trigrams({quote_literal(text)})" for text in texts]
    return list(connection.rows(f"SELECT {', '.join(calls)}")[0])
