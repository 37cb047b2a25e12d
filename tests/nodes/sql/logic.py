"""Runs SQLite's SQL logic tests (`make sql-logic FILES=…`) on PostgreSQL and on the store.

The store must give the result that the file has. Where PostgreSQL itself fails or gives another one, the store must do
as PostgreSQL does, and the record is counted separately.
"""

from __future__ import annotations

import argparse
import hashlib
import sys
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Any, NamedTuple

from tests.nodes.sql.differential import DatabasePair, QueryOutcome, database_pair, difference

MIN_ANSWERED = 0.995
RIGHT = "as in the file"
AS_POSTGRES = "as PostgreSQL, not as in the file"
UNANSWERED = "unanswered"
WRONG = "wrong"


class Record(NamedTuple):
    """`head` has the words of the line `statement …` or `query …`. `result` has one line for each value, or a hash."""

    line: int
    head: list[str]
    sql: str
    result: list[str]


def records(text: str) -> Iterator[Record]:
    line = 1
    for block in text.split("\n\n"):
        lines = [each for each in block.strip("\n").split("\n") if each and not each.startswith("#")]
        is_skipped = False
        while lines and lines[0].startswith(("skipif", "onlyif")):
            keyword, engine = lines.pop(0).split()[:2]
            is_skipped |= (keyword == "skipif") == (engine == "postgresql")
        if lines == ["halt"] and not is_skipped:
            return
        if lines and lines[0].startswith(("statement", "query")) and not is_skipped:
            end = lines.index("----") if "----" in lines else len(lines)
            yield Record(line, lines[0].split(), "\n".join(lines[1:end]), lines[end + 1 :])
        line += block.count("\n") + 2


def _printed(value: Any, letter: str) -> str:
    if value is None:
        return "NULL"
    if letter == "T":
        return "".join(each if " " <= each <= "~" else "@" for each in str(value)) or "(empty)"
    try:
        return str(int(Decimal(value))) if letter == "I" else f"{float(value):.3f}"
    except InvalidOperation, ValueError:
        return "0" if letter == "I" else "0.000"


def _values(record: Record, answer: QueryOutcome) -> list[str]:
    letters = record.head[1]
    sort = [*record.head, ""][2]
    rows = [[_printed(value, letter) for value, letter in zip(row, letters, strict=False)] for row in answer.rows]
    values = [value for row in (sorted(rows) if sort == "rowsort" else rows) for value in row]
    return sorted(values) if sort == "valuesort" else values


def is_as_recorded(record: Record, answer: QueryOutcome) -> bool:
    if record.head[0] == "statement" or answer.error:
        return bool(answer.error) == (record.head[:2] == ["statement", "error"])
    values = _values(record, answer)
    digest = hashlib.md5("".join(f"{value}\n" for value in values).encode()).hexdigest()
    return record.result in (values, [f"{len(values)} values hashing to {digest}"])


def verdict(record: Record, theirs: QueryOutcome, ours: QueryOutcome) -> str:
    if is_as_recorded(record, theirs):
        is_same_form = (theirs.error, theirs.columns, theirs.row_count) == (ours.error, ours.columns, ours.row_count)
        if is_same_form and is_as_recorded(record, ours):
            return RIGHT
    elif not difference(theirs, ours, is_ordered=False):
        return AS_POSTGRES
    elif theirs.error[:2] == "22" and is_as_recorded(record, ours):
        return RIGHT  # PostgreSQL's plan has met an overflow or a division by zero that the store's has not
    return UNANSWERED if ours.error else WRONG


def run(databases: DatabasePair, path: Path) -> Counter[str]:
    databases.clear()
    counts = Counter[str]()
    for record in records(path.read_text(encoding="utf-8")):
        theirs, ours = databases.query(record.sql)
        counts[found := verdict(record, theirs, ours)] += 1
        if found in (UNANSWERED, WRONG):
            print(f"{path.name}:{record.line}: {found}: {record.sql}{difference(theirs, ours, True)}", flush=True)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", type=Path, nargs="+", help="files, or folders with *.test")
    paths = [each for path in parser.parse_args().paths for each in sorted(path.rglob("*.test")) or [path]]
    total = Counter[str]()
    with database_pair() as databases:
        for path in paths:
            total += (counts := run(databases, path))
            print(f"{path.name}: {dict(counts)}", flush=True)
    answered = 1 - total[UNANSWERED] / total.total()
    print(f"{total.total()} records, {answered:.3%} answered: {dict(total)}")
    return int(answered < MIN_ANSWERED or total[WRONG] > 0)


if __name__ == "__main__":
    sys.exit(main())
