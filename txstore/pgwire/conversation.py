"""Answers the messages of a session, in the simple and the extended protocol.

The source is the chapter "Message Flow" of PostgreSQL's manual. Two look-aheads save round trips to the nodes, and are
safe because a client must send Sync or Flush before it may wait for an answer. An Execute that Sync follows can be a
one-shot request. A Describe that Execute follows gets the columns of the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from nodes.errors import StoreError
from txstore.pgwire import binary, commands, messages, portals, types
from txstore.pgwire import settings as names
from txstore.pgwire.channel import Channel
from txstore.pgwire.commands import DDL, OWN, READ, WRITE, Command
from txstore.pgwire.errors import Fatal, fields_of, refusal
from txstore.pgwire.messages import Fields
from txstore.pgwire.portals import BINARY, Portal, Prepared, formats_for
from txstore.pgwire.rows import Rows
from txstore.pgwire.session import Session

MOST_BYTES = 16 << 20  # of a message
MOST_TOGETHER = 1_000
LONG_BYTES = 20_000  # another thread reads a longer text or value, so that other connections go on meanwhile

SYNC, QUERY, DESCRIBE, EXECUTE, TERMINATE = b"S", b"Q", b"D", b"E", b"X"
_UNKNOWN = 705  # the type of a string literal


class Conversation:
    def __init__(self, channel: Channel, session: Session) -> None:
        self._channel, self._session = channel, session
        self._is_skipping = False  # after an error in the extended protocol, until Sync
        self._undescribed: Portal | None = None  # its Describe waits for the Execute that follows

    async def run(self) -> None:
        """Returns when the client says goodbye. Raises Closed or Fatal."""
        await self._ready()
        while (message := await self._channel.message(MOST_BYTES))[0] != TERMINATE:
            kind, body = message
            if kind not in _HANDLERS:
                raise Fatal(f"invalid frontend message type {kind[0]}")
            if self._is_skipping and kind != SYNC:
                continue
            self._is_skipping = not await self._guarded(self._handle(kind, body)) and kind not in (QUERY, SYNC)
            if kind in (QUERY, SYNC):
                await self._guarded(self._end_implicit_block())
                await self._ready()
            await (self._channel.flush() if self._is_skipping else self._channel.flush_if_long())

    async def _handle(self, kind: bytes, body: bytes) -> None:
        await self._session.user.check()
        await _HANDLERS[kind](self, Fields(body))

    async def _guarded(self, work: Awaitable[None]) -> bool:
        """Reports an error, which makes the transaction fail. Returns whether there was none."""
        try:
            await work
        except StoreError as error:
            self._channel.send(messages.error(fields_of(error)))
            self._undescribed = None
            if (block := self._session.transactions.block) is not None:
                block.is_failed = True
            return False
        return True

    async def _end_implicit_block(self) -> None:
        block = self._session.transactions.block
        if block is None or not block.is_explicit:
            await self._session.end_block(commits=True)

    async def _ready(self) -> None:
        for name, value in self._session.settings.news():
            self._channel.send(messages.framed(b"S", messages.strings(name, value)))
        block = self._session.transactions.block
        self._channel.send(messages.framed(b"Z", b"I" if block is None else b"E" if block.is_failed else b"T"))
        await self._channel.flush()

    # -- the simple protocol

    async def _on_query(self, fields: Fields) -> None:
        found, session = await _split(fields.string()), self._session
        fields.end()
        session.statements.drop("")
        if not found:
            self._channel.send(messages.EMPTY)
        tail = _start_of_tail(found)
        for at, command in enumerate(found):
            if at == tail and self._may_run_together(found[at:]):
                for rows in await session.transactions.run_together(found[at:]):
                    await self._send(rows, [], is_described=False)
                return
            if command.marks:
                raise refusal("42P02", f"there is no parameter {command.marks[0].word}")
            rows = await session.execute(Portal(Prepared(command, [])), is_alone=at == len(found) - 1)
            await self._send(rows, [], is_described=False)

    def _may_run_together(self, found: Sequence[Command]) -> bool:
        """Returns whether these last statements of a query can be one request. Its results cannot come in pages, so
        reads take part only if an idempotency key requires that."""
        kinds = {each.kind for each in found}
        is_keyed = WRITE in kinds and self._session.settings[names.KEY] != ""
        is_fitting = kinds in ({DDL}, {WRITE}) or is_keyed
        return is_fitting and 1 < len(found) <= MOST_TOGETHER and not self._session.transactions.has_begun

    async def _send(self, rows: Rows, given: Sequence[int], is_described: bool, most: int = 0) -> bool:
        """Sends up to `most` rows, or all. Returns whether the statement is complete."""
        channel, count = self._channel, 0
        formats = () if rows.columns is None else formats_for(given, len(rows.columns))
        if rows.columns is not None:
            encode = portals.encoder(rows.columns, formats)
            if not is_described:
                channel.send(messages.columns(rows.columns, formats))
            async for batch in rows.batches(most):
                channel.send(b"".join([messages.row(encode(row)) for row in batch]))
                count += len(batch)
                await channel.flush_if_long()
        tag = f"{rows.tag} {count}" if rows.is_counted else rows.tag
        channel.send(messages.framed(b"C", messages.strings(tag)) if rows.is_over else messages.SUSPENDED)
        return rows.is_over

    # -- the extended protocol

    async def _on_parse(self, fields: Fields) -> None:
        session, name, found = self._session, fields.string(), await _split(fields.string())
        oids = [fields.integer() & 0xFFFFFFFF for _ in range(fields.count())]
        fields.end()
        if len(found) > 1:
            raise refusal("42601", "cannot insert multiple commands into a prepared statement")
        if name and session.statements.get(name) is not None:
            raise refusal("42P05", f'prepared statement "{name:.80}" already exists')
        statement = Prepared(None, [0 if each == _UNKNOWN else each for each in oids])
        for command in found:
            session.refuse_if_failed(command)
            statement.command = command.with_casts([types.cast_to(each) for each in oids])
            statement.oids += [0] * (command.count - len(oids))
            if command.kind in (READ, WRITE) and await self._channel.next_type() == SYNC:
                await session.transactions.describe(statement.command)  # the client only wants to see its errors
        session.statements.put(name, statement, statement.size)
        self._channel.send(messages.PARSED)

    async def _on_bind(self, fields: Fields) -> None:
        session, name = self._session, fields.string()
        statement = session.statement(fields.string())
        given = [fields.count() for _ in range(fields.count())]
        cells = [fields.cell() for _ in range(fields.count())]
        portal = Portal(statement, formats=[fields.count() for _ in range(fields.count())])
        fields.end()
        if len(cells) != len(statement.oids):
            words = f"bind message supplies {len(cells)} parameters, but the statement requires {len(statement.oids)}"
            raise refusal("08P01", words)
        if name and session.portals.get(name) is not None:
            raise refusal("42P03", f'portal "{name:.80}" already exists')
        formats = formats_for(given, len(cells))
        if any(format == BINARY and not oid for format, oid in zip(formats, statement.oids, strict=True)):
            await session.describe(statement)
        arguments = cells, formats, statement.oids
        is_long = sum([len(each or b"") for each in cells]) > LONG_BYTES
        portal.params = await asyncio.to_thread(_texts, *arguments) if is_long else _texts(*arguments)
        session.portals.put(name, portal, portal.size)
        self._channel.send(messages.BOUND)

    async def _on_describe(self, fields: Fields) -> None:
        session, kind, name = self._session, fields.take(1), fields.string()
        fields.end()
        if kind == b"S":
            await session.describe(statement := session.statement(name))
            formats = formats_for([], len(statement.columns or ()))
            self._channel.send(messages.parameters(statement.oids) + messages.columns(statement.columns, formats))
        elif kind != b"P":
            raise refusal("08P01", f"invalid DESCRIBE message subtype {kind[0]}")
        elif _may_wait(portal := session.portal(name)) and await self._channel.next_type() == EXECUTE:
            self._undescribed = portal
        else:
            await self._describe(portal)

    async def _describe(self, portal: Portal) -> None:
        if portal.rows is None:
            await self._session.describe(portal.statement)
        columns = portal.statement.columns if portal.rows is None else portal.rows.columns
        self._channel.send(messages.columns(columns, formats_for(portal.formats, len(columns)) if columns else ()))

    async def _on_execute(self, fields: Fields) -> None:
        name, most = fields.string(), max(0, fields.integer())
        fields.end()
        portal, undescribed, self._undescribed = self._session.portal(name), self._undescribed, None
        if undescribed is not None and undescribed is not portal:
            await self._describe(undescribed)
        if (command := portal.statement.command) is None:
            self._channel.send(messages.EMPTY)
            return
        self._session.refuse_if_failed(command)
        if is_first := portal.rows is None:
            is_alone = command.kind != OWN and await self._channel.next_type() == SYNC
            portal.rows = await self._session.execute(portal, is_alone)
        if undescribed is portal:
            await self._describe(portal)
        if not await self._send(portal.rows, portal.formats, is_described=True, most=most) and is_first:
            await self._session.keep(name, portal)

    async def _on_close(self, fields: Fields) -> None:
        kind, name = fields.take(1), fields.string()
        fields.end()
        if kind not in (b"S", b"P"):
            raise refusal("08P01", f"invalid CLOSE message subtype {kind[0]}")
        (self._session.statements if kind == b"S" else self._session.portals).drop(name)
        self._channel.send(messages.CLOSED)

    async def _on_flush(self, _: Fields) -> None:
        await self._channel.flush()

    async def _on_nothing(self, _: Fields) -> None:
        """Handles Sync, and the rest of a COPY that has failed."""


_HANDLERS: dict[bytes, Callable[[Conversation, Fields], Awaitable[None]]] = {
    QUERY: Conversation._on_query,
    b"P": Conversation._on_parse,
    b"B": Conversation._on_bind,
    DESCRIBE: Conversation._on_describe,
    EXECUTE: Conversation._on_execute,
    b"C": Conversation._on_close,
    b"H": Conversation._on_flush,
    **dict.fromkeys((SYNC, b"d", b"c", b"f"), Conversation._on_nothing),
}


async def _split(text: str) -> Sequence[Command]:
    return await asyncio.to_thread(commands.split, text) if len(text) > LONG_BYTES else commands.split(text)


def _start_of_tail(found: Sequence[Command]) -> int:
    """Returns the place after the last command that the session runs itself, or at which DDL begins or ends."""
    at = len(found)
    while at and not found[at - 1].tokens and (found[at - 1].kind == DDL) == (found[-1].kind == DDL):
        at -= 1
    return at


def _may_wait(portal: Portal) -> bool:
    """COPY sends its own messages while it runs, so its description must come first."""
    command = portal.statement.command
    return command is not None and command.tag != "COPY"


def _texts(cells: messages.Cells, formats: Sequence[int], oids: Sequence[int]) -> list[str | None]:
    return [
        None if cell is None else binary.unpacked(oid, cell) if format == BINARY else messages.decoded(cell)
        for cell, format, oid in zip(cells, formats, oids, strict=True)
    ]
