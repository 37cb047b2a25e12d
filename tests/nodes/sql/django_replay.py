"""Replays the recorded statements of Django's tests (`make sql-django FILE=…`) on PostgreSQL and on the store.

Each line of the file is `[context, alias, text, is_many, text with its values, error]` or `["END", test]`. The context
is `setup`, `C:class` or `T:test`. As in Django, each class has a transaction, and each test a savepoint. Only the
recorded statements are counted, without those for savepoints. An answer that differs needs one of the reasons below.
"""

from __future__ import annotations

import argparse
import json
import lzma
import re
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.nodes.sql.differential import DatabasePair, QueryOutcome, database_pair, difference

MIN_EQUAL = 0.99
EQUAL = "equal"
UNEXPLAINED = "unexplained"
TIES = "the statement leaves open which of several rows comes first, and the store's choice is a valid one"
SYSTEM_TABLE = "PostgreSQL's catalog also lists the store's own table txstore_tables"
NONDETERMINISTIC = "the values come from the clock or from a random number"

_LIMIT = re.compile(r"(.*?)(?: LIMIT \d+)?(?: OFFSET (\d+))?(?: FOR (?:NO KEY )?UPDATE.*)?", re.S)
_NONDETERMINISTIC = re.compile(r"\b(random\(|gen_random_uuid\(|now\(|statement_timestamp\(|current_timestamp)", re.I)


class Replay:
    def __init__(self, databases: DatabasePair) -> None:
        self.counts = Counter[str]()
        self._databases = databases
        self._class = self._test = ""

    def run(self, records: Iterable[list[Any]]) -> None:
        for context, *rest in records:
            if context == "END":
                self._end_test()
            elif rest[0] == "default" and not re.match(r"(CREATE|DROP) DATABASE|RELEASE", rest[1]):
                self._enter(context)
                self._statement(rest[3] or rest[1], context)

    def _enter(self, context: str) -> None:
        kind, _, name = context.partition(":")
        if (wanted := {"C": name, "T": name.rpartition(".")[0]}.get(kind, "")) != self._class:
            self._databases.run("ROLLBACK")
            self._class = wanted
            self._test = ""
            if wanted:
                self._databases.run("BEGIN")
        if kind == "T" and name != self._test:
            self._test = name
            self._databases.run("SAVEPOINT test")

    def _end_test(self) -> None:
        """Django checks the deferred constraints at the end of each test."""
        if self._test:
            self._compare("SET CONSTRAINTS ALL IMMEDIATE", self._test)
            self._databases.run("ROLLBACK TO test")
            self._test = ""

    def _statement(self, sql: str, context: str) -> None:
        if sql.startswith(("SAVEPOINT", "ROLLBACK TO")):
            self._compare(sql, context)
        elif verdict := self._verdict(sql, context):
            self.counts[verdict] += 1

    def _compare(self, sql: str, context: str) -> None:
        """Compares a statement that counts only if its answers differ."""
        if (verdict := self._verdict(sql, context)) != EQUAL:
            self.counts[verdict] += 1

    def _verdict(self, sql: str, context: str) -> str:
        if self._class:
            self._databases.run("SAVEPOINT statement")
        theirs, ours = self._databases.query(sql)
        if self._class and (theirs.error or ours.error):
            self._databases.run("ROLLBACK TO statement")
        if not (diff := difference(theirs, ours, _is_ordered(sql))):
            return EQUAL
        verdict = self._reason(sql, theirs, ours)
        print(
            f"{context}: {verdict}: {' '.join(sql.split())[:2000]}{diff if verdict == UNEXPLAINED else ''}", flush=True
        )
        return verdict

    def _reason(self, sql: str, theirs: QueryOutcome, ours: QueryOutcome) -> str:
        others = [row for row in ours.rows if "txstore_tables" not in repr(row)]
        if len(others) < len(ours.rows) and not difference(
            theirs, ours._replace(rows=others, row_count=len(others)), _is_ordered(sql)
        ):
            return SYSTEM_TABLE
        if theirs.error or ours.error or (theirs.columns, theirs.row_count) != (ours.columns, ours.row_count):
            return UNEXPLAINED
        if _NONDETERMINISTIC.search(sql):
            return NONDETERMINISTIC
        return TIES if sql.lstrip("( ").startswith("SELECT") and self._is_valid_order(sql, ours) else UNEXPLAINED

    def _is_valid_order(self, sql: str, ours: QueryOutcome) -> bool:
        """The store's first rows must always be among PostgreSQL's first ones and those that tie with them."""
        whole, offset = _LIMIT.fullmatch(sql).groups("0")
        count = 0
        while count < len(ours.rows):
            first = f" FETCH FIRST {int(offset) + count + 1} ROWS WITH TIES" if _is_ordered(sql) else ""
            allowed = self._databases.theirs.query(whole + first)
            if allowed.error and self._class:
                self._databases.run("ROLLBACK TO statement")
            count = max(count + 1, len(allowed.rows) - int(offset))
            if Counter(map(repr, ours.rows[:count])) - Counter(map(repr, allowed.rows)):
                return False
        return True


def _is_ordered(sql: str) -> bool:
    """Ignores an ORDER BY within parentheses."""
    outer = re.sub(r"\([^()]*\)", "", sql)
    return "ORDER BY" in sql if outer == sql else _is_ordered(outer)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path, help="a file *.jsonl or *.jsonl.xz")
    path = parser.parse_args().path
    with (
        database_pair() as databases,
        (lzma.open if path.suffix == ".xz" else open)(path, "rt", encoding="utf-8") as lines,
    ):
        replay = Replay(databases)
        replay.run(map(json.loads, lines))
    counts = replay.counts
    for verdict, count in counts.most_common():
        print(f"{count:6} {count / counts.total():7.2%}  {verdict}")
    return int(counts[EQUAL] < MIN_EQUAL * counts.total() or counts[UNEXPLAINED] > 0)


if __name__ == "__main__":
    sys.exit(main())
