"""Defines the versions of rows and definitions that backups consist of (docs/architecture/features.md#backups).

Tables are named by their ids in the catalog, and columns by their positions, because no schema change alters these.
Values are PostgreSQL's texts. Archives store these types, so fields may only be added at the end, with a default.
"""

from __future__ import annotations

import msgspec

from txstore.protocol.requests import SchemaObject

CATALOG_SHARD = "s0"
RESTORE_ROWS = "RESTORE ROWS OF "  # the name of a table follows; its only parameter has `SavedRows`


class VersionScan(msgspec.Struct, array_like=True, frozen=True):
    """Asks one `shard` for a page of versions.

    These are the versions that begin above the timestamp `after` and up to `until`, which is 0 for now. If `after` is
    0, they are those that a snapshot at `until` sees. CATALOG_SHARD has the definitions, and each other shard has its
    rows of the `tables`. `cursor` is the `next` of the previous page. `with_replaced` asks for
    `VersionsPage.replaced` too.
    """

    shard: str
    after: int
    until: int
    tables: list[int] = []
    cursor: bytes = b""
    with_replaced: bool = False

    @property
    def is_urgent(self) -> bool:
        """Returns whether a continuous backup may be waiting for this scan, which reads recent changes or the
        definitions.

        A node never demotes such a scan to the background (nodes/workers/pool.py), so that the backup keeps up. The
        rows of a full backup can wait, because they may take hours anyway.
        """
        return self.after > 0 or self.shard == CATALOG_SHARD


class StoredColumn(msgspec.Struct, array_like=True, frozen=True):
    """Says where a column's value is in the stored rows of its table.

    Rows that are older than the column are shorter than its `position`, and have the `missing_value`. The column keeps
    its `identity` in the copies of its table. Archives of version 0.4.0 lack that (`DefinitionVersion.identity_of`).
    """

    name: str
    position: int
    missing_value: str | None
    identity: tuple[int, int] | None = None

    def value_in(self, stored: list[str | None]) -> str | None:
        """Returns the column's value in a stored row."""
        return stored[self.position] if self.position < len(stored) else self.missing_value


class DefinitionVersion(msgspec.Struct, array_like=True, frozen=True):
    """One version of an object of the schema, which defines or drops it at `ts`.

    `columns` are those that a restore writes. A sequence has two: its last value, and whether that was used. Until the
    sequence has a row, it has their `missing_value`s. An object that `is_staged` is still hidden, while a schema change
    fills or removes it.

    An index has a column only if it calls a routine, because only then does a backup save its rows. Each of these rows
    has the `key` of the indexed row and then its own encoded keys, all in hexadecimal.

    A schema change may copy a table to a new id. Tables with the same `ancestor` are copies of each other with the same
    primary key and unconverted columns. Archives of version 0.4.0 have 0 there, which stands for the table's own id.
    """

    ts: int
    object: SchemaObject
    columns: list[StoredColumn]
    is_staged: bool
    is_dropped: bool
    ancestor: int = 0

    def identity_of(self, column: StoredColumn) -> tuple[int, int]:
        """Returns what one of the `columns` has in common with the same column in any copy of the table."""
        return column.identity or (self.object.id, column.position)


class RowVersion(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One version of a row, which begins at `ts`.

    `key` identifies the row within its table. `values` is None if the row was deleted at `ts`. `is_reinsert` says that
    the commit has removed a row with this key and put another in its place, and so has not updated it. That is None
    for the changes that version 0.5.0 or an earlier one has stored.
    """

    table: int
    key: bytes
    ts: int
    values: list[str | None] | None
    is_reinsert: bool | None = None


class VersionsPage(msgspec.Struct, array_like=True):
    """Answers a `VersionScan` with one page of versions. `next` is empty after the last page.

    If the shard has split, the page is empty, and each of the `successors` continues at the same cursor. `replaced` has
    the values that each of the `rows` had before its commit, or None for a new row, if the scan has asked for them.
    """

    until: int
    definitions: list[DefinitionVersion] = []
    rows: list[RowVersion] = []
    next: bytes = b""
    successors: list[str] = []
    replaced: list[list[str | None] | None] = []


class SavedRows(msgspec.Struct, array_like=True):
    """The rows that a restore sends with one statement RESTORE_ROWS.

    `index_keys` has each row's keys in the indexes with these names, or [] if a partial index leaves it out.
    """

    columns: list[str]
    rows: list[list[str | None]]
    index_keys: dict[str, list[list[bytes]]] = {}
