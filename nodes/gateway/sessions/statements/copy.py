"""Runs COPY. Rows from the client become INSERTs of one transaction, and rows for the client come from a SELECT.

COPY FROM STDIN parses the data into batches of rows, each of which is a JSON array of arrays of texts. A batch is the
parameter of one INSERT … SELECT, which casts the texts to the types of the columns (`converted`). If the table has a
trigger that must see the whole COPY as one statement, one INSERT takes all batches (`_insert_at_once`).

In nodes/pgwire/, copy_statement.py parses the statement, and copy_formats.py reads and writes the formats.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import ExitStack
from sys import getsizeof

import msgspec

from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.result_sets import CELL_BYTES, size_of
from nodes.pgwire import messages, types
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.conversions import (
    BATCH_BYTES,
    CELL_WORK,
    CopyBatch,
    CopyLayout,
    CopyProgress,
    ReadCopyData,
    WriteCopyData,
)
from nodes.pgwire.copy_formats import MALFORMED, CopyFormatName, CopyOptions
from nodes.pgwire.copy_statement import COLUMNS, CopyColumn, converted, insert_head, parse_copy, targets_of
from nodes.pgwire.errors import FatalError, sql_error
from nodes.pgwire.messages import Row
from nodes.pgwire.tokens import TokenStream
from nodes.sql.database_prefixes import unprefixed_relation
from txstore.errors import NotSupported, StoreError
from txstore.protocol.classifier import CommandKind
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import FIRST_TYPE_ID, CopyPart

MAX_UNSTAGED_BYTES = 16 << 20  # beyond this, the batches for one INSERT are *staged*: they wait in a temporary table

_STAGED = 'pg_temp."rows of COPY"'
_NO_RETURNING = "COPY of a statement without RETURNING"
_EXTRA_DATA = "extra data after last expected column"
_NOT_TABLES = {"v": "view", "S": "sequence"}  # by `pg_class.relkind`


async def copy(session: SqlSession, tokens: TokenStream, is_autocommit: bool) -> int:
    """Runs a COPY statement whose first word has been read, and returns the number of rows.

    `is_autocommit` is as in `Portal`.
    """
    table, column_names, query_tokens, reads_rows, options = parse_copy(tokens, session.settings.encoding)
    if query_tokens is not None:
        query = await session.query_within(tokens, query_tokens[0], query_tokens[1])
        return await _copy_out(session, query, options, is_autocommit)
    table = unprefixed_relation(table, session.settings.context.database)
    if not reads_rows and is_autocommit and not session.transactions.has_begun:
        session.transactions.set_read_only(True)  # the columns and the rows come from one snapshot
    described = await session.runner.run((await session.split(COLUMNS))[0], [table], is_autocommit=True)
    targets = targets_of(await described.all_rows(), table, column_names)
    fills_view = reads_rows and targets and targets[0].has_instead_trigger == "t"
    if targets and not fills_view and (kind := _NOT_TABLES.get(targets[0].relkind)):
        if reads_rows:
            raise sql_error("42809", f'cannot copy to {kind} "{table}"')
        raise sql_error("42809", f'cannot copy from {kind} "{table}"', "Try the COPY (SELECT ...) TO variant.")
    if reads_rows:
        return await _copy_in(session, table, targets, options)
    query = await _parse(session, f"SELECT {', '.join(target.sql for target in targets)} FROM {table}")
    return await _copy_out(session, query, options, is_autocommit)


async def _parse(session: SqlSession, sql: str) -> SqlCommand:
    """Returns the command for a statement that this module has built."""
    return (await session.split(sql))[0].replace(may_read_catalogs=False)


async def _layout(session: SqlSession, options: CopyOptions, oids: list[int]) -> CopyLayout:
    return CopyLayout(
        options,
        await session.value_types(oids if options.format == CopyFormatName.BINARY else [types.TEXT] * len(oids)),
    )


async def _copy_out(session: SqlSession, query: SqlCommand, options: CopyOptions, is_autocommit: bool) -> int:
    """Sends the rows of a query to the client, and returns their number."""
    if (
        query.kind == CommandKind.WRITE and not query.returns_rows
    ):  # refused before it runs, so that it advances no sequence
        raise NotSupported(_NO_RETURNING)
    rows = await session.runner.run(query, [], is_autocommit and query.kind == CommandKind.READ)
    channel = session.channel
    count = 0
    if rows.columns is None:
        raise NotSupported(_NO_RETURNING)
    layout = await _layout(session, options, [types.oid_of(column) for column in rows.columns])
    format = layout.format()
    channel.send(messages.copy_response(b"H", options.format == CopyFormatName.BINARY, len(rows.columns)))
    if options.has_header:
        channel.send(messages.framed(b"d", format.write([column.name for column in rows.columns])))
    # The header of the binary format goes with the first row, or with the trailer if there is no row.
    start = format.start
    while not rows.is_exhausted:
        batch = await rows.next_batch()
        with session.user.holding(rows.size):
            data = await session.convert(WriteCopyData(layout, start, batch, size_of(batch, CELL_WORK)))
        await session.send_part(rows, data)
        count += len(batch)
        start = b"" if count else format.start
    channel.send((messages.framed(b"d", start + format.finish) if format.finish else b"") + messages.COPY_DONE)
    return count


async def _copy_in(session: SqlSession, table: str, targets: list[CopyColumn], options: CopyOptions) -> int:
    """Inserts the rows that the client sends, and returns their number."""
    transactions = session.transactions
    head = insert_head(table, targets)
    insert = await _parse(session, f"{head} {converted(targets)}")
    transactions.check_writable(insert)
    if options.freezes and not transactions.current_block().has_changed_schema:
        reason = "the table was not created or truncated in the current subtransaction"
        raise sql_error("55000", f"cannot perform COPY FREEZE because {reason}")
    # A built-in type that psycopg does not list counts as text.
    column_oids = [int(target.oid) for target in targets]
    oids = [oid if oid >= FIRST_TYPE_ID or types.cast_to(oid) else types.TEXT for oid in column_oids]
    layout = await _layout(session, options, oids)
    start = CopyProgress(layout.format().expects_header)
    await session.retries.begin_copy(
        messages.copy_response(b"G", options.format == CopyFormatName.BINARY, len(targets))
    )
    batches = _batches(session, layout, start, table, targets)
    count = 0
    if targets and targets[0].has_trigger == "t":
        return await _insert_at_once(session, batches, head, table, targets)
    async for batch, where in batches:
        with session.user.holding(BATCH_BYTES + len(batch.json)):
            inserted = await _insert(session, insert, [batch.json], where, CopyPart(batch.count, is_last=False))
        count += batch.count if _counts_skipped_rows(targets) else inserted
    # Constraints over other rows are checked at the end, by an INSERT without rows that is marked as the last part.
    if (txn := transactions.current_block().txn) is not None and txn.has_due_checks:
        await _insert(session, insert, ["[]"], f"COPY {table}", CopyPart(0, is_last=True))
    return count


def _counts_skipped_rows(targets: list[CopyColumn]) -> bool:
    """Returns whether the count in COPY's tag includes the rows that a trigger has left out.

    That is so for a view with an INSTEAD OF trigger, whose result COPY ignores.
    """
    return bool(targets and targets[0].has_instead_trigger == "t")


async def _insert_at_once(
    session: SqlSession, batches: AsyncIterator[tuple[CopyBatch, str]], head: str, table: str, targets: list[CopyColumn]
) -> int:
    """Inserts all batches with one INSERT, which begins with `head`, and returns the number of rows.

    A statement trigger must fire exactly once, and an AFTER trigger must see all rows. Batches that do not fit into
    memory wait in a temporary table, as one row each.
    """
    where = f"COPY {table}"
    waiting = list[str]()
    total_bytes = 0
    staged_count = 0
    received_rows = 0
    with ExitStack() as reservations:
        data_error = None
        try:
            async for batch, _ in batches:
                waiting.append(batch.json)
                received_rows += batch.count
                size = getsizeof(batch.json) + CELL_BYTES * (len(targets) + 1) * batch.count
                total_bytes += size
                reservations.enter_context(session.user.reserving(size))
                if total_bytes > MAX_UNSTAGED_BYTES:
                    staged_count = await _stage(session, waiting, staged_count)
                    reservations.close()
        except StoreError as error:
            if not error.info.sqlstate.startswith("22") or not total_bytes:
                raise
            # Class 22 means bad data. The rows before it are still inserted, because they may have an earlier error.
            data_error = error
        query = converted(targets)
        # The JSON arrays are joined into one, without decoding them.
        params = [f"[{','.join([batch_json[1:-1] for batch_json in waiting])}]"]
        if staged_count:
            query = converted(targets, "batch", f"(SELECT batch FROM {_STAGED} ORDER BY number) AS s, ")
            params = []
        count = await _insert(session, await _parse(session, f"{head} {query}"), params, where)
    if data_error is not None:
        raise data_error
    if staged_count:
        await session.runner.run(await _parse(session, f"DROP TABLE {_STAGED}"), [], is_autocommit=False)
    return received_rows if _counts_skipped_rows(targets) else count


async def _stage(session: SqlSession, waiting: list[str], staged: int) -> int:
    """Moves the `waiting` batches to the temporary table, which has `staged` of them. Returns its new count."""
    if not staged:
        create = await _parse(session, f"CREATE TEMPORARY TABLE {_STAGED} (number int PRIMARY KEY, batch text)")
        await session.runner.run(create, [], is_autocommit=False)
    while waiting:
        staged += 1
        insert = await _parse(session, f"INSERT INTO {_STAGED} VALUES ($1, $2)")
        await session.runner.run(insert, [str(staged), waiting.pop(0)], is_autocommit=False)
    return staged


async def _insert(
    session: SqlSession, insert: SqlCommand, params: list[str], where: str, part: CopyPart | None = None
) -> int:
    """Runs an INSERT, and returns the number of rows that no trigger has left out.

    `where` is the context for an error.
    """
    try:
        result = await session.runner.run(insert, [*params], is_autocommit=False, copy_part=part)
        return int(result.tag.split()[-1])
    except StoreError as error:
        raise _with_context(error, where) from None


async def _width_error(session: SqlSession, row: Row, targets: list[CopyColumn]) -> StoreError:
    """Returns the error for a row with too many or too few values.

    As in PostgreSQL, a value that is not of its type is reported before a missing one.
    """
    if len(row) > len(targets):
        return sql_error(MALFORMED, _EXTRA_DATA)
    try:
        await session.runner.evaluate(
            await _parse(session, f"SELECT count(c) FROM ({converted(targets)}) AS c"),
            [msgspec.json.encode([row]).decode()],
        )
    except StoreError as error:
        return error
    return sql_error(MALFORMED, f'missing data for column "{targets[len(row)].name}"')


def _with_context(error: StoreError, where: str) -> StoreError:
    """Gives an error the context `where`. It drops the position, because the client has not sent that text."""
    error.info.detail = {name: value for name, value in error.info.detail.items() if name != "position"}
    error.info.detail["where"] = where
    return error


async def _batches(
    session: SqlSession, layout: CopyLayout, progress: CopyProgress, table: str, targets: list[CopyColumn]
) -> AsyncIterator[tuple[CopyBatch, str]]:
    """Reads the client's data, and yields each batch of rows with the context for its errors.

    While it waits for the client, it keeps only an unfinished batch.
    """
    data = bytearray()
    pieces: list[memoryview] = []
    count = 0
    is_last = False
    while not is_last:
        # An unfinished row is scanned again each time, so the longer it is, the more is read before the next scan.
        # `progress.rest` is the length of that row so far.
        wanted_bytes = min(progress.rest + max(BATCH_BYTES, progress.rest // 4), MAX_MESSAGE_BYTES + 1)
        is_last = await _read_data(session, data, pieces, wanted_bytes)
        await session.user.check()
        with session.user.holding(2 * len(data)):
            progress = await session.convert(ReadCopyData(layout, progress, bytes(data), is_last))
        del data[: len(data) - progress.rest]
        while progress.batches:
            first = count + 1
            count += progress.batches[0].count
            yield progress.batches.pop(0), f"COPY {table}, in rows {first} to {count}"
        if progress.malformed is not None:
            error = await _width_error(session, progress.malformed, targets)
            raise _with_context(error, f"COPY {table}, row {count + 1}")


async def _read_data(session: SqlSession, data: bytearray, pieces: list[memoryview], wanted_bytes: int) -> bool:
    """Adds the client's data to `data` until that has `wanted_bytes`. Returns whether the client has sent all.

    `pieces` keeps the rest of a long message between two calls.
    """
    while len(data) < wanted_bytes:
        if not pieces:
            with session.user.reserving(len(data)):
                pieces += await _read_chunks(session)
        elif pieces[-1]:
            data += pieces.pop()
        else:
            return True
    return False


async def _read_chunks(session: SqlSession) -> list[memoryview]:
    """Returns the data of the client's next message in pieces, in reverse order so that `pop` takes the first.

    A single empty piece stands for CopyDone. The types of the messages are d for CopyData, c for CopyDone and f for
    CopyFail. Flush and Sync are ignored, and give no pieces.
    """
    kind, body = await session.transactions.interrupts.wait_for_client(session.message(), session.channel.interrupt)
    if kind == b"f":
        reason = messages.MessageReader(body, encoding=session.settings.encoding).string()
        raise sql_error("57014", f"COPY from stdin failed: {reason:.200}")
    if kind not in (b"c", b"d", messages.FLUSH, messages.SYNC):
        raise FatalError(f"unexpected message type {kind[0]} during COPY from stdin")
    session.transactions.interrupts.check_for_interrupts()
    if kind == b"c":
        return [memoryview(b"")]
    starts = range(0, len(body) if kind == b"d" else 0, BATCH_BYTES)
    return [memoryview(body)[start : start + BATCH_BYTES] for start in reversed(starts)]
