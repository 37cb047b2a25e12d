"""Takes a store back to a timestamp, for the recovery from a lost majority.

nodes/recovery/rebuild.py calls it when it rebuilds a cluster from the files of the nodes that are left.

*Invariant*: afterwards a shard's current rows and definitions are those that a snapshot at the timestamp saw before.
Older history stays, and each later commit is recorded as aborted. No transaction is prepared, or has uncommitted rows
in the store (spills.py).

An *entry* is an object of the catalog. It is *materialized* (`laid_out`) if it has tables in SQLite (tables.py).
See docs/architecture/cluster.md#lost-majority.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import msgspec

from nodes.core.txn.entries import DecideTxn, OutcomeRecord, decode_decision, decode_outcome_head, encode
from nodes.core.txn.messages import decode_key_record
from nodes.sql.binding import version_conditions
from nodes.sql.images import Image
from nodes.sql.schema import Change, EntryKind, TableDef
from nodes.storage.sqlite import spills
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.errors import STORAGE_ERRORS, storage_error
from nodes.storage.sqlite.layout import Layout, layout_of
from nodes.storage.sqlite.store import SqliteStore
from nodes.storage.sqlite.visibility import Snapshot, spills_after
from txstore.errors import StoreDamaged

# This is the reason in the abort record of each undone commit.
LOST = "lost when the cluster was rebuilt after a lost majority"


def check_pages(store: SqliteStore) -> None:
    """Reads the store's whole file, and raises StoreDamaged if a page is damaged."""
    try:
        with _rewriting(store) as connection:
            ((finding,),) = connection.read("PRAGMA quick_check(1)")
    except STORAGE_ERRORS as error:
        raise storage_error(error, store.path) from error
    # Only findings about pages begin like this. Others are about old rows, which need not fit today's definitions.
    if finding.startswith("***"):
        raise StoreDamaged(f"its store is damaged: {finding.splitlines()[-1]}")


def rewind_shard(store: SqliteStore, ts: int, catalog_version: int) -> None:
    """Undoes all that a shard has committed after `ts`, and sets its catalog version.

    The shard must still have its history from `ts` on.
    """
    with _rewriting(store) as connection:
        for definition, is_materialized in connection.read("SELECT definition, laid_out FROM engine_tables"):
            _rewind_entry(connection, layout_of(definition).table, bool(is_materialized), ts)
        spills.forget_after(connection, ts)
        connection.execute("UPDATE engine_tables SET dropped = 0 WHERE dropped > ?", (ts,))
        connection.execute("DELETE FROM engine_versions WHERE since > ?", (ts,))
        connection.execute("UPDATE engine_catalog SET version = ?", (catalog_version,))
        connection.execute("DELETE FROM engine_prepared")
        _abort_after(connection, "engine_outcome", ts)
        _abort_after(connection, "engine_home_outcome", ts)


def rewind_decisions(store: SqliteStore, ts: int, reserved: int) -> None:
    """Turns a coordinator group's commits after `ts` into aborts, and frees their idempotency keys. The oracle will
    continue above `reserved`.
    """
    undone = decisions_after(store, ts)
    with _rewriting(store) as connection:
        aborts = [(encode(DecideTxn(txn, False, 0, [], LOST)), txn) for txn in undone]
        connection.cursor.executemany("UPDATE decision SET record = ? WHERE txn = ?", aborts)
        for key, record in connection.read("SELECT key, record FROM client_key WHERE date > ?", (ts,)):
            # A key without a transaction is *fenced*: no request may commit under it, so it must stay.
            if decode_key_record(record).txn:
                connection.execute("DELETE FROM client_key WHERE key = ?", (key,))
        connection.execute("DELETE FROM undone")  # this table lists the commits that shards have yet to acknowledge
        connection.execute("UPDATE marks SET reserved = ?", (reserved,))


def decisions_after(store: SqliteStore, ts: int) -> dict[bytes, int]:
    """Returns the timestamps of a coordinator group's commits after `ts`, by transaction id."""
    decisions = (decode_decision(record) for (record,) in store._main.execute("SELECT record FROM decision"))
    return {decision.txn: decision.commit_ts for decision in decisions if decision.commit_ts > ts}


def commits_after(store: SqliteStore, ts: int) -> dict[bytes, int]:
    """Returns the timestamps of a shard's commits after `ts`, by transaction id."""
    return _commits_after(store._main, "engine_outcome", ts) | _commits_after(store._main, "engine_home_outcome", ts)


def changed_tables(store: SqliteStore, ts: int, commits: Mapping[bytes, int]) -> Iterator[tuple[bytes, int]]:
    """Yields the ids of a transaction and of a table whose rows it has changed on this shard. Pairs may repeat.

    `commits` has the timestamps of the commits after `ts`, by transaction id. Other transactions appear only if they
    have spilled.
    """
    txn_at = {commit_ts: txn for txn, commit_ts in commits.items()}
    for (definition,) in store._main.read("SELECT definition FROM engine_tables WHERE laid_out"):
        table = layout_of(definition).table
        if table.kind != EntryKind.TABLE:
            continue
        history = f"{table.physical}__history"
        sql = f"""SELECT _ts FROM {table.physical} WHERE _ts > ?1
            UNION SELECT _ts FROM {history} WHERE _ts > ?1 UNION SELECT _end FROM {history} WHERE _end > ?1"""
        yield from ((txn_at[changed], table.id) for (changed,) in store._main.read(sql, (ts,)) if changed in txn_at)
    # Spilled rows have the timestamps of their spills, and not that of their commit.
    yield from spills.hidden_tables(store._main)


def current_rows(store: SqliteStore, table: TableDef) -> list[tuple[int, ...]]:
    """Returns all current rows of a table, each with its commit timestamp in front. The recovery reads the states of
    sequences and users with it.
    """
    exists = store._main.read("SELECT 1 FROM engine_tables WHERE id = ? AND laid_out", (table.id,))
    return store._main.read(f"SELECT * FROM {table.physical}") if exists else []


def commit_images(engine: SqliteEngine, images: list[Image], ts: int, change: Change | None = None) -> None:
    """Installs rows and a schema change in a stopped store, as a commit at `ts`."""
    engine.begin()
    if change is not None:
        engine.define(change, ts)
    engine.install(images, ts)
    engine.set_watermarks(msgspec.structs.replace(engine.watermarks, largest_ts=ts))
    engine.commit()


@contextmanager
def _rewriting(store: SqliteStore) -> Iterator[SqliteConnection]:
    """Runs a local transaction that bypasses the store's caches, and then reloads them."""
    store.begin()
    store._main.execute("PRAGMA ignore_check_constraints = ON")  # the rows were checked when they were written
    yield store._main
    store._main.execute("PRAGMA ignore_check_constraints = OFF")
    store.commit()
    store._load()


def _commits_after(connection: SqliteConnection, outcomes: str, ts: int) -> dict[bytes, int]:
    """Returns the timestamps of the commits after `ts` in the table `outcomes`, by transaction id."""
    decoded = ((txn, decode_outcome_head(record)) for txn, record in connection.execute(f"SELECT * FROM {outcomes}"))
    return {txn: outcome.commit_ts for txn, outcome in decoded if outcome.commit_ts > ts}


def _abort_after(connection: SqliteConnection, outcomes: str, ts: int) -> None:
    """Turns the commits after `ts` in the table `outcomes` into aborts."""
    undone = _commits_after(connection, outcomes, ts)
    aborted = encode(OutcomeRecord(False, 0, LOST))
    connection.cursor.executemany(f"UPDATE {outcomes} SET record = ? WHERE txn = ?", [(aborted, txn) for txn in undone])


def _rewind_entry(connection: SqliteConnection, table: TableDef, is_materialized: bool, ts: int) -> None:
    """Restores the definition and the rows that an entry had at `ts`, or removes it if it is younger."""
    earlier = _rewind_definition(connection, table, ts)
    if not is_materialized:
        return
    current = table.physical
    history = f"{table.physical}__history"
    postings = Layout(table).postings
    if earlier is None:
        connection.execute(f"DROP TABLE {current}; DROP TABLE {history}")
        if postings is not None:
            postings.drop(connection.db)
        return
    has_begun, was_current = version_conditions("?1")
    columns = ", ".join([column.sql for column in earlier.columns])
    # The versions that began later are deleted, and those that ended later become current again.
    with Snapshot(connection, [spills_after(connection, table.id, ts)], ts) as floor:
        connection.execute(f"DELETE FROM {current} WHERE NOT {has_begun}", (floor,))
        connection.execute(f"DELETE FROM {history} WHERE NOT {has_begun}", (floor,))
        if Layout(earlier).create != Layout(table).create:
            _copy_into(connection, Layout(earlier), columns)
        connection.execute(
            f"INSERT INTO {current} (_ts, {columns}) SELECT _ts, {columns} FROM {history} WHERE {was_current}", (floor,)
        )
        connection.execute(f"DELETE FROM {history} WHERE {was_current}", (floor,))
    if postings is not None:
        postings.rebuild(connection.db)


def _rewind_definition(connection: SqliteConnection, table: TableDef, ts: int) -> TableDef | None:
    """Restores and returns the definition at `ts`. Returns None if the entry did not exist yet."""
    sql = "SELECT coalesce(max(version), 0) FROM engine_versions WHERE table_id = ? AND since <= ?"
    version = connection.read(sql, (table.id, ts))[0][0]
    if version == table.version:
        return table
    replaced: dict[int, bytes] = {}
    if connection.db.table_exists(None, "engine_replaced"):
        sql = "DELETE FROM engine_replaced WHERE table_id = ? AND version >= ? RETURNING version, definition"
        replaced = dict(connection.read(sql, (table.id, version)))
    if not version:
        connection.execute("DELETE FROM engine_tables WHERE id = ?", (table.id,))
        return None
    connection.execute("UPDATE engine_tables SET definition = ? WHERE id = ?", (replaced[version], table.id))
    return msgspec.msgpack.decode(replaced[version], type=TableDef)


def _copy_into(connection: SqliteConnection, layout: Layout, columns: str) -> None:
    """Rebuilds a table and its history with an earlier layout, by copying these `columns`.

    Overwriting the definition is not enough: the values of a removed column would show up in the next new one.
    """
    physical = layout.table.physical
    for name, create, ts_columns in (
        (physical, layout.create, "_ts"),
        (f"{physical}__history", layout.create_history, "_ts, _end"),
    ):
        connection.execute(f"ALTER TABLE {name} RENAME TO engine_rewound")
        connection.execute(create)
        connection.execute(
            f"INSERT INTO {name} ({ts_columns}, {columns}) SELECT {ts_columns}, {columns} FROM engine_rewound"
        )
        connection.execute("DROP TABLE engine_rewound")
    for sql in layout.create_indexes:
        connection.execute(sql)
