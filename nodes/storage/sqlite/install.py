"""Installs row images, which is the only way in which committed rows change (docs/architecture/4-engine.md).

The replica stops unless an image finds exactly the version that it names. That version moves to the history as `[_ts,
commit_ts)`. All deleted and rekeyed rows are removed before any row is inserted, so rows can swap their keys.

*Invariants*: a row's `_ts` only rises. History intervals touch and never overlap, and a deleted row can return only at
or after the end of its last version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import apsw

from nodes.sql.schema import Image
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.errors import BROKEN
from nodes.storage.sqlite.layout import Layout
from txstore.errors import ReplicaStopped, StoreError

# A malformed image raises these through constraints, our functions, unbindable values, or a row that is too short.
_REFUSALS = (apsw.Error, StoreError, ValueError, TypeError, OverflowError, IndexError)


def install(connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image], at: int) -> None:
    """Installs `images` with `_ts` = `at`. Raises ReplicaStopped, or apsw.Error if the file is blocked. In both cases
    the local transaction must not commit."""
    connection.is_trusting = True
    try:
        _install(connection, layouts, images, at)
    finally:
        connection.is_trusting = False


def _install(connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image], at: int) -> None:
    for image in images:
        if image.table not in layouts:
            raise ReplicaStopped(f"an image names table {image.table}, which this replica does not have")
        try:
            if image.old_key is not None:
                _supersede(connection, layouts[image.table], image, image.old_key, at)
        except BROKEN:
            raise  # the image is not at fault
        except _REFUSALS as error:
            raise _stopped(connection, layouts[image.table], image, str(error)) from error
    for image in images:
        try:
            if image.row is not None:
                _write(connection, layouts[image.table], image, image.row, at)
        except BROKEN:
            raise  # the image is not at fault
        except _REFUSALS as error:
            raise _stopped(connection, layouts[image.table], image, str(error)) from error


def stage(connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image]) -> None:
    """Restores the rows of an earlier evaluation for the next one, in a local transaction that will be rolled back. An
    existing row keeps its version, and a new one has version 0."""
    for image in images:
        if image.old_key is not None:
            connection.execute(layouts[image.table].remove, (*image.old_key, image.old_ts))
    for image in images:
        if image.row is not None:
            connection.execute(layouts[image.table].stage, (*image.row, image.old_ts))


def _supersede(connection: SqliteConnection, layout: Layout, image: Image, old_key: list[Any], at: int) -> None:
    """The first pass copies the old version to the history, and deletes it unless it is updated in place."""
    if at <= image.old_ts:
        raise _stopped(connection, layout, image, f"the new timestamp {at} is not above the old one")
    connection.execute(layout.archive, (at, *old_key, image.old_ts))
    if connection.db.changes() != 1:
        raise _stopped(connection, layout, image, "")
    if not _keeps_key(layout, image):
        connection.execute(layout.remove, (*old_key, image.old_ts))


def _write(connection: SqliteConnection, layout: Layout, image: Image, row: list[Any], at: int) -> None:
    """The second pass writes the new version."""
    if image.old_key is not None and _keeps_key(layout, image):
        connection.execute(layout.replace, (*row, at, image.old_ts))
    else:
        connection.execute(layout.insert, (*row, at))
    if connection.db.changes() != 1:
        raise _stopped(connection, layout, image, f"its history reaches past {at}")


def _keeps_key(layout: Layout, image: Image) -> bool:
    return image.row is not None and layout.key_of(image.row) == tuple(image.old_key or ())


def _stopped(connection: SqliteConnection, layout: Layout, image: Image, why: str) -> ReplicaStopped:
    """Returns an error that names the table, the key, and the expected and actual versions."""
    if image.old_key is not None:
        key, expected = tuple(image.old_key), f"version {image.old_ts}"
    else:
        key, expected = layout.key_of(image.row or ()), "no version"
    try:
        versions = [found for (found,) in connection.execute(layout.find, key)]
        found = f"version {versions[0]}" if versions else "no version"
    except (apsw.Error, ValueError, TypeError, OverflowError) as error:
        found = f"no such key ({error})"
    words = f"table {layout.table.name}, key {list(key)}: expected {expected}, found {found}"
    return ReplicaStopped(f"{words}; {why}" if why else words)
