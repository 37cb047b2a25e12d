"""Has sample values of every type that a column can have, including long ones."""

from __future__ import annotations

import random
from typing import NamedTuple

from tests.nodes.sql.fuzz.values import KIND_OF, literal

USER_TYPES = (
    "CREATE TYPE pair AS (number NUMERIC, label TEXT)",
    "CREATE DOMAIN code AS TEXT CHECK (VALUE <> 'wrong')",
    "CREATE DOMAIN frame AS BOX",
)
# An entry of a B-tree has up to 2,704 bytes after compression, and one of any index up to 8,191.
LENGTHS = (1_300, 2_690, 2_700, 3_000, 3_000, 9_000, 40_000)

_DAYS = ("[2024-02-28,2024-03-01)", "[2024-02-28,2024-02-29]", "(,1969-12-31)", "empty")
_NUMBERS = ("[1,3)", "[1,2]", "(,0)", "empty")
_RANGES = {"int4": _NUMBERS, "int8": _NUMBERS, "num": (*_NUMBERS, "[1.0,3)"), "date": _DAYS, "ts": _DAYS, "tstz": _DAYS}
_BOXES = ("(1,1),(0,0)", "(3,3),(2,2)", "(0.1,5),(-1,2)")
_TEXTS = ("", "NULL", "a", "a ", '{"a,\\', "\\N", "é\t\n")
SAMPLES = {
    **{type: kind.values for type, kind in KIND_OF.items() if "[" not in type},
    **{f"{name}range": values for name, values in _RANGES.items()},
    **{f"{name}multirange": ("{}", f"{{{a}}}", f"{{{b},{c}}}") for name, (a, b, c, *_) in _RANGES.items()},
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "code", "refcursor"), _TEXTS),
    **dict.fromkeys(("box", "frame"), _BOXES),
    **dict.fromkeys(("oid", "xid", "xid8", "cid"), ("0", "9", "10", "4294967295")),
    **dict.fromkeys(("json", "jsonb"), ("null", '"a"', "1.0", "1.00", '{"b":1,  "a":2, "a":3}', "[1e15, 0.1]")),
    **dict.fromkeys(("pg_snapshot", "txid_snapshot"), ("1:1:", "10:20:10,14")),
    **dict.fromkeys(("int2vector", "oidvector"), ("1", "1 2", "10")),
    **dict.fromkeys(("macaddr", "macaddr8"), ("08:00:2b:01:02:03", "0800.2b01.0203", "ff:00:00:00:00:00")),
    "bigint": ("-9223372036854775808", "0", "9007199254740993", "9223372036854775807"),
    "time without time zone": ("00:00", "12:00:00.25", "23:59:59.999999"),
    "timetz": ("12:00+00", "13:00+01", "24:00-15:59"),
    '"char"': ("", "a", "\\", "\\377"),
    "money": ("0", "-1.5", "1000", "9.99"),
    "bit(3)": ("000", "010", "111"),
    "varbit": ("", "0", "00", "101"),
    "cidr": ("10.0.0.0/8", "9.0.0.1", "::/0"),
    "point": ("(1,2)", "(-0,0.1)", "(1e30,0)"),
    "line": ("{1,-1,0}", "{2,-2,0}"),
    "lseg": ("[(0,0),(1,1)]", "[(1,1),(0,0.1)]"),
    "path": ("[(0,0),(1,1)]", "((0,0),(1,1),(2,0))"),
    "polygon": ("((0,0),(1,1),(2,0))", "((5,5))"),
    "circle": ("<(0,0),1>", "<(5,5),1>"),
    "tsvector": ("", "a:1A b:2", "b a", "'a b'"),
    "tsquery": ("a", "a & !b", "a <-> b:*"),
    "jsonpath": ("$", '$.a[*] ? (@ == "b")'),
    "xml": ("", "<a b='1'/>", "text"),
    "pg_lsn": ("0/0", "9/FF", "10/0"),
    "tid": ("(0,1)", "(9,2)", "(10,0)"),
    "aclitem": ("=r/pg_monitor", "pg_monitor=w/pg_monitor"),
    "regclass": ("pg_class", "pg_type"),
    "regcollation": ('"C"', '"POSIX"'),
    "regconfig": ("simple", "english"),
    "regdictionary": ("simple", "english_stem"),
    "regnamespace": ("pg_catalog", "pg_toast"),
    "regoper": ("||/", "|/"),
    "regoperator": ("+(int,int)", "=(text,text)"),
    "regproc": ("pi", "int4pl"),
    "regprocedure": ("abs(int)", "pi()"),
    "regrole": ("pg_monitor", "pg_maintain"),
    "regtype": ("int", "text[]"),
    "pair": ("(1,a)", "(1.0,a)", "(,)", '(2,"")', '(2,"a,""b")'),
}
# These patterns make a long value from letters.
LONG = {**dict.fromkeys(("text", "varchar", "bpchar", "code", "bytea"), "{}"), "jsonb": '["{}"]', "pair": "(1,{})"}


class Type(NamedTuple):
    element: str
    is_array: bool = False

    def __str__(self) -> str:
        return self.element + "[]" * self.is_array

    def value(self, rng: random.Random, long_share: float = 0) -> str:
        """Returns a constant. Most long ones cannot be compressed."""
        if self.is_array:
            items = [Type(self.element).value(rng, long_share) for _ in range(rng.randrange(3))]
            return f"ARRAY[{', '.join(items + ['NULL'] * (rng.random() < 0.2))}]::{self}"
        if self.element in LONG and rng.random() < long_share:
            letters = "x" if rng.random() < 0.2 else "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
            return f"'{LONG[self.element].format(''.join(rng.choices(letters, k=rng.choice(LENGTHS))))}'::{self}"
        return f"{literal(rng.choice(SAMPLES[self.element]))}::{self}"
