"""Lists each kind of statement and condition with its locks, and with the statements that it does and does not block.

Every statement that the shards run by themselves must be in `CASES`, and the tests here report gaps. Each way to
select rows needs an entry for each kind of statement, and the simulator must generate it
(tests/sim/workloads/random_sql.py, operations.py). Gathered statements need a gateway, so their locks are in
tests/sim/test_gathered_locks.py.
"""

from __future__ import annotations

import random
import re
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from nodes.core.txn.messages import SnapshotRead, SnapshotRows
from nodes.core.txn.participant.execution import PREEMPT_TICKS, WOUND_AGAIN_TICKS
from nodes.sql import keys
from nodes.sql.binding import Binder
from nodes.sql.fragments import Revocation
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.kinds import DdlStatementPlan
from nodes.sql.plans.pushdown import InsertPlan, SearchPlan
from nodes.sql.schema import TableDef, definition_id
from nodes.sql.shard_map import ShardMap
from tests.nodes.core.txn.fakes import CLUSTER, GATEWAY_NODE, execute, new_id, step_of
from tests.nodes.core.txn.sql_shard import LINES, SqlShard
from tests.sim.workloads.operations import DDL_TABLES, SCHEMA, OperationMix, statement
from tests.sim.workloads.random_sql import SqlGenerator, draw_table
from tests.support.embedded_postgres import Schema
from txstore.errors import NotSupported
from txstore.protocol import ids
from txstore.protocol.requests import Statement

FIRST = new_id(5)
SECOND = new_id(9)


@dataclass(frozen=True)
class LockCase:
    """Describes a statement on SqlShard's rows, its locks after the evaluation, and which statements of a younger
    transaction it `blocks` and `passes`."""

    sql: str
    held: str
    blocks: tuple[str, ...]
    passes: tuple[str, ...]


ROW = "a = {} AND b = {} AND c = '{}'"
IN_1_1_X, IN_1_1_Z, IN_1_2_X, IN_2_1_X = (
    ROW.format(*key) for key in ((1, 1, "x"), (1, 1, "z"), (1, 2, "x"), (2, 1, "x"))
)
READ = "SELECT d FROM lines WHERE "
SET = "UPDATE lines SET d = 1 WHERE "
DELETE = "DELETE FROM lines WHERE "
PUT_1_1_Z, PUT_1_2_Z, PUT_1_4_Z, PUT_2_1_Z, PUT_3_1_Z = (
    f"INSERT INTO lines VALUES ({a}, {b}, 'z', 0)" for a, b in ((1, 1), (1, 2), (1, 4), (2, 1), (3, 1))
)
# The second statement collides with an existing row, unless that row is deleted first.
MOVE_TO_1_1_W, MOVE_TO_1_1_X = (f"UPDATE lines SET b = 1, c = '{c}' WHERE {IN_1_2_X}" for c in "wx")
FULL_SCANS = ("SELECT count(*) FROM lines", "UPDATE lines SET d = 2", "DELETE FROM lines WHERE d = 7")

CASES = {
    # A full key leaves the other keys of its prefix free, but conflicts with statements on the whole prefix.
    "select key": LockCase(
        READ + IN_1_1_X, "IS, IS 1, IS 1 1, S 1 1 x", (SET + IN_1_1_X, DELETE + IN_1_1_X), (READ + IN_1_1_X, PUT_1_1_Z)
    ),
    "select key, not there": LockCase(
        READ + IN_1_1_Z, "IS, IS 1, IS 1 1, S 1 1 z", (PUT_1_1_Z,), (SET + IN_1_1_X, PUT_1_2_Z)
    ),
    "update key": LockCase(
        SET + IN_1_1_X,
        "IX, IX 1, IX 1 1, NX 1 1 x",
        (READ + IN_1_1_X, READ + "a = 1", READ + "a = 1 AND b = 1 AND d > 0", *FULL_SCANS),
        (READ + IN_1_2_X, READ + "a = 1 AND b = 2", SET + "a = 2", PUT_1_1_Z),
    ),
    "delete key": LockCase(
        DELETE + IN_1_1_X,
        "IX, IX 1, IX 1 1, X 1 1 x",
        (READ + IN_1_1_X, "INSERT INTO lines VALUES (1, 1, 'x', 5)", READ + "a = 1", MOVE_TO_1_1_X, *FULL_SCANS),
        (READ + "a = 2", PUT_1_1_Z),
    ),
    "select key list": LockCase(
        READ + "a = 1 AND b IN (1, 2) AND c = 'x'",
        "IS, IS 1, IS 1 1, S 1 1 x, IS 1 2, S 1 2 x",
        (SET + IN_1_1_X, SET + IN_1_2_X),
        (PUT_1_1_Z, SET + "a = 2"),
    ),
    "update key list": LockCase(
        SET + "a IN (1, 2) AND b = 1 AND c = 'x'",
        "IX, IX 1, IX 1 1, NX 1 1 x, IX 2, IX 2 1, NX 2 1 x",
        (READ + IN_1_1_X, READ + IN_2_1_X, READ + "a = 2"),
        (READ + "a = 1 AND b = 2", PUT_1_1_Z),
    ),
    "delete key list": LockCase(
        DELETE + "a = 1 AND b = 1 AND c IN ('x', 'z')",
        "IX, IX 1, IX 1 1, X 1 1 x, X 1 1 z",
        (PUT_1_1_Z, READ + IN_1_1_X, READ + "a = 1 AND b = 1"),
        (READ + "a = 1 AND b = 2", PUT_1_2_Z),
    ),
    # A key prefix locks exactly the keys that begin with it, whether or not their rows exist.
    "select prefix": LockCase(
        READ + "a = 1 AND b = 1",
        "IS, IS 1, S 1 1",
        (PUT_1_1_Z, SET + IN_1_1_X, DELETE + "a = 1", MOVE_TO_1_1_W, FULL_SCANS[1]),
        (PUT_1_2_Z, PUT_2_1_Z, SET + IN_1_2_X, DELETE + "a = 2", READ + "a = 1", FULL_SCANS[0], FULL_SCANS[2]),
    ),
    "select prefix, range behind it": LockCase(
        READ + "a = 1 AND b > 1", "IS, S 1", (PUT_1_2_Z, PUT_1_1_Z, SET + IN_1_2_X), (PUT_2_1_Z, SET + "a = 2")
    ),
    "select prefix by a row": LockCase(READ + "(a, b) = (1, 1)", "IS, IS 1, S 1 1", (PUT_1_1_Z,), (PUT_1_2_Z,)),
    "update prefix": LockCase(
        SET + "a = 1 AND b = 1",
        "IX, IX 1, SIX 1 1, NX 1 1 x, NX 1 1 y",
        (PUT_1_1_Z, READ + IN_1_1_X, READ + "a = 1", SET + "a = 1 AND b = 1", *FULL_SCANS),
        (PUT_1_2_Z, READ + "a = 1 AND b = 2", SET + IN_1_2_X, READ + IN_1_1_Z),
    ),
    "delete prefix": LockCase(
        DELETE + "a = 1 AND d = 9",
        "IX, SIX 1, IX 1 3, X 1 3 x",
        (PUT_1_2_Z, READ + "a = 1 AND b = 3", SET + IN_1_1_X, READ + "a = 1"),
        (PUT_2_1_Z, READ + IN_1_1_X, READ + "a = 2"),
    ),
    "select prefix list": LockCase(
        READ + "a = 1 AND b IN (1, 2)", "IS, IS 1, S 1 1, S 1 2", (PUT_1_1_Z, PUT_1_2_Z), (PUT_1_4_Z, PUT_2_1_Z)
    ),
    "update prefix list": LockCase(
        SET + "a IN (2, 3)",
        "IX, SIX 2, IX 2 1, NX 2 1 x, IX 2 2, NX 2 2 y, SIX 3",
        (PUT_2_1_Z, PUT_3_1_Z, READ + "a = 2", READ + "a = 3"),
        (PUT_1_1_Z, READ + "a = 1", READ + "a = 3 AND b = 1"),
    ),
    "delete prefix list": LockCase(
        DELETE + "a IN (2, 3) AND b = 2",
        "IX, IX 2, SIX 2 2, X 2 2 y, IX 3, SIX 3 2",
        ("INSERT INTO lines VALUES (3, 2, 'x', 0)", READ + "a = 2 AND b = 2"),
        (PUT_3_1_Z, PUT_2_1_Z, READ + "a = 2 AND b = 1"),
    ),
    # A condition without a key prefix locks the whole table on the shard.
    "select table": LockCase(READ + "b = 1", "S", (PUT_3_1_Z, SET + IN_1_1_X), (READ + "a = 1", FULL_SCANS[0])),
    "update table": LockCase(
        SET + "d = 9", "SIX, IX 1, IX 1 3, NX 1 3 x", (PUT_3_1_Z, READ + "a = 1", FULL_SCANS[0]), (READ + "a = 2",)
    ),
    "delete table": LockCase(DELETE + "b > 7", "SIX", (PUT_3_1_Z, SET + IN_1_1_X, FULL_SCANS[0]), (READ + "a = 1",)),
    # Changing a key column locks the old and the new key, whether or not their rows exist.
    "update of a key column": LockCase(
        "UPDATE lines SET c = 'z' WHERE " + IN_1_1_X,
        "IX, IX 1, SIX 1 1, X 1 1 x, X 1 1 z",
        (PUT_1_1_Z, READ + IN_1_1_Z, READ + IN_1_1_X, "INSERT INTO lines VALUES (1, 1, 'w', 0)"),
        (PUT_1_2_Z, READ + "a = 1 AND b = 2", READ + "a = 1 AND b = 1 AND c = 'y'"),
    ),
    "insert one row": LockCase(
        PUT_1_4_Z,
        "IX, IX 1, IX 1 4, X 1 4 z",
        (READ + "a = 1", READ + "a = 1 AND b = 4", PUT_1_4_Z, FULL_SCANS[0]),
        (PUT_1_1_Z, READ + "a = 1 AND b = 5", SET + "a = 1 AND b = 1", READ + "a = 2"),
    ),
    "insert many rows": LockCase(
        PUT_1_4_Z + ", (3, 1, 'z', 0)",
        "IX, IX 1, IX 1 4, X 1 4 z, IX 3, IX 3 1, X 3 1 z",
        (PUT_3_1_Z, READ + "a = 3", READ + "a = 1"),
        (READ + "a = 2", SET + IN_1_1_X),
    ),
    # DDL locks each entry that it changes as a whole. The primary key has an entry of its own.
    "add column": LockCase("ALTER TABLE lines ADD COLUMN e INT", "D, X", (READ + "a = 1", PUT_3_1_Z), ()),
    "drop column": LockCase("ALTER TABLE lines DROP COLUMN d", "D, X", (READ + "a = 1", PUT_3_1_Z), ()),
    "add check": LockCase("ALTER TABLE lines ADD CHECK (d >= 0)", "D, X", (READ + "a = 1", PUT_3_1_Z), ()),
    "rename": LockCase(
        "ALTER TABLE lines RENAME TO other", "D, D, IX, S , X other, X, X", (READ + "a = 1", PUT_3_1_Z), ()
    ),
    "create index": LockCase("CREATE INDEX ON lines (d)", "D, X, X", (READ + "a = 1", PUT_3_1_Z), ()),
    "truncate": LockCase("TRUNCATE lines", "D, D, X, X, X, X", (READ + IN_1_1_X, PUT_3_1_Z), ()),
    "drop table": LockCase("DROP TABLE lines", "D, D, X, X", (READ + IN_1_1_X, SET + "a = 1"), ()),
    "create table": LockCase(
        "CREATE TABLE other (a INT PRIMARY KEY)", "IX, S , X other, X other_pkey, X, X", (), (PUT_3_1_Z, FULL_SCANS[0])
    ),
    "create view": LockCase(
        "CREATE VIEW other AS SELECT * FROM lines", "IX, S , X other, IS, X", (), (PUT_3_1_Z, FULL_SCANS[0])
    ),
    "select no table": LockCase("SELECT 1", "", (), FULL_SCANS),
    # FOR UPDATE locks like an UPDATE, and FOR SHARE like a read.
    "select key for update": LockCase(
        READ + IN_1_1_X + " FOR UPDATE", "IX, IX 1, IX 1 1, X 1 1 x", (READ + IN_1_1_X, SET + "a = 1"), (PUT_1_1_Z,)
    ),
    "select key list for update": LockCase(
        READ + "a = 1 AND b IN (1, 2) AND c = 'x' FOR UPDATE NOWAIT",
        "IX, IX 1, IX 1 1, X 1 1 x, IX 1 2, X 1 2 x",
        (READ + IN_1_1_X, SET + IN_1_2_X),
        (PUT_1_1_Z, READ + "a = 2"),
    ),
    "select prefix for update": LockCase(
        READ + "a = 1 AND b = 1 FOR UPDATE",
        "IX, IX 1, SIX 1 1, X 1 1 x, X 1 1 y",
        (PUT_1_1_Z, READ + IN_1_1_X, READ + "a = 1", FULL_SCANS[0]),
        (PUT_1_2_Z, READ + "a = 1 AND b = 2", READ + IN_1_1_Z),
    ),
    "select prefix list for update": LockCase(
        READ + "a IN (2, 3) FOR UPDATE",
        "IX, SIX 2, IX 2 1, X 2 1 x, IX 2 2, X 2 2 y, SIX 3",
        (PUT_2_1_Z, PUT_3_1_Z, READ + "a = 2"),
        (PUT_1_1_Z, READ + "a = 1"),
    ),
    "select table for update": LockCase(
        READ + "d = 9 FOR UPDATE", "SIX, IX 1, IX 1 3, X 1 3 x", (PUT_3_1_Z, READ + "a = 1"), (READ + "a = 2",)
    ),
    "select key for share": LockCase(
        READ + IN_1_1_X + " FOR SHARE", "IS, IS 1, IS 1 1, S 1 1 x", (SET + IN_1_1_X,), (READ + IN_1_1_X, PUT_1_1_Z)
    ),
    "select key list for share": LockCase(
        READ + "a = 1 AND b IN (1, 2) AND c = 'x' FOR SHARE",
        "IS, IS 1, IS 1 1, S 1 1 x, IS 1 2, S 1 2 x",
        (SET + IN_1_1_X, SET + IN_1_2_X),
        (PUT_1_1_Z,),
    ),
    "select prefix for share": LockCase(
        READ + "a = 1 AND b = 1 FOR SHARE", "IS, IS 1, S 1 1", (PUT_1_1_Z, SET + IN_1_1_X), (PUT_1_2_Z, READ + "a = 1")
    ),
    "select prefix list for share": LockCase(
        READ + "a = 1 AND b IN (1, 2) FOR SHARE", "IS, IS 1, S 1 1, S 1 2", (PUT_1_1_Z, PUT_1_2_Z), (PUT_1_4_Z,)
    ),
    "select table for share": LockCase(READ + "b = 1 FOR SHARE", "S", (PUT_3_1_Z, SET + IN_1_1_X), (READ + "a = 1",)),
    "select for no key update": LockCase(
        READ + IN_1_1_X + " FOR NO KEY UPDATE", "IX, IX 1, IX 1 1, NX 1 1 x", (READ + IN_1_1_X,), (PUT_1_1_Z,)
    ),
    "select for key share": LockCase(
        READ + IN_1_1_X + " FOR KEY SHARE", "IS, IS 1, IS 1 1, S 1 1 x", (DELETE + IN_1_1_X,), (PUT_1_1_Z,)
    ),
    # SKIP LOCKED locks only the rows that it finds. Other rows stay free, even within the searched range.
    "select for update skip locked": LockCase(
        READ + "a = 1 AND b = 1 FOR UPDATE SKIP LOCKED",
        "IX, IX 1, IX 1 1, X 1 1 x, X 1 1 y",
        (READ + IN_1_1_X, SET + "a = 1 AND b = 1", FULL_SCANS[0]),
        (PUT_1_1_Z, READ + IN_1_2_X),
    ),
    "select for share skip locked": LockCase(
        READ + IN_1_1_X + " FOR SHARE SKIP LOCKED", "IS, IS 1, IS 1 1, S 1 1 x", (SET + IN_1_1_X,), (PUT_1_1_Z,)
    ),
}

# PostgreSQL supports these, and the planner refuses them. When you implement one, give it a test of its locks, and make
# the simulator generate it.
REFUSED = {
    "COPY": "COPY lines FROM STDIN",
    "SKIP LOCKED in a join": "SELECT * FROM lines JOIN lines o USING (a) FOR UPDATE SKIP LOCKED",
}


def shape_of(schema: Schema, query: Statement) -> str:
    """Returns the statement's kind and how it selects rows, judging by its locks."""
    plan = schema.plan(query.sql)
    if isinstance(plan, DdlStatementPlan):
        return f"ddl {query.sql.split()[0].lower()}"
    if isinstance(pushdown := plan.pushdown, InsertPlan):
        return "insert one row" if len(pushdown.rows) == 1 else "insert many rows"
    assert isinstance(pushdown, SearchPlan), f"{query.sql} has another kind of plan: give it features"
    if pushdown.table is None:
        return "select no table"
    if _changes_key(pushdown.table, query.sql):
        return "update of a key column"
    types = [pushdown.table.columns[i].type for i in pushdown.table.primary_key]
    locks = [lock for part in Binder(plan).bind(0, query.params, ShardMap(3)).fragments.values() for lock in part.locks]
    locked_keys = {lock.key for lock in locks if lock.mode in ("S", "SIX", "X", "NX") and lock.key}
    depth = max((len(keys.decode(types, key)) for key in locked_keys), default=0)
    where = {0: "table", len(types): "key"}.get(depth, "prefix")
    suffix = "" if pushdown.locking is None else f" for {'update' if pushdown.locking.mode != 'S' else 'share'}"
    if pushdown.locking is not None and pushdown.locking.wait == WaitPolicy.SKIP_LOCKED:
        return f"{plan.kind}{suffix} skip locked"
    return f"{plan.kind} {where}{' list' if len(locked_keys) > 1 else ''}{suffix}"


def _changes_key(table: TableDef, sql: str) -> bool:
    found = re.match(r"UPDATE \S+ SET (.*?)(?: WHERE | RETURNING |$)", sql)
    changed = re.findall(r"(\w+) = ", found[1]) if found else []
    return any(table.columns[i].name in changed for i in table.primary_key)


WHERE = ("key", "key list", "prefix", "prefix list", "table")
SHAPES = {f"{kind} {where}" for kind in ("select", "update", "delete") for where in WHERE} | {
    *(f"select {where} for {what}" for where in WHERE for what in ("update", "share")),
    "select for update skip locked", "select for share skip locked",
    "update of a key column", "insert one row", "insert many rows", "select no table", "ddl create", "ddl alter",
    "ddl drop",
}  # fmt: skip


def waits(shard: SqlShard, sql: str) -> bool:
    """Returns whether a younger transaction with this statement waits for FIRST. Checks that it runs otherwise."""
    shard.run_sql(SECOND, sql)
    is_waiting: bool = shard.locks.is_waiting(SECOND)
    done = [entry.txn for entry in shard.proposals] == [SECOND] or bool(shard.host.confirms)
    assert is_waiting != done, sql
    return is_waiting


@pytest.mark.parametrize("name", CASES)
def test_a_statement_holds_these_locks_and_others_wait_for_them_or_not(name: str) -> None:
    case = CASES[name]
    for sql, is_blocked in [(sql, True) for sql in case.blocks] + [(sql, False) for sql in case.passes]:
        shard = SqlShard()
        shard.run_sql(FIRST, case.sql)
        assert shard.held(FIRST) == case.held
        assert [entry.txn for entry in shard.proposals] == [FIRST]
        shard.host.proposed.clear()
        assert waits(shard, sql) == is_blocked, sql


@pytest.mark.parametrize("name", CASES)
def test_a_snapshot_waits_for_a_writer_in_flight_exactly_if_a_locked_read_would(name: str) -> None:
    case = CASES[name]
    reads = {sql: sql in case.blocks for sql in case.blocks + case.passes if sql.startswith("SELECT")}
    for sql, is_blocked in reads.items():
        shard = SqlShard()
        shard.run_sql(FIRST, case.sql)
        shard.receive(SnapshotRead(1, GATEWAY_NODE, 1 << 62, [shard.fragment(sql)], 10_000))
        shard.host.answer_confirm()
        shard.host.run_jobs()
        assert (shard.host.take_sent(SnapshotRows) == []) == is_blocked, sql


@pytest.mark.parametrize("name", REFUSED)
def test_a_statement_without_an_entry_is_refused(name: str) -> None:
    """If this fails, the planner now supports the statement, which needs a test of its locks."""
    with pytest.raises(NotSupported):
        SqlShard().fragment(REFUSED[name])


def test_every_kind_of_statement_has_an_entry_for_each_way_to_name_rows() -> None:
    schema = Schema(LINES)
    covered = {shape_of(schema, Statement(case.sql)) for case in CASES.values()}
    assert SHAPES - covered == set(), "these shapes have no entry"
    assert covered - SHAPES == {"ddl truncate"}, "these shapes are missing from SHAPES"


@pytest.mark.long
def test_the_simulator_draws_every_shape() -> None:
    """Draws until every shape has appeared, except SELECT without a table and FOR SHARE SKIP LOCKED."""
    rng = random.Random(0)
    missing = (
        SHAPES
        - {"select no table", "select for share skip locked"}
        - _ddl_shapes(OperationMix(rng, 3))
        - _session_shapes()
    )
    for _ in range(20_000):  # the rarest shape appears once in a few thousand draws
        table = draw_table(rng, "drawn", 3)
        drawn = [each for several in SqlGenerator(rng, [table]).transactions(3) for each in several]
        if wanted := [each for each in drawn if any(_may_have(shape, each.sql) for shape in missing)]:
            schema = Schema(table.sql)
            missing -= {shape_of(schema, each) for each in wanted}
        if not missing:
            break
    assert missing == set(), "no workload has these shapes"


def _may_have(shape: str, sql: str) -> bool:
    """Spares PostgreSQL most statements that cannot have the shape."""
    keywords = {"list": " IN (", "for update": "FOR UPDATE", "for share": "FOR SHARE"}
    return sql.lower().startswith(shape.split()[0]) and all(keywords[word] in sql for word in keywords if word in shape)


def _ddl_shapes(mix: OperationMix) -> set[str]:
    """Returns the shapes of the workload that creates, alters and drops tables."""
    schema = Schema(statement("create", [DDL_TABLES[0]]).sql)
    steps = {step[0]: step for _ in range(400) for step in mix.ddl() if step[1][0] == DDL_TABLES[0]}
    return {shape_of(schema, statement(*step)) for step in steps.values()}


def _session_shapes() -> set[str]:
    """Returns the shapes of the interactive transactions on accounts."""
    schema = Schema(SCHEMA[0])
    return {
        shape_of(schema, statement(word, [1])) for word in ("lock", "lock_nowait", "share_range", "lock_range", "claim")
    }


@pytest.mark.parametrize(("owner", "is_revoked"), [(7, True), (8, True), (7, False)])
def test_a_revoke_aborts_only_a_loser_who_is_changing_its_table(owner: int, is_revoked: bool) -> None:
    shard = SqlShard()
    holder = ids.new_txn_id(5, GATEWAY_NODE, 1, 1, "c2", CLUSTER, owner)
    grant = shard.fragment("GRANT SELECT ON lines TO PUBLIC")
    shard.receive(replace(step_of(holder, 1, grant), is_interactive=True))
    revocation = Revocation((definition_id(shard.table_def.id if is_revoked else 999),), users=(7,))
    shard.receive(execute(SECOND, replace(grant, revocation=revocation)))
    for tick in range(PREEMPT_TICKS + WOUND_AGAIN_TICKS):
        assert tick >= PREEMPT_TICKS or shard.locks.is_waiting(SECOND)
        for active in shard.machine.leadership.participant.active.values():
            active.last_contact = shard.host.now  # its gateway answers
        shard.advance(1)
    assert shard.locks.is_waiting(SECOND) == bool(shard.held(holder)) != (is_revoked and owner == 7)
