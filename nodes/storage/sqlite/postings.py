"""Derives the *postings* of an inverted index from its entries: for each token, the list of the entries that have it.

The entries are ordinary rows (nodes/sql/gather/indexes.py), and the postings are private to a replica's file. So no
log, digest or backup has them. They take two SQLite tables:

    t7_1__entries    gives each entry an `id`, and says when its last version has `ended`
    t7_1__postings   is an FTS5 index of the tokens of each `id`

An entry's key includes a hash of its tokens, so all its versions have the same postings. An evaluation never writes
these tables. Its new entries have `_ts` 0, by which a search finds them (nodes/sql/gather/token_searches.py).

*Invariant*: these tables have every entry of which a snapshot above the horizon can see an installed version. Whoever
adds or ends a version calls `refresh` or `rebuild` in the same local transaction.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import apsw

from nodes.sql.schema import UNCOMMITTED, TableDef

# This matches the names of both tables, and those of the tables that FTS5 makes for itself.
TABLE_NAME = re.compile(r"t\d+_\d+__(entries|postings\w*)")

# FTS5 keeps neither the texts nor the positions of their words.
_OPTIONS = "content='', contentless_delete=1, detail=none, tokenize=\"ascii tokenchars '_'\""


class Postings:
    """Holds the statements for the postings of one index. Those in `create` make its tables."""

    def __init__(self, index: TableDef) -> None:
        current = index.physical
        history = f"{current}__history"
        entries = f"{current}__entries"
        postings = f"{current}__postings"
        names = [index.columns[position].sql for position in index.primary_key]
        key = ", ".join(names)
        self._tables = [postings, entries]
        self.create = [
            f"CREATE TABLE {entries} (id INTEGER PRIMARY KEY, ended INTEGER NOT NULL, {key}, UNIQUE ({key}))",
            f"CREATE INDEX {entries}_ends ON {entries} (ended) WHERE ended < {UNCOMMITTED}",
            f"CREATE VIRTUAL TABLE {postings} USING fts5(tokens, {_OPTIONS})",
        ]
        # `ended` is UNCOMMITTED while an entry has a current version, and 0 if it has no version at all.
        values = [f"?{number}" for number in range(1, len(names) + 1)]
        has_key = " AND ".join([f"{name} = {value}" for name, value in zip(names, values, strict=True)])
        last_end = f"SELECT _end FROM {history} WHERE {has_key} ORDER BY _ts DESC LIMIT 1"
        end = f"coalesce((SELECT {UNCOMMITTED} FROM {current} WHERE {has_key}), ({last_end}), 0)"
        into = f"INSERT OR FAIL INTO {entries} (ended, {key})"
        self._put = f"{into} VALUES ({end}, {', '.join(values)}) ON CONFLICT DO UPDATE SET ended = excluded.ended"
        versions = f"SELECT {UNCOMMITTED} AS _end, {key} FROM {current} UNION ALL SELECT _end, {key} FROM {history}"
        self._put_all = f"{into} SELECT max(_end), {key} FROM ({versions}) GROUP BY {key}"
        self._last_id = f"SELECT coalesce(max(id), 0) FROM {entries}"
        # The `+` lets SQLite search by the key, although the columns of `entries` have no type.
        is_same = " AND ".join([f"{name} = +entry.{name}" for name in names])
        tokens = ", ".join([f"(SELECT tokens FROM {table} WHERE {is_same})" for table in (current, history)])
        added = f"SELECT id, coalesce({tokens}) FROM {entries} AS entry WHERE id > ? ORDER BY id"
        self._post = f"INSERT INTO {postings} (rowid, tokens) {added}"
        ended = f"SELECT id FROM {entries} WHERE ended < {UNCOMMITTED} AND ended <= ? ORDER BY ended, id LIMIT ?"
        self._prune = [f"DELETE FROM {table} WHERE rowid IN ({ended})" for table in self._tables]
        self._clear = f"DELETE FROM {entries} WHERE id IN (SELECT id FROM {entries} LIMIT ?)"

    def refresh(self, db: apsw.Connection, keys: Iterable[Sequence[Any]]) -> None:
        """Follows the versions that the entries with these keys have now."""
        last_id = db.execute(self._last_id).get
        db.executemany(self._put, keys)
        db.execute(self._post, (last_id,))

    def rebuild(self, db: apsw.Connection) -> None:
        """Makes the tables anew, from all versions of all entries."""
        self.drop(db)
        for sql in self.create:
            db.execute(sql)
        db.execute(self._put_all)
        db.execute(self._post, (0,))

    def prune(self, db: apsw.Connection, horizon: int, limit: int) -> None:
        """Forgets up to `limit` entries that have ended at or below the horizon. A `limit` of -1 means all."""
        for sql in self._prune:
            db.execute(sql, (horizon, limit))

    def clear(self, db: apsw.Connection, limit: int) -> None:
        """Deletes up to `limit` rows for an index that nobody can read any more, so that `drop` is quick."""
        db.execute(self._clear, (limit,))

    def drop(self, db: apsw.Connection) -> None:
        """Drops the tables from the main database, if it has them."""
        for table in self._tables:
            db.execute(f"DROP TABLE IF EXISTS main.{table}")
