"""Defines the workloads of the self-check, each on its own tables. Most of them follow those of Jepsen.

A workload concentrates on a few rows, a *key set*, so that transactions conflict. After some transactions it moves on
to the next key set, so that lists and sets stay short. The history contains everything that the checker needs.
checker/history.py defines lists, registers and sets.

A write that a constraint lets pass proves that certain rows were absent. So the history records it as a scan that found
nothing, followed by an insert. Two writes that exclude each other then form a cycle, which the checker finds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from itertools import count

from monitoring.selfcheck.checker.anomalies import Anomaly
from monitoring.selfcheck.checker.history import MicroOp, OpKind
from monitoring.selfcheck.scratch import Key, RowSeeder, ScratchTables
from monitoring.selfcheck.session import RecordingSession, RecordingTxn
from txstore.protocol.requests import Statement


class Workload(ABC):
    """The base class of the workloads, which generate random transactions. All clients of a workload share one object.

    `tables` maps the names of its tables to keys of scratch.SCHEMAS. Transactions work on one key set at a time, and
    the key sets are numbered from 0.
    """

    name: str
    tables: dict[str, str]
    txns_per_key_set = 40

    def __init__(self, scratch: ScratchTables) -> None:
        self.scratch = scratch
        self.key_set = -1  # the newest key set whose rows exist
        self._txn_counter = count()

    def step(self, session: RecordingSession) -> None:
        """Runs one transaction or a few. After a StoreError the rows do not exist yet, and the caller retries."""
        key_set = next(self._txn_counter) // self.txns_per_key_set
        self.seed(key_set + 1)
        self.key_set = max(self.key_set, key_set)
        self.run_transaction(session, key_set)

    @abstractmethod
    def seed(self, end: int) -> None:
        """Ensures that the rows of all key sets below `end` exist, or raises StoreError."""

    @abstractmethod
    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        """Runs a random transaction."""

    @abstractmethod
    def final_read(self, session: RecordingSession, key_set: int) -> bool:
        """Reads a whole key set, to reveal writes that no client has read yet. Returns False without an answer."""

    def violations(self) -> list[Anomaly]:
        """Returns violations that the checker cannot find."""
        return []


class RowWorkload(Workload):
    """The base of the workloads on lists or registers, with `size` of them per key set.

    READ and WRITE are the kinds of its operations. `columns` and `initial_row` are the arguments of its RowSeeder.
    """

    size = 3
    columns = "id, value"
    initial_row = "({0}, NULL)"
    READ = OpKind.VALUE
    WRITE = OpKind.WRITE

    def __init__(self, scratch: ScratchTables) -> None:
        super().__init__(scratch)
        (self.table,) = self.tables
        self.rows = RowSeeder(scratch, self.table, self.columns, self.initial_row)

    def seed(self, end: int) -> None:
        self.rows.seed(end * self.size)

    def keys(self, key_set: int) -> list[Key]:
        return [Key(self.table, key_set * self.size + number) for number in range(self.size)]

    def final_read(self, session: RecordingSession, key_set: int) -> bool:
        return session.one_shot([MicroOp(self.READ, key) for key in self.keys(key_set)]) is not None


class SetWorkload(Workload):
    """Works on sets. Each key set has one set in each table."""

    def seed(self, end: int) -> None:
        """Does nothing, because the transactions insert the rows."""

    def keys(self, key_set: int) -> list[Key]:
        return [Key(table, key_set) for table in self.tables]

    def final_read(self, session: RecordingSession, key_set: int) -> bool:
        return session.one_shot([MicroOp(OpKind.SCAN, key) for key in self.keys(key_set)]) is not None


class ListAppend(RowWorkload):
    """Runs up to four appends and reads per one-shot or interactive transaction."""

    name = "list-append"
    tables = {"lists": "lists"}
    columns = "id, items"
    initial_row = "({0}, '')"
    READ = OpKind.LIST
    WRITE = OpKind.APPEND

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        # A fifth of the transactions only read. In the others, two of three operations write.
        kinds = (self.READ,) if session.rng.random() < 0.2 else (self.READ, self.WRITE, self.WRITE)
        keys = session.rng.choices(self.keys(key_set), k=session.rng.randint(1, 4))
        drawn = [(session.rng.choice(kinds), key) for key in keys]

        # Each attempt calls this again, because no value may be written twice.
        def operations() -> list[MicroOp]:
            return [MicroOp(kind, key, session.value()) if kind == self.WRITE else MicroOp(kind, key)
                    for kind, key in drawn]  # fmt: skip

        def one_by_one(txn: RecordingTxn) -> None:
            for operation in operations():
                txn.execute(operation)

        if session.rng.random() < 0.3:
            session.interactive(one_by_one)
        else:
            session.one_shot(operations())


class Register(ListAppend):
    """Works like ListAppend on registers, and adds compare-and-set."""

    name = "register"
    tables = {"registers": "registers"}
    columns = RowWorkload.columns
    initial_row = RowWorkload.initial_row
    READ = RowWorkload.READ
    WRITE = RowWorkload.WRITE

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        if session.rng.random() < 0.7:
            super().run_transaction(session, key_set)
            return
        key = session.rng.choice(self.keys(key_set))
        results = session.one_shot([MicroOp(OpKind.VALUE, key)])
        old = results[0].rows[0][0] if results else None
        if old is not None:
            new = session.value()
            compare_and_set = [self.scratch.compare_and_set(key, old, new)]
            session.one_shot([MicroOp(OpKind.VALUE, key, old), MicroOp(OpKind.WRITE, key, new)], compare_and_set)


class LongFork(RowWorkload):
    """Writes single registers. Readers of a whole key set must all see the writes in the same order."""

    name = "long-fork"
    tables = {"fork": "registers"}
    txns_per_key_set = 8

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        keys = self.keys(key_set)
        if session.rng.random() < 0.4:
            session.one_shot([MicroOp(OpKind.WRITE, session.rng.choice(keys), session.value())])
        else:
            session.one_shot([MicroOp(OpKind.VALUE, key) for key in session.rng.sample(keys, len(keys))])


class WriteSkew(RowWorkload):
    """Each transaction reads two registers and writes one."""

    name = "write-skew"
    tables = {"skew": "registers"}
    size = 2
    txns_per_key_set = 6

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        keys = self.keys(key_set)

        def both_then_one(txn: RecordingTxn) -> None:
            txn.execute(*(MicroOp(OpKind.VALUE, key) for key in keys))
            txn.execute(MicroOp(OpKind.WRITE, session.rng.choice(keys), session.value()))

        session.interactive(both_then_one)


class CausalReverse(SetWorkload):
    """Inserts blindly into two tables and reads both. A reader that sees a later row must see the earlier ones."""

    name = "causal-reverse"
    tables = {"reverse_a": "sets", "reverse_b": "sets"}
    txns_per_key_set = 30

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        keys = self.keys(key_set)
        if session.rng.random() < 0.6:
            session.one_shot([MicroOp(OpKind.INSERT, session.rng.choice(keys), session.value())])
        else:
            session.one_shot([MicroOp(OpKind.SCAN, key) for key in keys])


class Predicate(SetWorkload):
    """Tests Adya's G2. A transaction inserts a row only if its key set has none in either table, so no key set may get
    two. In one table a key set spans many shards, and in the other it is on one."""

    name = "predicate"
    tables = {"predicate_a": "sets", "predicate_b": "sets of one shard"}
    txns_per_key_set = 6

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        keys = self.keys(key_set)

        def insert_if_none(txn: RecordingTxn) -> None:
            scanned_sets = txn.execute(*(MicroOp(OpKind.SCAN, key) for key in keys))
            if not any(scanned_sets):
                txn.execute(MicroOp(OpKind.INSERT, session.rng.choice(keys), session.value()))

        session.interactive(insert_if_none)


class UniqueWorkload(SetWorkload):
    """Tests unique constraints. Rows on different shards compete for one unique value, by INSERT, ON CONFLICT or
    UPDATE. Reads use the index.
    """

    name = "unique"
    tables = {"claims": "claims"}
    txns_per_key_set = 5

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        if session.rng.random() < 0.25:
            self.final_read(session, key_set)
            return
        (key,) = self.keys(key_set)
        id = session.value()
        table = self.scratch.name("claims")
        claim = MicroOp(OpKind.INSERT, key, id)
        insert = self.scratch.statement(claim)
        _, *other_params = insert.params
        # The last variant inserts the row with NULL as its unique value, and then updates it.
        variants = [
            [insert],
            [Statement(f"{insert.sql} ON CONFLICT (grp) DO NOTHING", insert.params, 1)],
            [
                Statement(insert.sql, [None, *other_params], 1),
                Statement(f"UPDATE {table} SET grp = $1 WHERE id = $2", [key_set, id], 1),
            ],
        ]
        session.one_shot([_empty_scan(key), claim], session.rng.choice(variants))


class ForeignKeyWorkload(SetWorkload):
    """Tests foreign keys. Some transactions give a parent a child, and others delete the parent and note that in
    `graves`.

    One foreign key has an index and is checked at once, and the other has none and is checked at the commit.
    """

    name = "foreign-key"
    tables = {"parents": "registers", "graves": "sets", "children": "children", "late_children": "late children"}
    txns_per_key_set = 5

    def __init__(self, scratch: ScratchTables) -> None:
        super().__init__(scratch)
        self.parents = RowSeeder(scratch, "parents", "id", "({0})")

    def seed(self, end: int) -> None:
        self.parents.seed(end)

    def keys(self, key_set: int) -> list[Key]:
        return [Key(table, key_set) for table in self.tables if table != "parents"]

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        tombstones, *children = self.keys(key_set)
        # Each key set has one parent. A child that commits proves that the parent had no tombstone, and a deletion that
        # commits proves that it had no children either.
        chance = session.rng.random()
        if chance < 0.2:
            self.final_read(session, key_set)
        elif chance < 0.6:
            insert_child = MicroOp(OpKind.INSERT, session.rng.choice(children), session.value())
            session.one_shot([_empty_scan(tombstones), insert_child], [self.scratch.statement(insert_child)])
        else:
            insert_tombstone = MicroOp(OpKind.INSERT, tombstones, session.value())
            delete = Statement(f"DELETE FROM {self.scratch.name('parents')} WHERE id = $1", [key_set], 1)
            scans = [_empty_scan(key) for key in (tombstones, *children)]
            session.one_shot([*scans, insert_tombstone], [delete, self.scratch.statement(insert_tombstone)])


def _empty_scan(key: Key) -> MicroOp:
    """Returns the operation that records what a constraint has proved: the set had no rows."""
    return MicroOp(OpKind.SCAN, key, frozenset())
