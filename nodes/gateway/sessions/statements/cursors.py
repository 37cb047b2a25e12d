"""Runs DECLARE, FETCH, MOVE and CLOSE. A cursor is a portal, whose query runs at its DECLARE.

A cursor's position is 0 before its first row, and one more than the number of its rows after the last. A SCROLL cursor
keeps its first rows, and remembers where its later pages begin. Any other one can only go forward.

A cursor with FOR UPDATE must skip the rows that its own transaction changes before they are fetched. If its query is
simple enough, it gets a hidden last column with a *digest*, the MD5 of the table's whole row. After a write, the
digests alone are read again, and a row whose digest is gone has changed (`check_not_stale`).

*Invariant*: a query that may have effects, such as a function that writes, runs only once. It has them for all rows,
and store/unfetched.py keeps its transaction from seeing or committing those of unfetched rows.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from nodes.gateway.sessions.portals import Portal, PreparedStatement
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.result_sets import BATCH_ROWS, ResultSet, key_of
from nodes.pgwire.commands import MAX_REREAD_CHARACTERS, SqlCommand, split
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from nodes.pgwire.tokens import TokenStream
from txstore.errors import NotSupported
from txstore.protocol.classifier import CommandKind, outer_tokens
from txstore.protocol.effects import EffectKind
from txstore.protocol.lexer import tokenize

ALL = 2**62  # the number of steps of FETCH ALL
MAX_HASHES = 250_000  # of rows that `check_not_stale` keeps in memory at once
# The following patterns match a query's tokens with one space between them.
_WORD = r'(?:(?:"[^"]*")+|\w+)'
# This matches the part from FROM on, if the query reads a single table.
_ONE_TABLE = re.compile(
    rf"from (?P<table>{_WORD}(?: \. {_WORD})?)(?: (?:as )?(?P<alias>{_WORD}))?? (?P<clauses>(?:where|order|for) .*)",
    re.S,
)
# This finds what may let other rows decide whether a row is in the result: a subquery, a limit, or a function call.
_OTHER_ROWS = re.compile(r'\b(select|table|limit|offset|fetch)\b|(\b(?!(where|and|or|not|in|any) )\w+|") \(')
# A digest needs an ordinary table, all of whose columns the user may read.
(_MAY_READ_ROWS,) = split(
    "SELECT bool_and(relkind = 'r' AND has_table_privilege(oid, 'SELECT')) FROM pg_class WHERE oid = to_regclass($1)"
)


class FetchKind(Enum):
    """Says how FETCH or MOVE counts the rows."""

    STEPS = auto()  # as in FORWARD and BACKWARD
    RELATIVE = auto()
    ABSOLUTE = auto()


class CursorDeclaration(NamedTuple):
    """The parts of a DECLARE statement. `can_scroll` is None if it says neither SCROLL nor NO SCROLL."""

    name: str
    can_scroll: bool | None
    is_holdable: bool
    query: SqlCommand


class DigestQueries(NamedTuple):
    """A cursor's `query` with a digest of each locked row as one more column, and one that reads `only_digests`."""

    query: SqlCommand
    only_digests: SqlCommand


class FetchDirection(NamedTuple):
    """Says where FETCH or MOVE takes a cursor.

    STEPS return every row on their way, and the other kinds only the last. A negative `number` goes backward, or counts
    from the end if it is ABSOLUTE.
    """

    kind: FetchKind
    number: int


_DIRECTIONS = {
    "next": FetchDirection(FetchKind.STEPS, 1),
    "prior": FetchDirection(FetchKind.STEPS, -1),
    "first": FetchDirection(FetchKind.ABSOLUTE, 1),
    "last": FetchDirection(FetchKind.ABSOLUTE, -1),
}


async def parse_declare(session: SqlSession, tokens: TokenStream) -> CursorDeclaration:
    """Reads what follows the word DECLARE. Raises StoreError."""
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
    if (query := await session.query_within(tokens, tokens.at, len(tokens.command.tokens))).kind != CommandKind.READ:
        raise sql_error("42P11", "a cursor must have a query that changes nothing")
    if can_scroll and query.locks_rows:
        raise NotSupported("a SCROLL cursor with FOR UPDATE or FOR SHARE")
    return CursorDeclaration(name, can_scroll, is_holdable, query)


async def declare(session: SqlSession, tokens: TokenStream, portal: Portal) -> ResultSet:
    """Runs DECLARE: it runs the cursor's query, and keeps the rows in a portal with the cursor's name."""
    name, can_scroll, is_holdable, query = await parse_declare(session, tokens)
    if not is_holdable and not session.transactions.current_block().is_explicit:
        raise sql_error("25P01", "DECLARE CURSOR can only be used in transaction blocks")
    if session.portals.get(name) is not None:
        raise sql_error("42P03", f'cursor "{name}" already exists')
    digested = await _with_digests(session, query) if query.locks_rows else None
    casts = await session.user_types.casts(portal.statement.oids)
    query = (query if digested is None else digested.query).with_casts(casts)
    statement = PreparedStatement(query, [], source=tokens.command.sql)
    cursor = Portal(statement, portal.params, is_holdable=is_holdable, is_autocommit=portal.is_autocommit)
    cursor.rows = await session.execute(cursor)
    if session.transactions.current_block().is_explicit:
        await _refuse_session_locks(session, cursor.rows)
    cursor.rows.can_scroll = can_scroll
    if digested is not None:
        cursor.rows.hide_digests()
        cursor.declared_under = session.settings.context, session.settings.times
        cursor.digest_query = digested.only_digests.with_casts(casts)
    await session.retain_portal(name, cursor)
    if is_holdable and cursor.unfetched is not None:
        cursor.unfetched.check_rows = partial(check_not_stale, session, cursor)
    return ResultSet("DECLARE CURSOR")


async def _refuse_session_locks(session: SqlSession, rows: ResultSet) -> None:
    """Releases the locks and raises NotSupported if a query has taken advisory locks of the session for several rows.

    No rollback would release those of the rows that are never fetched.
    """
    counts = Counter([effect for effect in rows.effects if effect.kind == EffectKind.LOCK])
    counts.subtract([call._replace(kind=EffectKind.LOCK) for call in rows.effects if call.kind == EffectKind.UNLOCK])
    taken = list(counts.elements())
    if len(taken) > 1 and (rows.total > 1 or rows.cursor):
        for effect in taken:
            session.transactions.locks.count(effect._replace(kind=EffectKind.UNLOCK))
        await session.transactions.locks.release_unused()
        raise NotSupported("a cursor that takes advisory locks of the session for several rows: use a plain SELECT")


async def _with_digests(session: SqlSession, query: SqlCommand) -> DigestQueries | None:
    """Returns the queries for a cursor with digests, or None if digests would not help.

    They help only if nothing but a change of that row can take it out of the result.
    """
    if len(query.sql) > MAX_REREAD_CHARACTERS:
        return None
    tokens = tokenize(query.sql)
    words = [token.text for token in tokens]
    from_index = next((index for index in outer_tokens(words) if words[index] == "from"), 0)
    source = _ONE_TABLE.fullmatch(" ".join(words[from_index:]))
    if (
        words[0] != "select"
        or from_index < 2  # there is no FROM, or no column before it
        or source is None
        or _OTHER_ROWS.search(source["clauses"])
        or query.literals
        or "for" not in [words[index] for index in outer_tokens(words) if index > from_index]
    ):
        return None
    if await session.runner.evaluate(_MAY_READ_ROWS, [source["table"]]) != "t":
        return None
    digest = f"md5(ROW({source['alias'] or source['table']}.*)::text) AS txstore_digest"
    sql = query.sql
    from_at = tokens[from_index].start
    clauses_at = {
        words[index]: tokens[index].start for index in reversed(list(outer_tokens(words))) if index > from_index
    }
    (digested,) = await session.split(f"{sql[:from_at]}, {digest} {sql[from_at:]}")
    # PostgreSQL does not run the unused query, but it takes the types of the parameters from there.
    unused = f"WITH txstore_unused AS ({sql[: clauses_at['for']]}) " if query.count else ""
    rows_sql = sql[from_at : min(clauses_at["for"], clauses_at.get("order", len(sql)))]
    (only_digests,) = await session.split(f"{unused}SELECT {digest} {rows_sql}")
    return DigestQueries(digested.replace(start=query.start), only_digests)


async def close(session: SqlSession, tokens: TokenStream, _: Portal) -> ResultSet:
    """Runs CLOSE."""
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
    # MOVE 0 only tells whether the cursor is on a row, so it needs no SCROLL.
    if is_move and direction == (FetchKind.RELATIVE, 0):
        return ResultSet(f"MOVE {int(rows.is_on_a_row)}")
    if rows.can_scroll:
        indexes = _scroll(rows, direction)
        return ResultSet(f"MOVE {len(indexes)}") if is_move else rows.at_indexes(indexes)
    part = await _forward(session, rows, direction)
    return ResultSet(f"MOVE {await _skip(session, part)}") if is_move else part


async def check_not_stale(session: SqlSession, cursor: Portal) -> None:
    """Makes a cursor with FOR UPDATE or FOR SHARE skip the rows that its transaction has changed.

    PostgreSQL locks a row when it is fetched, and skips it if the transaction has changed it by then. Here the query
    has already run, so its digests are read again after a write, to find the changed rows. Without digests, they cannot
    be skipped. Then the query itself runs again, and this raises NotSupported if a remaining row has changed, or if the
    query may have effects. A query also runs again after a write of what its volatile functions have read.
    """
    if cursor.unfetched is not None and cursor.unfetched.is_outdated:
        await _refuse_outdated_rows(session, cursor)
        cursor.unfetched.is_outdated = False
    transactions = session.transactions
    query = cursor.statement.query
    rows = cursor.result
    if (
        not (query.locks_rows and cursor.is_uncommitted)
        or rows.is_exhausted
        or cursor.write_count == transactions.write_count
    ):
        return
    # Under other settings or another schema, an unchanged row may get another digest.
    means_the_same = cursor.declared_under == (session.settings.context, session.settings.times)
    may_skip = means_the_same and not transactions.current_block().has_changed_schema
    unchanged = None
    if may_skip and cursor.digest_query is not None:
        digests = await session.execute(Portal(PreparedStatement(cursor.digest_query, []), cursor.params))
        unchanged = await _digests_of(session, digests)
    rows.skip_changed(unchanged)
    rows.on_page()
    if unchanged is None:
        await _refuse_changed_rows(session, cursor)
    cursor.write_count = transactions.write_count


async def _refuse_changed_rows(session: SqlSession, cursor: Portal) -> None:
    """Raises NotSupported unless the cursor's query can run again, and still returns all remaining rows."""
    what = "a cursor with FOR UPDATE or FOR SHARE"
    advice = "fetch the rows before you write, or leave out that clause"
    description = (await session.runner.describe(cursor.statement.query)).description
    if description is not None and description.may_have_effects:
        raise NotSupported(f"{what} that calls a function of a user or one with effects, after a write: {advice}")
    current = await session.execute(Portal(cursor.statement, cursor.params))
    if not await _contains(session, current, cursor.result):
        raise NotSupported(f"{what} whose remaining rows have changed within its transaction: {advice}")


async def _refuse_outdated_rows(session: SqlSession, cursor: Portal) -> None:
    """Raises NotSupported unless the functions of the cursor's query still give its remaining rows, without effects."""
    current = await session.execute(Portal(cursor.statement, cursor.params))
    rows = cursor.result
    if current.effects or not await _contains(session, current, rows) or await _has_new_rows(session, current, rows):
        raise NotSupported(
            "a cursor whose VOLATILE functions give other rows after a write: fetch the rows first, or declare the"
            " functions STABLE"
        )


async def _has_new_rows(session: SqlSession, current: ResultSet, rows: ResultSet) -> bool:
    """Returns whether a new run, which has all unfetched `rows`, may have one that their filter had left out."""
    if rows.fetched_keys is None:
        return False
    surplus = 0  # of all rows
    unknown = 0  # of those that do not look like a fetched one
    for result, sign in ((current, 1), (rows, -1)):
        async for page in _unfetched(session, result):
            surplus += sign * len(page)
            unknown += sign * sum([key_of(row) not in rows.fetched_keys for row in page])
    return unknown > 0 or surplus > rows.position


async def _digests_of(session: SqlSession, rows: ResultSet) -> set[int] | None:
    """Returns the hashes of the rows' digests, or None if they are too many."""
    hashes: set[int] = set()
    async for page in _unfetched(session, rows):
        hashes.update([hash(row[-1]) for row in page])
        if len(hashes) > MAX_HASHES:
            return None
    return hashes


async def _contains(session: SqlSession, whole: ResultSet, part: ResultSet) -> bool:
    """Returns whether all unfetched rows of `part` are among those of `whole`, as often as they occur.

    It compares hashes of the rows. To keep only about MAX_HASHES in memory, it reads both results several times. Pass k
    looks at the hashes whose remainder modulo the number of passes is k.
    """
    passes = 1 + sum([len(page) async for page in _unfetched(session, part)]) // MAX_HASHES

    def hashes(page: list[Row], remainder: int) -> list[int]:
        return [row_hash for row_hash in map(hash, map(repr, page)) if row_hash % passes == remainder]

    for remainder in range(passes):
        missing = Counter[int]()
        async for page in _unfetched(session, part):
            missing.update(hashes(page, remainder))
        async for page in _unfetched(session, whole):
            present = hashes(page, remainder)
            missing.subtract(filter(missing.__contains__, present))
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
    if word := tokens.take("relative", "absolute"):
        return FetchDirection(FetchKind[word.upper()], _number(tokens))
    sign = -1 if tokens.take("forward", "backward") == "backward" else 1
    has_number = tokens.peek() in ("-", "+") or tokens.peek().isdecimal()
    if has_number:
        count = _number(tokens)
    else:
        count = ALL if tokens.take("all") else 1
    # A count of 0 fetches the current row again.
    return FetchDirection(FetchKind.STEPS if count else FetchKind.RELATIVE, sign * count)


def _number(tokens: TokenStream) -> int:
    """Reads an integer with an optional sign. Only its first 18 digits count, so that it stays below ALL."""
    sign = -1 if tokens.take("-", "+") == "-" else 1
    if not tokens.peek().isdecimal():
        raise tokens.syntax_error()
    return sign * int(tokens.next().lstrip("0")[:18] or 0)


def _scroll(rows: ResultSet, direction: FetchDirection) -> range:
    """Moves a SCROLL cursor, and returns the indexes of the rows that it fetches."""
    (kind, count) = direction
    start = rows.position
    end = rows.total + 1
    if kind != FetchKind.ABSOLUTE:
        target = start + count
    else:
        target = count if count >= 0 else end + count
    target = max(0, min(target, end))
    rows.seek(target)
    # The row at the position p has the index p - 1. The positions 0 and `end` have no row.
    if kind != FetchKind.STEPS:
        return range(target - 1, target) if 0 < target < end else range(0)
    return range(start, min(target, end - 1)) if count > 0 else range(start - 2, max(target, 1) - 2, -1)


async def _forward(session: SqlSession, rows: ResultSet, direction: FetchDirection) -> ResultSet:
    """Returns the rows that a cursor without SCROLL fetches. The cursor moves as they are read."""
    steps = direction.number - (rows.position if direction.kind == FetchKind.ABSOLUTE else 0)
    # Fetching the current row again counts as going back, because it is not kept.
    if steps < 0 or (steps == 0 and rows.position):
        if rows.can_scroll is None:
            raise NotSupported("going back in a cursor that was declared without SCROLL: declare it with SCROLL")
        hint = "Declare it with SCROLL option to enable backward scan."
        raise sql_error("55000", "cursor can only scan forward", hint)
    if direction.kind != FetchKind.STEPS and steps > 1:
        await _skip(session, rows.part(steps - 1))
        steps = 1
    return rows.part(steps)


async def _skip(session: SqlSession, rows: ResultSet) -> int:
    """Reads and drops all rows, and returns their number."""
    count = 0
    while not rows.is_exhausted:
        count += len(await rows.next_batch())
        await session.user.tasks.take_turn()
    return count


async def _unfetched(session: SqlSession, rows: ResultSet) -> AsyncIterator[list[Row]]:
    """Yields the rest of the rows in batches, without moving the cursor."""
    page, next_page = rows.unfetched()
    page_cursor = rows.cursor
    while True:
        for start in range(0, len(page), BATCH_ROWS):
            yield page[start : start + BATCH_ROWS]
            await session.user.tasks.take_turn()
        if not page_cursor or next_page is None:
            return
        result = await next_page(page_cursor)
        page = result.rows
        page_cursor = result.next
