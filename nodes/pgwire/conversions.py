"""Defines the jobs of a session whose cost grows with what its client sends or gets.

Each job is a struct with a method `run`, so that it can be sent to a worker process, and then does not hold up the
event loop. The session runs a job itself only if its `size` in bytes is small (`SqlSession.convert`). `result_type`
says how to decode the worker's answer. A worker passes its `evaluator` to every job, but these need none.

Each `run` raises BadRequest or TooLarge.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.pgwire import commands, messages
from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.copy_formats import (
    DEFAULT,
    MALFORMED,
    BinaryFormat,
    CopyFormat,
    CopyFormatName,
    CopyOptions,
    CsvFormat,
    TextFormat,
)
from nodes.pgwire.copy_statement import CopyStatement, converted, insert_head, parse_copy, targets_of
from nodes.pgwire.encodings import UTF8, Encoding
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from nodes.pgwire.tokens import TokenStream
from nodes.pgwire.types import TEXT, UserType
from txstore.errors import NotSupported, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import Result

# COPY FROM inserts its rows in batches of at most this many rows, and of about this many bytes.
BATCH_ROWS = 5_000
BATCH_BYTES = 256 << 10

CELL_WORK = 8  # in the `size` of a job, a value counts this many bytes besides its own
OTHER_FORM = "this form of COPY in a request: use an SQL session"
_EMPTY_LINE = ([""], [None])  # in the text format, and in CSV


class SplitQuery(msgspec.Struct, array_like=True, tag="split query"):
    """The job that splits a query into its commands."""

    result_type: ClassVar[Any] = tuple[SqlCommand, ...]

    text: str

    def run(self, evaluator: object = None) -> tuple[SqlCommand, ...]:
        return commands.split(self.text)


class ValueTypes(msgspec.Struct, array_like=True):
    """The types of a row's values, with all that is needed to convert them from and to the binary format.

    `oids` has an id for each value. A value in the text format has the id of TEXT, whose binary format is the same.
    """

    oids: list[int]
    encoding: Encoding
    user_types: dict[int, UserType]

    def codecs(self) -> BinaryCodecs:
        return BinaryCodecs(self.encoding, self.user_types)


class DecodeParameters(msgspec.Struct, array_like=True, tag="decode parameters"):
    """The job that converts the parameters of a Bind message to texts. A cell of None is NULL."""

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
    """The job that turns rows of texts into DataRow messages."""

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
    """Describes the data of one COPY: its options, and the types of its columns."""

    options: CopyOptions
    types: ValueTypes

    def format(self) -> CopyFormat:
        """Returns a new reader and writer for this layout."""
        if self.options.format == CopyFormatName.BINARY:
            return BinaryFormat(self.types.oids, self.types.codecs())
        return CsvFormat(self.options) if self.options.format == CopyFormatName.CSV else TextFormat(self.options)


class WriteCopyData(msgspec.Struct, array_like=True, tag="write copy"):
    """The job that turns rows of texts into CopyData messages, one for each row.

    `start` is the header of the format, or b"". Drivers expect it in one message with the first row.
    """

    result_type: ClassVar[Any] = bytes

    layout: CopyLayout
    start: bytes
    rows: list[Row]
    size: int

    def run(self, evaluator: object = None) -> bytes:
        lines = map(self.layout.format().write, self.rows)
        return b"".join(
            [messages.framed(b"d", line if index else self.start + line) for index, line in enumerate(lines)]
        )


class CopyBatch(msgspec.Struct, array_like=True):
    """Holds `count` rows as a JSON array of arrays of texts."""

    json: str
    count: int


class CopyProgress(msgspec.Struct, array_like=True):
    """The result of reading one piece of the data of COPY FROM, and the state with which the next piece is read.

    `expects_header` and `is_finished` are as in `CopyFormat`. `batches` has the complete rows. The piece has ended with
    `rest` bytes of an unfinished row, or at a `malformed` row, which has the wrong number of values.
    """

    expects_header: bool
    is_finished: bool = False
    batches: list[CopyBatch] = []
    rest: int = 0
    malformed: Row | None = None


class ReadCopyData(msgspec.Struct, array_like=True, tag="read copy"):
    """The job that parses a piece of the data of COPY FROM into batches of rows.

    `before` is the result for the previous piece, and `data` begins with the unfinished row that it has left. After a
    piece that `is_last`, the client sends no more.
    """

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
        # The batches end before the first row with the wrong number of values. An empty line is read as [""] or
        # [None], which is a valid row for a table without columns.
        malformed = (index for index, row in enumerate(rows) if len(row) != width and (width or row not in _EMPTY_LINE))
        end = next(malformed, len(rows))
        if end < len(rows):
            progress.malformed = rows[end]
        start = 0
        while start < end:
            # A long row that began in an earlier piece gets a batch of its own, because it alone may fill a request.
            is_long_row = not start and self.before.rest > BATCH_BYTES
            batch: list[Any] = rows[start : min(end, start + (1 if is_long_row else BATCH_ROWS))]
            if self.layout.options.default is not None:
                batch = [[False if value == DEFAULT else value for value in row] for row in batch]
            progress.batches.append(CopyBatch(msgspec.json.encode(batch).decode(), len(batch)))
            start += len(batch)
        return progress


class ParseCopy(msgspec.Struct, array_like=True, tag="parse copy"):
    """The job that parses the COPY of a request, which must be of CSV without a header.

    Its result also has the text of the query, or "".
    """

    result_type: ClassVar[Any] = tuple[CopyStatement, str]

    text: str

    def run(self, evaluator: object = None) -> tuple[CopyStatement, str]:
        parsed = commands.split(self.text)
        if len(parsed) != 1:
            raise NotSupported(OTHER_FORM)
        tokens = TokenStream(parsed[0])
        tokens.expect("copy")
        copy = parse_copy(tokens, UTF8, takes_default=True)
        if copy.options.format != CopyFormatName.CSV or copy.options.has_header:
            raise NotSupported(OTHER_FORM)
        if copy.query is None:
            return copy, ""
        first, tokens.at = copy.query
        return copy, tokens.text_since(first)


class ReadWholeCopy(msgspec.Struct, array_like=True, tag="read whole copy"):
    """The job that parses all `data` of a COPY FROM without a header. It returns the INSERT, and its parameter.

    `results` are the encoded results of COLUMNS for the table.
    """

    result_type: ClassVar[Any] = tuple[str, str]

    copy: CopyStatement
    results: bytes
    data: bytes

    def run(self, evaluator: object = None) -> tuple[str, str]:
        copy = self.copy
        (columns,) = msgspec.msgpack.decode(self.results, type=list[Result])
        targets = targets_of(columns.rows, copy.table, copy.column_names) if copy.column_names else []
        layout = CopyLayout(copy.options, ValueTypes([TEXT] * len(targets), UTF8, {}))
        query = converted(targets, has_defaults=copy.options.default is not None)
        return f"{insert_head(copy.table, targets)} {query}", self._batch(layout)

    def _batch(self, layout: CopyLayout) -> str:
        """Returns all rows as the JSON of a single batch."""
        progress = CopyProgress(expects_header=False)
        parts = []
        characters = 0
        end = 0
        # The data is read in pieces, because many short rows need far more memory than their text.
        while end < len(self.data):
            start = end - progress.rest
            end += max(BATCH_BYTES, progress.rest)
            progress = ReadCopyData(layout, progress, self.data[start:end], end >= len(self.data)).run()
            if progress.malformed is not None:
                raise sql_error(MALFORMED, "a row has another number of values than the COPY has columns")
            parts += [batch.json[1:-1] for batch in progress.batches]
            characters += sum([len(batch.json) for batch in progress.batches])
            if characters > MAX_MESSAGE_BYTES:
                raise TooLarge(f"the rows of one request have at most {MAX_MESSAGE_BYTES} characters: send fewer")
        return f"[{','.join(parts)}]"


class WriteWholeCopy(msgspec.Struct, array_like=True, tag="write whole copy"):
    """The job that replaces the rows in the encoded `results` of a query by one value: the data of COPY TO."""

    result_type: ClassVar[Any] = Result

    options: CopyOptions
    results: bytes

    def run(self, evaluator: object = None) -> Result:
        (result,) = msgspec.msgpack.decode(self.results, type=list[Result])
        data = b"".join(map(CsvFormat(self.options).write, result.rows))
        return Result(rows=[[data]], row_count=len(result.rows), next=result.next)
