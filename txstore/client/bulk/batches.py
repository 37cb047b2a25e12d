"""Groups records into batches, each of which is one transaction, and finds the line that the store has refused.

*Invariant*: batches commit in the order of the file, each under an idempotency key that follows from the load's key and
the number of rows before it. So the committed rows are always the file's first ones, and none is committed twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import NamedTuple
from uuid import UUID, uuid5

from msgspec import Raw, json
from msgspec.structs import replace

from txstore.client.bulk.layout import Layout
from txstore.client.bulk.records import Record
from txstore.client.session import Interactive
from txstore.errors import UNKNOWN, BadRequest, StoreError
from txstore.protocol.requests import Statement

BATCH_ROWS, BATCH_BYTES = 5_000, 1 << 20

_decode_rows = json.Decoder(list[dict[str, Raw]]).decode


class Batch(NamedTuple):
    """`texts` are those of `Layout.insertion`. Those after the first need only the `counted` columns."""

    texts: list[str]
    records: list[Record]
    counted: Collection[str] = ()
    is_restore: bool = False

    def statements(self) -> list[Statement]:
        rows = counted = b"[%b]" % b",".join([record.text for record in self.records])
        if len(rows) > 2 * BATCH_BYTES and len(self.texts) > 1:  # a request has no room for a long row twice
            counted = json.encode([{name: row.get(name) for name in self.counted} for row in _decode_rows(rows)])
        return [
            Statement(text, [(counted if at else rows).decode()], is_restore=self.is_restore)
            for at, text in enumerate(self.texts)
        ]


def batches(layout: Layout, records: Iterator[Record], skip: int, most_rows: int) -> Iterator[Batch]:
    """The first record decides which columns get their defaults. If `most_rows` is 0, there is only one batch."""
    first = next(records, None)
    if first is None:
        return
    texts, batch, size = layout.insertion(first.names), list[Record](), 0
    counted = [column.name for column in layout.columns if column.sequence]
    for record in islice(_checked(layout, first, records), skip, None):
        if most_rows and batch and size + len(record.text) > BATCH_BYTES:
            yield Batch(texts, batch, counted)
            batch, size = [], 0
        batch.append(record)
        size += len(record.text)
        if len(batch) == most_rows:
            yield Batch(texts, batch, counted)
            batch, size = [], 0
    if batch:
        yield Batch(texts, batch, counted)


def _checked(layout: Layout, first: Record, others: Iterable[Record]) -> Iterator[Record]:
    """Raises BadRequest for a value that the INSERT would ignore."""
    loaded = {column.name for column in layout.loaded(first.names)}
    known: Collection[str] = ()
    for record in chain([first], others):
        if record.names != known and not loaded.issuperset(record.names):
            name = next(name for name in record.names if name not in loaded)
            words = f"the table {layout.name} has no column {name!r:.80}"
            if any(column.name == name for column in layout.columns):
                words = f"the first row leaves the column {name!r} to its default, so all other rows must do that too"
            raise BadRequest(words, sqlstate="42703", detail={"line": record.line})
        known = record.names
        yield record


def key_of(key: UUID, rows_before: int) -> UUID:
    return uuid5(key, str(rows_before)) if rows_before else key


def is_about_a_row(error: StoreError) -> bool:
    return error.info.code in ("bad_request", "not_supported", "constraint") and error.info.sqlstate[:2] != "42"


async def located(error: StoreError, batch: Batch, txn: Interactive) -> StoreError:
    """Returns the error of the batch's first line that fails, or `error` if that cannot be found. It bisects the batch
    in a transaction that keeps each good half, and that never commits."""
    with suppress(StoreError):
        await txn.begin()
        try:
            await txn.execute("SET CONSTRAINTS ALL IMMEDIATE")
            left = batch.records
            while left:
                half = left[: (len(left) + 1) // 2]
                failure = await _tried(Batch(batch.texts[:1], half, is_restore=batch.is_restore), txn)
                if failure is not None and len(half) == 1:
                    detail = {**failure.info.detail, "line": half[0].line}
                    return StoreError.of(replace(failure.info, transaction=error.info.transaction, detail=detail))
                left = left[len(half) :] if failure is None else half
        finally:
            with suppress(StoreError):
                await txn.rollback()
    return error


async def _tried(batch: Batch, txn: Interactive) -> StoreError | None:
    await txn.savepoint("good")
    try:
        await txn.submit(batch.statements())
    except StoreError as error:
        if not is_about_a_row(error):
            raise
        await txn.rollback_to("good")
        return error
    return None


def stopped(error: StoreError, committed: int, key: UUID) -> StoreError:
    """Returns the error with the line at fault, and with what a caller needs to continue."""
    info, line = error.info, error.info.detail.get("line")
    place, doubt = f"line {line}: " if line else "", ", and the next batch may be" if info.outcome == UNKNOWN else ""
    rows = f"the first {committed} rows are committed" if committed else "no row is committed"
    detail = {**info.detail, "committed_rows": committed, "key": str(key)}
    detail.pop("position", None)
    return StoreError.of(replace(info, message=f"{place}{info.message}; {rows}{doubt}", statement=-1, detail=detail))
