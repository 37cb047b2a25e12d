"""Defines Jepsen's workloads for the self-check, each on its own tables.

A workload concentrates on a few rows so that transactions conflict, and then moves on to the next group so that lists
and sets stay short. The history contains everything that the checker needs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from itertools import count

from monitoring.selfcheck.checker.anomalies import Anomaly
from monitoring.selfcheck.checker.history import APPEND, INSERT, LIST, SCAN, VALUE, WRITE, Operation
from monitoring.selfcheck.scratch import Place, Scratch, Supply
from monitoring.selfcheck.session import Open, Session


class Workload(ABC):
    """`tables` maps names to keys of scratch.FORMS. `turns` is the number of transactions per group of rows."""

    name: str
    tables: dict[str, str]
    turns = 40

    def __init__(self, scratch: Scratch) -> None:
        self.scratch = scratch
        self.group = -1  # the newest group whose rows exist
        self._drawn = count()

    def step(self, session: Session) -> None:
        """Runs one transaction or a few. After a StoreError the rows do not exist yet, and the caller retries."""
        group = next(self._drawn) // self.turns
        self.reach(group + 1)
        self.group = max(self.group, group)
        self.draw(session, group)

    @abstractmethod
    def reach(self, end: int) -> None:
        """Ensures that the rows of all groups below `end` exist, or raises StoreError."""

    @abstractmethod
    def draw(self, session: Session, group: int) -> None:
        """Runs a random transaction."""

    @abstractmethod
    def look(self, session: Session, group: int) -> bool:
        """Reads a whole group, to reveal writes that no client has read yet. Returns False without an answer."""

    def broken(self) -> list[Anomaly]:
        """Returns violations that the checker cannot find."""
        return []


class OfRows(Workload):
    """Works on lists or registers, with `size` of them per group."""

    size = 3
    columns, first = "id, value", "({0}, NULL)"
    READ, WRITE = VALUE, WRITE

    def __init__(self, scratch: Scratch) -> None:
        super().__init__(scratch)
        (self.table,) = self.tables
        self.rows = Supply(scratch, self.table, self.columns, self.first)

    def reach(self, end: int) -> None:
        self.rows.reach(end * self.size)

    def places(self, group: int) -> list[Place]:
        return [Place(self.table, group * self.size + number) for number in range(self.size)]

    def look(self, session: Session, group: int) -> bool:
        return session.one_shot([Operation(self.READ, place) for place in self.places(group)]) is not None


class OfSets(Workload):
    """Works on sets. Each group has one set in each table."""

    def reach(self, end: int) -> None:
        """Does nothing, because the transactions insert the rows."""

    def places(self, group: int) -> list[Place]:
        return [Place(table, group) for table in self.tables]

    def look(self, session: Session, group: int) -> bool:
        return session.one_shot([Operation(SCAN, place) for place in self.places(group)]) is not None


class ListAppend(OfRows):
    """Runs up to four appends and reads per one-shot or interactive transaction."""

    name, tables = "list-append", {"lists": "lists"}
    columns, first = "id, items", "({0}, '')"
    READ, WRITE = LIST, APPEND

    def draw(self, session: Session, group: int) -> None:
        kinds = (self.READ,) if session.rng.random() < 0.2 else (self.READ, self.WRITE, self.WRITE)
        places = session.rng.choices(self.places(group), k=session.rng.randint(1, 4))
        drawn = [(session.rng.choice(kinds), place) for place in places]

        def operations() -> list[Operation]:
            return [Operation(kind, place, session.value()) if kind == self.WRITE else Operation(kind, place)
                    for kind, place in drawn]  # fmt: skip

        def one_by_one(txn: Open) -> None:
            for operation in operations():
                txn.do(operation)

        if session.rng.random() < 0.3:
            session.interactive(one_by_one)
        else:
            session.one_shot(operations())


class Register(ListAppend):
    """Works like ListAppend on registers, and adds compare-and-set."""

    name, tables = "register", {"registers": "registers"}
    columns, first = OfRows.columns, OfRows.first
    READ, WRITE = OfRows.READ, OfRows.WRITE

    def draw(self, session: Session, group: int) -> None:
        if session.rng.random() < 0.7:
            super().draw(session, group)
            return
        place = session.rng.choice(self.places(group))
        results = session.one_shot([Operation(VALUE, place)])
        old = results[0].rows[0][0] if results else None
        if old is not None:
            new = session.value()
            exchange = [self.scratch.exchange(place, old, new)]
            session.one_shot([Operation(VALUE, place, old), Operation(WRITE, place, new)], exchange)


class LongFork(OfRows):
    """Writes single registers. Readers of a whole group must all see the writes in the same order."""

    name, tables = "long-fork", {"fork": "registers"}
    turns = 8

    def draw(self, session: Session, group: int) -> None:
        places = self.places(group)
        if session.rng.random() < 0.4:
            session.one_shot([Operation(WRITE, session.rng.choice(places), session.value())])
        else:
            session.one_shot([Operation(VALUE, place) for place in session.rng.sample(places, len(places))])


class WriteSkew(OfRows):
    """Each transaction reads two registers and writes one."""

    name, tables = "write-skew", {"skew": "registers"}
    size, turns = 2, 6

    def draw(self, session: Session, group: int) -> None:
        places = self.places(group)

        def both_then_one(txn: Open) -> None:
            txn.do(*(Operation(VALUE, place) for place in places))
            txn.do(Operation(WRITE, session.rng.choice(places), session.value()))

        session.interactive(both_then_one)


class CausalReverse(OfSets):
    """Inserts blindly into two tables and reads both. A reader that sees a later row must see the earlier ones."""

    name, tables = "causal-reverse", {"reverse_a": "sets", "reverse_b": "sets"}
    turns = 30

    def draw(self, session: Session, group: int) -> None:
        places = self.places(group)
        if session.rng.random() < 0.6:
            session.one_shot([Operation(INSERT, session.rng.choice(places), session.value())])
        else:
            session.one_shot([Operation(SCAN, place) for place in places])


class Predicate(OfSets):
    """Tests Adya's G2. A transaction inserts a row only if its group has none in either table, so no group may get two.
    In one table a group spans many shards, and in the other it is on one."""

    name, tables = "predicate", {"predicate_a": "sets", "predicate_b": "sets of one shard"}
    turns = 6

    def draw(self, session: Session, group: int) -> None:
        places = self.places(group)

        def insert_if_none(txn: Open) -> None:
            found = txn.do(*(Operation(SCAN, place) for place in places))
            if not any(found):
                txn.do(Operation(INSERT, session.rng.choice(places), session.value()))

        session.interactive(insert_if_none)
