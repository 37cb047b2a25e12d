"""Keeps the rows of an undo in a temporary SQLite file, and works out which of them conflict.

The nodes report *key deltas* and *counts* (txstore/protocol/undo.py). A delta is *live* while its row has no
conflict. So after the undo, a value has as many rows as its count says, plus the live gains, minus the live losses.
Where that breaks a constraint, the rows that would cause it get a conflict. They then stay as they are, which may break
the constraints of other values, so this repeats until nothing changes.

*Invariant*: only a batch of rows is in memory.
"""

from __future__ import annotations

import sqlite3
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from txstore.errors import TooLarge
from txstore.protocol.undo import Findings, KeyColumns, KeyKind, RowChange
from txstore.protocol.versions import RowVersion

BATCH_ROWS = 2_000
BATCH_BYTES = 1 << 20
BUSY_STEPS = 100_000  # instructions of SQLite between two calls of `on_busy`

Values = list[str | None] | None

# In `changes`, an image is NULL if there was no row. `before_ts` is the timestamp of the version in `before`, and
# `is_reinsert` is as in `RowVersion`. The row
# of a conflict has either an `obstacle`, or the delta that was refused in this `round`. `completed` has the images to
# write, if the table has columns that the transaction never saw. `later` has versions of the rows that are
# watched for a replacement (replacements.py), and a value `is_new` if its `holder` has replaced another.
# `new_children` counts the children that have come to a value since just before the transaction.
_CREATE = """
PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -32768;
CREATE TABLE changes (id INTEGER PRIMARY KEY, tbl, key, before, after, before_ts DEFAULT 0, is_reinsert,
    is_update AS (before IS NOT NULL AND after IS NOT NULL AND is_reinsert IS false), UNIQUE (tbl, key));
CREATE INDEX changes_by_table ON changes (tbl);
CREATE TABLE deltas (rule, value, kind, row INTEGER, is_gain, PRIMARY KEY (row, rule, kind, is_gain, value))
    WITHOUT ROWID;
CREATE INDEX deltas_by_value ON deltas (rule, value);
CREATE TABLE value_counts (rule, value, is_of_children, count, holder, is_new DEFAULT false, new_children DEFAULT 0,
    PRIMARY KEY (rule, value, is_of_children)) WITHOUT ROWID;
CREATE TABLE spellings (rule, state, value, PRIMARY KEY (rule, state)) WITHOUT ROWID;
CREATE INDEX value_counts_by_holder ON value_counts (rule, holder) WHERE holder IS NOT NULL;
CREATE TABLE later (rule, key, ts, state, is_reinsert, PRIMARY KEY (rule, key, ts)) WITHOUT ROWID;
CREATE TABLE completed (row INTEGER PRIMARY KEY, before, after);
CREATE TABLE conflicts (row INTEGER PRIMARY KEY, round, obstacle, rule, kind);
CREATE INDEX conflicts_by_round ON conflicts (round)"""
_ALL_VALUES = "SELECT DISTINCT rule, value FROM deltas"
_VALUES_OF_LAST_ROUND = """
SELECT DISTINCT deltas.rule, value FROM conflicts CROSS JOIN deltas USING (row) WHERE round = :round - 1"""
_COUNT = """coalesce((SELECT {column} FROM value_counts
    WHERE (rule, value, is_of_children) = (suspects.rule, suspects.value, {is_of_children})), 0)"""
_LOST_CHILDREN = f"sum(kind = {KeyKind.CHILD} AND NOT is_gain)"
# `holders` and `children` count the rows that keep the value, and `gains` those that become its holders.
_REFUSE = f"""
WITH suspects AS ({{suspects}}), outcomes AS MATERIALIZED (
    SELECT rule, value,
        {_COUNT.format(column="count", is_of_children=0)} - sum(kind != {KeyKind.CHILD} AND NOT is_gain) AS holders,
        {_COUNT.format(column="count", is_of_children=1)} - {_LOST_CHILDREN} AS children,
        {_COUNT.format(column="new_children", is_of_children=1)} - {_LOST_CHILDREN} AS new_children,
        sum(kind != {KeyKind.CHILD} AND is_gain) AS gains,
        EXISTS (SELECT 1 FROM value_counts WHERE (rule, value) = (suspects.rule, suspects.value) AND is_new) AS is_new
    FROM suspects CROSS JOIN deltas USING (rule, value) WHERE row NOT IN (SELECT row FROM conflicts)
    GROUP BY rule, value)
INSERT OR IGNORE INTO conflicts
SELECT row, :round, NULL, rule, iif(kind = {KeyKind.CHILD} AND holders > 0, {KeyKind.NEW_PARENT}, kind)
FROM outcomes CROSS JOIN deltas USING (rule, value) WHERE CASE kind
    WHEN {KeyKind.UNIQUE} THEN is_gain AND holders + gains > 1
    WHEN {KeyKind.RIVAL} THEN is_gain AND holders > 0
    WHEN {KeyKind.CHILD} THEN is_gain AND gains = 0 AND (holders < 1 OR is_new)
    WHEN {KeyKind.PARENT} THEN NOT is_gain AND iif(gains = 0, children, new_children) > 0 END"""
# This finds a value of a foreign key that has children, and that the undo takes from one parent and gives to another.
_HANDOVER = f"""
SELECT 1 FROM value_counts CROSS JOIN deltas USING (rule, value)
WHERE rule = ? AND is_of_children AND kind = {KeyKind.PARENT} AND is_gain LIMIT 1"""
_ADD_NEW_CHILD = """
UPDATE value_counts SET new_children = new_children + 1
WHERE rule = ?1 AND is_of_children AND value = (SELECT value FROM spellings WHERE rule = ?1 AND state = ?2)"""
# This adds a version of any child, of a parent in that foreign key, or of a row that the transaction has left.
_ADD_LATER = """
INSERT INTO later SELECT ?1, ?2, ?3, ?4, ?5
WHERE ?1 < 0 OR EXISTS (SELECT 1 FROM value_counts WHERE rule = ?1 AND holder = ?2)
    OR EXISTS (SELECT 1 FROM changes WHERE tbl = ?1 AND key = ?2 AND after IS NOT NULL)
ON CONFLICT DO UPDATE SET is_reinsert = is_reinsert OR ?5"""
_REPLACED = "it was deleted later, and another row has taken its key"

_HAS_NO_CONFLICT = "id NOT IN (SELECT row FROM conflicts)"
_GAINS_UNIQUE = f"EXISTS (SELECT 1 FROM deltas WHERE row = id AND kind = {KeyKind.UNIQUE} AND is_gain)"
_WRITABLE = f"""(
SELECT id, key, coalesce(completed.before, changes.before) AS before, coalesce(completed.after, changes.after) AS after,
    is_update, completed.row IS NOT NULL AS is_complete
FROM changes LEFT JOIN completed ON completed.row = id WHERE tbl = ? AND {_HAS_NO_CONFLICT})"""
# Each of these three finds the id, the key, the two images, `is_update` and `is_complete` of some changes of a table.
ALL = "SELECT id, key, before, after, is_update, false FROM changes WHERE tbl = ? ORDER BY id"
# A row that takes a unique value may have to wait until another has given it up. So it is only removed at first,
# from the indexes at least.
FIRST_WRITES = f"""
SELECT * FROM (SELECT id, key, CASE WHEN NOT {_GAINS_UNIQUE} THEN before END AS before, after, is_update, is_complete
    FROM {_WRITABLE} ORDER BY id) WHERE before IS NOT NULL OR after IS NOT NULL"""
LAST_WRITES = f"SELECT id, key, before, NULL, is_update, is_complete FROM {_WRITABLE} WHERE {_GAINS_UNIQUE} ORDER BY id"


class Counts(NamedTuple):
    """Says how many rows of one table the transaction has changed in each way, and how many of all these conflict."""

    inserted: int
    updated: int
    deleted: int
    conflicts: int


class LaterVersion(NamedTuple):
    """Gives the `state` that a watched row has from `ts` on (replacements.py). `is_reinsert` is as in `RowVersion`.

    The `rule` is the id of a foreign key for a parent, and its negative for a child. For a row of the transaction, it
    is the id of its table.
    """

    rule: int
    key: bytes
    ts: int
    state: Values
    is_reinsert: bool | None = False


class Conflict(NamedTuple):
    """A change that cannot be undone. It has an `obstacle`, or else its key of this `kind` breaks a `constraint`."""

    change: RowChange
    obstacle: str | None
    constraint: int
    kind: KeyKind


@contextmanager
def temporary_worksheet() -> Iterator[Worksheet]:
    """Yields an empty worksheet, and then deletes its file. Raises TooLarge if the disk cannot hold it."""
    with tempfile.TemporaryDirectory(prefix="txstore-undo-") as folder:
        try:
            with closing(sqlite3.connect(Path(folder, "rows.db"))) as db:
                db.executescript(_CREATE)
                yield Worksheet(db)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_INTERRUPT:  # SQLite has swallowed a Ctrl-C within `on_busy`
                raise KeyboardInterrupt from None
            raise TooLarge(f"{folder} cannot hold the rows ({error}): set TMPDIR to a larger disk") from error


class Worksheet:
    """Holds the changes of one transaction, and the findings about them. Its methods name a table by its old id."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self.parents: dict[int, KeyColumns] = {}  # as in `Findings`
        self._children: dict[int, KeyColumns] = {}

    def clear(self) -> None:
        self._db.execute("DELETE FROM changes")

    def add(self, changes: Iterable[tuple[RowVersion, Values]]) -> None:
        """Adds the commit's versions with the values that they have replaced. It ignores a row that it already has."""
        rows = ((new.table, new.key, _encoded(old), _encoded(new.values), new.is_reinsert) for new, old in changes)
        insert = "INSERT OR IGNORE INTO changes (tbl, key, before, after, is_reinsert) VALUES (?, ?, ?, ?, ?)"
        self._db.executemany(insert, rows)

    def assume_updates(self) -> None:
        """Takes each change for an update if it is not known to be a reinsert."""
        self._db.execute("UPDATE changes SET is_reinsert = false WHERE is_reinsert IS NULL")

    def has_change(self, table: int, key: bytes) -> bool:
        return self._db.execute("SELECT 1 FROM changes WHERE tbl = ? AND key = ?", (table, key)).fetchone() is not None

    def offer_old_versions(self, versions: Iterable[tuple[int, bytes, int, Values]]) -> None:
        """Takes (table, key, timestamp, values) in any order. The newest of a changed row becomes its old version."""
        update = "UPDATE changes SET before = ?4, before_ts = ?3 WHERE tbl = ?1 AND key = ?2 AND before_ts < ?3"
        self._db.executemany(update, ((table, key, ts, _encoded(values)) for table, key, ts, values in versions))

    def drop_unchanged(self) -> None:
        """Forgets the rows that were written, but ended as they had been."""
        self._db.execute("DELETE FROM changes WHERE before IS after")

    def tables(self) -> list[int]:
        return [table for (table,) in self._db.execute("SELECT DISTINCT tbl FROM changes ORDER BY tbl")]

    def batches(self, query: str, table: int) -> Iterator[dict[int, RowChange]]:
        """Yields the changes that the query finds (ALL, FIRST_WRITES or LAST_WRITES), by their ids."""
        batch: dict[int, RowChange] = {}
        size = 0
        for id, key, before, after, is_update, is_complete in self._db.execute(query, (table,)):
            row_size = len(before or b"") + len(after or b"")
            if batch and (len(batch) == BATCH_ROWS or size + row_size > BATCH_BYTES):
                yield batch
                batch = {}
                size = 0
            batch[id] = RowChange(key, _decoded(before), _decoded(after), bool(is_update), bool(is_complete))
            size += row_size
        if batch:
            yield batch

    def forget_findings(self) -> None:
        self.parents = {}
        self._children = {}
        tables = ("deltas", "value_counts", "spellings", "conflicts", "completed", "later")
        self._db.executescript("".join([f"DELETE FROM {table};" for table in tables]))

    def add_findings(self, ids: list[int], answer: list[Findings]) -> None:
        """Takes the answer of one JUDGE_UNDO, which was about the changes with these ids."""
        counts = Counter[tuple[int, bytes, bool]]()
        holders: dict[tuple[int, bytes, bool], bytes] = {}
        for findings in answer:
            self.parents |= findings.parents
            self._children |= findings.children
            obstacles = ((ids[number], obstacle) for number, obstacle in findings.obstacles.items())
            self._db.executemany("INSERT INTO conflicts (row, round, obstacle) VALUES (?, 0, ?)", obstacles)
            deltas = (
                (delta.constraint, delta.value, delta.kind, ids[delta.row], delta.is_gain) for delta in findings.deltas
            )
            self._db.executemany("INSERT INTO deltas VALUES (?, ?, ?, ?, ?)", deltas)
            completed = (
                (ids[number], _encoded(change.before), _encoded(change.after))
                for number, change in findings.completed.items()
            )
            self._db.executemany("INSERT INTO completed VALUES (?, ?, ?)", completed)
            for value_count in findings.value_counts:
                value = value_count.constraint, value_count.value, value_count.kind == KeyKind.CHILD
                counts[value] += value_count.count
                holders[value] = value_count.holder
                spellings = ((value[0], _encoded(texts), value[1]) for texts in value_count.spellings)
                self._db.executemany("INSERT OR IGNORE INTO spellings VALUES (?, ?, ?)", spellings)
        value_counts = ((*value, count, holders[value] or None) for value, count in counts.items())
        self._db.executemany("INSERT OR REPLACE INTO value_counts VALUES (?, ?, ?, ?, ?, false, 0)", value_counts)

    def handed_over(self) -> dict[int, KeyColumns]:
        """Returns the child's side of each foreign key in which the undo would give some children another parent."""
        return {id: side for id, side in self._children.items() if self._db.execute(_HANDOVER, (id,)).fetchone()}

    def add_later(self, versions: Iterable[LaterVersion]) -> None:
        """Takes versions in any order, and keeps those of the rows on which the undo relies."""
        rows = ((rule, key, ts, _encoded(state), is_reinsert) for rule, key, ts, state, is_reinsert in versions)
        self._db.executemany(_ADD_LATER, rows)

    def has_later(self, rule: int) -> bool:
        return self._db.execute("SELECT 1 FROM later WHERE rule = ?", (rule,)).fetchone() is not None

    def add_first_state(self, rule: int, state: Values) -> None:
        """Gives each row that has later versions this state before them."""
        insert = "INSERT OR IGNORE INTO later SELECT DISTINCT rule, key, 0, ?, false FROM later WHERE rule = ?"
        self._db.execute(insert, (_encoded(state), rule))

    def later(self, rule: int) -> Iterator[tuple[bytes, int, bytes | None, bool | None]]:
        """Yields the key, the timestamp, the encoded state and `is_reinsert` of each later version, in this order."""
        query = "SELECT key, ts, state, is_reinsert FROM later WHERE rule = ? ORDER BY key, ts"
        for key, ts, state, is_reinsert in self._db.execute(query, (rule,)):
            yield key, ts, state, None if is_reinsert is None else bool(is_reinsert)

    def mark_replaced(self, rule: int, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Notes that some rows are not those that the transaction knew. Each has its key and its present state."""
        if rule < 0:
            self._db.executemany(_ADD_NEW_CHILD, ((-rule, state) for _, state in rows))
            return
        if rule in self.parents:
            sql = "UPDATE value_counts SET is_new = true WHERE rule = ? AND holder = ?"
        else:
            sql = f"""INSERT OR IGNORE INTO conflicts (row, round, obstacle)
                SELECT id, 0, '{_REPLACED}' FROM changes WHERE tbl = ? AND key = ?"""
        self._db.executemany(sql, ((rule, key) for key, _ in rows))

    def mark_all(self, rule: int) -> None:
        """Notes that no parent, or no child, in this foreign key is known to be one that the transaction knew."""
        self._db.execute("UPDATE value_counts SET new_children = count WHERE rule = ? AND is_of_children", (-rule,))
        self._db.execute("UPDATE value_counts SET is_new = true WHERE rule = ? AND holder IS NOT NULL", (rule,))

    def find_conflicts(self) -> None:
        """Adds the conflicts that follow from all findings together."""
        suspects = _ALL_VALUES
        round = 1
        while True:
            changes_before = self._db.total_changes
            self._db.execute(_REFUSE.format(suspects=suspects), {"round": round})
            if self._db.total_changes == changes_before:
                return
            suspects = _VALUES_OF_LAST_ROUND
            round += 1

    @contextmanager
    def calling(self, on_busy: Callable[[], None]) -> Iterator[None]:
        """Calls `on_busy` every few milliseconds while the worksheet computes within the block. It must not raise."""
        self._db.set_progress_handler(on_busy, BUSY_STEPS)
        try:
            yield
        finally:
            self._db.set_progress_handler(None, 0)

    def counts(self, table: int) -> Counts:
        query = """
            SELECT sum(before IS NULL), sum(before IS NOT NULL AND after IS NOT NULL), sum(after IS NULL), count(row)
            FROM changes LEFT JOIN conflicts ON row = id WHERE tbl = ?"""
        return Counts(*self._db.execute(query, (table,)).fetchone())

    def samples(self, table: int, limit: int) -> Iterator[RowChange]:
        """Yields the first changes of the table that have no conflict."""
        query = f"SELECT key, before, after FROM changes WHERE tbl = ? AND {_HAS_NO_CONFLICT} ORDER BY id LIMIT ?"
        for key, before, after in self._db.execute(query, (table, limit)):
            yield RowChange(key, _decoded(before), _decoded(after))

    def conflicts(self, table: int, limit: int) -> Iterator[Conflict]:
        """Yields the first conflicts of the table. Those that have caused others come first."""
        query = """
            SELECT key, before, after, obstacle, coalesce(rule, 0), coalesce(kind, 0)
            FROM conflicts CROSS JOIN changes ON id = row WHERE tbl = ? ORDER BY round, row LIMIT ?"""
        for key, before, after, obstacle, constraint, kind in self._db.execute(query, (table, limit)):
            yield Conflict(RowChange(key, _decoded(before), _decoded(after)), obstacle, constraint, KeyKind(kind))


def _encoded(values: Values) -> bytes | None:
    return None if values is None else msgspec.msgpack.encode(values)


def _decoded(image: bytes | None) -> Values:
    return None if image is None else msgspec.msgpack.decode(image, type=list[str | None])
