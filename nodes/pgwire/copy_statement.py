"""Parses a COPY statement, and builds the SQL that it stands for.

COPY FROM becomes an INSERT … SELECT, whose parameter is a JSON array of arrays of texts. An SQL session
(nodes/gateway/sessions/statements/copy.py) and a request (nodes/gateway/copy_requests.py) both run it that way.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NamedTuple

from nodes.pgwire import encodings
from nodes.pgwire.copy_formats import CopyFormatName, CopyOptions
from nodes.pgwire.errors import sql_error
from nodes.pgwire.tokens import TokenStream
from txstore.errors import NotSupported

MAX_NAME_CHARACTERS = 200  # of the table's name, and of the text for NULL

# These are the options that each format refuses.
_INVALID_OPTIONS = {
    CopyFormatName.TEXT: ("quote", "escape"),
    CopyFormatName.BINARY: ("quote", "escape", "delimiter", "null", "header"),
}
_BOOLEANS = {"on": True, "true": True, "1": True, "off": False, "false": False, "0": False}
# This returns a `CopyColumn` for each column of the relation $1. The bits of `tgtype` are 1 for FOR EACH ROW, 2 for
# BEFORE, 4 for INSERT and 64 for INSTEAD OF. So the first subquery on pg_trigger finds the enabled INSERT triggers,
# except those that fire before each row. It runs on the client's search path, so it gives each name its schema.
_IS = "OPERATOR(pg_catalog.=)"
_BITS = "OPERATOR(pg_catalog.&)"
COLUMNS = f"""SELECT attname::pg_catalog.text, pg_catalog.quote_ident(attname),
    coalesce(pg_catalog.format_type(pg_catalog.pg_basetype(e.oid), -1) OPERATOR(pg_catalog.||) '[]',
        pg_catalog.format_type(pg_catalog.pg_basetype(atttypid), -1)),
    pg_catalog.pg_basetype(atttypid)::bigint,
    CASE WHEN e.typcategory {_IS} 'A'
        OR pg_catalog.pg_basetype(coalesce(e.oid, atttypid)) {_IS} 'pg_catalog.interval'::pg_catalog.regtype
        AND NOT pg_catalog.format_type(atttypid, atttypmod) {_IS} ANY ('{{interval,interval[]}}')
        THEN pg_catalog.format_type(atttypid, atttypmod) ELSE '' END, attgenerated::pg_catalog.text,
    (SELECT relkind::pg_catalog.text FROM pg_catalog.pg_class WHERE oid {_IS} attrelid),
    EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid {_IS} attrelid
        AND (tgtype {_BITS} 7) {_IS} ANY ('{{4,5,6}}') AND tgenabled {_IS} ANY ('{{O,A}}') AND NOT tgisinternal),
    EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid {_IS} attrelid AND (tgtype {_BITS} 68) {_IS} 68),
    CASE WHEN attidentity {_IS} '' THEN coalesce(
            (SELECT pg_catalog.pg_get_expr(adbin, adrelid) FROM pg_catalog.pg_attrdef
                WHERE adrelid {_IS} attrelid AND adnum {_IS} attnum),
            (SELECT pg_catalog.pg_get_expr(typdefaultbin, 0) FROM pg_catalog.pg_type WHERE oid {_IS} atttypid), 'NULL')
        ELSE pg_catalog.format(
            'pg_catalog.nextval(%L)', pg_catalog.pg_get_serial_sequence($1::pg_catalog.text, attname)) END
FROM pg_catalog.pg_attribute LEFT JOIN pg_catalog.pg_type AS e ON e.typarray {_IS} pg_catalog.pg_basetype(atttypid)
WHERE attrelid {_IS} $1::pg_catalog.text::pg_catalog.regclass AND attnum OPERATOR(pg_catalog.>) 0 AND NOT attisdropped
ORDER BY attnum"""


class CopyColumn(NamedTuple):
    """Describes a column that COPY reads or writes. `relkind` and the triggers concern its whole relation.

    `sql` is its name with any quotes. `type`, which has the id `oid`, is its base type without a length or a domain. A
    cast to varchar(3) would silently cut a long value, which the INSERT must refuse instead.

    It has a `declared_type` if that must read the text, because no cast gives the right value. INTERVAL HOUR reads '5'
    as five hours, while a cast reads five seconds and then drops them. An array of a domain over arrays has no base
    type.
    """

    name: str
    sql: str
    type: str
    oid: str
    declared_type: str
    generated: str  # `pg_attribute.attgenerated`, which is "" unless the column is generated
    relkind: str
    has_trigger: str  # "t" if it has an INSERT trigger other than BEFORE … FOR EACH ROW
    has_instead_trigger: str  # "t" if one fires INSTEAD OF an INSERT
    default: str  # the SQL of its default


class CopyStatement(NamedTuple):
    """A parsed COPY, which is FROM STDIN if it `reads_rows`, and otherwise TO STDOUT.

    It has either a `table`, as it was written, or a `query`, given by the indexes of its first token and of the
    one after its last.
    """

    table: str
    column_names: list[str]
    query: tuple[int, int] | None
    reads_rows: bool
    options: CopyOptions


def parse_copy(tokens: TokenStream, encoding: encodings.Encoding, takes_default: bool = False) -> CopyStatement:
    """Reads a COPY statement after its first word. `encoding` is that of the client.

    The option DEFAULT is refused unless the caller `takes_default`.
    """
    start = tokens.at
    query = None
    table = ""
    column_names = list[str]()
    if tokens.take("("):  # COPY (query)
        tokens.skip_parentheses()
        query = (start + 1, tokens.at - 1)
    else:  # COPY [schema.]table [(column, ...)]
        while tokens.name() and tokens.take("."):
            pass
        if len(table := tokens.text_since(start)) > MAX_NAME_CHARACTERS:
            raise sql_error("42622", "the name of the table is too long")
        while tokens.take(",") if column_names else tokens.take("("):
            column_names.append(tokens.name())
        if column_names:
            tokens.expect(")")
    direction = tokens.take("to stdout", "from stdin") if query is None else tokens.take("to stdout")
    if not direction:
        raise NotSupported("COPY with a file or a program of the server: use STDIN, STDOUT, or psql's \\copy")
    options = _options(tokens, CopyOptions(encoding))
    if options.default is not None and not takes_default:
        raise NotSupported("the option DEFAULT of COPY")
    if options.freezes and direction == "to stdout":
        raise sql_error("22023", "COPY FREEZE cannot be used with COPY TO")
    return CopyStatement(table, column_names, query, direction == "from stdin", options)


def _options(tokens: TokenStream, options: CopyOptions) -> CopyOptions:
    """Reads the options in parentheses, or in the old form without them."""
    escape = None
    seen = set[str]()
    tokens.take("with")
    has_parens = tokens.take("(")
    while tokens.peek() not in ("", ")"):
        if (name := tokens.name()) in seen:
            raise sql_error("42601", "conflicting or redundant options")
        if name.startswith("force"):
            raise NotSupported(f"the option {name.upper()} of COPY")
        seen.add(name)
        tokens.take("as")
        # An option without a value is switched on.
        is_bare = tokens.peek() in (",", ")") if has_parens else name in ("csv", "binary", "header", "freeze")
        value = "on" if is_bare else tokens.value() or ""
        if name in ("csv", "binary") or (name == "format" and value.lower() in list(CopyFormatName)):
            options.format = CopyFormatName(value.lower() if name == "format" else name)
        elif (
            name in ("delimiter", "quote") and len(value.encode()) == 1 and not re.fullmatch(r"[\r\n\\.a-zN0-9]", value)
        ) or (name in ("null", "default") and len(value) <= MAX_NAME_CHARACTERS):
            setattr(options, name, value)
        elif name == "header" and value.lower() in _BOOLEANS:
            options.has_header = _BOOLEANS[value.lower()]
        elif name == "escape":
            escape = value
        elif name == "encoding":
            options.encoding = encodings.ENCODINGS[encodings.canonical(value)]
        elif name == "freeze":
            if value.lower() not in _BOOLEANS:
                raise sql_error("42601", "freeze requires a Boolean value")
            options.freezes = _BOOLEANS[value.lower()]
        else:
            raise NotSupported(f"the option {name.upper()} {value!r:.40} of COPY")
        tokens.take(",")
    if has_parens:
        tokens.expect(")")
    tokens.end()
    for name in _INVALID_OPTIONS.get(options.format, ()):
        if name in seen and (name != "header" or options.has_header):
            raise NotSupported(f"the option {name.upper()} of COPY in the {options.format} format")
    if escape not in (None, options.quote) or options.quote == (options.delimiter or ","):
        raise NotSupported("COPY with an ESCAPE that differs from QUOTE, or with a QUOTE that is the delimiter")
    return options


def targets_of(rows: Iterable[Any], table: str, names: list[str]) -> list[CopyColumn]:
    """Returns the columns with these `names`, or, if there are no names, all columns that are not generated.

    `rows` is the result of COLUMNS for the table.
    """
    columns = {column.name: column for column in map(CopyColumn._make, rows)}
    if unknown := [name for name in names if name not in columns]:
        raise sql_error("42703", f'column "{unknown[0]}" of relation "{table}" does not exist')
    if generated := [name for name in names if columns[name].generated]:
        raise sql_error("42P10", f'column "{generated[0]}" is a generated column')
    if len(set(names)) < len(names):
        raise sql_error("42701", "a column is specified more than once")
    return [columns[name] for name in names or columns if not columns[name].generated]


def insert_head(table: str, targets: list[CopyColumn]) -> str:
    """Returns the beginning of the INSERT, which the query of `converted` completes."""
    names = f"({', '.join(target.sql for target in targets)})" if targets else ""
    return f"INSERT INTO {table} {names} OVERRIDING SYSTEM VALUE"


def converted(
    targets: list[CopyColumn], batch: str = "$1::pg_catalog.text", source: str = "", has_defaults: bool = False
) -> str:
    """Returns a query that casts the texts of a batch to the types of the `targets`. Without the schemas, that is:

        SELECT (r ->> 0)::integer, (r ->> 1)::text FROM jsonb_array_elements($1::text::jsonb) AS r

    For staged batches, `source` is an item of FROM with its comma, and `batch` is the column of it that takes the place
    of the parameter. If the batch `has_defaults`, a `false` in place of a text stands for the column's default.
    """
    values = [(_value_or_default if has_defaults else _value)(index, target) for index, target in enumerate(targets)]
    return f"SELECT {', '.join(values)} FROM {source}pg_catalog.jsonb_array_elements({batch}::pg_catalog.jsonb) AS r"


def _value_or_default(index: int, target: CopyColumn) -> str:
    default = f"({target.default})::{target.declared_type or target.type}"
    return (
        f"CASE WHEN (r OPERATOR(pg_catalog.->) {index}) {_IS} 'false' THEN {default} ELSE {_value(index, target)} END"
    )


def _value(index: int, target: CopyColumn) -> str:
    """Returns the expression that converts the text at `index` of the row `r`."""
    if not target.declared_type:
        return f"(r OPERATOR(pg_catalog.->>) {index})::{target.type}"
    record = f"pg_catalog.jsonb_build_object('v', r OPERATOR(pg_catalog.->) {index})"
    return f"(SELECT v FROM pg_catalog.jsonb_to_record({record}) AS (v {target.declared_type}))"
