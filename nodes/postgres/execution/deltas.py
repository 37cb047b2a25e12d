"""Turns the rows that PostgreSQL has removed and added into the changes of a table and of its indexes."""

from __future__ import annotations

from nodes.postgres import loader
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef


def as_changes(stored: IndexedTable, removed: list[loader.FetchedRow], added: list[loader.FetchedRow]) -> Deltas:
    """Returns the removed and added rows of a table, and the entries that its indexes lose and gain, by the ids of all
    these. An index entry that would be removed and added again is left out.
    """
    table = stored.table
    deltas = {table.id: TableDelta(table, [fetched.row for fetched in removed], [fetched.row for fetched in added])}
    if not stored.indexes:
        return deltas
    groups = _without_kept_keys(stored, removed, added)
    old, new = ([fetched.entries(table, stored.indexes) for fetched in group] for group in groups)
    for at, index in enumerate(stored.indexes):
        if index.calls_routine:
            pointers = [rows.key_of(table, fetched.row) for fetched in _changed(table, index, removed, added)]
            deltas[index.id] = TableDelta(index, [], [entry for of_row in new if (entry := of_row[at]) is not None])
            deltas[index.id].removed_pointers = pointers
            continue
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


def _changed(
    table: TableDef, index: TableDef, some: list[loader.FetchedRow], others: list[loader.FetchedRow]
) -> list[loader.FetchedRow]:
    """Returns those of `some` rows from which all `others` differ in their key, or in a column that the index uses."""
    positions = [*table.primary_key, *indexes.detail_of(index).columns]

    def indexed(fetched: loader.FetchedRow) -> str:
        return repr([fetched.row[position] for position in positions])

    kept = set(map(indexed, others))
    return [fetched for fetched in some if indexed(fetched) not in kept]


def _without_kept_keys(
    stored: IndexedTable, removed: list[loader.FetchedRow], added: list[loader.FetchedRow]
) -> list[list[loader.FetchedRow]]:
    """Returns both lists of rows, without the keys that need no entry.

    In an index that calls a routine, a row keeps its entry while the indexed columns stay the same, whatever that
    routine returns by now. The same rule spares an inverted index the computing of tokens.
    """
    groups = [removed, added]
    for at, index in enumerate(stored.indexes):
        if removed and (index.calls_routine or index.is_inverted):
            old = [] if index.calls_routine else _changed(stored.table, index, removed, added)
            needed = {id(fetched.row) for fetched in [*old, *_changed(stored.table, index, added, removed)]}
            groups = [
                [fetched if id(fetched.row) in needed else _without_keys(fetched, at) for fetched in group]
                for group in groups
            ]
    return groups


def _without_keys(fetched: loader.FetchedRow, at: int) -> loader.FetchedRow:
    return fetched._replace(keys=[*fetched.keys[:at], None, *fetched.keys[at + 1 :]])


def split_deltas(deltas: Deltas) -> tuple[list[TableDelta], list[TableDelta]]:
    """Returns two parts of a batch of changes: its deletions and updates, and its rows with new keys. The second part
    must wait, because a later batch may still have to delete these keys.
    """
    firsts = []
    lasts = []
    for delta in deltas.values():
        table = delta.table
        first = TableDelta(
            table, delta.removed, updated_keys=delta.updated_keys, removed_pointers=delta.removed_pointers
        )
        last = TableDelta(table)
        freed = {rows.key_of(table, row) for row in delta.removed}
        for row in delta.added:
            (first if rows.key_of(table, row) in freed else last).added.append(row)
        firsts.append(first)
        lasts.append(last)
    return firsts, lasts
