"""Runs random migrations beside writers, snapshot readers and online schema changes, while faults happen.

The committed transactions are then replayed on dictionaries, in the order of their timestamps. Each of their statements
must be possible there, and each read must give the same rows. So a migration counts completely or not at all.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

from nodes.core.txn.participant import spilling
from nodes.gateway.gateway import Gateway
from nodes.sql.schema import EntryKind
from tests.sim.checks.catalogs import check_settled
from tests.sim.checks.history import STRICT
from tests.sim.checks.reference_model import Violation, require
from tests.sim.env.timeline import MS
from tests.sim.faults import FAULT_PHASE, FaultInjector
from tests.sim.scripting import wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation, as_received
from txstore.errors import BadRequest, ConstraintViolation, OutcomeUnknown, StoreError
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import OpenTxnInfo, Reply, Statement

NAMES = "abcd"
TIMEOUT_MS = 1_500
SQL = {
    "create": "CREATE TABLE {table} (id SERIAL PRIMARY KEY, v INT, w INT DEFAULT 0)",
    "drop": "DROP TABLE {table}",
    "rename": "ALTER TABLE {table} RENAME TO {other}",
    "truncate": "TRUNCATE {table}",
    "add": "ALTER TABLE {table} ADD c{n} INT DEFAULT {n}",
    "remove": "ALTER TABLE {table} DROP {other}",
    "index": "CREATE INDEX i{n} ON {table} (v)",
    # `w` has no indexes, because PostgreSQL would rebuild them in an order that depends on earlier runs.
    "copy": "ALTER TABLE {table} ALTER w TYPE BIGINT USING w + 1",
    "increment": "ALTER SEQUENCE numbers INCREMENT {n}",
    "draw": "SELECT nextval('numbers')",
    "insert": "INSERT INTO {table} (id, v) VALUES ({n}, 0), (-{n}, 0)",
    "update": "UPDATE {table} SET {other} = {other} + 1",
    "delete": "DELETE FROM {table} WHERE id % 3 = {n} % 3",
    "scan": "SELECT * FROM {table} ORDER BY id",
    "search": "SELECT * FROM {table} WHERE v = 1 ORDER BY id",
}
DDL = ("create", "drop", "rename", "truncate", "add", "add", "add", "remove", "index", "index", "copy", "increment")
WRITES = ("insert", "insert", "update", "update", "delete", "draw")
READS = ("scan", "search")
OUTDATED = ("42P01", "42P07", "42703")  # a client draws its statements for a schema that may change meanwhile

Actor = Generator[int | tuple[int, Callable[[Gateway, Any], None]], Any, Any]
"""Yields a time to sleep, or a node and a call of its gateway. It then gets the answer, or None if there is none."""


@dataclass
class Table:
    defaults: dict[str, int] = field(default_factory=lambda: {"id": 0, "v": 0, "w": 0})
    rows: dict[int, dict[str, int]] = field(default_factory=dict)
    indexes: list[str] = field(default_factory=list)


@dataclass
class Step:
    """One statement. `n` is unique, `other` names a table or a column, and `rows` is the answer if one came."""

    kind: str
    table: str
    n: int = 0
    other: str = ""
    rows: list[Any] | None = None

    @property
    def sql(self) -> str:
        return SQL[self.kind].format(**vars(self))

    def apply(self, tables: dict[str, Table]) -> None:
        """Raises KeyError if the statement is not possible."""
        if self.kind in ("create", "rename"):
            if (name := self.other or self.table) in tables:
                raise KeyError(name)
            tables[name] = tables.pop(self.table) if self.other else Table()
        elif self.kind == "drop":
            del tables[self.table]
        elif self.kind not in ("increment", "draw"):
            self._change(tables[self.table])

    def _change(self, table: Table) -> None:
        match self.kind:
            case "truncate":
                table.rows.clear()
            case "add":
                for row in (table.defaults, *table.rows.values()):
                    row[f"c{self.n}"] = self.n
            case "remove":
                for row in (table.defaults, *table.rows.values()):
                    del row[self.other]
            case "index":
                table.indexes.append(f"i{self.n}")
            case "copy" | "update":
                for row in table.rows.values():
                    row[self.other or "w"] += 1
            case "insert":
                table.rows |= {id: table.defaults | {"id": id} for id in (self.n, -self.n)}
            case "delete":
                table.rows = {id: row for id, row in table.rows.items() if math.fmod(id, 3) != self.n % 3}

    def replay(self, tables: dict[str, Table], ts: int) -> None:
        try:
            self.apply(tables)
        except KeyError:
            raise Violation(STRICT, f"{self.sql} was not possible at {ts}") from None
        if self.kind in READS and self.rows is not None:
            rows = [row for _, row in sorted(tables[self.table].rows.items()) if self.kind == "scan" or row["v"] == 1]
            expected = [list(row.values()) for row in rows]
            require(self.rows == expected, STRICT, f"{self.sql} at {ts} gave {self.rows} instead of {expected}")


class MigrationWorkload:
    """Has a simulation of its own. `seen` counts how the migrations have ended."""

    def __init__(self, seed: int, profile: str) -> None:
        self.simulation = Simulation(seed, profile)
        self.rng = random.Random(f"{seed} {profile} migrations")
        self.cluster, self.model = self.simulation.cluster, self.simulation.model
        self.seen = Counter[str]()
        self._numbers = itertools.count(1)
        self._requests: list[tuple[Operation, list[Step]]] = []
        self._migrations: dict[bytes, list[Step]] = {}  # those that were asked to commit
        self._ends: dict[bytes, Any] = {}  # the answers to that
        self._is_over = False

    def run(self) -> Counter[str]:
        simulation = self.simulation
        spill_rows = self.rng.choice((4, spilling.SPILL_ROWS))
        with closing(self.cluster), patch.object(spilling, "SPILL_ROWS", spill_rows):
            self._set_up()
            for kind in ("create", "insert", "insert"):
                self._run_alone([Step(kind, name, next(self._numbers)) for name in NAMES[:2]])
            faults = FaultInjector(self.cluster, simulation.schedule, simulation.profile, *[lambda *_: None] * 3)
            clients = self._client(WRITES, 2, 600), self._client(READS, 2, 400), self._client(DDL, 1, 2_500)
            for actor in (self._migrator(), self._migrator(), *clients):
                self._resume(actor, None)
            simulation.growth.plan(FAULT_PHASE, faults)
            simulation.advance(FAULT_PHASE)
            self._is_over = True
            faults.stop()
            simulation.growth.settle()
            check_settled(simulation)
            self._check()
        return self.seen

    def _set_up(self) -> None:
        self.simulation.until_committed([("schema", ["CREATE SEQUENCE numbers"])])

    # -- clients

    def _resume(self, actor: Actor, response: Any) -> None:
        try:
            action = actor.send(response)
            pending = [actor]
        except StopIteration:
            return

        def resume(response: Any = None) -> None:
            if pending:
                self.cluster.timeline.at(MS, partial(self._resume, pending.pop(), as_received(response)))

        if isinstance(action, int):
            self.cluster.timeline.at(action, resume)
        elif (process := self.cluster.nodes[action[0]].process) is None:
            resume()
        else:
            self.cluster.timeline.at((TIMEOUT_MS + 200) * MS, resume)
            process.execute(lambda: action[1](process.driver.gateway, resume))
            process.execute(process.driver.wake)

    def _draw(self, kinds: tuple[str, ...], earlier: list[Step]) -> Step:
        """Draws a statement that is likely to succeed after the `earlier` ones, and often has the same table."""
        rng = self.rng
        tables = dict[str, Table]()
        for step in [*(step for _, steps in self._history() for step in steps), *earlier]:
            with suppress(KeyError):
                step.apply(tables)
        kind = "create" if len(tables) < 2 and "create" in kinds else rng.choice(kinds)
        name = rng.choice([*tables, *[each.table for each in earlier if each.table in tables]] or NAMES)
        free = rng.choice([each for each in NAMES if each not in tables] or NAMES)
        added = list(tables.get(name, Table()).defaults)[3:]
        others = {"rename": [free], "remove": added or ["missing"], "update": ["v", *added[-1:]]}.get(kind, [""])
        return Step(kind, free if kind == "create" else name, next(self._numbers), rng.choice(others))

    def _submit(self, steps: list[Step], timeout_ms: int = TIMEOUT_MS) -> Operation:
        node = self.rng.choice(self.cluster.members())
        sqls = [("schema", [each.sql]) for each in steps]
        self._requests.append((self.simulation.submit(sqls, node, timeout_ms=timeout_ms, locked=False), steps))
        return self._requests[-1][0]

    def _run_alone(self, steps: list[Step]) -> None:
        response = wait_for_response(self.simulation, self._submit(steps, 10_000))
        require(isinstance(response, Reply), "8 progress", f"{steps} without faults got {response!r}")

    def _client(self, kinds: tuple[str, ...], statements: int, max_pause_ms: int) -> Actor:
        while not self._is_over:
            self._submit([self._draw(kinds, []) for _ in range(self.rng.randint(1, statements))])
            yield self.rng.randint(0, max_pause_ms * MS)

    def _migrator(self) -> Actor:
        while not self._is_over:
            node = self.rng.choice(self.cluster.members())
            begun = yield node, lambda gateway, callback: gateway.interactive.begin(0, b"", callback)
            if isinstance(begun, OpenTxnInfo):
                yield from self._migrate(node, begun.id)
            yield self.rng.randint(0, 300 * MS)

    def _migrate(self, node: int, id: str) -> Actor:
        def call(op: int, name: str = "", *statements: Statement) -> Any:
            request = TxnRequest(0, id, op, 0, list(statements), name, TIMEOUT_MS)
            return node, lambda gateway, callback: gateway.interactive.handle(request, callback)

        steps = list[Step]()
        txn = ids.from_text(id)
        for _ in range(self.rng.randint(2, 8)):
            step = self._draw(self.rng.choice((DDL, WRITES + READS)), steps)
            if (yield call(TxnOp.SAVEPOINT, f"s{len(steps)}")) != []:
                break
            response = yield call(TxnOp.RUN, "", Statement(step.sql))
            self._check_error(response, [step])
            if isinstance(response, list) and self.rng.random() < 0.85:
                step.rows = response[0].rows
                steps.append(step)
                continue
            del steps[self.rng.randint(0, len(steps)) :]
            if (yield call(TxnOp.ROLLBACK_TO, f"s{len(steps)}")) != []:
                break
            self.seen["back to a savepoint"] += 1
        else:
            if self.rng.random() < 0.7:
                self._migrations[txn] = steps
                self._ends[txn] = yield call(TxnOp.COMMIT)
                return
        self.seen["rolled back"] += 1
        yield call(TxnOp.ROLLBACK)

    # -- checks

    def _check_error(self, response: Any, steps: list[Step]) -> None:
        if isinstance(response, StoreError):
            state = response.info.sqlstate
            is_wrong = isinstance(response, BadRequest | ConstraintViolation) or state.startswith(("XX", "0A", "42"))
            require(state in OUTDATED or not is_wrong, STRICT, f"{[each.sql for each in steps]} got {response!r}")

    def _history(self) -> list[tuple[int, list[Step]]]:
        """Returns the commits and the snapshots with their timestamps, in order."""
        committed = self.model.committed
        found = [(committed[txn], steps) for txn, steps in self._migrations.items() if txn in committed]
        found += [(committed[txn], steps) for each, steps in self._requests for txn in each.txns if txn in committed]
        for each, steps in self._requests:
            if steps[0].kind in READS and isinstance(each.response, Reply):
                found.append((each.response.ts, steps))
        return sorted(found, key=lambda each: each[0])

    def _replay(self, until_ts: float = math.inf) -> dict[str, Table]:
        for operation, steps in self._requests:
            if isinstance(operation.response, Reply):
                for step, result in zip(steps, operation.response.results, strict=True):
                    step.rows = result.rows
        tables: dict[str, Table] = {}
        for ts, steps in self._history():
            if ts > until_ts:
                break
            for step in steps:
                step.replay(tables, ts)
        return tables

    def _check(self) -> None:
        for name in self._replay():
            for kinds in (READS, ("add",), ("insert", "draw"), READS):
                self._run_alone([Step(kind, name, next(self._numbers)) for kind in kinds])
        tables = self._replay()
        entries = self.model.shards["s0"].live_tables()
        expected = {*tables, *(name for each in tables.values() for name in each.indexes)}
        found = {each.name for each in entries if each.kind == EntryKind.TABLE or each.name.startswith("i")}
        require(found == expected, "4 atomicity", f"the catalog has {found} instead of {expected}")
        kept = [steps for _, steps in self._requests]
        for operation, steps in self._requests:
            self._check_error(operation.response, steps)
        for txn, steps in self._migrations.items():
            self._check_end(txn, steps)
            kept += [steps] if txn in self.model.committed else []
        drawn = [step.rows[0][0] for steps in kept for step in steps if step.kind == "draw" and step.rows]
        require(len(set(drawn)) == len(drawn), STRICT, f"the sequence gave a value twice: {sorted(drawn)}")

    def _check_end(self, txn: bytes, steps: list[Step]) -> None:
        end = self._ends.get(txn)
        is_committed = txn in self.model.committed
        self._check_error(end, steps)
        has_ddl = any(each.kind in DDL for each in steps)
        if has_ddl and isinstance(end, Reply) and not end.commit_ts:  # such as the TRUNCATE of an empty table
            tables = self._replay(end.ts)
            for step in steps:
                step.replay(tables, end.ts)
            is_true = not is_committed and tables == self._replay(end.ts)
            require(is_true, "7 acknowledged", f"{steps} were committed as if they had changed nothing")
        elif has_ddl:
            self.seen["committed" if is_committed else "failed to commit"] += 1
            is_true = end is None or isinstance(end, OutcomeUnknown) or isinstance(end, Reply) == is_committed
            require(is_true, "3 one decision", f"the commit of {txn.hex()} got {end!r}")
