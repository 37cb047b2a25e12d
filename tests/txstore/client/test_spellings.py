"""A value keeps its meaning, or the load says why it could not."""

from __future__ import annotations

import io
from datetime import datetime
from typing import Any
from zipfile import ZipFile

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter

from tests.support.bulk import layout_of, read_rows, workbook
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.xlsx import SheetWriter
from txstore.errors import BadRequest, TooLarge

NOON = datetime.fromisoformat("2026-04-03 12:00")


def value_of(type: str, format: str, content: Any, **options: str) -> str | None:
    """Returns the text that COPY gets for one value. The format "semicolons" is CSV with that delimiter."""
    if format == "parquet":
        pq.write_table(pa.table({"id": [1], "a": content}), file := io.BytesIO())
        data = file.getvalue()
    elif format == "xlsx":
        data = workbook(One=[["id", "a"], [1, content]])
    else:
        forms = {"csv": "id,a\n1,%s", "semicolons": "id;a\n1;%s", "jsonl": '{"id": 1, "a": %s}'}
        data = (forms[format] % content).encode()
    ((_, row),) = read_rows(format.replace("semicolons", "csv"), data, layout_of(id="integer", a=type), **options)
    return row[1]


@pytest.mark.parametrize(
    ("type", "format", "content", "options", "text"),
    [
        ("numeric", "csv", "1.234", {}, "1.234"),
        ("numeric", "semicolons", "0.234", {}, "0.234"),
        ("numeric", "semicolons", "1.234", {"decimal": ","}, "1234"),
        ("numeric", "csv", '"-1,234.5"', {"decimal": "."}, "-1234.5"),
        ("numeric", "jsonl", "1.234", {"decimal": ","}, "1.234"),
        ("numeric", "parquet", [1.234], {"decimal": ","}, "1.234"),
        ("numeric", "xlsx", 0.1 + 0.2, {}, "0.3"),
        ("bigint", "jsonl", "9007199254740993.0", {}, "9007199254740993"),
        ("bigint", "parquet", [1e15], {}, "1000000000000000"),
        ("integer", "csv", "1.5", {}, "1.5"),
        ("integer", "csv", '""', {}, None),
        ("text", "csv", "1.0", {}, "1.0"),
        ("date", "csv", "12/31/2026", {}, "12/31/2026"),
        ("date", "csv", "4 March 2026", {}, "4 March 2026"),
        ("tsrange", "csv", '"[2026-01-02 03:04:05.67-08,)"', {}, "[2026-01-02 03:04:05.67-08,)"),
        ("jsonb", "jsonl", '"123"', {"json_strings": "keep"}, '"123"'),
        ("jsonb", "jsonl", '"123"', {"json_strings": "parse"}, "123"),
        ("jsonb", "parquet", pa.array([[("k", 1)]], pa.map_(pa.string(), pa.int8())), {}, '{"k":1}'),
    ],
)
def test_a_value_with_one_meaning_is_loaded(
    type: str, format: str, content: Any, options: dict[str, str], text: str | None
) -> None:
    assert value_of(type, format, content, **options) == text


@pytest.mark.parametrize(
    ("type", "format", "content", "message"),
    [
        ("date", "csv", "03.04.2026", "--date-order"),
        ("date", "csv", "31/12/2026", "--date-order"),
        ("timestamp with time zone", "jsonl", '"3-4-26 10:00"', "--date-order"),
        ("date[]", "jsonl", '["2026-01-02", "03/04/2026"]', "--date-order"),
        ("daterange", "csv", '"[03/04/2026,)"', "--date-order"),
        ("date", "parquet", ["03/04/2026"], "--date-order"),
        ("date", "xlsx", "03/04/2026", "--date-order"),
        ("date", "jsonl", "1700000101", "is a number"),
        ("integer", "csv", "1.000", "--decimal"),
        ("numeric", "semicolons", "1.234", "--decimal"),
        ("numeric", "csv", '"1,234"', "--decimal"),
        ("bigint", "csv", "1.23457E+11", "may have lost digits"),
        ("jsonb", "jsonl", '"true"', "--json-strings"),
        ("numeric", "jsonl", "NaN", "JSON has no NaN"),
        ("text", "parquet", [b"abc"], "hexadecimal"),
        ("date", "parquet", [NOON], "drop the time of day"),
        (
            "timestamp without time zone",
            "parquet",
            pa.array([0], pa.timestamp("s", "Asia/Tokyo")),
            "drop the time zone",
        ),
        ("date", "xlsx", NOON, "B2 has a time of day"),
        ("date", "xlsx", 46_000, "format it as a date"),
        ("text", "xlsx", "#N/A", "B2 has the error"),
        ("integer", "xlsx", "=1+1", "B2 has no saved result"),
        ("bigint", "xlsx", 4_111_111_111_111_110, "only 15 digits"),
    ],
)
def test_a_value_that_could_be_misread_is_refused(type: str, format: str, content: Any, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        value_of(type, format, content)


@pytest.mark.parametrize(
    ("format", "data", "message"),
    [
        ("csv", b"1,Ada\n", "needs a header"),
        ("csv", b'"id","name"\n"1",""\n', "--null"),
        ("csv", b"id,name\n1,a\0\n", "character NUL"),
        ("csv", b"Title\nid;nmae\n", "no column 'nmae'"),
        ("csv", "id,name\n".encode("utf-16"), "--encoding"),
        ("csv", "id,name\n".encode("utf-16-le"), "--encoding"),
        ("xlsx", b"id,name\n", "cannot be read as .xlsx"),
        ("xlsx", workbook(May=[["id"], [1]], June=[["id"], [2]]), "'May', 'June': name one of them with --sheet"),
        ("xlsx", workbook(May=[["id"], [1, 2]]), "the row has 2 fields"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_file_that_cannot_be_read_says_why(format: str, data: bytes, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        read_rows(format, data, layout_of(id="integer", name="text"))


def test_an_empty_text_is_kept_where_the_file_or_the_option_tells_it_from_null() -> None:
    layout = layout_of(a="text", b="text")
    assert read_rows("csv", b'a,b\n"1",""\n', layout) == [(2, ["1", ""])]
    assert read_rows("csv", b'"a","b"\n"NA",""\n', layout, null="NA") == [(2, [None, ""])]


def test_options_choose_a_sheet_and_what_an_empty_row_is() -> None:
    layout = layout_of(a="text", b="text")
    assert read_rows("xlsx", workbook(May=[["a"], [1]], June=[["a"], [2]]), layout, sheet="June") == [(2, ["2", None])]
    assert read_rows("csv", b"a,b\n,\n", layout) == [(2, [None, None])]
    assert read_rows("csv", b"a,b\n,\n", layout, empty_rows="skip") == []
    assert read_rows("csv", b"A;B\n;\n", layout) == []
    assert read_rows("csv", b"A;B\n;\n", layout, empty_rows="keep") == [(2, [None, None])]


@pytest.mark.parametrize("options", [{"encoding": "klingon"}, {"encoding": "hex"}, {"date_order": "DMY"}])
def test_an_invalid_option_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match="not valid"):
        LoadOptions(**options).check()


@pytest.mark.parametrize(
    ("type", "text", "cell_type"),
    [
        *[("text", text, "s") for text in ("=1+1", "+49 30", "007", "#N/A", "<r>x</r>", "_x0041_\x01\r", " ", "")],
        ("bigint", "999999999999999", "n"),
        ("bigint", "9007199254740993", "s"),
        ("numeric", "-1234.500", "n"),
        ("numeric", "0.1234567890123456", "s"),
        ("double precision", "1e-07", "n"),
        ("double precision", "0.30000000000000004", "s"),
        ("boolean", "false", "b"),
        ("date", "1900-03-01", "d"),
        ("date", "1900-02-28", "s"),
        ("date", "2026-01-02 BC", "s"),
        ("timestamp without time zone", "9999-12-31 23:59:59.999000", "s"),
        ("timestamp without time zone", "2026-04-03 23:59:59", "d"),
        ("timestamp with time zone", "2026-04-03 12:00:00+00", "s"),
    ],
)
def test_a_sheet_has_a_number_or_a_date_only_if_that_is_exact(type: str, text: str, cell_type: str) -> None:
    writer = SheetWriter([("a", type)], file := io.BytesIO())
    writer.add([[text]])
    writer.close()
    assert openpyxl.load_workbook(file).active["A2"].data_type == cell_type
    assert read_rows("xlsx", file.getvalue(), layout_of(a=type)) == [(2, [text])]


@pytest.mark.parametrize(
    ("part", "size", "limit"), [("xl/sharedStrings.xml", 2 << 30, "1,024"), ("xl/worksheets/big.xml", 9 << 30, "8,192")]
)
def test_a_workbook_that_unpacks_to_too_much_is_refused_unread(part: str, size: int, limit: str) -> None:
    with ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr(part, "")
        archive.getinfo(part).file_size = size
    with pytest.raises(TooLarge, match=f"the limit is {limit} MiB"):
        read_rows("xlsx", file.getvalue(), layout_of(a="text"))


def test_what_a_sheet_cannot_hold_is_refused() -> None:
    writer = SheetWriter([("a", "text")], io.BytesIO())
    with pytest.raises(TooLarge, match="1,048,575 rows"):
        writer.add([["x"]] * (1 << 20))
    with pytest.raises(TooLarge, match="a has more in A2"):
        writer.add([["😀" * 16_384]])
    writer.close()


@pytest.mark.parametrize("row", [["", ""], ["", None]])
def test_an_unloaded_row_of_empty_texts_is_no_empty_row(row: list[str | None]) -> None:
    layout = layout_of(id="text", note="text")
    writer = SheetWriter([("id", "text"), ("note", "text")], file := io.BytesIO())
    writer.add([row])
    writer.close()
    assert read_rows("xlsx", file.getvalue(), layout) == [(2, row)]
    line = ",".join("" if value is None else '""' for value in row)
    assert read_rows("csv", f"id,note\n{line}\n,\n".encode(), layout) == [(2, row)]


@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("text", ["Unit_x0020_Price", "_x0041_x0042_", "a\r\nb\x01"])
def test_a_text_that_looks_like_an_escape_of_xlsx_is_kept(text: str, in_place: bool) -> None:
    """An unload writes each text in its cell, and a spreadsheet in a table of shared strings."""
    with xlsxwriter.Workbook(file := io.BytesIO(), {"constant_memory": in_place}) as book:
        book.add_worksheet().write_column(0, 0, ["a", text])
    assert read_rows("xlsx", file.getvalue(), layout_of(a="text")) == [(2, [text])]
