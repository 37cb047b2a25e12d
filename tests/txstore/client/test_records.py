"""The readers of CSV and JSON lines give each row its line, and COPY gets the values that the file has."""

from __future__ import annotations

import csv
import io
import sys
import threading
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.bulk import copy_format, layout_of, read_rows
from txstore.client.bulk import formats, records
from txstore.client.bulk.layout import TableLayout
from txstore.client.bulk.options import DEFAULT_OPTIONS
from txstore.errors import NotSupported, StoreError

LAYOUT = layout_of(a="text", b="text")
TEXTS = st.text('",\r\n\\.D; x\ufeff\u2028', max_size=5)


def read(format: str, data: bytes, layout: TableLayout = LAYOUT) -> list[tuple[int, Any]]:
    """Returns the line of each row, and the values that COPY reads for it."""
    return read_rows(format, data, layout)


def one_column(type: str) -> TableLayout:
    return layout_of(a=type)


@given(st.lists(st.lists(TEXTS | st.none(), min_size=2, max_size=2)))
def test_what_copy_has_written_is_read_again(rows: list[list[str | None]]) -> None:
    file = io.BytesIO()
    formats.writer("csv", LAYOUT, file).add([[b"".join(map(copy_format().write, rows))]])
    assert [row for _, row in read("csv", file.getvalue())] == rows


def test_a_file_from_a_spreadsheet_is_read() -> None:
    data = b'\xef\xbb\xbf"a",b\r\n"1\r\n2",\r\n\r\n"",3'
    assert read("csv", data) == [(2, ["1\r\n2", None]), (5, ["", "3"])]


def test_a_quote_within_a_field_is_part_of_it() -> None:
    assert read("csv", b'a,b\n5" nail,x\n6" nail,y\n') == [(2, ['5" nail', "x"]), (3, ['6" nail', "y"])]


def test_a_quoted_field_may_be_long_but_not_endless() -> None:
    text = "x" * 200_000
    assert read("csv", f'a,b\n"{text}",\n'.encode()) == [(2, [text, None])]
    assert csv.field_size_limit() == 128 << 10, "the caller's limit stays"
    with pytest.raises(StoreError, match="field larger than field limit"):
        read("csv", b'a\n"' + (b"x" * 1_000_000 + b"\n") * 35 + b'"')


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
        ("csv", b'a,b\n"5" nail,x\n', 2),
        ("csv", b"b,a\nx\r,1\n", 2),
        ("csv", b"a,b,\n1,2,3\n", 2),
        ("csv", b"1,2\na,b\n", 2),
        ("csv", b"a,\xff\n", 1),
        ("csv", b"a\n" + b"x" * 101, 2),
        ("jsonl", b'{"a": 1}\n\n[1]\n', 3),
        ("jsonl", b'{"a": 1}, {"a": 2}\n', 1),
        ("jsonl", b'{"a": "\xff"}\n', 1),
    ],
)
def test_a_line_that_cannot_be_read_is_named(
    format: str, data: bytes, line: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "MAX_LINE_CHARACTERS", 100)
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

    writer = formats.optional("parquet").ParquetWriter(LAYOUT, file := WatchedFile())
    writer.add([["one", "two"]])
    writer.close()
    found = formats.reader("parquet", file, LAYOUT, DEFAULT_OPTIONS)
    assert [bytes(record.values[1]) for record in found] == [b'"two"']
    assert threads == {threading.get_ident()}


def test_without_pyarrow_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "txstore.client.bulk.parquet", raising=False)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(NotSupported, match=r"pip install 'txstore\[parquet\]'"):
        read("parquet", b"")
