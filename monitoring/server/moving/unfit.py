"""Keeps track of the source's *unfit* rows, which the store has refused, so that the move can go on without them.

Only a hash of such a row's *identity* is kept: that is its key, or all its values if the table has none. The row itself
may be too large, and the stream does not always have all its values. So it is read again later (rereading.py).

*Invariant*: the store has no row with the identity of an unfit one, and has all other rows of the source. A table with
more than MAX_ROWS such identities is *suspended* instead: it gets no changes, and must be copied again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec

from monitoring.server.moving.changes import Change, Row, Table
from monitoring.server.moving.errors import is_transient
from txstore.errors import UNIQUE_VIOLATION, StoreError, TooLarge
from txstore.protocol.quoting import quote_literal

MAX_ROWS = 100  # of one table; finding each takes several requests, and each commit of the mover saves them all
SHOWN_CHARACTERS = 64  # of one value, as in PostgreSQL's messages
SHOWN_COLUMNS = 12
_CONFLICTS = (UNIQUE_VIOLATION, "23P01")  # the SQLSTATEs of unique and of exclusion constraints
# These are the SQLSTATE classes of unsupported features, bad data, constraints, limits and raised exceptions.
_ROW_ERRORS = ("0A", "22", "23", "54", "P0")


class UnfitTable(msgspec.Struct):
    """Has the unfit `rows` of the table with this `name`: a description of each, by the hash of its identity.

    If it `has_conflicts`, a change of another row may cure one. `is_changed` says that one may have been cured.
    """

    name: str
    rows: dict[str, str] = {}
    has_conflicts: bool = False
    is_changed: bool = False

    @property
    def is_suspended(self) -> bool:
        return len(self.rows) > MAX_ROWS

    def has(self, table: Table, row: Row) -> bool:
        return _hash(table, row) in self.rows

    def add(self, table: Table, row: Row, error: StoreError) -> None:
        self.rows[_hash(table, row)] = _describe(table, row, error)
        self.has_conflicts |= is_conflict(error)

    def sift(self, change: Change) -> Change | None:
        """Returns the part of the change that concerns the store's rows, if any, and keeps `is_changed` current.

        If an update gives an unfit row another key, the resulting insert may lack values.
        """
        table, old, new = change
        if old is not None and new is not None:
            new = old | new
        is_old_unfit = old is not None and self.has(table, old)
        is_new_unfit = new is not None and self.has(table, new)
        self.is_changed |= is_old_unfit or is_new_unfit or (self.has_conflicts and old is not None)
        old = None if is_old_unfit else old
        new = None if is_new_unfit else new
        if self.is_suspended or (old is None and new is None):
            return None
        return Change(table, old, new)


UnfitTables = dict[int, UnfitTable]  # by the tables' oids


def is_caused_by_row(error: StoreError) -> bool:
    """Returns whether the store would refuse the same row again."""
    return error.info.sqlstate.startswith(_ROW_ERRORS) and not is_transient(error)


def is_conflict(error: StoreError) -> bool:
    return error.info.sqlstate in _CONFLICTS


def identity_of(table: Table, row: Row) -> Row:
    return {name: row[name] for name in table.key or table.columns}


def descriptions(unfit: UnfitTables) -> list[str]:
    """Returns a sentence for each unfit row, and for each suspended table. They quote keys and values."""
    lines = []
    for entry in unfit.values():
        if entry.is_suspended:
            lines.append(f"{entry.name} has over {MAX_ROWS} unfit rows, and is copied again once they are corrected")
        lines += entry.rows.values()
    return lines


def _hash(table: Table, row: Row) -> str:
    values = [row[name] for name in table.key or table.columns]
    return hashlib.blake2b(msgspec.msgpack.encode(values), digest_size=16).hexdigest()


def _describe(table: Table, row: Row, error: StoreError) -> str:
    """Shows other values than the row's identity only if they may be the cause, because they may be confidential."""
    identity = table.key or table.columns
    detail = error.info.detail
    reason = error.info.message
    suspects: list[str] = []
    if detail.get("column") in row:
        suspects = [detail["column"]]
    elif is_conflict(error) and "more" in detail:
        reason = f"{reason}: {detail['more'].removesuffix('.')}"
    elif error.info.sqlstate == TooLarge.sqlstate:
        suspects = [max(row, key=lambda name: len(row[name] or ""))]
    else:
        suspects = [name for name in row if name not in identity]
    description = f"the store cannot hold the row ({_shown(row, identity)}) of {table}"
    if suspects := [name for name in suspects if name not in identity[:SHOWN_COLUMNS]]:
        description += f", with {_shown(row, suspects)}"
    return f"{description}: {reason}"


def _shown(row: Row, columns: Iterable[str]) -> str:
    terms = [f"{name} = {_literal(row[name])}" for name in columns]
    return ", ".join(terms if len(terms) <= SHOWN_COLUMNS else [*terms[:SHOWN_COLUMNS], "…"])


def _literal(text: str | None) -> str:
    if text is None:
        return "NULL"
    if len(text) <= SHOWN_CHARACTERS:
        return quote_literal(text)
    return f"{quote_literal(text[:SHOWN_CHARACTERS] + '…')} of {len(text):,} characters"
