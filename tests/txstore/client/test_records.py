"""The readers of CSV and JSON lines give each row its line, and COPY gets the values that the file has."""

from __future__ import annotations

import io
import sys
import threading
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.pgwire.copy_formats import CopyFormatName, CopyOptions, CsvFormat
from nodes.pgwire.encodings import UTF8
from txstore.client.bulk import formats, records
from txstore.client.bulk.batches import batches
from txstore.client.bulk.layout import TableLayout
from txstore.errors import NotSupported, StoreError

LAYOUT = TableLayout("t", [["t", name, name, "text", "text", False, False, None, None, None, None] for name in "ab"])
TEXTS = st.text('",\r\n\\. x\ufeff\u2028', max_size=5)


def copy_format() -> CsvFormat:
    return CsvFormat(CopyOptions(UTF8, CopyFormatName.CSV))


def read(format: str, data: bytes, layout: TableLayout = LAYOUT) -> list[tuple[int, Any]]:
    """Returns the line of each row, and the values that COPY reads for it."""
    return [
        (row.line, *copy_format().read(bytearray(row.text + b"\n"), is_last=True))
        for batch in batches(layout, formats.reader(format, io.BytesIO(data)), skip=0, max_rows=0)
        for row in batch.rows
    ]


def one_column(type: str) -> TableLayout:
    parts = f'[["{type}", "", "{type.removesuffix("[]")}"]]' if type.endswith("[]") else None
    return TableLayout("t", [["t", "a", "a", type, type, False, False, None, None, None, parts]])


@given(st.lists(st.lists(TEXTS | st.none(), min_size=2, max_size=2)))
def test_what_copy_has_written_is_read_again(rows: list[list[str | None]]) -> None:
    file = io.BytesIO()
    formats.writer("csv", LAYOUT, file).add([[b"".join(map(copy_format().write, rows))]])
    assert [row for _, row in read("csv", file.getvalue())] == rows


def test_a_file_from_a_spreadsheet_is_read() -> None:
    data = b'\xef\xbb\xbf"a",b\r\n"1\r\n2",\r\n\r\n"",3'
    assert read("csv", data) == [(2, ["1\r\n2", None]), (5, ["", "3"])]


def test_in_one_column_an_empty_line_is_null_and_no_value_ends_the_data() -> None:
    assert read("csv", b"a\n\n\\.\n1\n", one_column("text")) == [(2, [None]), (3, ["\\."]), (4, ["1"])]


@pytest.mark.parametrize(
    ("type", "json", "text"),
    [
        ("text[]", r'[["a\n\"\\", null], ["NULL", 1.50]]', '{{"a\n\\"\\\\",null},{"NULL",1.50}}'),
        ("jsonb[]", '["a", {"b": 1}]', r'{"\"a\"","{\"b\": 1}"}'),
        ("jsonb[]", "[1, [2]]", '{1,"[2]"}'),
        ("box[]", '["(1,1),(0,0)", null]', '{"(1,1),(0,0)";null}'),
        ("jsonb", '["a", 1.50]', '["a", 1.50]'),
        ("integer[]", '"[0:0]={1}"', "[0:0]={1}"),
    ],
)
def test_a_list_is_an_array_only_in_a_column_of_arrays(type: str, json: str, text: str) -> None:
    assert read("jsonl", f'{{"a": {json}}}'.encode(), one_column(type)) == [(1, [text])]


@pytest.mark.parametrize(
    ("format", "data", "line"),
    [
        ("csv", b"a,a\n", 1),
        ("csv", b"a,b\n1,2\n1,2,3\n", 3),
        ("csv", b'a,b\n1,"2\n3,4\n', 2),
        ("csv", b'a,b\n5" nail,x\n6" nail,y\n', 2),
        ("csv", b"b,a\nx\r,1\n", 2),
        ("csv", b"a\n\\.\r\r\n", 2),
        ("csv", b"a,b\r1,2\r", 1),
        ("csv", b"a,\xff\n", 1),
        ("csv", b"a\n" + b"x" * 101, 2),
        ("csv", b'a\n"' + b"x\n" * 101 + b'"', 2),
        ("jsonl", b'{"a": 1}\n\n[1]\n', 3),
        ("jsonl", b'{"a": 1}, {"a": 2}\n', 1),
        ("jsonl", b'{"a": "\xff"}\n', 1),
    ],
)
def test_a_line_that_cannot_be_read_is_named(
    format: str, data: bytes, line: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "MAX_LINE_BYTES", 100)
    with pytest.raises(StoreError) as refused:
        read(format, data)
    assert refused.value.info.detail["line"] == line


def test_parquet_is_read_only_by_the_calling_thread() -> None:
    """A process aborts if it exits while one of Arrow's threads releases what it has read."""
    threads = set()

    class WatchedFile(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            threads.add(threading.get_ident())
            return super().read(size)

    writer = formats.parquet().ParquetWriter(LAYOUT, file := WatchedFile())
    writer.add([["one", "two"]])
    writer.close()
    assert [bytes(record.values["b"]) for record in formats.reader("parquet", file)] == [b'"two"']
    assert threads == {threading.get_ident()}


def test_without_pyarrow_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "txstore.client.bulk.parquet", raising=False)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(NotSupported, match=r"pip install 'txstore\[parquet\]'"):
        read("parquet", b"")
