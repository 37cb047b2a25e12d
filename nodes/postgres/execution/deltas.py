"""Turns the rows that PostgreSQL has removed and added into the changes of a table and of its indexes."""

from __future__ import annotations

from nodes.postgres import loader
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.plan import IndexedTable


def as_changes(stored: IndexedTable, removed: list[loader.FetchedRow], added: list[loader.FetchedRow]) -> Deltas:
    """Returns the removed and added rows of a table, and the entries that its indexes lose and gain, by the ids of all
    these. An index entry that would be removed and added again is left out.
    """
    table = stored.table
    deltas = {table.id: TableDelta(table, [fetched.row for fetched in removed], [fetched.row for fetched in added])}
    if not stored.indexes:
        return deltas
    groups = _without_kept_tokens(stored, removed, added)
    old, new = ([fetched.entries(table, stored.indexes) for fetched in group] for group in groups)
    for at, index in enumerate(stored.indexes):
        deleted, inserted = (
            [tuple(entry) for of_row in group if (entry := of_row[at]) is not None] for group in (old, new)
        )
        unchanged = set(deleted) & set(inserted)
        detail = indexes.detail_of(index)
        # An index that is not lossless may give different values the same entry. So an entry counts as changed if the
        # values behind it have changed, because these must be checked for conflicts.
        if detail.is_unique and not detail.is_lossless:
            old_values, new_values = (
                {
                    (tuple(entries[at] or ()), *[fetched.row[column] for column in detail.columns])
                    for fetched, entries in zip(*side, strict=True)
                }
                for side in ((removed, old), (added, new))
            )
            # Each item is an entry with the values behind it. Code may write a row several times.
            unchanged -= {item[0] for item in new_values - old_values}
        gone, fresh = ([list(entry) for entry in group if entry not in unchanged] for group in (deleted, inserted))
        deltas[index.id] = TableDelta(index, gone, fresh)
    return deltas


def _without_kept_tokens(
    stored: IndexedTable, removed: list[loader.FetchedRow], added: list[loader.FetchedRow]
) -> list[list[loader.FetchedRow]]:
    """Returns both lists of rows, without their keys in the inverted indexes in which these stay the same. So nobody
    has to compute their tokens.
    """
    groups = [removed, added]
    for at in [at for at, index in enumerate(stored.indexes) if index.is_inverted and removed and added]:
        indexed = [[(rows.key_of(stored.table, row.row), *(row.keys[at] or ())) for row in group] for group in groups]
        kept = set(indexed[0]).intersection(indexed[1])
        groups = [
            [
                fetched._replace(keys=[*fetched.keys[:at], None, *fetched.keys[at + 1 :]])
                if values in kept
                else fetched
                for fetched, values in zip(*side, strict=True)
            ]
            for side in zip(groups, indexed, strict=True)
        ]
    return groups
