"""Notices that the object ids (oids) have changed during a snapshot (docs/architecture/sql.md#sessions).

Several sessions of a user read the catalogs in one database of the embedded PostgreSQL. If they need different
definitions of a table, it is created again under a new id. A tool such as pg_dump would then silently find nothing
under the old one. So a read-only transaction reads a checksum of the ids with each query that uses some, and fails if
that has changed (`SessionRunner._read_catalogs`).
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodes.pgwire.commands import MAX_REREAD_CHARACTERS
from nodes.pgwire.errors import sql_error
from txstore.errors import StoreError
from txstore.protocol.requests import Column, Statement

_CHECKSUM = "SELECT sum(oid::bigint + relfilenode::bigint) FROM pg_class WHERE relname !~ '^(txstore|pg)_'"
_ID = re.compile(r"\b[0-9]{5,10}\b")  # a number that may be an id; those of users' objects begin at 16384


def checksum(statement: Statement) -> Statement:
    """Returns the query for the checksum of the ids in the statement's database."""
    return Statement(_CHECKSUM, as_text=True, session=statement.session, context=statement.context)


def are_used(statement: Statement, columns: Sequence[Column]) -> bool:
    """Returns whether a query may return ids, or look them up."""
    texts = [statement.sql, *map(str, statement.params)]
    if sum(map(len, texts)) > MAX_REREAD_CHARACTERS:  # too long to search on the event loop
        return True
    return any(column.type.startswith("OID") for column in columns) or any(map(_ID.search, texts))


def changed() -> StoreError:
    """Returns the error for a checksum that has changed. It is a serialization failure."""
    message = "the object ids in the catalogs have changed during this read-only transaction"
    return sql_error("40001", message, "Run the transaction again.")
