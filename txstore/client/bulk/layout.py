"""Describes a table's columns, and builds the statements that load and unload its rows.

*Invariant*: the database's search path only finds the table. These statements do not run on it, because an owner's
functions and operators there could replace the built-in ones.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import NamedTuple

from msgspec import json

from txstore.client.bulk.records import parse_error
from txstore.errors import NotFound, TooLarge
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import Statement, Value


class FileFormat(StrEnum):
    """The format of a file of rows. The value is also the suffix of the file's name."""

    CSV = "csv"
    JSON_LINES = "jsonl"
    PARQUET = "parquet"
    XLSX = "xlsx"


MEDIA_TYPES = {
    FileFormat.CSV: "text/csv",
    FileFormat.JSON_LINES: "application/x-ndjson",
    FileFormat.PARQUET: "application/vnd.apache.parquet",
    FileFormat.XLSX: "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
}
FORMATS = tuple(format.value for format in FileFormat)  # as users type them
# A page of an unload has at most this many rows, and at most this many values.
PAGE_ROWS = 20_000
PAGE_VALUES = 200_000
MAX_SHEET_ROWS = (1 << 20) - 1  # a sheet of .xlsx has this many below its header
MAX_BOOLEANS = 1 << 20  # a longer array of booleans is unloaded to JSON lines as a text

# This returns a row for each column of the table or view named $1: the table's name in SQL, and then the fields of
# ColumnLayout. A table without columns gives one row, whose column name is NULL. The first CASE gives the `base`
# 'bpchar' to a CHAR without any length, even through domains, because `_output_expression` must keep its spaces. The
# last value of the first row lists the table's `TypeParts` in JSON, each as a type, a part's name, and its type. The
# value before it shows the order in which dates are read. A name without a schema is sought in the schemas $2.
# The name in SQL holds on that path too, where COPY runs. A dropped column or field has no base type.
DESCRIBE = r"""SELECT
    CASE $2::text WHEN '{public}' THEN c.oid::regclass::text ELSE format('%I.%I', nspname, relname) END,
    attname::text, quote_ident(attname), format_type(atttypid, atttypmod),
    CASE WHEN pg_basetype(atttypid) = 'bpchar'::regtype AND (
        WITH RECURSIVE bases (id, length) AS (SELECT atttypid, atttypmod
            UNION ALL SELECT typbasetype, typtypmod FROM bases JOIN pg_type AS base ON base.oid = id)
        SELECT max(length) < 0 FROM bases) THEN 'bpchar'
        ELSE format_type(pg_basetype(atttypid), NULL) END, attgenerated <> '',
    atthasdef OR attidentity <> '' OR typdefaultbin IS NOT NULL,
    seqrelid::regclass::text, seqincrement > 0, CASE WHEN seqincrement > 0 THEN seqmax ELSE seqmin END,
    attnotnull, to_char('01/02/03'::date, 'MM DD'),
    CASE WHEN row_number() OVER (ORDER BY attnum) = 1 THEN (
        WITH RECURSIVE parts (whole, number, name, id) AS (
            SELECT NULL::oid, 0, ''::name, pg_basetype(atttypid) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0
            UNION SELECT own.oid, field.attnum::int, field.attname, pg_basetype(coalesce(field.atttypid, own.typelem))
            FROM parts JOIN pg_type AS own ON own.oid = id AND own.typcategory IN ('A', 'C')
                LEFT JOIN pg_attribute AS field ON field.attrelid = own.typrelid AND field.attnum > 0)
        SELECT json_agg(ARRAY[format_type(whole, NULL), coalesce(name::text, ''), format_type(id, NULL)]
            ORDER BY number)::text
        FROM parts WHERE whole IS NOT NULL AND id IS NOT NULL) END
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace
    LEFT JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    LEFT JOIN pg_type AS t ON t.oid = atttypid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    LEFT JOIN pg_sequence ON pg_basetype(atttypid) IN ('int2', 'int4', 'int8') AND seqrelid = to_regclass(coalesce(
        replace(substring(pg_get_expr(adbin, adrelid) FROM '^nextval\(''(.*)''::regclass\)$'), '''''', ''''),
        pg_get_serial_sequence(c.oid::regclass::text, attname)))
WHERE relkind IN ('r', 'v', 'm') AND nspname NOT IN ('pg_catalog', 'information_schema')
    AND CASE WHEN relname = $1::text THEN nspname = (
        SELECT schema FROM unnest($2::text::name[]) WITH ORDINALITY AS path (schema, place)
            JOIN pg_namespace AS home ON home.nspname = schema
            JOIN pg_class AS named ON named.relnamespace = home.oid AND named.relname = $1::text
        ORDER BY place LIMIT 1) ELSE nspname || '.' || relname = $1::text END
ORDER BY attnum"""

SEARCH_PATH = "SELECT pg_catalog.current_schemas(false)::pg_catalog.text"  # in the form that DESCRIBE takes

_DATE_ORDERS = {"01 02": "mdy", "02 01": "dmy", "02 03": "ymd"}

JSON_TYPES = ("json", "jsonb")
INTEGER_TYPES = ("smallint", "integer", "bigint")
FLOAT_TYPES = ("real", "double precision")
NUMBER_TYPES = (*INTEGER_TYPES, *FLOAT_TYPES, "numeric")
_PLAIN = ("boolean", *INTEGER_TYPES, *FLOAT_TYPES, "text", "character varying")
_TIMES = ("timestamp without time zone", "timestamp with time zone")

TypeParts = dict[str, dict[str, str]]
"""Maps each composite type to the base types of its fields, by name and in order. An array has the one part ELEMENT."""
ELEMENT = ""


class ColumnLayout(NamedTuple):
    """Describes one column of a table, as DESCRIBE returns it.

    `sql` is its name with the quotes that SQL needs. `type` is its declared type, and `base` is that without domains
    and lengths. If its default comes from a `sequence`, `is_ascending` and `end` are that sequence's direction and last
    possible value. Otherwise all three are None. It `is_required` if it is NOT NULL.
    """

    name: str
    sql: str
    type: str
    base: str
    is_generated: bool
    has_default: bool
    sequence: str | None
    is_ascending: bool | None
    end: int | None
    is_required: bool


def too_many_for_sheet() -> TooLarge:
    return TooLarge(f"a sheet of .xlsx holds at most {MAX_SHEET_ROWS:,} rows: choose another format, or fewer rows")


def _folded(name: str) -> str:
    return re.sub(r"[\s_-]+", "_", name.strip().casefold())


class TableLayout:
    """Holds the columns of a table or view, and builds the SQL that loads and unloads it.

    `rows` is the result of DESCRIBE for the table's `name` in the catalog, at the timestamp `ts`. Raises NotFound if it
    is empty.
    """

    def __init__(self, name: str, rows: Iterable[list[Value]], ts: int = 0) -> None:
        described = list(rows)
        if not described:
            raise NotFound(f"there is no table {name[:80]!r}")
        self.name = name
        self.ts = ts
        self.described = described
        self.sql_name = described[0][0]
        self.columns = [ColumnLayout(*row[1:-2]) for row in described if row[1] is not None]
        self.by_name = {column.name: column for column in self.columns}
        self._by_folded_name: dict[str, ColumnLayout | None] = {}  # None stands for several
        for column in self.columns:
            folded = _folded(column.name)
            self._by_folded_name[folded] = None if folded in self._by_folded_name else column
        self.date_order = _DATE_ORDERS[described[0][-2]]
        self.page_rows = min(PAGE_ROWS, PAGE_VALUES // len(described))
        self.parts: TypeParts = {}
        for whole, part, type in json.decode(described[0][-1] or "[]"):
            self.parts.setdefault(whole, {})[part] = type

    def find(self, name: str) -> ColumnLayout | None:
        """Returns the column with this name, or else the only one whose name differs in letter case and spaces."""
        return self.by_name.get(name) or self._by_folded_name.get(_folded(name))

    def names_for(self, given: Iterable[str], line: int) -> tuple[str, ...]:
        """Returns the name of the column that `find` gives for each name in a file's `line`. Raises BadRequest."""
        names = dict[str, None]()
        for name in given:
            if (column := self.find(name)) is None:
                problem = "several columns like" if _folded(name) in self._by_folded_name else "no column"
                message = f"the table {self.name} has {problem} {name!r:.80}"
                raise parse_error(line, message, "42703")
            if column.name in names:
                raise parse_error(line, f"the column {column.name} is named twice")
            names[column.name] = None
        return tuple(names)

    def contains(self, type: str, wanted: Collection[str]) -> bool:
        """Returns whether a base type is one of the `wanted` ones, or has an element or a field that contains one."""
        return type in wanted or any(self.contains(part, wanted) for part in self.parts.get(type, {}).values())

    def loaded(self, names: Collection[str]) -> list[ColumnLayout]:
        """Returns the columns that do not get their defaults when a file has the columns `names`.

        Those are the named ones, and the ones without a default, which become NULL. Generated ones are left out, so
        their values in the file are ignored.
        """
        return [
            column
            for column in self.columns
            if not column.is_generated and (column.name in names or not column.has_default)
        ]

    def unload_statement(self, format: FileFormat) -> Statement:
        """Returns the statement whose pages a writer of that format takes.

        For CSV, it is a COPY. The other formats are none of COPY's, so their writers get the values of its query.
        """
        query = (
            f"SELECT {', '.join(_output_expression(column, format) for column in self.columns)} FROM {self.sql_name}"
        )
        if format == FileFormat.CSV:
            return Statement(f"COPY ({query}) TO STDOUT (FORMAT csv)", is_copy=True)
        return Statement(query)


def advance_sequence_sql(column: ColumnLayout) -> str:
    """Returns the statement that moves the column's sequence to the furthest of the values in `$1`, which are separated
    by commas. It never moves the sequence back, or past its end.
    """
    aggregate, comparison, clamp = ("max", ">=", "least") if column.is_ascending else ("min", "<=", "greatest")
    name = quote_literal(column.sequence or "")
    loaded = f"(SELECT {aggregate}(value::bigint) AS last FROM string_to_table($1::text, ',') AS value) AS own"
    setting = f"setval({name}, {clamp}(last, '{column.end}'::bigint))"
    return f"SELECT {setting} FROM {loaded}, {column.sequence} AS sequence WHERE last {comparison} last_value"


def _output_expression(column: ColumnLayout, format: FileFormat) -> str:
    """Returns the SQL that selects a column for a writer.

    For JSON lines, it gives the value's JSON. For the other formats it gives the value's text, but Parquet gets BYTEA
    as bytes.
    """
    name = column.sql
    text = f"{column.sql}::text"
    if column.base == "bpchar":  # the cast drops trailing spaces, and this type has no length that would restore them
        text = f"(to_json({name}) #>> '{{}}')"
    if format != FileFormat.JSON_LINES:
        return name if format == FileFormat.PARQUET and column.base == "bytea" else text
    if column.base in (*_PLAIN, *_TIMES):
        return f"to_json({name})::text"
    # JSON values and plain arrays are written as JSON, unless a load could not restore them from that.
    if column.base in JSON_TYPES:
        # The values that match would read as SQL's NULL, as text, as several lines, or as another text.
        needs_text = rf"""{text} ~ '^(null|"|\s)|\s$|[\n\r]|\\u'"""
    elif column.base.removesuffix("[]") in _PLAIN:  # only the text shows bounds that do not begin at 1
        needs_text = f"{text} LIKE '[%'"
        if column.base == "boolean[]":  # as JSON it has three times its size
            needs_text += f" OR cardinality({name}) > {MAX_BOOLEANS}"
    else:
        return f"to_json({text})::text"
    return f"(CASE WHEN {needs_text} THEN to_json({text}) ELSE to_json({name}) END)::text"
