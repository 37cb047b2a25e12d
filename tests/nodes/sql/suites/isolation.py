"""Runs the permutations of a file of the isolation suite on the store and on PostgreSQL.

Both default to READ COMMITTED, and must give the same answers. But under SERIALIZABLE the store's readers take locks,
so other steps wait or fail than in PostgreSQL. If such a permutation differs, PostgreSQL runs the store's transactions
one after the other, in each order that real time allows. One order must give all of the store's answers and its final
rows. A transaction that has lost a conflict is left out, and its permutation is counted separately.
"""

from __future__ import annotations

import itertools
import random
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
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
from txstore.protocol.lexer import split_statements

SERIAL = "equal to a serial run"
SERIALIZATION_FAILURE = "serialization failure, the rest equal to a serial run"
LOCK_FAILURE = "NOWAIT or timeout, the rest equal to a serial run"
SETUP_REFUSED = "follows from a refusal in the setup"
BLOCKED_S = 0.4  # a step that takes longer is taken to wait for a lock, and the next one begins
MAX_ORDERS = 100
_NO_LOCK = ("55P03", "57014")
_TOKEN = re.compile(r'#[^\n]*|\([^)]*\)|(\{.*?\}(?=[ \t]*(?:#[^\n]*)?$)|"[^"]*"|\w+)', re.S | re.M)
_TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND tablename !~ '^txstore_' ORDER BY 1"


class SpecStep(NamedTuple):
    session: str
    statements: list[str]


@dataclass
class Spec:
    """`first` and `last` are the setups and teardowns of the sessions."""

    setup: list[str] = field(default_factory=list)
    first: list[SpecStep] = field(default_factory=list)
    last: list[SpecStep] = field(default_factory=list)
    steps: dict[str, SpecStep] = field(default_factory=dict)
    permutations: list[list[str]] = field(default_factory=list)


@dataclass
class Transaction:
    session: str
    started: float
    ended: float = 0
    answers: list[tuple[str, SuiteReply]] = field(default_factory=list)


class History(NamedTuple):
    transactions: list[Transaction]
    tables: dict[str, list[str]]

    def replies(self) -> list[SuiteReply]:
        return [reply for each in self.transactions for _, reply in each.answers]


def parse(text: str) -> Spec:
    spec = Spec()
    session = ""
    tokens = (each.strip('"') for each in _TOKEN.findall(text) if each)
    for token in tokens:
        if token == "session":
            session = next(tokens)
        elif token == "step":
            name = next(tokens)
            spec.steps[name] = SpecStep(session, _split(next(tokens)))
        elif token in ("setup", "teardown") and session:
            (spec.first if token == "setup" else spec.last).append(SpecStep(session, _split(next(tokens))))
        elif token in ("setup", "teardown"):
            spec.setup += _split(next(tokens)) * (token == "setup")
        elif token == "permutation":
            spec.permutations.append([])
        else:
            spec.permutations[-1].append(token)
    return spec


def _split(block: str) -> list[str]:
    script = block[1:-1]
    found = [script[tokens[0].start : tokens[-1].end] for tokens in split_statements(script)]
    return [sql for sql in found if not PLANNER_SQL.match(sql)]


def _interleavings(sessions: list[list[str]]) -> Iterator[list[str]]:
    if not any(sessions):
        yield []
    for at, steps in enumerate(sessions):
        for rest in _interleavings([*sessions[:at], steps[1:], *sessions[at + 1 :]]) if steps else ():
            yield [steps[0], *rest]


def _set_up(spec: Spec, database: Database) -> SuiteReply:
    """Returns the first error, if there is one."""
    with closing(database.reset()) as session:
        return next((reply for reply in map(session.query, spec.setup) if reply.error), SuiteReply())


def _leave_out_refused(spec: Spec, store: Database) -> bool:
    """Removes what the store refuses from the setup, and all that fails after it. Returns whether there was any."""
    with closing(store.reset()) as session:
        replies = [session.query(sql) for sql in spec.setup]
    is_refused = next((reply.is_refusal for reply in replies if reply.error), False)
    if is_refused:
        spec.setup = [sql for sql, reply in zip(spec.setup, replies, strict=True) if not reply.error]
    return is_refused


def _tables(database: Database) -> dict[str, list[str]]:
    with closing(SuiteSession(database.address)) as session:
        return {
            name: sorted(map(repr, session.query(f'TABLE "{name}"').rows)) for (name,) in session.query(_TABLES).rows
        }


def _execute(spec: Spec, permutation: list[str], database: Database) -> History:
    names = sorted({step.session for step in spec.steps.values()})
    sessions = {name: SuiteSession(database.address) for name in names}
    transactions: dict[str, list[Transaction]] = {name: [] for name in names}

    def send(step: SpecStep) -> None:
        session = sessions[step.session]
        txns = transactions[step.session]
        for sql in step.statements:
            if session.is_idle:
                txns.append(Transaction(step.session, time.monotonic()))
            txns[-1].answers.append((sql, session.query(sql)))
            txns[-1].ended = time.monotonic()

    with ExitStack() as stack:
        threads = {name: stack.enter_context(ThreadPoolExecutor(1)) for name in names}
        futures = []
        for step in (*spec.first, *(spec.steps[name] for name in permutation), *spec.last):
            futures.append(threads[step.session].submit(send, step))
            wait(futures, BLOCKED_S)
        futures += [threads[name].submit(sessions[name].close) for name in names]
    for future in futures:
        future.result()
    return History([each for name in names for each in transactions[name]], _tables(database))


def _orders(transactions: list[Transaction]) -> Iterator[list[Transaction]]:
    """Yields the orders in which no transaction comes before one that had ended when it began."""
    if not transactions:
        yield []
    for first in sorted(transactions, key=lambda each: each.ended):
        if all(first.started <= each.ended for each in transactions):
            for rest in _orders([each for each in transactions if each is not first]):
                yield [first, *rest]


def _replayed(spec: Spec, order: list[Transaction], ours: History, postgres: Database) -> str:
    """Returns the first difference. It leaves out advisory locks, with which the files only order their steps."""
    _set_up(spec, postgres)
    with ExitStack() as stack:
        names = {each.session for each in order}
        sessions = {name: stack.enter_context(closing(SuiteSession(postgres.address))) for name in names}
        for transaction in order:
            session = sessions[transaction.session]
            for sql, reply in transaction.answers:
                if reply.error in _NO_LOCK:
                    session.query(FAILING_SQL)
                elif "pg_advisory" not in sql and not (theirs := session.query(sql)).equals(reply):
                    return f"{sql}\nPostgreSQL: {theirs}\nstore:      {reply}"
            session.query("ROLLBACK")
    return "" if (tables := _tables(postgres)) == ours.tables else f"PostgreSQL: {tables}\nstore:      {ours.tables}"


def serial_difference(spec: Spec, ours: History, postgres: Database) -> str:
    """Returns "" if some order explains the history, and otherwise the first difference in the order of commits."""
    orders = list(itertools.islice(_orders(ours.transactions), MAX_ORDERS))
    differences = list(itertools.takewhile(bool, (_replayed(spec, order, ours, postgres) for order in orders)))
    return differences[0] if len(differences) == len(orders) else ""


def _compare_outcomes(spec: Spec, permutation: list[str], ours: History, postgres: Database) -> Outcome:
    subject = " ".join(permutation)
    replies = ours.replies()
    if refusals := [each for each in replies if each.is_refusal]:
        return Outcome(REFUSED, subject, refusals[0].message)
    _set_up(spec, postgres)
    theirs = _execute(spec, permutation, postgres)
    if theirs.tables == ours.tables and all(map(SuiteReply.equals, theirs.replies(), replies, strict=False)):
        return Outcome(EQUAL, subject)
    answers = [answer for transaction in ours.transactions for answer in transaction.answers]
    if not any("serializable" in sql.lower() for sql, _ in answers):
        pairs = zip(answers, theirs.replies(), strict=True)
        wrong = [
            f"{sql}\nPostgreSQL: {right}\nstore:      {own}" for (sql, own), right in pairs if not right.equals(own)
        ]
        return Outcome(DIFFERENT, subject, "\n".join(wrong) or f"PostgreSQL: {theirs.tables}\nstore: {ours.tables}")
    survivors = [
        each for each in ours.transactions if all(reply.error not in ("40001", "40P01") for _, reply in each.answers)
    ]
    if difference := serial_difference(spec, History(survivors, ours.tables), postgres):
        return Outcome(DIFFERENT, subject, difference)
    if survivors != ours.transactions:
        return Outcome(SERIALIZATION_FAILURE, subject)
    return Outcome(LOCK_FAILURE if any(each.error in _NO_LOCK for each in replies) else SERIAL, subject)


def run(path: Path, store: Database, postgres: Database, count: int) -> Iterator[Outcome]:
    """Runs a fixed sample of at most `count` permutations. A file that lists none means all."""
    spec = parse(path.read_text())
    failure = SuiteReply()
    sessions = [list(names) for _, names in itertools.groupby(spec.steps, lambda name: spec.steps[name].session)]
    permutations = spec.permutations or list(_interleavings(sessions))
    is_partial = _leave_out_refused(spec, store)
    for permutation in random.Random(0).sample(permutations, min(count, len(permutations))):
        if failure.error or (failure := _set_up(spec, store)).error:
            yield Outcome(DIFFERENT, " ".join(permutation), str(failure))
            continue
        ours = _execute(spec, permutation, store)
        if is_partial and any(reply.error == "42P01" for reply in ours.replies()):
            yield Outcome(SETUP_REFUSED, " ".join(permutation))
        else:
            yield _compare_outcomes(spec, permutation, ours, postgres)
