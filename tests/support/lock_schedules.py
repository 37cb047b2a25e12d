"""Runs random schedules of READ COMMITTED sessions on the store and on PostgreSQL, and compares who waits, who fails,
and what is stored.

PostgreSQL gets each statement first, and so says whether it must wait. One statement at a time may stay waiting while
the schedule goes on, if it wants a single lock. Any other is stopped on both servers, because the order in which it
would get its locks is not defined.

A schedule keeps clear of these differences, in which the store waits less or sees more (docs/reference/isolation.md):

- PostgreSQL keeps the lock of a row for which it has waited in vain. So such a transaction commits next.
- The store runs a statement again after its wait. So no transaction inserts a key that it has deleted.
- In PostgreSQL, the waiter for a lock of a released subtransaction does not notice a rollback to an outer savepoint.
  So the holder commits next.
- A duplicate in a unique index does not wait for a change of its row's other columns, and the change of a key in a
  failed EXCEPTION block does not wait for FOR KEY SHARE. The schedule then ends.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import psycopg

from tests.support.waiting import TIMEOUT_S, eventually

Answer = list[Any]  # the rows as lists of texts, and then the command's tag; or only the error's sqlstate

SESSIONS = 4
STEPS = 40
KEYS = (1, 2, 3, 4)  # the last one has no row at first
PROPOSED = 9  # a code that upserts propose without storing it, and that others then want
TIMED_OUT = ["55P03"]
DUPLICATE = ["23505"]
DEADLOCK = ["40P01"]

# Each shape takes other ways through the store: the shards alone, inline plans, foreign keys, and code.
SHAPES = {
    "plain": ["CREATE TABLE plain (id int PRIMARY KEY, code int, n int)"],
    "indexed": [
        "CREATE TABLE indexed (id int PRIMARY KEY, code int UNIQUE, n int)",
        "CREATE INDEX ON indexed (n)",
    ],
    "parent": [
        "CREATE TABLE parent (id int PRIMARY KEY, code int UNIQUE, n int)",
        "CREATE TABLE parent_child (id int PRIMARY KEY, parent int REFERENCES parent, n int)",
    ],
    "cascading": [
        "CREATE TABLE cascading (id int PRIMARY KEY, code int, n int)",
        "CREATE TABLE cascading_child (id int PRIMARY KEY, parent int REFERENCES cascading ON DELETE CASCADE, n int)",
    ],
    "nulling": [
        "CREATE TABLE nulling (id int PRIMARY KEY, code int UNIQUE, n int)",
        "CREATE TABLE nulling_child (id int PRIMARY KEY, parent int REFERENCES nulling ON DELETE SET NULL, n int)",
        "CREATE INDEX ON nulling_child (parent)",
    ],
    "triggered": [
        "CREATE TABLE triggered (id int PRIMARY KEY, code int UNIQUE, n int)",
        "CREATE FUNCTION pass_on() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'",
        "CREATE TRIGGER pass_on BEFORE INSERT OR UPDATE ON triggered FOR EACH ROW EXECUTE FUNCTION pass_on()",
    ],
}
# This runs a statement in an EXCEPTION block, which it rolls back if the statement fails or if it `gives_up`.
ATTEMPT = """CREATE FUNCTION attempt(statement text, gives_up bool) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
        EXECUTE statement;
        IF gives_up THEN RAISE 'given up'; END IF;
        RETURN 'done';
    EXCEPTION WHEN raise_exception OR integrity_constraint_violation THEN RETURN 'undone';
    END $$"""
SCHEMA = [*[sql for statements in SHAPES.values() for sql in statements], ATTEMPT]
WITH_CHILDREN = ("parent", "cascading", "nulling")
ROW_LOCKS = ("UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE")


class Session(Protocol):
    def send(self, sql: str) -> None: ...

    def waits(self) -> bool:
        """Returns when the last statement has ended or waits for a lock, and says whether it waits."""

    def answer(self) -> Answer:
        """Waits for the end of the last statement."""


class Connected:
    """A session of a real server. It asks through the connection `observer` whether it waits."""

    def __init__(
        self, connection: psycopg.Connection[Any], observer: psycopg.Connection[Any], threads: ThreadPoolExecutor
    ) -> None:
        self.connection = connection
        self.pid = connection.info.backend_pid
        self._observer = observer
        self._threads = threads
        self._running: Future[Answer] = Future()

    def send(self, sql: str) -> None:
        self._running = self._threads.submit(self._run, sql)

    def _run(self, sql: str) -> Answer:
        try:
            cursor = self.connection.execute(sql, prepare=False)
        except psycopg.Error as error:
            return [error.sqlstate]
        rows = cursor.fetchall() if cursor.description else []
        return [*[[_as_text(value) for value in row] for row in rows], cursor.statusmessage]

    def blockers(self) -> list[int]:
        ((pids,),) = self._observer.execute("SELECT pg_blocking_pids(%s)", [self.pid])
        return pids

    def waits(self) -> bool:
        eventually(lambda: self._running.done() or self.blockers(), "an answer or a wait")
        return not self._running.done()

    def answer(self) -> Answer:
        return self._running.result(TIMEOUT_S)


def _as_text(value: Any) -> str | None:
    if value is None:
        return None
    return "ft"[value] if isinstance(value, bool) else str(value)


@contextmanager
def connected(connect: Callable[[], psycopg.Connection[Any]]) -> Iterator[list[Connected]]:
    """Yields SESSIONS sessions. `connect` must return a connection in autocommit."""
    with ThreadPoolExecutor(SESSIONS) as threads, ExitStack() as stack:
        observer, *connections = [connect() for _ in range(SESSIONS + 1)]
        for connection in (observer, *connections):
            stack.callback(connection.close)
            stack.callback(connection.cancel_safe)
        yield [Connected(connection, observer, threads) for connection in connections]


@contextmanager
def reference_sessions(address: str) -> Iterator[list[Connected]]:
    """Yields the sessions of a new database with the SCHEMA. PostgreSQL leaves its deadlocks to the schedule."""
    with psycopg.connect(address, autocommit=True) as admin, ExitStack() as stack:
        admin.execute("CREATE DATABASE lock_schedules")
        stack.callback(admin.execute, "DROP DATABASE lock_schedules WITH (FORCE)")
        options = "-c deadlock_timeout=1h -c log_min_messages=panic"
        with connected(
            lambda: psycopg.connect(address, dbname="lock_schedules", options=options, autocommit=True)
        ) as all:
            for sql in SCHEMA:
                all[0].connection.execute(sql)
            yield all


class Step(NamedTuple):
    """A statement. It `may_stay` waiting if it wants a single lock. The store may give the answer `passing` at once,
    although PostgreSQL waits.
    """

    sql: str
    may_stay: bool = False
    passing: Answer | None = None


@dataclass
class Client:
    """Holds the two sessions that get the same statements, and the state of their transaction."""

    name: str
    ours: Session
    theirs: Connected
    is_in_block: bool = False
    is_failed: bool = False
    must_commit: bool = False
    has_released: bool = False  # a subtransaction within a savepoint
    savepoints: int = 0
    deleted: set[int] = field(default_factory=set)


class Schedule:
    """One random schedule. `run` raises AssertionError with the transcript at the first difference."""

    def __init__(self, seed: int, ours: Sequence[Session], theirs: Sequence[Connected]) -> None:
        self.waits = 0  # how many statements have had to wait
        self._rng = random.Random(seed)
        self._table = list(SHAPES)[seed % len(SHAPES)]
        count = self._rng.randint(2, SESSIONS)
        self._clients = [Client("ABCD"[at], ours[at], theirs[at]) for at in range(count)]
        self._waiter: Client | None = None
        self._transcript = [f"seed {seed}"]
        self._new_value = 10  # for codes, and for the keys of children

    def run(self) -> None:
        table = self._table
        first = self._clients[0]
        self._run_on_both(first, f"INSERT INTO {table} VALUES (1, 1, 0), (2, 2, 0), (3, 3, 1)")
        if table in WITH_CHILDREN:
            self._run_on_both(first, f"INSERT INTO {table}_child VALUES (1, 1, 0), (2, 2, 0)")
        for _ in range(STEPS):
            client = self._rng.choice([client for client in self._clients if client is not self._waiter])
            if not self._take(client, self._draw(client)):
                break
        while open_blocks := [client for client in self._clients if client.is_in_block and client is not self._waiter]:
            self._take(open_blocks[0], Step("COMMIT"))
        for name in [f"{table}_child", table] if table in WITH_CHILDREN else [table]:
            self._run_on_both(first, f"SELECT * FROM {name} ORDER BY id")
            self._run_on_both(first, f"DELETE FROM {name}")

    # -- drawing

    def _draw(self, client: Client) -> Step:
        rng = self._rng
        back = Step(f"ROLLBACK TO s{rng.randint(1, max(1, client.savepoints))}")
        waiter = self._waiter
        if client.must_commit or (client.has_released and waiter and client.theirs.pid in waiter.theirs.blockers()):
            return Step("COMMIT")
        if client.is_failed:
            return back if client.savepoints else Step("ROLLBACK")
        if not client.is_in_block:
            return Step("BEGIN") if rng.random() < 0.7 else self._draw_statement(client)
        chance = rng.random()
        if chance < 0.06:
            return Step(rng.choice(("COMMIT", "COMMIT", "ROLLBACK")))
        if chance < (0.16 if client.savepoints else 0.4):
            return Step(f"SAVEPOINT s{client.savepoints + 1}")
        if chance < 0.3:
            return back if rng.random() < 0.8 else Step(f"RELEASE s{client.savepoints}")
        return self._draw_statement(client)

    def _draw_statement(self, client: Client) -> Step:
        rng = self._rng
        table = self._table
        key, other = rng.sample(KEYS, 2)
        self._new_value += 1
        new = self._new_value
        guard = rng.choice(("n = 0", "n > 0", "n < 0"))
        one_row = rng.choice((f"id = {key}", f"id = {key}", f"id = {key} AND {guard}", f"id + 0 = {key} AND {guard}"))
        rows = rng.choice((guard, f"id IN ({key}, {other})", f"id IN ({key}, {other}) AND {guard}"))
        lock = f"FOR {rng.choice(ROW_LOCKS)}"
        on_conflict = f"ON CONFLICT (id) DO UPDATE SET n = {table}.n + 1"
        upsert = f"INSERT INTO {table} VALUES ({key}, {new}, 0) {on_conflict}"
        steps = [
            Step(f"UPDATE {table} SET n = n + 1 WHERE {one_row}", may_stay=True),
            Step(f"UPDATE {table} SET n = n + 1 WHERE {one_row} RETURNING n", may_stay=True),
            Step(f"UPDATE {table} SET n = n + 1 WHERE {rows}"),
            Step(f"UPDATE {table} SET code = {new} WHERE {one_row}"),
            Step(f"UPDATE {table} SET n = n + 1 WHERE id = {key} AND {guard} RETURNING 1 / (n - n)"),
            Step(f"DELETE FROM {table} WHERE {one_row}", may_stay=table not in WITH_CHILDREN),
            Step(f"SELECT id FROM {table} WHERE {one_row} {lock}", may_stay=True),
            Step(f"SELECT id FROM {table} WHERE {one_row} {lock} NOWAIT"),
            Step(f"SELECT id FROM {table} WHERE {rows} ORDER BY id {lock} NOWAIT"),
            Step(f"SELECT id FROM {table} WHERE {rows} ORDER BY id FOR UPDATE SKIP LOCKED"),
            Step(f"SELECT * FROM {table} ORDER BY id"),
            Step(f"SELECT pg_try_advisory_xact_lock({key % 2})"),
            Step(f"INSERT INTO {table} VALUES ({new}, {PROPOSED}, 0)", passing=DUPLICATE),
        ]
        if not client.deleted & {key, other}:
            steps += [
                Step(f"INSERT INTO {table} VALUES ({key}, {new}, 0)", may_stay=True),
                Step(f"INSERT INTO {table} VALUES ({key}, {new}, 0) ON CONFLICT DO NOTHING", may_stay=True),
                Step(f"INSERT INTO {table} VALUES ({key}, NULL, 0), ({other}, NULL, 0) ON CONFLICT (id) DO NOTHING"),
                Step(f"INSERT INTO {table} VALUES ({new}, {key}, 0) ON CONFLICT DO NOTHING", passing=["INSERT 0 0"]),
                Step(f"{upsert} RETURNING n", may_stay=True),
                Step(f"{upsert} WHERE false"),
                Step(f"{upsert} WHERE {table}.{guard}"),
            ]
        if not client.deleted:
            existing = f"SELECT min(id), {PROPOSED}, 0 FROM {table} HAVING count(*) > 0"
            steps.append(Step(f"INSERT INTO {table} {existing} {on_conflict} WHERE false"))
            steps.append(Step(f"INSERT INTO {table} {existing} {on_conflict}"))
        if table in WITH_CHILDREN:
            steps += 2 * [
                Step(f"INSERT INTO {table}_child VALUES ({new}, {key}, 0)"),
                Step(f"UPDATE {table}_child SET n = n + 1 WHERE id = {key}", may_stay=True),
                Step(f"DELETE FROM {table}_child WHERE parent = {key}"),
                Step(f"DELETE FROM {table} WHERE id = {key}"),
            ]
        step = rng.choice(steps)
        if step.sql.startswith(f"DELETE FROM {table} ") and client.is_in_block:
            client.deleted.add(key)
        if rng.random() < 0.25 and step.passing is None:
            gives_up = rng.random() < 0.7
            passing = [["undone"], "SELECT 1"] if gives_up and " SET code = " in step.sql else None
            return Step(f"SELECT attempt('{step.sql}', {gives_up})", passing=passing)
        return step

    # -- running

    def _take(self, client: Client, step: Step) -> bool:
        """Runs one step, and returns whether the schedule may go on."""
        self._transcript.append(f"{client.name}: {step.sql}")
        client.theirs.send(step.sql)
        if not client.theirs.waits():
            client.ours.send(step.sql)
            self._note(client, step.sql, self._same_answer(client))
        elif (waiter := self._waiter) and self._is_deadlock(client, waiter):
            self._end_in_deadlock(client, waiter, step)
            return False
        elif step.may_stay and self._waiter is None:
            self.waits += 1
            self._transcript.append("   waits")
            client.ours.send(step.sql)
            self._require(client.ours.waits(), "the store does not wait")
            self._waiter = client
            return True
        elif not self._stop_waiting(client, step):
            self._roll_back_all()
            return False
        self._follow_waiter()
        return True

    def _same_answer(self, client: Client) -> Answer:
        expected = client.theirs.answer()
        self._transcript.append(f"   {client.name} gets {expected}")
        try:
            answer = client.ours.answer()
        except TimeoutError:
            answer = ["no answer"]
        self._require(answer == expected, f"the store gives {answer}")
        return expected

    def _stop_waiting(self, client: Client, step: Step) -> bool:
        """Ends PostgreSQL's wait, and has the store's end in a timeout. Returns False if the store has not waited."""
        self.waits += 1
        self._transcript.append("   waits, and is stopped")
        client.theirs.connection.cancel_safe()
        client.theirs.answer()
        _run(client.ours, "SET lock_timeout = 50")  # within a block, the rollback resets it
        answer = _run(client.ours, step.sql)
        if not client.is_in_block:
            _run(client.ours, "RESET lock_timeout")
        self._require(answer in (TIMED_OUT, step.passing), f"the store gives {answer}")
        self._note(client, step.sql, TIMED_OUT)
        return answer == TIMED_OUT

    def _follow_waiter(self) -> None:
        if (waiter := self._waiter) is None:
            return
        if waiter.theirs.waits():
            self._require(waiter.ours.waits(), f"{waiter.name} does not wait any more in the store")
            return
        self._waiter = None
        answer = self._same_answer(waiter)
        self._note(waiter, "", answer)
        waiter.must_commit = waiter.is_in_block and answer[-1].endswith(" 0")

    def _is_deadlock(self, client: Client, waiter: Client) -> bool:
        return waiter.theirs.pid in client.theirs.blockers() and client.theirs.pid in waiter.theirs.blockers()

    def _end_in_deadlock(self, client: Client, waiter: Client, step: Step) -> None:
        """Has the store break the deadlock, and rolls back. Either member may be the victim."""
        self._transcript.append("   deadlock")
        for each in (client, waiter):
            each.theirs.connection.cancel_safe()
            each.theirs.answer()
        client.ours.send(step.sql)
        for other in self._clients:
            if other is not client and other is not waiter:
                client.ours.waits()
                _run(other.ours, "ROLLBACK")
        answers = [client.ours.answer(), waiter.ours.answer()]
        self._require(answers.count(DEADLOCK) == 1, f"the store gives {answers}")
        self._waiter = None
        self._roll_back_all()

    def _roll_back_all(self) -> None:
        """Rolls back on both servers, which may have parted ways in the open transactions."""
        waiter = self._waiter
        for client in self._clients:
            if client is not waiter:
                for session in (client.theirs, client.ours):
                    _run(session, "ROLLBACK")
                self._note(client, "ROLLBACK", ["ROLLBACK"])
        self._follow_waiter()

    def _run_on_both(self, client: Client, sql: str) -> None:
        self._take(client, Step(sql))

    def _note(self, client: Client, sql: str, answer: Answer) -> None:
        command, _, rest = sql.partition(" ")
        if sql in ("BEGIN", "COMMIT", "ROLLBACK"):
            client.is_in_block = sql == "BEGIN"
            client.must_commit = False
            client.has_released = False
            client.savepoints = 0
            client.deleted.clear()
        elif command in ("SAVEPOINT", "ROLLBACK", "RELEASE"):
            client.savepoints = int(rest.rpartition("s")[2]) - (command == "RELEASE")
        client.has_released |= client.savepoints > 0 and (command == "RELEASE" or answer[0] == ["done"])
        client.is_failed = client.is_in_block and answer[-1][0].isdigit()

    def _require(self, condition: bool, difference: str) -> None:
        assert condition, "\n".join([*self._transcript, f"but {difference}"])


def _run(session: Session, sql: str) -> Answer:
    session.send(sql)
    return session.answer()
