"""The readers of CSV and JSON lines give each row its line, and tell NULL from the empty text."""

from __future__ import annotations

import csv
import io
import json
import sys
import threading
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from txstore.client.bulk import formats, records
from txstore.client.bulk.layout import TableLayout
from txstore.errors import NotSupported, StoreError

LAYOUT = TableLayout("t", [["t", name, name, "text", "text", False, False, None, None, None] for name in "ab"])
TEXTS = st.text('",\r\n\\. x\ufeff\u2028', max_size=5)


def read(format: str, data: bytes) -> list[tuple[int, Any]]:
    return [(record.line, json.loads(record.text)) for record in formats.reader(format, io.BytesIO(data))]


@given(st.lists(st.lists(TEXTS | st.none(), min_size=2, max_size=2)))
def test_what_is_written_as_csv_is_read_again_also_by_python(rows: list[list[str | None]]) -> None:
    file = io.BytesIO()
    formats.writer("csv", LAYOUT, file).add(rows)
    assert [list(row.values()) for _, row in read("csv", file.getvalue())] == rows
    by_python = list(csv.reader(io.StringIO(file.getvalue().decode(), newline="")))
    assert by_python[1:] == [[text or "" for text in row] for row in rows]


def test_a_file_from_a_spreadsheet_is_read() -> None:
    data = b'\xef\xbb\xbf"a",b\r\n"1\r\n2",\r\n\r\n"",3'
    assert read("csv", data) == [(2, {"a": "1\r\n2", "b": None}), (5, {"a": "", "b": "3"})]


def test_an_empty_line_is_null_if_there_is_one_column() -> None:
    assert read("csv", b"a\n\n1\n") == [(2, {"a": None}), (3, {"a": "1"})]


@pytest.mark.parametrize(
    ("format", "data", "line"),
    [
        ("csv", b"a,a\n", 1),
        ("csv", b"a,b\n1,2\n1,2,3\n", 3),
        ("csv", b'a,b\n1,"2\n3,4\n', 2),
        ("csv", b'a,b\n1,2"x"\n', 2),
        ("csv", b"a,b\n1,\xff\n", 2),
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
    assert [json.loads(each.text) for each in formats.reader("parquet", file)] == [{"a": "one", "b": "two"}]
    assert threads == {threading.get_ident()}


def test_without_pyarrow_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "txstore.client.bulk.parquet", raising=False)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(NotSupported, match=r"pip install 'txstore\[parquet\]'"):
        read("parquet", b"")
