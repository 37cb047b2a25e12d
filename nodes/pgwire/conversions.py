"""Defines the work of a session that grows with what its client sends or gets. A worker does it, unless its `size` in
bytes is small (`StatementProcessor.compute`). Each `run` raises BadRequest or TooLarge."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.pgwire import commands, messages
from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.copy_formats import BinaryFormat, CopyFormat, CopyOptions, CsvFormat, TextFormat
from nodes.pgwire.encodings import Encoding
from nodes.pgwire.messages import Row
from nodes.pgwire.types import UserType
from txstore.errors import TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES

# of COPY
BATCH_ROWS = 5_000
BATCH_BYTES = 256 << 10
CELL_WORK = 8  # a value counts this many bytes besides its own


class SplitQuery(msgspec.Struct, array_like=True, tag="split query"):
    result_type: ClassVar[Any] = tuple[SqlCommand, ...]

    text: str

    def run(self, evaluator: object = None) -> tuple[SqlCommand, ...]:
        return commands.split(self.text)


class ValueTypes(msgspec.Struct, array_like=True):
    """A value in the text format has the id of TEXT, whose binary format is the same."""

    oids: list[int]
    encoding: Encoding
    user_types: dict[int, UserType]

    def codecs(self) -> BinaryCodecs:
        return BinaryCodecs(self.encoding, self.user_types)


class DecodeParameters(msgspec.Struct, array_like=True, tag="decode parameters"):
    result_type: ClassVar[Any] = Row

    types: ValueTypes
    cells: list[bytes | None]
    size: int

    def run(self, evaluator: object = None) -> Row:
        codecs = self.types.codecs()
        texts: Row = []
        characters = 0
        for cell, oid in zip(self.cells, self.types.oids, strict=True):
            texts.append(None if cell is None else codecs.unpacked(oid, cell))
            characters += len(texts[-1] or "")
            if characters > MAX_MESSAGE_BYTES:
                raise TooLarge(f"the parameters have over {MAX_MESSAGE_BYTES} characters")
        return texts


class EncodeRows(msgspec.Struct, array_like=True, tag="encode rows"):
    """Makes DataRow messages."""

    result_type: ClassVar[Any] = bytes

    types: ValueTypes
    rows: list[Row]
    size: int

    def run(self, evaluator: object = None) -> bytes:
        packers = list(map(self.types.codecs().packer, self.types.oids))
        encoded = []
        for row in self.rows:
            cells = [None if text is None else pack(text) for pack, text in zip(packers, row, strict=True)]
            encoded.append(messages.data_row(cells))
        return b"".join(encoded)


class CopyLayout(msgspec.Struct, array_like=True):
    options: CopyOptions
    types: ValueTypes

    def format(self) -> CopyFormat:
        if self.options.format == "binary":
            return BinaryFormat(self.types.oids, self.types.codecs())
        return CsvFormat(self.options) if self.options.format == "csv" else TextFormat(self.options)


class WriteCopyData(msgspec.Struct, array_like=True, tag="write copy"):
    """Makes CopyData messages. Drivers expect the `start` in one message with the first row."""

    result_type: ClassVar[Any] = bytes

    layout: CopyLayout
    start: bytes
    rows: list[Row]
    size: int

    def run(self, evaluator: object = None) -> bytes:
        lines = map(self.layout.format().write, self.rows)
        return b"".join([messages.framed(b"d", line if at else self.start + line) for at, line in enumerate(lines)])


class CopyBatch(msgspec.Struct, array_like=True):
    """Holds `count` rows as a JSON array of arrays of texts."""

    json: str
    count: int


class CopyProgress(msgspec.Struct, array_like=True):
    """The data has ended with `rest` bytes of an unfinished row, or at a `malformed` row of another width."""

    expects_header: bool
    is_finished: bool = False
    batches: list[CopyBatch] = []
    rest: int = 0
    malformed: Row | None = None


class ReadCopyData(msgspec.Struct, array_like=True, tag="read copy"):
    result_type: ClassVar[Any] = CopyProgress

    layout: CopyLayout
    before: CopyProgress
    data: bytes
    is_last: bool

    @property
    def size(self) -> int:
        return len(self.data)

    def run(self, evaluator: object = None) -> CopyProgress:
        format = self.layout.format()
        format.expects_header = self.before.expects_header
        format.is_finished = self.before.is_finished
        data = bytearray(self.data)
        rows = format.read(data, self.is_last)
        if len(data) > MAX_MESSAGE_BYTES:
            raise TooLarge(f"a row of COPY has at most {MAX_MESSAGE_BYTES} bytes")
        progress = CopyProgress(format.expects_header, format.is_finished, rest=len(data))
        width = len(self.layout.types.oids)
        end = next((at for at, row in enumerate(rows) if len(row) != width and (width or row != [""])), len(rows))
        if end < len(rows):
            progress.malformed = rows[end]
        start = 0
        while start < end:
            is_long_row = not start and self.before.rest > BATCH_BYTES  # it may fill a request by itself
            batch = rows[start : min(end, start + (1 if is_long_row else BATCH_ROWS))]
            progress.batches.append(CopyBatch(msgspec.json.encode(batch).decode(), len(batch)))
            start += len(batch)
        return progress
