"""Converts between the text format of values, which the nodes use, and PostgreSQL's binary format.

A client may ask for the binary format for parameters, for result columns and in COPY. `BinaryCodecs` is the entry
point, and conversions.py and copy_formats.py call it. To *pack* is to turn PostgreSQL's text of a value into its binary
form, and to *unpack* is the reverse. An `oid` is the object id of a type, as in `pg_type`.

The layouts are those of PostgreSQL's `send` and `recv` functions. psycopg has such converters, but they trust their
input, and their Python values lose months and infinities.

*Left out*: the types of full-text search, those such as regclass, whose text does not have their number, arrays of
boxes, and anonymous records in parameters. Those in results need their `Column.fields`.
"""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import cache, partial
from typing import Any, NamedTuple
from uuid import UUID

from nodes.pgwire import messages, types
from nodes.pgwire.encodings import Encoding
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import MessageReader
from nodes.pgwire.types import TypeKind, UserType
from txstore.errors import NotSupported, TooLarge
from txstore.protocol import zones
from txstore.protocol.limits import MAX_ROW_BYTES
from txstore.protocol.requests import FIRST_TYPE_ID

MALFORMED = "22P03"  # invalid_binary_representation

_EPOCH = datetime(2000, 1, 1)  # noqa: DTZ001 (a TIMESTAMPTZ counts from this time in UTC)
_MICROSECOND = timedelta(microseconds=1)
_EPOCH_US = 946_684_800_000_000  # the same time, in microseconds since 1970
_DAY = timedelta(days=1)
_CYCLE = zones.CALENDAR_CYCLE * _MICROSECOND
# The sign field of a NUMERIC is 0 for a positive number, or else one of these.
_NEGATIVE = 0x4000
_SPECIAL_NUMERICS = {"NaN": 0xC000, "Infinity": 0xD000, "-Infinity": 0xF000}
_INTERVAL = re.compile(r"(?:(\S+) years? ?)?(?:(\S+) mons? ?)?(?:(\S+) days? ?)?(?:([+-]?)(\d+):(\d+):(\S+))?")
_INFINITE_INTERVALS = {"infinity": (2**63 - 1, 2**31 - 1, 2**31 - 1), "-infinity": (-(2**63), -(2**31), -(2**31))}
_ARRAY_TOKEN = re.compile(r'[{}]|"(?:[^"\\]|\\.)*+"|[^{},"]++', re.S)
_ESCAPED = re.compile(r"\\(.)", re.S)
# These bits make up the first byte of a range. _HAS_ means that a bound is inclusive, and _NO_ that it is missing.
_EMPTY = 1
_HAS_LOWER = 2
_HAS_UPPER = 4
_NO_LOWER = 8
_NO_UPPER = 16
# The oid of each range type maps to that of its bounds: int4, numeric, timestamp, timestamptz, date and int8.
_RANGES = {3904: 23, 3906: 1700, 3908: 1114, 3910: 1184, 3912: 1082, 3926: 20}
# The oid of each multirange type maps to that of its ranges.
_MULTIRANGES = {4451: 3904, 4532: 3906, 4533: 3908, 4534: 3910, 4535: 3912, 4536: 3926}
_RANGE = re.compile(r"[\[(][^\])]*+.")  # one range in the text of a multirange
_FIELD = re.compile(r'((?>"[^"]*+")++|[^,)]*+)[,)]')  # one field in the text of a record
_COORDINATE = re.compile(r"[^()\[\]{}<>,]+")
_DOUBLED = re.compile(r'(["\\])\1')
# The binary form of these types is their text: name, text, json, xml, bpchar, varchar and void.
_TEXTS = (19, 25, 114, 142, 1042, 1043, types.VOID)
_JSONB = 3802
_JSONPATH = 4072
_BOX = 603
_VECTORS = {22: 21, 30: 26}  # int2vector and oidvector, with the oids of their elements
# These types of extensions have the binary layout of a built-in type.
_SAME_LAYOUTS = {"citext": types.TEXT, **dict.fromkeys(("ltree", "lquery", "ltxtquery"), _JSONB)}
_HSTORE_PART = re.compile(r'"((?:[^"\\]|\\.)*+)"|NULL', re.S)
_MAX_DIMENSIONS = 6  # of an array, as in PostgreSQL
# These limits keep a few bytes of a client from growing into a huge text.
_MAX_ZEROS = 100  # that are appended to the digits of a NUMERIC
_MAX_GROWTH = 10  # characters of text for each byte of an array, a record or an hstore
_MAX_CHARACTERS = MAX_ROW_BYTES


class BinaryCodec(NamedTuple):
    """The two converters of one type: `pack` turns a text into the binary form, and `unpack` does the reverse."""

    pack: Callable[[str], bytes]
    unpack: Callable[[bytes], str]


def _number_codec(layout: str, parse: Callable[[str], Any]) -> BinaryCodec:
    """Returns the codec of a number that has this `layout` in the module struct. `parse` reads the number's text."""
    form = struct.Struct(f">{layout}")
    return BinaryCodec(lambda text: form.pack(parse(text)), lambda data: str(form.unpack(data)[0]))


def _since_epoch(text: str) -> timedelta:
    """Returns the time from the year 2000 to a date or a timestamp in ISO 8601.

    Python knows only the years 1 to 9999, but the calendar repeats every 400 years. So the year is shifted by whole
    cycles, which are then added back.
    """
    digits, _, rest = text.removesuffix(" BC").partition("-")
    if len(digits) < 4:
        raise ValueError("the date is not in ISO 8601")
    year = 1 - int(digits) if text.endswith(" BC") else int(digits)  # 1 BC is the year 0
    cycles, year_in_cycle = divmod(year - _EPOCH.year, 400)
    moment = datetime.fromisoformat(f"{_EPOCH.year + year_in_cycle}-{rest}")
    return moment.replace(tzinfo=None) - _EPOCH - (moment.utcoffset() or timedelta()) + cycles * _CYCLE


def _datetime_codec(layout: str, unit: timedelta, suffix: str = "") -> BinaryCodec:
    """Returns the codec of a type that counts `unit`s since the year 2000. An unpacked text ends with `suffix`."""
    form = struct.Struct(f">{layout}")
    # The largest and the smallest integer of the layout stand for the two infinities.
    limit = 1 << 8 * form.size - 1
    infinite = {"infinity": limit - 1, "-infinity": -limit}
    keywords = {value: word for word, value in infinite.items()}

    def pack(text: str) -> bytes:
        if text in infinite:
            return form.pack(infinite[text])
        return form.pack(_since_epoch(text) // unit)

    def unpack(data: bytes) -> str:
        (count,) = form.unpack(data)
        return keywords.get(count) or zones.local_text(_EPOCH_US + count * (unit // _MICROSECOND), " ", suffix)

    return BinaryCodec(pack, unpack)


def _micros(hours: str, minutes: str, seconds: str) -> int:
    return (int(hours) * 60 + int(minutes)) * 60_000_000 + int(Decimal(seconds) * 1_000_000)


def _unpack_time(data: bytes) -> str:
    since_midnight = struct.unpack(">q", data)[0] * _MICROSECOND
    if not timedelta() <= since_midnight <= _DAY:
        raise ValueError("the time is out of range")
    return "24:00:00" if since_midnight == _DAY else str((_EPOCH + since_midnight).time())


def _pack_zoned_time(text: str) -> bytes:
    """Packs a TIMETZ: microseconds since midnight, and the zone's offset in seconds west of UTC."""
    clock = re.split("[+-]", text)[0]
    offset = time.fromisoformat(f"00:00{text[len(clock) :]}").utcoffset() or timedelta()
    return struct.pack(">qi", _micros(*clock.split(":")), -int(offset.total_seconds()))


def _unpack_zoned_time(data: bytes) -> str:
    (west,) = struct.unpack(">i", data[8:])
    return f"{_unpack_time(data[:8])}{'-' if west > 0 else '+'}{timedelta(seconds=abs(west))}"


def _pack_interval(text: str) -> bytes:
    """Packs microseconds, days and months. The text must be in the IntervalStyle `postgres`."""
    if text in _INFINITE_INTERVALS:
        return struct.pack(">qii", *_INFINITE_INTERVALS[text])
    if (match := _INTERVAL.fullmatch(text)) is None:
        raise ValueError("the interval has another style")
    years, months, days, sign, *clock = match.groups("0")
    return struct.pack(">qii", _micros(*clock) * (-1 if sign == "-" else 1), int(days), int(years) * 12 + int(months))


def _unpack_interval(data: bytes) -> str:
    micros, days, months = fields = struct.unpack(">qii", data)
    # Each part gets a sign, because in the style of the SQL standard a single leading sign counts for all parts.
    finite = f"{months:+} months {days:+} days {micros:+} microseconds"
    return next((word for word, word_fields in _INFINITE_INTERVALS.items() if word_fields == fields), finite)


def _pack_numeric(text: str) -> bytes:
    """Packs the number of digits, the weight, the sign, the scale, and then the digits.

    The digits have the base 10,000, and `weight` is the power of the first one. So 12345.6 has the digits 1, 2345 and
    6000, the weight 1 and the scale 1.
    """
    if text in _SPECIAL_NUMERICS:
        return struct.pack(">HhHH", 0, 0, _SPECIAL_NUMERICS[text], 0)
    whole, _, fraction = text.removeprefix("-").partition(".")
    decimal_digits = "0" * (-len(whole) % 4) + whole + fraction + "0" * (-len(fraction) % 4)
    digits = [int(decimal_digits[start : start + 4]) for start in range(0, len(decimal_digits), 4)]
    nonzero_indexes = [index for index, digit in enumerate(digits) if digit]
    if nonzero_indexes:  # zeros at either end are left out
        digits = digits[nonzero_indexes[0] : nonzero_indexes[-1] + 1]
        weight = (len(whole) - 1) // 4 - nonzero_indexes[0]
    else:
        digits = []
        weight = 0
    sign = _NEGATIVE if text[0] == "-" else 0
    return struct.pack(f">HhHH{len(digits)}H", len(digits), weight, sign, len(fraction), *digits)


def _unpack_numeric(data: bytes) -> str:
    """Reads the layout that `_pack_numeric` describes, and returns a text such as 123456e-1.

    With the exponent, a few bytes cannot grow to a hundred thousand zeros.
    """
    count, weight, sign, scale = struct.unpack(">HhHH", data[:8])
    digits = struct.unpack(f">{count}H", data[8:])
    if special := next((word for word, code in _SPECIAL_NUMERICS.items() if code == sign), ""):
        return special
    if sign not in (0, _NEGATIVE) or max(digits, default=0) > 9999:
        raise ValueError("the sign or a digit is invalid")
    decimal_digits = "".join([f"{digit:04}" for digit in digits])
    exponent = 4 * (weight + 1 - count)
    # PostgreSQL takes the scale from the text, so the digits are padded or cut to end at the last decimal place.
    if scale or exponent < 0:
        if (zeros := exponent + scale if digits else 0) > _MAX_ZEROS:
            raise NotSupported(f"a binary NUMERIC that ends in over {_MAX_ZEROS} zeros: send it as text")
        decimal_digits = decimal_digits + "0" * zeros if zeros >= 0 else decimal_digits[:zeros]
        exponent = -scale
    return f"{'-' if sign else ''}{decimal_digits or 0}e{exponent}"


def _pack_address(is_network: bool, text: str) -> bytes:
    """Packs a CIDR, which `is_network`, or an INET."""
    address = ipaddress.ip_interface(text)
    family = 2 if address.version == 4 else 3  # PGSQL_AF_INET and PGSQL_AF_INET6
    return bytes([family, address.network.prefixlen, is_network, len(address.packed)]) + address.packed


def _coordinates(text: str) -> list[float]:
    """Returns the numbers in the text of a geometric value."""
    return [float(match[0]) for match in _COORDINATE.finditer(text)]


def _shape_codec(template: str) -> BinaryCodec:
    """Returns the codec of a geometric type that has one number for each %s in the `template` of its text."""
    form = struct.Struct(f">{template.count('%s')}d")
    return BinaryCodec(lambda text: form.pack(*_coordinates(text)), lambda data: template % form.unpack(data))


def _pack_points(text: str) -> bytes:
    """Packs a POLYGON: the number of its points, and then their coordinates."""
    numbers = _coordinates(text)
    return struct.pack(f">i{len(numbers)}d", len(numbers) // 2, *numbers)


def _unpack_points(data: bytes, brackets: str = "()") -> str:
    (count,) = struct.unpack(">i", data[:4])
    if len(data) != 4 + 16 * count:
        raise ValueError("the number of points is wrong")
    points = _join_limited((f"({x},{y})" for x, y in struct.iter_unpack(">dd", data[4:])), data)
    return f"{brackets[0]}{points}{brackets[1]}"


def _pack_bits(text: str) -> bytes:
    """Packs the number of bits, and then the bits, which are padded with zeros to whole bytes."""
    padded = text + "0" * (-len(text) % 8)
    return struct.pack(">i", len(text)) + int(padded or "0", 2).to_bytes(len(padded) // 8, "big")


def _unpack_bits(data: bytes) -> str:
    (count,) = struct.unpack(">i", data[:4])
    if count < 0 or len(data) != 4 + (count + 7) // 8:
        raise ValueError("the number of bits is wrong")
    if count > _MAX_CHARACTERS:
        raise _too_long()
    return f"{int.from_bytes(data[4:], 'big'):0{8 * (len(data) - 4)}b}"[:count]


def _pack_char(text: str) -> bytes:
    """Packs the one byte of a "char". Its text is empty for 0, and an octal escape above ASCII."""
    return bytes([int(text[1:], 8)]) if len(text) > 1 else text.encode() or b"\0"


def _unpack_char(data: bytes) -> str:
    (code,) = struct.unpack("B", data)
    return f"\\{code:03o}" if code else ""


def _pack_tid(text: str) -> bytes:
    block, offset = text[1:-1].split(",")
    return struct.pack(">IH", int(block), int(offset))


def _pack_lsn(text: str) -> bytes:
    high, low = text.split("/")
    return struct.pack(">II", int(high, 16), int(low, 16))


def _pack_money(text: str) -> bytes:
    """Packs the number of cents. The embedded PostgreSQL always writes amounts as in -$1,234.50."""
    return struct.pack(">q", int(re.sub("[$,.]", "", text)))


def _unpack_jsonb(encoding: Encoding, data: bytes) -> str:
    if data[:1] != b"\1":
        raise ValueError("the version of the format is unknown")
    return encoding.decode(data[1:])


def _too_long() -> TooLarge:
    return TooLarge(f"a binary value has a text of over {_MAX_CHARACTERS} characters, or {_MAX_GROWTH} times its size")


def _join_limited(texts: Iterable[str], data: bytes) -> str:
    """Joins the texts of the parts of the binary value `data` with commas.

    Each level of nesting escapes the quotes and backslashes of its parts again, which doubles their number. So this
    raises TooLarge once the parts have over _MAX_GROWTH characters for each byte of `data`, or over _MAX_CHARACTERS.
    """
    parts = []
    room = min(_MAX_GROWTH * len(data), _MAX_CHARACTERS)
    for text in texts:
        if (room := room - len(text)) < 0:
            raise _too_long()
        parts.append(text)
    return ",".join(parts)


def _quoted(text: str) -> str:
    """Returns the text in double quotes, as a part of an array, a range, a record or an hstore."""
    if len(text) > _MAX_CHARACTERS:
        raise _too_long()
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _pack_range(element: BinaryCodec, text: str) -> bytes:
    if text == "empty":
        return bytes([_EMPTY])
    lower, upper = (raw_bound.strip('"') for raw_bound in text[1:-1].split(","))
    inclusive_flags = _HAS_LOWER * (text[0] == "[") | _HAS_UPPER * (text[-1] == "]")
    unbounded_flags = _NO_LOWER * (not lower) | _NO_UPPER * (not upper)
    bounds = [element.pack(bound) for bound in (lower, upper) if bound]
    return bytes([inclusive_flags | unbounded_flags]) + messages.cells(bounds)


def _unpack_range(element: BinaryCodec, data: bytes) -> str:
    fields = MessageReader(data, MALFORMED)
    flags = fields.take(1)[0]
    if flags & _EMPTY:
        return "empty"
    bounds = [
        "" if flags & unbounded else _quoted(element.unpack(fields.cell() or b""))
        for unbounded in (_NO_LOWER, _NO_UPPER)
    ]
    fields.end()
    return f"{'[' if flags & _HAS_LOWER else '('}{','.join(bounds)}{']' if flags & _HAS_UPPER else ')'}"


def _pack_multirange(element: BinaryCodec, text: str) -> bytes:
    ranges = [element.pack(match[0]) for match in _RANGE.finditer(text)]
    return len(ranges).to_bytes(4, "big") + messages.cells(ranges)


def _unpack_multirange(element: BinaryCodec, data: bytes) -> str:
    fields = MessageReader(data, MALFORMED)
    ranges = [element.unpack(fields.cell() or b"") for _ in range(fields.integer())]
    fields.end()
    return "{" + ",".join(ranges) + "}"


def _pack_array(oid: int, element: BinaryCodec, text: str) -> bytes:
    """Packs an array whose elements have the type `oid`.

    The layout has the number of dimensions, whether there is a NULL, the oid, the size and the lower bound of each
    dimension, and then the values. The text begins with its bounds, as in `[0:1]={a,b}`, unless all lower bounds are 1.
    """
    start = text.index("{")
    values = list[bytes | None]()
    depth = 0
    counts = [0] * (_MAX_DIMENSIONS + 2)  # of the lists or values that begin at each depth
    for token in (match[0] for match in _ARRAY_TOKEN.finditer(text, start)):  # findall would block other threads
        counts[depth] += token != "}"
        depth += (token == "{") - (token == "}")
        if token[0] == '"':
            values.append(element.pack(_ESCAPED.sub(r"\1", token[1:-1])))
        elif token not in ("{", "}"):
            values.append(None if token == "NULL" else element.pack(token))
    # All lists at one depth have the same length, which is the size of that dimension.
    # For {{a,b,c},{d,e,f}}, the counts begin with 1, 2, 6, and the sizes are 2 and 3.
    sizes = [counts[level + 1] // counts[level] for level in range(_MAX_DIMENSIONS) if counts[level + 1]]
    lower_bounds = [int(bound) for bound in re.findall(r"\[(-?\d+)", text[:start])] or [1] * len(sizes)
    shape = b"".join([struct.pack(">ii", *dimension) for dimension in zip(sizes, lower_bounds, strict=True)])
    return struct.pack(">iiI", len(sizes), None in values, oid) + shape + messages.cells(values)


def _oid_mismatch(actual: int, oid: int) -> bool:
    """Returns whether a client has sent a value under the type `actual`, which cannot stand for `oid`.

    As in PostgreSQL, only built-in types must match. asyncpg sends a domain under the id of its base type.
    """
    return actual != oid and max(actual, oid) < FIRST_TYPE_ID


def _unpack_array(oid: int, element: BinaryCodec, data: bytes) -> str:
    """Reads the layout that `_pack_array` describes."""
    fields = MessageReader(data, MALFORMED)
    dimensions = fields.integer()
    _ = fields.integer()  # whether there is a NULL
    actual = fields.integer()
    if not 0 <= dimensions <= _MAX_DIMENSIONS or _oid_mismatch(actual, oid):
        raise ValueError("the dimensions or the type of the elements are wrong")
    shape = [(fields.integer(), fields.integer()) for _ in range(dimensions)]  # the size and the lower bound of each

    def read(depth: int) -> str:
        if depth < dimensions:
            return "{" + _join_limited((read(depth + 1) for _ in range(shape[depth][0])), data) + "}"
        cell = fields.cell()
        return "NULL" if cell is None else _quoted(element.unpack(cell))

    # An array is empty if it has no dimension, or one without elements.
    text = read(0) if shape and min(shape)[0] > 0 else "{}"
    fields.end()
    if text == "{}" or all(first == 1 for _, first in shape):
        return text
    return "".join([f"[{first}:{first + size - 1}]" for size, first in shape]) + f"={text}"


def _pack_record(fields: Sequence[tuple[int, BinaryCodec]], text: str) -> bytes:
    """Packs a value of a composite type. `fields` has the oid and the codec of each field."""
    parts = [len(fields).to_bytes(4, "big")]
    values = _FIELD.finditer(text, 1) if fields else ()
    for (oid, codec), match in zip(fields, values, strict=True):
        # A field that is empty and has no quotes is NULL.
        value = _DOUBLED.sub(r"\1", match[1][1:-1]) if match[1].startswith('"') else match[1] or None
        parts += [oid.to_bytes(4, "big"), messages.cells([None if value is None else codec.pack(value)])]
    return b"".join(parts)


def _unpack_record(fields: Sequence[tuple[int, BinaryCodec]], data: bytes) -> str:
    reader = MessageReader(data, MALFORMED)
    if reader.integer() != len(fields):
        raise ValueError("the number of fields is wrong")

    def read(oid: int, codec: BinaryCodec) -> str:
        if _oid_mismatch(reader.integer(), oid):
            raise ValueError("the type of a field is wrong")
        cell = reader.cell()
        return "" if cell is None else _quoted(codec.unpack(cell))

    text = _join_limited((read(*field) for field in fields), data)
    reader.end()
    return f"({text})"


# These are the codecs of the built-in types that need no encoding and have no parts, by oid.
_CODECS = {
    # bool and bytea
    16: BinaryCodec(lambda text: bytes([text == "t"]), lambda data: "t" if struct.unpack("?", data)[0] else "f"),
    17: BinaryCodec(lambda text: bytes.fromhex(text[2:]), lambda data: f"\\x{data.hex()}"),
    # int8, int2, int4, oid and xid
    20: _number_codec("q", int),
    21: _number_codec("h", int),
    23: _number_codec("i", int),
    **dict.fromkeys((26, 28), _number_codec("I", int)),
    # cidr and inet
    **{
        oid: BinaryCodec(partial(_pack_address, oid == 650), lambda data: f"{ipaddress.ip_address(data[4:])}/{data[1]}")
        for oid in (650, 869)
    },
    # "char", tid, pg_lsn and xid8
    18: BinaryCodec(_pack_char, _unpack_char),
    27: BinaryCodec(_pack_tid, lambda data: "({},{})".format(*struct.unpack(">IH", data))),
    3220: BinaryCodec(_pack_lsn, lambda data: "{:X}/{:X}".format(*struct.unpack(">II", data))),
    5069: _number_codec("Q", int),
    # point, lseg, path, box, polygon, line and circle; the first byte of a path says whether it is closed
    600: _shape_codec("(%s,%s)"),
    601: _shape_codec("[(%s,%s),(%s,%s)]"),
    602: BinaryCodec(
        lambda text: bytes([text[0] == "("]) + _pack_points(text),
        lambda data: _unpack_points(data[1:], "()" if data[0] else "[]"),
    ),
    _BOX: _shape_codec("(%s,%s),(%s,%s)"),
    604: BinaryCodec(_pack_points, _unpack_points),
    628: _shape_codec("{%s,%s,%s}"),
    718: _shape_codec("<(%s,%s),%s>"),
    # money, bit and varbit
    790: BinaryCodec(_pack_money, lambda data: str(Decimal(struct.unpack(">q", data)[0]).scaleb(-2))),
    **dict.fromkeys((1560, 1562), BinaryCodec(_pack_bits, _unpack_bits)),
    # float4, float8, macaddr8 and macaddr
    700: _number_codec("f", float),
    701: _number_codec("d", float),
    **dict.fromkeys(
        (774, 829), BinaryCodec(lambda text: bytes.fromhex(text.replace(":", "")), lambda data: data.hex(":"))
    ),
    # date, time, timestamp, timestamptz, interval and timetz
    1082: _datetime_codec("i", _DAY),
    1083: BinaryCodec(lambda text: struct.pack(">q", _micros(*text.split(":"))), _unpack_time),
    1114: _datetime_codec("q", _MICROSECOND),
    1184: _datetime_codec("q", _MICROSECOND, "+00"),
    1186: BinaryCodec(_pack_interval, _unpack_interval),
    1266: BinaryCodec(_pack_zoned_time, _unpack_zoned_time),
    # numeric and uuid
    1700: BinaryCodec(_pack_numeric, _unpack_numeric),
    2950: BinaryCodec(lambda text: UUID(text).bytes, lambda data: str(UUID(bytes=data))),
}


def _vector(oid: int) -> BinaryCodec:
    """Returns the codec of an int2vector or an oidvector, which is an array of the type `oid` that begins at 0."""
    element = _CODECS[oid]

    def pack(text: str) -> bytes:
        values = [element.pack(number) for number in text.split()]
        return struct.pack(">iiIii", 1, 0, oid, len(values), 0) + messages.cells(values)

    def unpack(data: bytes) -> str:
        elements = _unpack_array(oid, element, data).rpartition("=")[2]
        return elements[1:-1].replace('"', "").replace(",", " ")

    return BinaryCodec(pack, unpack)


def _array(oid: int, element: BinaryCodec) -> BinaryCodec:
    """Returns the codec of an array whose elements have the type `oid`."""
    return BinaryCodec(partial(_pack_array, oid, element), partial(_unpack_array, oid, element))


@cache
def _built_in(oid: int, encoding: Encoding) -> BinaryCodec:
    """Returns the codec of a built-in type. Raises NotSupported if it has none."""
    if oid in _TEXTS:
        return BinaryCodec(encoding.encode, encoding.decode)
    if oid in _VECTORS:
        return _vector(_VECTORS[oid])
    if oid in (_JSONB, _JSONPATH):
        return BinaryCodec(lambda text: b"\1" + encoding.encode(text), partial(_unpack_jsonb, encoding))
    if oid in _RANGES:
        element = _built_in(_RANGES[oid], encoding)
        return BinaryCodec(partial(_pack_range, element), partial(_unpack_range, element))
    if oid in _MULTIRANGES:
        element = _built_in(_MULTIRANGES[oid], encoding)
        return BinaryCodec(partial(_pack_multirange, element), partial(_unpack_multirange, element))
    if oid in types.ELEMENTS and types.ELEMENTS[oid] != _BOX:  # semicolons separate the boxes of an array
        return _array(types.ELEMENTS[oid], _built_in(types.ELEMENTS[oid], encoding))
    if oid not in _CODECS:
        name = types.cast_to(oid).replace('"', "") or oid
        raise NotSupported(f"the binary format of the type {name}: cast the value to text")
    return _CODECS[oid]


def _of_extension(name: str, encoding: Encoding) -> BinaryCodec:
    """Returns the codec of the type of an extension that has this name. Raises NotSupported if it has none."""
    if name == "hstore":
        return BinaryCodec(partial(_pack_hstore, encoding), partial(_unpack_hstore, encoding))
    if name not in _SAME_LAYOUTS:
        raise NotSupported(f"the binary format of the type {name}: cast the value to text")
    return _built_in(_SAME_LAYOUTS[name], encoding)


def _pack_hstore(encoding: Encoding, text: str) -> bytes:
    """Packs the number of pairs, and then their keys and values in turn."""
    parts = [match[1] for match in _HSTORE_PART.finditer(text)]
    values = [None if part is None else encoding.encode(_ESCAPED.sub(r"\1", part)) for part in parts]
    return (len(values) // 2).to_bytes(4, "big") + messages.cells(values)


def _unpack_hstore(encoding: Encoding, data: bytes) -> str:
    fields = MessageReader(data, MALFORMED)

    def read() -> str:
        key = fields.cell()
        value = fields.cell()
        if key is None:
            raise ValueError("a key is NULL")
        return f"{_quoted(encoding.decode(key))}=>{'NULL' if value is None else _quoted(encoding.decode(value))}"

    text = _join_limited((read() for _ in range(fields.integer())), data)
    fields.end()
    return text


class BinaryCodecs:
    """Converts the values of one statement from and to the binary format.

    `user_types` has the definitions of the statement's types that are not built in, by oid. The methods raise
    BadRequest or TooLarge.
    """

    def __init__(self, encoding: Encoding, user_types: Mapping[int, UserType]) -> None:
        self.encoding = encoding
        self._user_types = user_types
        self._cache: dict[tuple[int, int], BinaryCodec] = {}  # by oid and depth

    def packer(self, oid: int) -> Callable[[str], bytes]:
        """Returns the function that converts PostgreSQL's text of a value of the type `oid` to the binary format."""
        pack = self._codec(oid).pack

        def packed(text: str) -> bytes:
            try:
                return pack(text)
            except ValueError, OverflowError, struct.error:
                advice = "cast it to text, or RESET DateStyle and IntervalStyle"
                raise NotSupported(f"the binary format of the value {text!r:.60}: {advice}") from None

        return packed

    def unpacked(self, oid: int, data: bytes) -> str:
        """Returns a text that PostgreSQL reads as this value."""
        try:
            return self._codec(oid).unpack(data)
        except (ValueError, IndexError, OverflowError, struct.error) as error:
            raise sql_error(MALFORMED, f"incorrect binary data format for the type {oid}: {error}") from None

    def _codec(self, oid: int, depth: int = 0) -> BinaryCodec:
        """Returns the codec of a type that is nested in `depth` others."""
        if oid not in self._user_types or depth >= types.MAX_DEPTH:
            return _built_in(self._sent_oid(oid), self.encoding)
        if (oid, depth) not in self._cache:
            self._cache[oid, depth] = self._user_codec(self._user_types[oid], depth)
        return self._cache[oid, depth]

    def _sent_oid(self, oid: int) -> int:
        """Returns the oid that a client knows, which differs for an anonymous record (`types.layout_id_of`)."""
        if oid >= 0:
            return oid
        return types.RECORDS if self._user_types[oid].kind == TypeKind.ARRAY else types.RECORD

    def _user_codec(self, type: UserType, depth: int) -> BinaryCodec:
        parts = [(self._sent_oid(part), self._codec(part, depth + 1)) for part in type.parts]
        if type.kind == TypeKind.COMPOSITE:
            return BinaryCodec(partial(_pack_record, parts), partial(_unpack_record, parts))
        if type.kind == TypeKind.BASE:
            return _of_extension(type.sql.rpartition(".")[2], self.encoding)
        if type.kind == TypeKind.ARRAY:
            return _array(*parts[0])
        # A domain has the layout of its base type, and an enum is sent as its label.
        return parts[0][1] if type.kind == TypeKind.DOMAIN else _built_in(types.TEXT, self.encoding)
