"""Reads the moved database in the store: its definitions, its rows and its sequences.

All functions take a client in the default database, and raise a StoreError if the cluster does not answer.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from psycopg.sql import Identifier

from monitoring.server.backups import dump, schema
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.backups.terminal import one_line
from monitoring.server.moving.changes import SequenceValue
from monitoring.server.moving.errors import MoveError
from txstore.client import Cluster
from txstore.client.pages import next_cursor, page_request
from txstore.errors import StoreError
from txstore.protocol import lexer, temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import PAGE_ROWS, Request, SchemaObject, Statement
from txstore.protocol.versions import CATALOG_SHARD, DefinitionVersion, VersionScan, VersionsPage

HOLD_EVERY_S = 1.0
HOLD_TIMEOUT_S = 5.0

Name = tuple[str, str]  # the schema and the name of a table or a sequence


def namespace(cluster: Cluster, database: str) -> str:
    """Returns the prefix of the database's names in the catalog. Raises MoveError if there is no such database."""
    for info in cluster.databases(database, TIMEOUT_S):
        return info.namespace
    raise MoveError(f"the store has no database {one_line(database)}: abandon the move, and start it again")


def user_objects(
    definitions: Iterable[DefinitionVersion], kind: str, prefix: str, are_views: bool = False
) -> dict[Name, DefinitionVersion]:
    """Returns the lasting tables or sequences of users in the namespace `prefix`.

    With `are_views`, it returns the materialized views in place of the other tables.
    """
    return {
        _name_of(version.object): version
        for version in definitions
        if version.object.kind == kind
        and namespace_of(version.object.name) == prefix
        and not version.is_staged
        and schema.is_materialized(version.object) == are_views
        and not temporary.schema_of(version.object.name)
        and schema.is_users_name(version.object.local_name)
    }


def _name_of(obj: SchemaObject) -> Name:
    names = [lexer.name(token.text) for token in lexer.tokenize(obj.sql_name) if token.text != "."]
    return (names[0] if len(names) > 1 else "public", names[-1])


def version_pages(cluster: Cluster, ids: list[int], after: int, until: int) -> Iterator[VersionsPage]:
    """Yields the versions of rows that these tables or sequences have on all shards, as VersionScan describes them.

    Unless `after` is 0, the pages also have the values that the versions have replaced.
    """
    for shard in dump.data_shards(cluster) if ids else ():
        yield from dump.pages(cluster, VersionScan(shard, after, until, ids, with_replaced=after > 0))


def read_sequences(cluster: Cluster, database: str, ts: int = 0) -> list[SequenceValue]:
    """Returns the state of each sequence at `ts`, or now.

    A node advances a sequence's row before it hands out values. So no state is behind a value that was handed out, but
    that of a sequence which was used in the last seconds may be up to 48 values ahead.
    """
    ts, definitions = dump.read_definitions(cluster, 0, ts)
    sequences = user_objects(definitions, schema.SEQUENCE, namespace(cluster, database))
    ids = [sequence.object.id for sequence in sequences.values()]
    rows = {row.table: row.values for page in version_pages(cluster, ids, 0, ts) for row in page.rows}
    values = []
    for name, sequence in sorted(sequences.items()):
        # A sequence that was never used has no row, and its columns have their missing values.
        last_value, is_called = [column.value_in(rows.get(sequence.object.id) or []) for column in sequence.columns]
        values.append(SequenceValue(*name, int(str(last_value)), is_called == "1"))
    return values


def read_rows(
    cluster: Cluster, database: str, table: Name, columns: Iterable[str], ts: int
) -> Iterator[list[str | None]]:
    """Yields the rows that the table has at `ts`, with the texts that an SQL session would get (changes.py)."""
    sql = f"SELECT {', '.join(Identifier(name).as_string() for name in columns)} FROM {Identifier(*table).as_string()}"
    client = cluster.in_database(database)
    cursor = ""
    while True:
        request = Request([Statement(sql, as_text=True)], round(TIMEOUT_S * 1000), as_of=str(ts))
        reply = client.submit(page_request(request, PAGE_ROWS, cursor))
        yield from reply.results[0].rows
        if not (cursor := next_cursor(request, reply)):
            return


@contextmanager
def holding(cluster: Cluster, ts: int) -> Iterator[None]:
    """Keeps the history from `ts` on while the block runs, even if that waits for the source for a long time."""
    has_ended = threading.Event()

    def hold() -> None:
        # Each scan of the changes after a timestamp starts its retention anew, on all shards.
        while not has_ended.wait(HOLD_EVERY_S):
            with suppress(StoreError):  # the block's own reads report what matters
                cluster.versions(VersionScan(CATALOG_SHARD, ts, 0), HOLD_TIMEOUT_S)

    threading.Thread(target=hold, name="holding history", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
