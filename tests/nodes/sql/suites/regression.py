"""Runs a file of the regression suite on the store and on two PostgreSQL servers.

The *shadow* keeps only what the store has accepted. So it has the store's tables and rows, and must give the store's
answers. The *control* runs every statement. If its answer is another one, an earlier refusal has changed what the
statement tests, and the agreement with the shadow is counted separately.

Many files keep their data in temporary tables, or make it with CREATE TABLE AS. All three get ordinary tables and
INSERT instead, which outlast a new connection.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from tests.nodes.sql.suites.sessions import (
    DIFFERENT,
    EQUAL,
    FAILING_SQL,
    PLANNER_SQL,
    REFUSED,
    Database,
    Outcome,
    SuiteReply,
    SuiteSession,
)
from txstore.protocol.lexer import split_statements, tokenize

CASCADED = "follows from an earlier refusal"
SKIPPED = "not sent (plans, psql's variables)"

_TEMPORARY = re.compile(r"^(create\s+(?:or\s+replace\s+)?)temp(?:orary)?\s+(?!.*\bon commit\b)", re.I | re.S)
_FROM_QUERY = re.compile(r"create\s+table\s+([\w.]+)\s*(?:\([\w\s,]*\))?\s*\bas\b(?!.*with no data)(.*)", re.I | re.S)
_DDL = re.compile(r"(create|alter|drop|truncate|comment)\b(?! database)(?!.*concurrently)", re.I | re.S)
_WRITE = re.compile(r"(insert|update|delete|merge|copy|with|set(?! (local|transaction)))\b", re.I)
_SETUP = re.compile(r"(?:create table|create type|insert into|copy) (\w+)", re.I)
# A few queries take minutes without an index on tenk1. Only they get it, because each gathered statement fills it.
_INDEXED = {"(select i.unique2 from tenk1 i where": "unique1", "t2.thousand = t1.tenthous OR": "thousand"}
_COLUMNS = """SELECT string_agg(format('%I %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attnum)
    FROM pg_attribute WHERE attrelid = '{}'::regclass AND attnum > 0"""


class Statement(NamedTuple):
    sql: str
    data: str = ""


def statements(script: str, folder: Path) -> Iterator[Statement]:
    """Splits a script as psql does, and leaves out psql's own commands. COPY gets a file's data through STDIN."""
    lines = iter(script.splitlines(keepends=True))
    text = ""
    file = None
    for line in lines:
        if named := re.match(r"\\set filename :abs_srcdir '/(data/.*)'", line):
            file = folder / named[1]
        line = re.sub(r"\\g(set|x|exec|desc)?\b[^']*$", ";\n", line)
        text += "" if line.startswith("\\") else line
        while ";" in line and (span := _first_statement(text)):
            sql = text[span[0] : span[1]].replace("\\;", ";")
            text = text[span[1] + 1 :]
            if file and "FROM :'filename'" in sql:
                yield Statement(sql.replace(":'filename'", "STDIN"), file.read_text())
            elif re.search(r"\bcopy\b.*\bfrom\s+stdin", sql, re.I | re.S):
                data, rest = _copy_data("".join(lines))
                yield Statement(sql, data)
                yield from statements(rest, folder)
            elif sql:
                yield Statement(sql)


def _copy_data(script: str) -> tuple[str, str]:
    """Returns the data at the start of the script, and the rest. A COPY that is meant to fail at once may have none."""
    found = re.match(r"((?:(?!copy ).*\n)*?)\\\.\n", script, re.I)
    return (found[1], script[found.end() :]) if found else ("", script)


def _first_statement(text: str) -> tuple[int, int] | None:
    tokens = tokenize(text)
    depth = 0
    before = ""
    for lexeme, start, _ in tokens:
        depth += (lexeme == "(" or (before, lexeme) == ("begin", "atomic")) - (
            lexeme == ")" or (before, lexeme) == (";", "end")
        )
        if lexeme == ";" and depth <= 0 and before != "\\":
            return tokens[0].start, start
        before = lexeme
    return None


def _is_ordered(sql: str) -> bool:
    depth = 0
    for token in tokenize(sql):
        depth += (token.text == "(") - (token.text == ")")
        if token.text == "order" and not depth:
            return True
    return False


class RegressionRun:
    def __init__(self, store: SuiteSession, shadow: SuiteSession, control: SuiteSession) -> None:
        self._store = store
        self._shadow = shadow
        self._control = control

    def run(self, statement: Statement) -> Iterator[Outcome]:
        sql = _TEMPORARY.sub(r"\1", statement.sql)
        if PLANNER_SQL.match(sql) or re.search(r"[\s(=]:['\"]?[a-z_]{2,}\w*['\"]?($|[\s,):])", sql):
            yield Outcome(SKIPPED, sql)
            return
        if column := next((column for part, column in _INDEXED.items() if part in sql), ""):
            self._compare(f"CREATE INDEX for_one_query ON tenk1 ({column})", "")
        for each in self._without_create_as(sql):
            yield self._compare(each, statement.data)
        if column:
            self._compare("DROP INDEX for_one_query", "")

    def _without_create_as(self, sql: str) -> list[str]:
        if not (found := _FROM_QUERY.match(sql)) or not self._shadow.is_idle:
            return [sql]
        columns = self._shadow.query(f"BEGIN; {sql} WITH NO DATA; {_COLUMNS.format(found[1])}")
        self._shadow.query("ROLLBACK")
        if columns.error:
            return [sql]
        return [f"CREATE TABLE {found[1]} ({columns.rows[0][0] or ''})", f"INSERT INTO {found[1]} {found[2]}"]

    def _compare(self, sql: str, data: str) -> Outcome:
        ours = self._store.query(sql, data)
        control = self._control.query(sql, data)
        shadow = self._run_on_shadow(sql, data, ours)
        if ours.is_refusal:
            return Outcome(EQUAL if ours == control else REFUSED, sql, ours.message)
        if not ours.equals(shadow, _is_ordered(sql)):
            order = "the same rows in another order\n" * ours.equals(shadow)
            return Outcome(DIFFERENT, sql, f"{order}PostgreSQL: {shadow}\nstore:      {ours}")
        return Outcome(EQUAL if ours.equals(control) else CASCADED, sql)

    def _run_on_shadow(self, sql: str, data: str, ours: SuiteReply) -> SuiteReply:
        """Returns the shadow's answer. If the statement has failed on the store, it has no effect on the shadow
        either."""
        shadow = self._shadow
        if ours.is_refusal:
            reply = ours
        elif (
            ours.error and shadow.is_idle and (_DDL.match(sql) or _WRITE.match(sql)) and len(split_statements(sql)) == 1
        ):
            reply = shadow.query(f"BEGIN; {sql}", data)
            deferred = shadow.query("SET CONSTRAINTS ALL IMMEDIATE")
            reply = deferred if deferred.error and not reply.error else reply
        else:
            reply = shadow.query(sql, data)
        if ours.error and not shadow.is_idle:
            shadow.query("ROLLBACK" if self._store.is_idle else FAILING_SQL)
        return reply


def run(folder: Path, name: str, store: Database, shadow: Database, control: Database) -> Iterator[Outcome]:
    """Begins with those of the suite's common tables that the file mentions. They count only if they differ."""
    script, setup = ((folder / "sql" / f"{each}.sql").read_text(errors="replace") for each in (name, "test_setup"))
    lexemes = set(re.findall(r"\w+", script.lower()))
    lexemes |= {source for copy, source in (("onek2", "onek"), ("tenk2", "tenk1")) if copy in lexemes}
    with closing(store.reset()) as ours, closing(shadow.reset()) as second, closing(control.reset()) as third:
        comparison = RegressionRun(ours, second, third)
        for statement in statements(setup, folder):
            if (found := _SETUP.match(statement.sql)) and found[1].lower() in lexemes:
                yield from (each for each in comparison.run(statement) if each.verdict == DIFFERENT)
        for session in (second, third):
            session.query("ANALYZE; SET statement_timeout = '1min'")
        for statement in statements(script, folder):
            yield from comparison.run(statement)
