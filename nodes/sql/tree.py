"""Parses the typed trees that PostgreSQL prints of a statement, a plan or a stored expression (`nodeToString`).

A node becomes a dict of its fields, with its kind under "". A list becomes a list, `<>` becomes None, and everything
else stays a string, even numbers and booleans. The value of a constant becomes the bytes of its "datum":

    {CONST :consttype 23 :location 7 :constvalue 4 [ 5 0 0 0 ]}
    {"": "CONST", "consttype": "23", "location": "7", "datum": bytes([5, 0, 0, 0])}

Names in a tree are not reliable, because PostgreSQL wraps its lines. Only ids are used. PostgreSQL explains the fields
in primnodes.h, parsenodes.h and plannodes.h.
"""

from __future__ import annotations

import re
import struct
import uuid
from array import array
from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import lru_cache
from typing import Any

import msgspec

from nodes.sql.schema import BOOLEAN, BYTEA, DATE, DOUBLE, INT, NUMERIC, REAL, SMALLINT, UUID
from nodes.sql.values import datetimes, doubles, numerics, types
from txstore.errors import NotSupported
from txstore.protocol.requests import Value

Node = dict[str, Any]

# InvalidOid, in any field that may name an object
INVALID_OID = "0"

# This matches some words, and then a bracket or a whole variable, which is the most frequent node.
_UP_TO_BRACKET = re.compile(r"([^(){}\\]*+(?:\\.[^(){}\\]*+)*+)(\{VAR [^}]*+\}|[(){}]?)", re.S)
_WORD = re.compile(r"(?:[^ \\]++|\\.)++", re.S)
# Each join lists all columns below it, which may be most of a tree. Only a variable for a whole row refers to such a
# list, unless it has an expression, as for the USING of a FULL JOIN.
_PLAIN_JOIN_COLUMNS = re.compile(r":joinaliasvars \((?:\{VAR [^}]*+\} ?|<> ?)++\)")
_NULLS: dict[str, str | None] = {"<>": None}
_LEAVES = frozenset(("VAR", "CONST", "ALIAS"))  # these nodes have no others within them
_BYTES = re.compile(r"(.{1,100000})\s", re.S)
# PostgreSQL wraps a line after 78 characters, and within a word if the line has no space.
_CUT_WORD = re.compile(r"\n[^ \n]{78}\n")
_SINCE_2000 = 946_684_800_000_000  # PostgreSQL counts microseconds from this moment
# The widths in bytes of the types that are integers in PostgreSQL's memory.
_BY_VALUE = {**dict.fromkeys((*types.STORED_AS_INTEGERS, BOOLEAN), 8), DATE: 4, REAL: 4, SMALLINT: 2, INT: 4}


# -- PostgreSQL's enums, under its own names. A tree has their numbers as plain strings, which equal these members.
# Members that nothing here uses may be missing, so no value of a tree is converted.


class CmdType(StrEnum):
    """The kind of a statement, in `commandType` and `operation`."""

    CMD_SELECT = "1"
    CMD_UPDATE = "2"
    CMD_INSERT = "3"
    CMD_DELETE = "4"
    CMD_MERGE = "5"


class RTEKind(StrEnum):
    """The kind of an entry in a range table, in `rtekind`."""

    RTE_RELATION = "0"
    RTE_SUBQUERY = "1"
    RTE_JOIN = "2"
    RTE_FUNCTION = "3"
    RTE_VALUES = "5"
    RTE_CTE = "6"
    RTE_GROUP = "9"


class JoinType(StrEnum):
    """The kind of a join, in `jointype`."""

    JOIN_INNER = "0"
    JOIN_LEFT = "1"
    JOIN_FULL = "2"
    JOIN_RIGHT = "3"
    JOIN_SEMI = "4"
    JOIN_ANTI = "5"
    JOIN_RIGHT_SEMI = "6"
    JOIN_RIGHT_ANTI = "7"


class SubLinkType(StrEnum):
    """The kind of a subquery within an expression, in `subLinkType`."""

    EXISTS_SUBLINK = "0"
    ROWCOMPARE_SUBLINK = "3"  # gives a row
    EXPR_SUBLINK = "4"  # gives a scalar
    ARRAY_SUBLINK = "6"


class ParamKind(StrEnum):
    """Says where a parameter gets its value, in `paramkind`."""

    PARAM_EXTERN = "0"  # a parameter of the client, such as $1
    PARAM_EXEC = "1"  # a value that another node of the plan sets


class CoercionForm(StrEnum):
    """Says how the call of a function was written, in `funcformat`."""

    COERCE_EXPLICIT_CALL = "0"
    COERCE_EXPLICIT_CAST = "1"
    COERCE_IMPLICIT_CAST = "2"


class LockClauseStrength(StrEnum):
    """The locking clause of a row mark, in `strength`."""

    LCS_NONE = "0"  # the statement has no FOR UPDATE or FOR SHARE for that table
    LCS_FORKEYSHARE = "1"
    LCS_FORSHARE = "2"
    LCS_FORNOKEYUPDATE = "3"
    LCS_FORUPDATE = "4"


class LockWaitPolicy(StrEnum):
    """Says what a row mark does about a locked row, in `waitPolicy`."""

    LockWaitBlock = "0"
    LockWaitSkip = "1"  # SKIP LOCKED
    LockWaitError = "2"  # NOWAIT


class OnConflictAction(StrEnum):
    """The ON CONFLICT clause of an INSERT, in `onConflictAction` and `action`."""

    ONCONFLICT_NONE = "0"
    ONCONFLICT_NOTHING = "1"
    ONCONFLICT_UPDATE = "2"


class LimitOption(StrEnum):
    """Says whether a limit includes ties, in `limitOption`."""

    LIMIT_OPTION_COUNT = "0"
    LIMIT_OPTION_WITH_TIES = "1"


class NullTestType(StrEnum):
    """The kind of a test for NULL, in `nulltesttype`."""

    IS_NULL = "0"
    IS_NOT_NULL = "1"


class BoolTestType(StrEnum):
    """The kind of a test of a boolean, in `booltesttype`."""

    IS_TRUE = "0"
    IS_NOT_TRUE = "1"
    IS_FALSE = "2"
    IS_NOT_FALSE = "3"
    IS_UNKNOWN = "4"
    IS_NOT_UNKNOWN = "5"


# -- parsing


def parse(text: str, is_wrapped: bool = True) -> Any:
    """Returns the node or the list in `text`. Raises NotSupported if the wrapping of lines has cut a word.

    `is_wrapped` is False for a stored expression, which PostgreSQL prints in one line.
    """
    if is_wrapped and _CUT_WORD.search(text):
        raise NotSupported("a long name with this many special characters")
    text = text.replace("\n", " ")
    if " :varattno 0 " not in text:
        text = _PLAIN_JOIN_COLUMNS.sub(":joinaliasvars <>", text)
    parents: list[tuple[Any, str]] = []
    current: Any = []
    field = ""  # the field of the node `current` that gets the next node or list
    for words, bracket in _UP_TO_BRACKET.findall(text):
        if type(current) is list:
            if words and words != " ":
                current += _values(_words(words))
        elif words.startswith("CONST ") and words[-1] == "]":
            fields, _, value = words.partition(" :constvalue")
            current.update(_fields(fields)[0], datum=parse_datum(value))
        elif words:
            values, field = _fields(words)
            current.update(values)
        if bracket == "{" or bracket == "(":
            parents.append((current, field))
            current = {} if bracket == "{" else []
        elif bracket:
            if len(bracket) > 1:
                value = _variable(bracket).copy()
            else:
                value = current
                current, field = parents.pop()
            if type(current) is list:
                current.append(value)
            else:
                current[field] = value
    return current[0]


@lru_cache(maxsize=4_096)
def _variable(text: str) -> Node:
    """Parses a VAR. Its only list has the joins that may make it NULL."""
    before, _, rest = text[1:-1].partition("(")
    joins, _, after = rest.partition(")")
    fields, field = _fields(before)
    return {**fields, field: joins.split(), **_fields(after)[0]} if rest else fields


def _words(text: str) -> list[str]:
    return _WORD.findall(text) if "\\" in text or "  " in text else text.strip(" ").split(" ")


def _values(words: list[str]) -> list[str | None]:
    return list(map(_NULLS.get, words, words, strict=True))


@lru_cache(maxsize=4_096)  # most parts of a tree describe columns, and occur again in it or in the next one
def _fields(text: str) -> tuple[dict[str, str | None], str]:
    """Parses the part of a node between two brackets. Returns its fields, and the name of a last one without a value.

    The first part begins with the kind of the node, and the others with a space.
    """
    words = _words(text) if text[0] == " " else ["", *_words(text)]
    names = list(map(_field_name, words[::2]))
    return dict(zip(names, _values(words[1::2]), strict=False)), names[-1]


@lru_cache(maxsize=4_096)
def _field_name(word: str) -> str:
    """Turns `:scan.plan.qual` into `qual`."""
    return word.rpartition(".")[2].removeprefix(":")


def parse_datum(token: str) -> bytes:
    """Returns the bytes of a constant that is printed as `:constvalue 3 [ 1 -2 3 ]`.

    It reads them in pieces, because they may be megabytes: PostgreSQL's planner turns a call such as `repeat('x',
    1000000)` into a constant.
    """
    numbers = array("h")
    for piece in _BYTES.finditer(token, token.index("[") + 2):
        numbers.fromlist(msgspec.json.decode(f"[{piece[1]}]".replace(" ", ",").replace("\n", ",")))
    # The low byte of each 16-bit number is the same, whether PostgreSQL has printed it with a sign or without.
    return numbers.tobytes()[::2]


def constants(tree: Node) -> list[Node]:
    """Returns the constants that are not NULL, in the order of the text."""
    return [node for node in operations(tree) if "datum" in node][::-1]


def bind(nodes: list[Node], printed: Sequence[str]) -> None:
    """Gives the constants in `nodes` other values, which are `printed` as for `parse_datum`.

    Executions of one nested statement differ only in these, and this is much faster than parsing each one's tree.
    """
    for node, value in zip(nodes, printed, strict=True):
        node["datum"] = parse_datum(value)


def walk(tree: Any) -> Iterator[Node]:
    """Yields every node of a tree or a list."""
    pending = [tree]
    while pending:
        item = pending.pop()
        if type(item) is dict:
            yield item
            if item[""] == "TARGETENTRY":  # most nodes are these, or leaves
                pending.append(item["expr"])
            elif item[""] not in _LEAVES:
                pending += [value for value in item.values() if value is not None and type(value) is not str]
        elif type(item) is list:
            pending += item


def operations(tree: Any) -> list[Node]:
    """Returns the nodes of `walk`, in its order, without the variables, the aliases, and the entries of target lists
    that only show a variable. These are most of an ORM's tree.
    """
    nodes = []
    pending = [tree]
    while pending:
        item = pending.pop()
        if type(item) is list:
            pending += item
        elif type(item) is dict:
            kind = item[""]
            if kind == "TARGETENTRY":
                if item["expr"][""] != "VAR":
                    nodes.append(item)
                    pending.append(item["expr"])
            elif kind == "CONST":
                nodes.append(item)
            elif kind not in _LEAVES:
                nodes.append(item)
                pending += [value for value in item.values() if value is not None and type(value) is not str]
    return nodes


def numbers(items: list[str] | None) -> list[int]:
    """Converts a printed list of integers, ids or bits, such as `(i 1 2)`, to [1, 2]. It drops the first item, a letter
    that names the kind of list.
    """
    return [int(item) for item in items or () if not item.isalpha()]


def constant(type: str, datum: bytes) -> Value:
    """Converts a constant of a native type from PostgreSQL's memory to the engine's form."""
    if type in types.FLOATS:
        return doubles.stored(struct.unpack_from("<f" if type == REAL else "<d", datum)[0])
    if type in _BY_VALUE:
        return _from_number(type, int.from_bytes(datum[: _BY_VALUE[type]], "little", signed=True))
    if type == UUID:
        return str(uuid.UUID(bytes=datum[:16]))
    # A value of variable size has a header of one byte if its lowest bit is set, and otherwise of four.
    content = datum[1 if datum[0] & 1 else 4 : _length(datum)]
    if type == NUMERIC:
        return _numeric(content)
    return content if type == BYTEA else content.decode()


def elements(type: str, datum: bytes) -> list[Value]:
    """Converts a constant array to a flat list of its elements, without the NULLs."""
    # The layout is PostgreSQL's ArrayType. An array with NULLs records where its data begin. Otherwise they follow a
    # header of 16 bytes and 8 bytes for each dimension, rounded up to a multiple of 8.
    dimensions, data_offset = struct.unpack_from("<ii", datum, 4)
    start = data_offset or -(-(16 + 8 * dimensions) // 8) * 8
    width = 1 if type == BOOLEAN else 16 if type == UUID else 8 if type == DOUBLE else _BY_VALUE.get(type)
    values = []
    while start < len(datum):
        # An element of variable size is padded to a multiple of 4 bytes.
        size = width or -(-_length(datum[start : start + 4]) // 4) * 4
        values.append(constant(type, datum[start : start + size]))
        start += size
    return values


def _length(datum: bytes) -> int:
    """Returns the length of a value of variable size, including its header."""
    return datum[0] >> 1 if datum[0] & 1 else int.from_bytes(datum[:4], "little") >> 2


def _from_number(type: str, number: int) -> Value:
    """Converts a value that PostgreSQL holds as an integer to the engine's form."""
    if type == BOOLEAN:
        return bool(number)
    if type not in types.DATETIMES:
        return number
    # The largest and the smallest integer of the type's width stand for the infinities.
    if abs(number) >= (1 << 8 * _BY_VALUE[type] - 1) - 1:
        return datetimes.INFINITE["infinity" if number > 0 else "-infinity"]
    return datetimes.check(number * (datetimes.DAY if type == DATE else 1) + _SINCE_2000)


def _numeric(content: bytes) -> str:
    """Decodes a header and digits in base 10,000 (PostgreSQL's numeric.c)."""
    (head,) = struct.unpack_from("<H", content)
    if head >= 0xC000:  # NUMERIC_SPECIAL
        return {0xC000: numerics.NAN, 0xD000: "Infinity", 0xF000: "-Infinity"}[head]
    if head & 0x8000:  # NUMERIC_SHORT: the header has a sign bit, 6 bits of scale, and a signed weight of 7 bits
        is_negative = head & 0x2000
        scale = head >> 7 & 63
        weight = (head & 63) - (head & 64)
        rest = content[2:]
    else:
        is_negative = head & 0x4000
        scale = head & 0x3FFF
        (weight,) = struct.unpack("<h", content[2:4])
        rest = content[4:]
    units = 0
    for (digit,) in struct.iter_unpack("<h", rest):
        units = units * 10_000 + digit
    # The weight is the power of 10,000 of the first digit. The shift turns the digits into units of 10**-scale.
    shift = 4 * (weight + 1 - len(rest) // 2) + scale
    units = units * 10**shift if shift >= 0 else units // 10**-shift
    return numerics.stored(numerics.Number(-units if is_negative else units, scale))
