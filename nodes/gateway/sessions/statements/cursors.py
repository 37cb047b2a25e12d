"""Runs DECLARE, FETCH, MOVE and CLOSE.

A cursor's position is 0 before its first row, and one more than the number of its rows after the last. A SCROLL cursor
keeps its first rows, and remembers where its later pages begin. Any other one can only go forward.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple

from nodes.gateway.sessions.portals import Portal, PreparedStatement
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.result_sets import BATCH_ROWS, ResultSet
from nodes.pgwire.commands import MAX_REREAD_CHARACTERS, SqlCommand, split
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from nodes.pgwire.tokens import TokenStream
from txstore.errors import NotSupported
from txstore.protocol.classifier import READ, outer_tokens
from txstore.protocol.lexer import tokenize

ALL = 2**62
MAX_HASHES = 250_000
# These two match tokens with spaces between them.
_WORD = r'(?:(?:"[^"]*")+|\w+)'
_ONE_TABLE = re.compile(
    rf"from (?P<table>{_WORD}(?: \. {_WORD})?)(?: (?:as )?(?P<alias>{_WORD}))?? (?P<clauses>(?:where|order|for) .*)",
    re.S,
)
_OTHER_ROWS = re.compile(r'\b(select|table|limit|offset|fetch)\b|(\b(?!(where|and|or|not|in|any) )\w+|") \(')
(_MAY_READ_ROWS,) = split(
    "SELECT bool_and(relkind = 'r' AND has_table_privilege(oid, 'SELECT')) FROM pg_class WHERE oid = to_regclass($1)"
)
STEPS = "steps"
RELATIVE = "relative"
ABSOLUTE = "absolute"


class CursorDeclaration(NamedTuple):
    name: str
    can_scroll: bool | None
    is_holdable: bool
    query: SqlCommand


class FetchDirection(NamedTuple):
    """STEPS return every row on their way, and the other kinds only the last. A negative `number` goes backward, or
    counts from the end if it is ABSOLUTE."""

    kind: str
    number: int


_DIRECTIONS = {
    "next": FetchDirection(STEPS, 1), "prior": FetchDirection(STEPS, -1), "first": FetchDirection(ABSOLUTE, 1),
    "last": FetchDirection(ABSOLUTE, -1),
}  # fmt: skip


async def parse_declare(session: SqlSession, tokens: TokenStream) -> CursorDeclaration:
    name = tokens.name()
    can_scroll = None
    while not tokens.take("cursor"):
        if tokens.peek() == "binary":
            raise NotSupported("a BINARY cursor: ask for the binary format with each FETCH")
        if not tokens.take("insensitive", "asensitive"):
            previous = can_scroll
            can_scroll = tokens.expect("scroll", "no scroll") == "scroll"
            if previous not in (None, can_scroll):
                raise sql_error("42P11", "cannot specify both SCROLL and NO SCROLL")
    is_holdable = tokens.take("with hold", "without hold") == "with hold"
    tokens.expect("for")
    if (query := await session.query_within(tokens, tokens.at, len(tokens.command.tokens))).kind != READ:
        raise sql_error("42P11", "a cursor must have a query that changes nothing")
    if can_scroll and query.locks_rows:
        raise NotSupported("a SCROLL cursor with FOR UPDATE or FOR SHARE")
    return CursorDeclaration(name, can_scroll, is_holdable, query)


async def declare(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    name, can_scroll, is_holdable, query = await parse_declare(session, tokens)
    if not is_holdable and not session.transactions.current_block().is_explicit:
        raise sql_error("25P01", "DECLARE CURSOR can only be used in transaction blocks")
    if session.portals.get(name) is not None:
        raise sql_error("42P03", f'cursor "{name}" already exists')
    digested = await _with_digests(session, query) if query.locks_rows else None
    query = (digested or query).with_casts(await session.user_types.casts(portal.statement.oids))
    statement = PreparedStatement(query, [], source=tokens.command.sql)
    cursor = Portal(statement, portal.params, is_holdable=is_holdable, is_autocommit=portal.is_autocommit)
    cursor.rows = await session.execute(cursor)
    cursor.rows.can_scroll = can_scroll
    if digested is not None:
        cursor.rows.hide_digests()
        cursor.declared_under = session.settings.context, session.settings.times
    await session.retain_portal(name, cursor)
    return ResultSet("DECLARE CURSOR")


async def _with_digests(session: SqlSession, query: SqlCommand) -> SqlCommand | None:
    """Adds a digest of the locked row, if nothing but a change of that row can take it out of the result."""
    if len(query.sql) > MAX_REREAD_CHARACTERS:
        return None
    tokens = tokenize(query.sql)
    words = [token.text for token in tokens]
    start = next((at for at in outer_tokens(words) if words[at] == "from"), 0)
    source = _ONE_TABLE.fullmatch(" ".join(words[start:]))
    if words[0] != "select" or start < 2 or source is None or _OTHER_ROWS.search(source["clauses"]) or query.literals:
        return None
    if await session.runner.evaluate(_MAY_READ_ROWS, [source["table"]]) != "t":
        return None
    digest = f", md5(ROW({source['alias'] or source['table']}.*)::text) AS txstore_digest "
    (digested,) = await session.split(query.sql[: tokens[start].start] + digest + query.sql[tokens[start].start :])
    return digested.replace(start=query.start)


async def close(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    if tokens.take("all"):
        session.portals.clear()
        return ResultSet("CLOSE CURSOR ALL")
    if session.portals.get(name := tokens.final_name()) is None:
        raise sql_error("34000", f'cursor "{name}" does not exist')
    session.portals.drop(name)
    return ResultSet("CLOSE CURSOR")


async def fetch(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs FETCH or MOVE."""
    cursor, direction = parse_fetch(session, tokens)
    await check_not_stale(session, cursor)
    rows = cursor.result
    is_move = tokens.command.tag == "MOVE"
    if is_move and direction == (RELATIVE, 0):
        return ResultSet(f"MOVE {int(rows.is_on_a_row)}")
    if rows.can_scroll:
        indexes = _scroll(rows, direction)
        return ResultSet(f"MOVE {len(indexes)}") if is_move else rows.at_indexes(indexes)
    part = await _forward(session, rows, direction)
    return ResultSet(f"MOVE {await _skip(session, part)}") if is_move else part


async def check_not_stale(session: SqlSession, cursor: Portal) -> None:
    """PostgreSQL locks a row when it is fetched, and skips it if the transaction has changed it by then. Here the query
    has already run, so it runs again after a write, to find the changed rows. Without digests it can only refuse."""
    transactions = session.transactions
    query = cursor.statement.query
    rows = cursor.result
    if (
        not (query.locks_rows and cursor.is_uncommitted)
        or rows.is_exhausted
        or cursor.write_count == transactions.write_count
    ):
        return
    current = await session.execute(Portal(cursor.statement, cursor.params))
    means_the_same = cursor.declared_under == (session.settings.context, session.settings.times)
    may_skip = means_the_same and not transactions.current_block().has_changed_schema
    unchanged = await _digests_of(session, current) if may_skip else None
    rows.skip_changed(unchanged)
    rows.on_page()
    if unchanged is None and not await _contains(session, current, rows):
        message = "a cursor with FOR UPDATE or FOR SHARE whose remaining rows have changed within its transaction"
        raise NotSupported(f"{message}: fetch the rows before you change them, or leave out that clause")
    cursor.write_count = transactions.write_count


async def _digests_of(session: SqlSession, rows: ResultSet) -> set[int] | None:
    """Returns their hashes, or None if they are too many."""
    hashes: set[int] = set()
    async for page in _unfetched(session, rows):
        hashes.update([hash(row[-1]) for row in page])
        if len(hashes) > MAX_HASHES:
            return None
    return hashes


async def _contains(session: SqlSession, whole: ResultSet, part: ResultSet) -> bool:
    """Compares the hashes of the unfetched rows, in as many passes as a bounded memory needs."""
    passes = 1 + sum([len(page) async for page in _unfetched(session, part)]) // MAX_HASHES

    def hashes(page: list[Row], remainder: int) -> list[int]:
        return [each for each in map(hash, map(repr, page)) if each % passes == remainder]

    for remainder in range(passes):
        missing = Counter[int]()
        async for page in _unfetched(session, part):
            missing.update(hashes(page, remainder))
        async for page in _unfetched(session, whole):
            found = hashes(page, remainder)
            missing.subtract(filter(missing.__contains__, found))
        if max(missing.values(), default=0) > 0:
            return False
    return True


def parse_fetch(session: SqlSession, tokens: TokenStream) -> tuple[Portal, FetchDirection]:
    """Returns the cursor that FETCH or MOVE names, and where it goes."""
    direction = _parse_direction(tokens)
    tokens.take("from", "in")
    name = tokens.final_name()
    if (cursor := session.portals.get(name)) is None or cursor.rows is None:
        raise sql_error("34000", f'cursor "{name}" does not exist')
    return cursor, direction


def _parse_direction(tokens: TokenStream) -> FetchDirection:
    if word := tokens.take(*_DIRECTIONS):
        return _DIRECTIONS[word]
    if kind := tokens.take(RELATIVE, ABSOLUTE):
        return FetchDirection(kind, _number(tokens))
    sign = -1 if tokens.take("forward", "backward") == "backward" else 1
    has_number = tokens.peek() in ("-", "+") or tokens.peek().isdecimal()
    count = _number(tokens) if has_number else ALL if tokens.take("all") else 1
    return FetchDirection(STEPS if count else RELATIVE, sign * count)


def _number(tokens: TokenStream) -> int:
    sign = -1 if tokens.take("-", "+") == "-" else 1
    if not tokens.peek().isdecimal():
        raise tokens.syntax_error()
    return sign * int(tokens.next().lstrip("0")[:18] or 0)


def _scroll(rows: ResultSet, direction: FetchDirection) -> range:
    """Moves a SCROLL cursor, and returns the indexes of the rows that it fetches."""
    (kind, count) = direction
    start = rows.position
    end = rows.total + 1
    target = start + count if kind != ABSOLUTE else count if count >= 0 else end + count
    rows.seek(target := max(0, min(target, end)))
    if kind != STEPS:
        return range(target - 1, target) if 0 < target < end else range(0)
    return range(start, min(target, end - 1)) if count > 0 else range(start - 2, max(target, 1) - 2, -1)


async def _forward(session: SqlSession, rows: ResultSet, direction: FetchDirection) -> ResultSet:
    steps = direction.number - (rows.position if direction.kind == ABSOLUTE else 0)
    if steps < 0 or (steps == 0 and rows.position):
        if rows.can_scroll is None:
            raise NotSupported("going back in a cursor that was declared without SCROLL: declare it with SCROLL")
        hint = "Declare it with SCROLL option to enable backward scan."
        raise sql_error("55000", "cursor can only scan forward", hint)
    if direction.kind != STEPS and steps > 1:
        await _skip(session, rows.part(steps - 1))
        steps = 1
    return rows.part(steps)


async def _skip(session: SqlSession, rows: ResultSet) -> int:
    count = 0
    while not rows.is_exhausted:
        count += len(await rows.next_batch())
        await session.user.tasks.take_turn()
    return count


async def _unfetched(session: SqlSession, rows: ResultSet) -> AsyncIterator[list[Row]]:
    """Yields the rest of the rows in batches, and does not move."""
    page, next_page = rows.unfetched()
    cursor = rows.cursor
    while True:
        for start in range(0, len(page), BATCH_ROWS):
            yield page[start : start + BATCH_ROWS]
            await session.user.tasks.take_turn()
        if not cursor or next_page is None:
            return
        result = await next_page(cursor)
        page = result.rows
        cursor = result.next
