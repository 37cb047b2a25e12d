"""Turns the changes that statements made into row images for the log (docs/architecture/4-engine.md).

SQLite's pre-update hook reports each change, in order, as (physical table, old row or None, new row or None). Rows
begin with `_ts`. All changes to one row become one image, which holds the committed version and the final row.

*Invariants*: exactly one image names each changed version. A row that this evaluation wrote (`_ts` 0) is never named as
a version. A row that was inserted and deleted again has no image. Images are ordered by their first change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nodes.sql.patience import length_of
from nodes.sql.schema import Image
from nodes.storage.sqlite.layout import Layout

WIDE_BYTES = 64 << 10

Row = tuple[Any, ...]
Change = tuple[str, Row | None, Row | None]


def net_images(
    changes: Sequence[Change], layouts: Mapping[str, Layout], tables: Mapping[int, Layout], earlier: Sequence[Image]
) -> list[Image]:
    """Returns the net images of `earlier` followed by `changes`. `layouts` is keyed by name, and `tables` by id."""
    if not changes:
        return list(earlier)
    if len(changes) == 1 and not earlier:
        name, old, new = changes[0]
        return [_image(layouts[name], old, new)]
    images: list[Image] = [
        Image(image.table, image.old_key, image.old_ts, image.row, image.old_bytes) for image in earlier
    ]
    live: dict[tuple[str, Row], Image] = {}  # rows that this evaluation wrote, by their current key
    gone: dict[tuple[str, Row], Image] = {}  # committed versions that it deleted, by their old key
    for before in images:
        name = tables[before.table].table.physical
        if before.row is not None:
            live[name, layouts[name].stored_key_of((0, *before.row))] = before
        elif before.old_key is not None:
            gone[name, tuple(before.old_key)] = before
    for name, old, new in changes:
        layout = layouts[name]
        image: Image | None
        if old is None:
            assert new is not None, "a change has an old row or a new one"
            image = gone.pop((name, layout.stored_key_of(new)), None)
        else:
            image = live.pop((name, layout.stored_key_of(old)), None)
        if image is None:
            image = _image(layout, old, new)
            images.append(image)
        else:
            image.row = None if new is None else list(new[1:])
        if new is not None:
            live[name, layout.stored_key_of(new)] = image
        elif image.old_key is not None:
            gone[name, tuple(image.old_key)] = image
    return [image for image in images if image.old_key is not None or image.row is not None]


def note_wide_versions(images: Sequence[Image], changes: Sequence[Change], layouts: Mapping[str, Layout]) -> None:
    """Sets `old_bytes`. Only helpers need it, because the event loop evaluates no such rows."""
    wide: dict[tuple[int, Row], int] = {}
    for name, old, _ in changes:
        if old is not None and (size := length_of(old)) > WIDE_BYTES:
            wide.setdefault((layouts[name].table.id, layouts[name].stored_key_of(old)), size)
    for image in images if wide else ():
        image.old_bytes = image.old_bytes or wide.get((image.table, tuple(image.old_key or ())), 0)


def _image(layout: Layout, old: Row | None, new: Row | None) -> Image:
    """Returns the image of the first change to a row."""
    row = None if new is None else list(new[1:])
    if old is None:
        return Image(layout.table.id, None, 0, row)
    assert old[0] > 0, "a row written by this evaluation is not a committed version"
    return Image(layout.table.id, list(layout.stored_key_of(old)), old[0], row)
