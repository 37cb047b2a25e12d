"""Reads files whose rows stand below a header: CSV, and the cells of a sheet (xlsx.py).

The table's columns show which row is the header, and which delimiter a CSV file has, so neither is guessed.
"""

from __future__ import annotations

import csv
import importlib.util
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import chain, islice
from typing import IO, Any, NamedTuple

from txstore.client.bulk.layout import TableLayout
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import ENCODING_ADVICE, MAX_LINE_CHARACTERS, Field, Record, lines_of, parse_error
from txstore.client.bulk.spellings import has_empty_text, respelled
from txstore.client.bulk.values import quoted

DELIMITERS = ",;\t|"
TEXT_TYPES = ("text", "character varying", "character", "bpchar", "citext")
HEAD_ROWS = 30  # the header is one of the first rows
HEAD_CHARACTERS = 200_000  # of each line in which the header is sought

GridRow = tuple[int, list[Field]]
"""The number of a row's first line, and its cells."""


def _own_csv_module() -> Any:
    """Returns a new instance of the C module behind `csv`, which takes fields as long as a line.

    Each instance has one limit for all its readers. That of `csv` is far too low, and belongs to the calling program.
    """
    spec: Any = importlib.util.find_spec("_csv")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.field_size_limit(MAX_LINE_CHARACTERS)
    return module


_csv = _own_csv_module()


def from_csv(file: IO[bytes], layout: TableLayout, options: LoadOptions) -> Iterator[Record]:
    """Yields the records of a CSV file. As in COPY, an empty field is NULL, and `""` is the empty text."""
    with closing(lines_of(file, options.encoding)) as lines:
        head = list(islice(lines, HEAD_ROWS))
        headers = {delimiter: find_header(_head_rows(head, delimiter), layout) for delimiter in DELIMITERS}
        delimiter = max(headers, key=lambda delimiter: headers[delimiter].rank())
        header = headers[delimiter]
        # Spaces after each delimiter of the header are the file's layout, and so belong to no value.
        is_spaced = len(header.cells) > 1 and all(
            isinstance(cell, str) and cell.startswith(" ") and cell not in layout.by_name for cell in header.cells[1:]
        )
        rows = _csv_rows(chain(head[header.line - 1 :], lines), header.line, delimiter, is_spaced)
        if header.cells:
            body = below_header(header, next(rows)[1], rows, layout, options)
            if options.null is None and _quotes_everything(head[header.line - 1], header.cells, delimiter):
                body = _without_empty_texts(body, layout)
            # Semicolons and tabs are common where 1.234 is more than a thousand.
            yield from respelled(body, layout, options, trusts_point=delimiter == ",")


def _quotes_everything(line: str, cells: list[Field], delimiter: str) -> bool:
    """Returns whether all names in the header's `line` are in quotes, although one needs none. COPY never does that."""
    names = [_text(cell) for cell in cells]
    return line.rstrip() == delimiter.join(map(quoted, names)) and any(map(str.isidentifier, names))


def _without_empty_texts(body: Iterator[Record], layout: TableLayout) -> Iterator[Record]:
    """Passes on the records of a program that quotes everything, and so may have written NULL as `""`."""
    for record in body:
        if "" in record.values:
            for name, value in zip(record.names, record.values, strict=True):
                column = layout.by_name[name]
                if value == "" and column.base in TEXT_TYPES and not (column.is_required or column.is_generated):
                    advice = "pass --null '' for NULL, or --null '\\N' for the empty text"
                    raise parse_error(
                        record.line, f'the file quotes everything, so "" in {name} is ambiguous: {advice}'
                    )
        yield record


def _head_rows(head: list[str], delimiter: str) -> list[GridRow]:
    """Splits the first lines leniently, because a title need not be valid CSV."""
    reader = _csv.reader((line[:HEAD_CHARACTERS] for line in head), delimiter=delimiter)
    rows = list[GridRow]()
    line = 1
    with suppress(_csv.Error):
        for cells in reader:
            rows.append((line, list(cells)))
            line = reader.line_num + 1
    return rows


def _csv_rows(lines: Iterable[str], first_line: int, delimiter: str, is_spaced: bool) -> Iterator[GridRow]:
    reader = _csv.reader(lines, delimiter=delimiter, quoting=csv.QUOTE_NOTNULL, skipinitialspace=is_spaced, strict=True)
    line = first_line
    try:
        for cells in reader:
            yield line, cells
            line = first_line + reader.line_num
    except _csv.Error as error:
        raise parse_error(line, f"a quoted field does not end, or has text after its end: {error}") from None


class Header(NamedTuple):
    """The row that is most like a header. It has no `cells` if the file is empty.

    It `is_exact` if it is the first line, and spells each name as the table does. `known_count` of its cells name a
    column. `widest_title` is the most cells of a row above it.
    """

    line: int
    cells: list[Field]
    is_exact: bool
    known_count: int
    widest_title: int

    def rank(self) -> tuple[bool, bool, int, int]:
        """Returns a key that is greater for a likelier header."""
        return bool(self.cells), self.is_exact, self.known_count, -self.line


def find_header(head: list[GridRow], layout: TableLayout) -> Header:
    """Returns the first of the rows that name the most columns of the table, unless line 1 is an exact header."""
    candidates = [Header(line=1, cells=[], is_exact=False, known_count=0, widest_title=0)]
    widest = 0
    for line, cells in head:
        is_exact = line == 1 and bool(cells) and all(isinstance(cell, str) and cell in layout.by_name for cell in cells)
        filled = [_text(cell) for cell in cells if not _is_blank(cell)]
        if filled or is_exact:
            known_count = sum(layout.find(text) is not None for text in filled)
            candidates.append(Header(line, cells, is_exact, known_count, widest))
        widest = max(widest, len(filled))
    return max(candidates, key=Header.rank)


def below_header(
    header: Header, cells: list[Field], rows: Iterable[GridRow], layout: TableLayout, options: LoadOptions
) -> Iterator[Record]:
    """Yields a record for each of the `rows` that follow the header with these `cells`."""
    width = len(cells)
    unnamed = [index for index, cell in enumerate(cells) if _is_blank(cell) and _text(cell) not in layout.by_name]
    names = _names(header, [_text(cell) for index, cell in enumerate(cells) if index not in unnamed], layout)
    required = [column for column in layout.columns if column.is_required]

    def keeps(empty_row: list[Field]) -> bool:
        """By default, an empty row is kept if an unload may have written it for NULLs and empty texts."""
        if options.empty_rows:
            return options.empty_rows == "keep"
        by_name = dict(zip(header.cells, empty_row, strict=False))
        return header.is_exact and all(by_name.get(column.name) == "" and has_empty_text(column) for column in required)

    for line, values in rows:
        if not values and width == 1:
            values = [None]
        if len(values) != width:
            if all(map(_is_blank, values)):
                continue
            raise parse_error(line, f"the row has {len(values)} fields, and the header has {width}")
        if not values[0] and _is_empty_row(values) and not keeps(values):
            continue
        for index in reversed(unnamed):
            if not _is_blank(values.pop(index)):
                raise parse_error(line, f"field {index + 1} has a value, but no name in the header")
        if options.null is not None:
            values = [None if value == options.null else value for value in values]
        yield Record(line, names, values)


def _names(header: Header, texts: list[str], layout: TableLayout) -> tuple[str, ...]:
    """Returns the names of the table's columns for the `texts` of the header."""
    if any("\0" in text for text in texts):
        raise parse_error(header.line, f"the file has NUL characters, which no name has: {ENCODING_ADVICE}", "22021")
    if not (header.is_exact or header.known_count):
        columns = ", ".join(layout.by_name)
        raise parse_error(
            header.line,
            f"the file needs a header, but none of its first lines names a column of {layout.name} ({columns:.200}) "
            f"between commas, semicolons, tabs or bars; this one begins with {texts[0]!r:.80}",
        )
    names = layout.names_for(texts, header.line)
    if header.widest_title >= len(names):
        raise parse_error(header.line, "this is the header, but a line above it is too wide for a title: remove that")
    return names


def _text(cell: Field) -> str:
    return cell if isinstance(cell, str) else bytes(cell or b"").decode()


def _is_blank(cell: Field) -> bool:
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _is_empty_row(values: list[Field]) -> bool:
    """Returns whether all cells are empty. In a single column, `""` is a value, because it is no line of delimiters."""
    return values == [None] or (len(values) > 1 and not any(values))
