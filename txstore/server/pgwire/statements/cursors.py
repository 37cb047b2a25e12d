"""Runs DECLARE, FETCH, MOVE and CLOSE.

A cursor's position is 0 before its first row, and one more than the number of its rows after the last. A SCROLL cursor
keeps all its rows. Any other one reads them in pages, and so can only go forward.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import NamedTuple

from txstore.errors import NotSupported
from txstore.server.pgwire.commands import READ, Command, Words
from txstore.server.pgwire.errors import refusal
from txstore.server.pgwire.portals import Portal, Prepared
from txstore.server.pgwire.session import Session
from txstore.server.pgwire.store.rows import Row, Rows

ALL = 2**62
STEPS, RELATIVE, ABSOLUTE = "steps", "relative", "absolute"


class Declaration(NamedTuple):
    name: str
    can_scroll: bool | None
    is_held: bool
    query: Command


class Movement(NamedTuple):
    """STEPS return every row on their way, and the other kinds only the last. A negative `number` goes backward, or
    counts from the end if it is ABSOLUTE."""

    kind: str
    number: int


_NAMED = {
    "next": Movement(STEPS, 1), "prior": Movement(STEPS, -1), "first": Movement(ABSOLUTE, 1),
    "last": Movement(ABSOLUTE, -1),
}  # fmt: skip


def declaration(words: Words) -> Declaration:
    name, can_scroll = words.name(), None
    while not words.take("cursor"):
        if words.peek() == "binary":
            raise NotSupported("a BINARY cursor: ask for the binary format with each FETCH")
        if not words.take("insensitive", "asensitive"):
            earlier, can_scroll = can_scroll, words.expect("scroll", "no scroll") == "scroll"
            if earlier not in (None, can_scroll):
                raise refusal("42P11", "cannot specify both SCROLL and NO SCROLL")
    is_held = words.take("with hold", "without hold") == "with hold"
    words.expect("for")
    if (query := words.query()).kind != READ:
        raise refusal("42P11", "a cursor must have a query that changes nothing")
    if can_scroll and query.locks_rows:
        raise NotSupported("a SCROLL cursor with FOR UPDATE or FOR SHARE")
    return Declaration(name, can_scroll, is_held, query)


async def declare(session: Session, words: Words, declaring: Portal) -> Rows:
    name, can_scroll, is_held, query = declaration(words)
    if not is_held and not session.transactions.enter().is_explicit:
        raise refusal("25P01", "DECLARE CURSOR can only be used in transaction blocks")
    if session.portals.get(name) is not None:
        raise refusal("42P03", f'cursor "{name}" already exists')
    query = query.with_casts(await session.user_types.casts(declaring.statement.oids))
    statement = Prepared(query, [], source=words.command.sql)
    cursor = Portal(statement, declaring.params, is_held=is_held, is_alone=declaring.is_alone)
    cursor.rows = await session.execute(cursor)
    cursor.rows.can_scroll = can_scroll
    await session.keep(name, cursor)
    return Rows("DECLARE CURSOR")


async def close(session: Session, words: Words, _: Portal) -> Rows:
    if words.take("all"):
        session.portals.clear()
        return Rows("CLOSE CURSOR ALL")
    if session.portals.get(name := words.last_name()) is None:
        raise refusal("34000", f'cursor "{name}" does not exist')
    session.portals.drop(name)
    return Rows("CLOSE CURSOR")


async def fetch(session: Session, words: Words, _: Portal) -> Rows:
    """Runs FETCH or MOVE."""
    cursor, movement = fetched(session, words)
    await refuse_if_outdated(session, cursor)
    rows = cursor.rows
    is_move = words.command.tag == "MOVE"
    if is_move and movement == (RELATIVE, 0):
        return Rows(f"MOVE {int(rows.is_on_a_row)}")
    if rows.can_scroll:
        places = _scroll(rows, movement)
        return Rows(f"MOVE {len(places)}") if is_move else rows.at_places(places)
    part = await _forward(rows, movement)
    return Rows(f"MOVE {await _skip(part)}") if is_move else part


async def refuse_if_outdated(session: Session, cursor: Portal) -> None:
    """PostgreSQL locks a row when it is fetched, and skips it if the transaction has changed it by then. Here the query
    has already run, so it runs again after a write, and must still return the rows that are left."""
    transactions, query, rows = session.transactions, cursor.statement.command, cursor.rows
    if not (query.locks_rows and cursor.is_new) or rows.is_over or cursor.write_count == transactions.write_count:
        return
    current = await session.execute(Portal(cursor.statement, cursor.params))
    await current.load()
    if not await session.user.convert(rows.size + current.size, partial(_contains, current.unfetched, rows.unfetched)):
        message = "a cursor with FOR UPDATE or FOR SHARE whose remaining rows have changed within its transaction"
        raise NotSupported(f"{message}: fetch the rows before you change them, or leave out that clause")
    cursor.write_count = transactions.write_count


def _contains(rows: list[Row], part: list[Row]) -> bool:
    return Counter(map(tuple, part)) <= Counter(map(tuple, rows))


def fetched(session: Session, words: Words) -> tuple[Portal, Movement]:
    """Returns the cursor that FETCH or MOVE names, and where it goes."""
    movement = _movement(words)
    words.take("from", "in")
    name = words.last_name()
    if (cursor := session.portals.get(name)) is None or cursor.rows is None:
        raise refusal("34000", f'cursor "{name}" does not exist')
    return cursor, movement


def _movement(words: Words) -> Movement:
    if word := words.take(*_NAMED):
        return _NAMED[word]
    if kind := words.take(RELATIVE, ABSOLUTE):
        return Movement(kind, _number(words))
    sign = -1 if words.take("forward", "backward") == "backward" else 1
    has_number = words.peek() in ("-", "+") or words.peek().isdecimal()
    count = _number(words) if has_number else ALL if words.take("all") else 1
    return Movement(STEPS if count else RELATIVE, sign * count)


def _number(words: Words) -> int:
    sign = -1 if words.take("-", "+") == "-" else 1
    if not words.peek().isdecimal():
        raise words.wrong()
    return sign * int(words.next().lstrip("0")[:18] or 0)


def _scroll(rows: Rows, movement: Movement) -> range:
    """Moves a SCROLL cursor, and returns the indexes of the rows that it fetches."""
    (kind, count), start, end = movement, rows.position, rows.total + 1
    target = start + count if kind != ABSOLUTE else count if count >= 0 else end + count
    rows.seek(target := max(0, min(target, end)))
    if kind != STEPS:
        return range(target - 1, target) if 0 < target < end else range(0)
    return range(start, min(target, end - 1)) if count > 0 else range(start - 2, max(target, 1) - 2, -1)


async def _forward(rows: Rows, movement: Movement) -> Rows:
    steps = movement.number - (rows.position if movement.kind == ABSOLUTE else 0)
    if steps < 0 or (steps == 0 and rows.position):
        if rows.can_scroll is None:
            raise NotSupported("going back in a cursor that was declared without SCROLL: declare it with SCROLL")
        raise refusal("55000", "cursor can only scan forward", "Declare it with SCROLL option to enable backward scan.")
    if movement.kind != STEPS and steps > 1:
        await _skip(rows.part(steps - 1))
        steps = 1
    return rows.part(steps)


async def _skip(rows: Rows) -> int:
    return sum([len(batch) async for batch in rows.batches()])
