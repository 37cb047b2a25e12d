"""Defines the options of a load, each of which settles something that a file can leave open."""

from __future__ import annotations

import io
from typing import Literal

from msgspec import Struct, ValidationError, convert
from msgspec.structs import asdict

from txstore.errors import BadRequest

DateOrder = Literal["", "dmy", "mdy", "ymd"]
DecimalMark = Literal["", ".", ","]
EmptyRows = Literal["", "keep", "skip"]
JsonStrings = Literal["", "parse", "keep"]


class LoadOptions(Struct, frozen=True):
    """Says how a load reads its file. Where an option is empty and the file is ambiguous, the load names the option.

    - `encoding` is that of CSV or JSON lines, by one of Python's names, such as `"cp1252"` or `"utf-16"`.
    - `date_order` says how to read a date such as 03/04/2026.
    - `decimal` is the decimal mark of numbers that are given as texts. The other mark may then group thousands.
    - `null` is a text that stands for NULL in CSV and in a sheet, even within quotes.
    - `empty_rows` says whether a row without any value is kept as a row of NULLs, or skipped.
    - `json_strings` says whether a string for a JSON column is parsed as JSON, or kept as a string.
    - `sheet` names the sheet of a workbook.
    """

    encoding: str = "utf-8"
    date_order: DateOrder = ""
    decimal: DecimalMark = ""
    null: str | None = None
    empty_rows: EmptyRows = ""
    json_strings: JsonStrings = ""
    sheet: str = ""

    def check(self) -> None:
        """Raises BadRequest if an option has no valid value."""
        try:
            convert(asdict(self), LoadOptions)
            io.TextIOWrapper(io.BytesIO(), self.encoding)
        except (ValidationError, LookupError, ValueError) as error:
            raise BadRequest(f"an option of the load is not valid: {error}") from None


DEFAULT_OPTIONS = LoadOptions()
