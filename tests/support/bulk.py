"""Reads files as a load does, without a cluster."""

from __future__ import annotations

import io
import json
from datetime import date
from typing import Any

import openpyxl

from nodes.pgwire.copy_formats import CopyFormatName, CopyOptions, CsvFormat
from nodes.pgwire.encodings import UTF8
from txstore.client.bulk import formats
from txstore.client.bulk.batches import DEFAULT, batches
from txstore.client.bulk.layout import TableLayout
from txstore.client.bulk.options import LoadOptions


def layout_of(**types: str) -> TableLayout:
    """Returns the layout of a table whose columns have these base types. One that is named `id` is NOT NULL."""
    parts = json.dumps([[type, "", type.removesuffix("[]")] for type in types.values() if type.endswith("[]")])
    rows = [
        ["t", name, name, type, type, False, False, None, None, None, name == "id", "01 02", parts]
        for name, type in types.items()
    ]
    return TableLayout("t", rows)


def copy_format() -> CsvFormat:
    return CsvFormat(CopyOptions(UTF8, CopyFormatName.CSV))


def read_rows(format: str, data: bytes, layout: TableLayout, **options: Any) -> list[tuple[int, Any]]:
    """Returns the line of each row, and the values that COPY reads for it."""
    records = formats.reader(format, io.BytesIO(data), layout, LoadOptions(**options))
    copy = CsvFormat(CopyOptions(UTF8, CopyFormatName.CSV, default=DEFAULT))
    return [
        (row.line, *copy.read(bytearray(row.text + b"\n"), is_last=True))
        for batch in batches(layout, records, skip=0, max_rows=0)
        for row in batch.rows
    ]


def workbook(**sheets: list[list[Any]]) -> bytes:
    """Returns a file of .xlsx, in which each sheet has these rows."""
    book = openpyxl.Workbook(write_only=True)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(file := io.BytesIO())
    return file.getvalue()


PEOPLE_TYPES = {
    "id": "integer",
    "name": "text",
    "born": "date",
    "amount": "numeric(8, 2)",
    "is_active": "boolean",
    "note": "text",
}
_HEADER = "id,name,born,amount,is_active,note"
_CLEAN = f'{_HEADER}\n1,Zoë M,2024-03-04,1234.50,true,"late, again"\n2,Bob,2023-11-02,-7.25,false,\n'
_SEMICOLONS = _CLEAN.replace(",", ";").replace('"late; again"', "late, again")
_GERMAN = "Kunden;;\r\nid;name;born;amount;is_active;note\r\n"
_GERMAN += "1;Zoë M;04.03.2024;1.234,50;true;late, again\r\n2;Bob;2.11.23;-7,25;false;"
_QUOTED = "\n".join('"' + line.replace(";", '","') + '"' for line in _SEMICOLONS.splitlines())
_TEXTS = {
    "clean": _CLEAN,
    "semicolons": _SEMICOLONS,
    "tabs": _SEMICOLONS.replace(";", "\t"),
    "a line that names the delimiter": f"sep=;\n{_SEMICOLONS}",
    "a title": f'"Name" list,,,,,\nName\n,,,,,\n{_CLEAN}',
    "capitals and spaces in the header": _CLEAN.replace(_HEADER, "ID ,Name, born,AMOUNT,Is Active,note "),
    "spaces after the commas": _CLEAN.replace(",", ", ").replace(",  ", ", "),
    "empty rows": _CLEAN.replace("\n", '\n\n  \n,,,,,\n"","","","","",""\n'),
    "a last delimiter": _CLEAN.replace("\n", ",\n"),
    "the line ends of Windows, and a byte order mark": "\ufeff" + _CLEAN.replace("\n", "\r\n"),
    "carriage returns": _CLEAN.replace("\n", "\r"),
    "integers with a point": _CLEAN.replace("\n1,", "\n1.0,").replace("\n2,", "\n2.00,"),
}
_JSON = """{"ID": 1.0, "name": "Zo\\u00eb M", "born": "2024-03-04", "amount": 1234.5, \
"is_active": true, "note": "late, again"}\r
{"id": 2e0, "born": "2023-11-02", "name": "Bob", "amount": "-7.25", "is_active": false}"""
_CELLS = [
    ["Customers"],
    [],
    [None, *_HEADER.upper().split(",")],
    [None, 1, "Zoë M", date(2024, 3, 4), 1234.5, True, "late, again"],
    [],
    [None, 2.0, "Bob", "2023-11-02", -7.25, False],
]
SPELLINGS: dict[str, tuple[str, bytes, dict[str, str]]] = {
    **{name: ("csv", text.encode(), {}) for name, text in _TEXTS.items()},
    "all in quotes": ("csv", _QUOTED.encode(), {"null": ""}),
    "UTF-16": ("csv", _CLEAN.encode("utf-16"), {"encoding": "utf-16"}),
    "German": ("csv", _GERMAN.encode("cp1252"), {"encoding": "cp1252", "date_order": "dmy", "decimal": ","}),
    "JSON lines": ("jsonl", _JSON.encode(), {}),
    "a workbook": ("xlsx", workbook(People=_CELLS, Empty=[]), {}),
}
"""The same two rows of PEOPLE_TYPES, each time with the format and the options that the file needs."""
