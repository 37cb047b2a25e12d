"""Makes row images from the changes of statements, and installs them (docs/architecture/storage.md#row-images).

An *image* (`Image`) is what the log says about one changed row: the key and `_ts` of the committed version that it
replaces, and the new row. An insert has no old version, and a delete has no new row.

**Making images.** An *evaluation* runs a user's statements and rolls them back (engine.py). Meanwhile SQLite's
pre-update hook reports each change, in order, as (physical table, old row or None, new row or None). These rows begin
with `_ts`, the commit timestamp of their version. All changes to one row become one image. For example, updating a row
and then deleting it gives the image of a delete.

*Invariants*: exactly one image names each changed version. A row that the transaction inserted (`_ts` 0) is never
named as one. A row that was inserted and deleted again has no image. Images are ordered by their first change.

**Installing images** is how a commit changes rows. The replica stops unless an image finds exactly the version that it
names. That version moves to the table's history (layout.py) as `[_ts, commit_ts)`. The rows that are deleted or get
another key are all removed before any row is inserted, so rows can swap their keys.

*Invariants*: a row's `_ts` only rises. History intervals touch and never overlap, and a deleted row can return only at
or after the end of its last version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import apsw

from nodes.sql.images import WIDE_BYTES, Image
from nodes.sql.time_budget import length_of
from nodes.storage.sqlite import reinserts
from nodes.storage.sqlite.connection import SqliteConnection
from nodes.storage.sqlite.errors import STORAGE_ERRORS
from nodes.storage.sqlite.layout import Layout
from txstore.errors import ReplicaStopped, StoreError

MANY_IMAGES = 20  # from this many images on, new rows are inserted in batches

Row = tuple[Any, ...]
PreUpdate = tuple[str, Row | None, Row | None]  # physical table, old row, new row


def net_images(
    changes: Sequence[PreUpdate], layouts: Mapping[str, Layout], tables: Mapping[int, Layout], staged: Sequence[Image]
) -> list[Image]:
    """Returns one image for each row that is changed by the `staged` images of earlier evaluations, followed by the
    `changes` of this one. `layouts` is keyed by physical name, and `tables` by id.
    """
    if not changes:
        return list(staged)
    if len(changes) == 1 and not staged:
        name, old, new = changes[0]
        return [_image(layouts[name], old, new)]
    # The staged images are copied, because later changes overwrite their rows.
    images: list[Image] = [
        Image(image.table, image.old_key, image.old_ts, image.row, image.old_bytes, image.is_reinsert)
        for image in staged
    ]
    live: dict[tuple[str, Row], Image] = {}  # rows that this evaluation wrote, by their current key
    deleted: dict[tuple[str, Row], Image] = {}  # committed versions that it deleted, by their old key
    for earlier in images:
        name = tables[earlier.table].table.physical
        if earlier.row is not None:
            # The 0 takes the place of `_ts`, which the row of an image lacks.
            live[name, layouts[name].stored_key_of((0, *earlier.row))] = earlier
        elif earlier.old_key is not None:
            deleted[name, tuple(earlier.old_key)] = earlier
    for name, old, new in changes:
        # A change continues the image of its row, if there is one. So does an insert of a deleted key.
        layout = layouts[name]
        image: Image | None
        if old is None:
            assert new is not None, "a change has an old row or a new one"
            image = deleted.pop((name, layout.stored_key_of(new)), None)
        else:
            image = live.pop((name, layout.stored_key_of(old)), None)
        if image is None:
            image = _image(layout, old, new)
            images.append(image)
        else:
            image.row = None if new is None else layout.values_of(new)
            image.is_reinsert = new is not None and (old is None or image.is_reinsert)
        if new is not None:
            live[name, layout.stored_key_of(new)] = image
        elif image.old_key is not None:
            deleted[name, tuple(image.old_key)] = image
    return [image for image in images if image.old_key is not None or image.row is not None]


def _image(layout: Layout, old: Row | None, new: Row | None) -> Image:
    """Returns the image of the first change to a row."""
    row = None if new is None else layout.values_of(new)
    if old is None:
        return Image(layout.table.id, None, 0, row)
    assert old[0] > 0, "a row written by this evaluation is not a committed version"
    size = length_of(old)
    return Image(layout.table.id, list(layout.stored_key_of(old)), old[0], row, size if size > WIDE_BYTES else 0)


# A malformed image raises these through constraints, our functions, unbindable values, or a row that is too short.
_IMAGE_ERRORS = (apsw.Error, StoreError, ValueError, TypeError, OverflowError, IndexError)


def install(connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image], at: int) -> None:
    """Installs `images` with `_ts` = `at`. Raises ReplicaStopped, or apsw.Error if the file is blocked. In both cases
    the local transaction must not commit."""
    connection.skips_checks = True
    try:
        _install(connection, layouts, images, at)
    finally:
        connection.skips_checks = False
    for table in {image.table: None for image in images}:
        layout = layouts[table]
        if layout.postings is not None:  # an entry keeps its key
            keys = [image.old_key or layout.key_of(image.row or ()) for image in images if image.table == table]
            layout.postings.refresh(connection.db, keys)


def _install(connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image], at: int) -> None:
    """Retires the old versions of all images in a first pass, and writes the new versions in a second one."""
    for image in images:
        if image.table not in layouts:
            raise ReplicaStopped(f"an image names table {image.table}, which this replica does not have")
        try:
            if image.old_key is not None:
                _supersede(connection, layouts[image.table], image, image.old_key, at)
        except STORAGE_ERRORS:
            raise  # the image is not at fault
        except _IMAGE_ERRORS as error:
            raise _mismatch_error(connection, layouts[image.table], image, str(error)) from error
    remaining = _insert_batches(connection, layouts, images, at) if len(images) >= MANY_IMAGES else images
    for image in remaining:
        try:
            if image.row is not None:
                _write(connection, layouts[image.table], image, image.row, at)
        except STORAGE_ERRORS:
            raise  # the image is not at fault
        except _IMAGE_ERRORS as error:
            raise _mismatch_error(connection, layouts[image.table], image, str(error)) from error


def _insert_batches(
    connection: SqliteConnection, layouts: Mapping[int, Layout], images: Sequence[Image], at: int
) -> list[Image]:
    """Inserts as many new rows as fill whole batches, and returns the other images."""
    others: list[Image] = []
    inserts: dict[int, list[Image]] = {}
    for image in images:
        if image.old_key is None:
            inserts.setdefault(image.table, []).append(image)
        else:
            others.append(image)
    for table, added in inserts.items():
        layout = layouts[table]
        batch_rows = layouts[table].batch_rows
        end = len(added) - len(added) % batch_rows
        for start in range(0, end, batch_rows):
            _insert_batch(connection, layout, added[start : start + batch_rows], at)
        others += added[end:]
    return others


def _insert_batch(connection: SqliteConnection, layout: Layout, batch: list[Image], at: int) -> None:
    """Inserts exactly `layout.batch_rows` new rows with one statement."""
    values: list[Any] = [at]
    for image in batch:
        values += image.row or []
    try:
        connection.execute(layout.insert_many, values)
        if connection.db.changes() != len(batch):
            raise ValueError(f"its history reaches past {at}")
    except STORAGE_ERRORS:
        raise  # the images are not at fault
    except _IMAGE_ERRORS as error:
        raise ReplicaStopped(f"table {layout.table.name}, one of {len(batch)} new rows: {error}") from error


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
    """Copies an image's old version to the history, and deletes it unless `_write` will update it in place."""
    if at <= image.old_ts:
        raise _mismatch_error(connection, layout, image, f"the new timestamp {at} is not above the old one")
    connection.execute(layout.archive, (at, *old_key, image.old_ts))
    if connection.db.changes() != 1:
        raise _mismatch_error(connection, layout, image, "")
    keeps_key = _keeps_key(layout, image)
    if not keeps_key:
        connection.execute(layout.remove, (*old_key, image.old_ts))
    if image.row is not None and (image.is_reinsert or not keeps_key):
        reinserts.record(connection, layout, image, at)


def _write(connection: SqliteConnection, layout: Layout, image: Image, row: list[Any], at: int) -> None:
    """Writes an image's new version with the timestamp `at`."""
    if image.old_key is not None and _keeps_key(layout, image):
        connection.execute(layout.replace, (*row, at, image.old_ts))
    else:
        connection.execute(layout.insert, (*row, at))
    if connection.db.changes() != 1:
        raise _mismatch_error(connection, layout, image, f"its history reaches past {at}")


def _keeps_key(layout: Layout, image: Image) -> bool:
    return image.row is not None and layout.key_of(image.row) == tuple(image.old_key or ())


def _mismatch_error(connection: SqliteConnection, layout: Layout, image: Image, reason: str) -> ReplicaStopped:
    """Returns an error that names the table, the key, and the expected and actual versions."""
    if image.old_key is not None:
        key = tuple(image.old_key)
        expected = f"version {image.old_ts}"
    else:
        key = layout.key_of(image.row or ())
        expected = "no version"
    try:
        versions = [ts for (ts,) in connection.execute(layout.find, key)]
        actual = f"version {versions[0]}" if versions else "no version"
    except (apsw.Error, ValueError, TypeError, OverflowError) as error:
        actual = f"no such key ({error})"
    message = f"table {layout.table.name}, key {list(key)}: expected {expected}, found {actual}"
    return ReplicaStopped(f"{message}; {reason}" if reason else message)
