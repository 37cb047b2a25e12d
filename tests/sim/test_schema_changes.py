"""Checks that schema changes leave indexes, constraints and sequences right, also when they meet or are abandoned."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from nodes.runtime.upgrade import has_obsolete_form
from nodes.sql.ddl import introspection
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import begin_transaction, staged, until, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation, Steps
from tests.support.tiers import long
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

TABLES = (
    "CREATE TABLE p (id INT PRIMARY KEY)",
    "CREATE TABLE t (id INT PRIMARY KEY, a INT, b INT)",
)
ROWS = ("INSERT INTO p VALUES (1), (2)", "INSERT INTO t SELECT n, n, -n FROM generate_series(1, 20) AS n")
UNIQUE = "23505"
FOREIGN_KEY = "23503"
CHECK = "23514"
REFUSED = "0A000"


class SchemaTestbed:
    """Runs statements in a calm simulation whose backfills have small pages."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.cluster = simulation.cluster

    def submit(self, *sqls: str, node: int = 1, timeout_ms: int = 10_000, as_of: str = "") -> Callable[[], Any]:
        """Submits a request. Returns a function that waits for its reply or its error."""
        steps: Steps = [("schema", [sql]) for sql in sqls]
        operation = Operation(len(self.simulation.operations), steps, node, False, False, timeout_ms, as_of=as_of)
        return partial(wait_for_response, self.simulation, self.simulation.send(operation))

    def query(self, *sqls: str, as_of: str = "") -> Any:
        """Returns the rows of the last statement, or the sqlstate."""
        answer = self.submit(*sqls, as_of=as_of)()
        return answer.info.sqlstate if isinstance(answer, StoreError) else answer.results[-1].rows

    def execute(self, *sqls: str) -> None:
        """Runs each statement in a request of its own."""
        for sql in sqls:
            assert isinstance(answer := self.submit(sql)(), Reply), f"{sql}: {answer!r}"

    def staged(self) -> list[str]:
        return staged(self.cluster.drivers()[-1])

    def until_backfilling(self) -> None:
        """Runs until a backfill on n1 writes a page."""
        attempts = self.cluster.drivers()[0].gateway.attempts
        until(self.simulation, self.staged)
        until(self.simulation, lambda: len(attempts.sessions) == 2)


@pytest.fixture
def store() -> Iterator[SchemaTestbed]:
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster), simulation.shop.small_pages():
        store = SchemaTestbed(simulation)
        store.execute(*TABLES, *ROWS)
        yield store


def test_an_upgrade_accepts_an_identity_sequence_only_if_it_names_its_table_first(store: SchemaTestbed) -> None:
    store.execute("CREATE SCHEMA shop", "CREATE TABLE shop.orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
    system = store.cluster.drivers()[-1].groups[ids.group_code("s0")].store
    until(store.simulation, lambda: any(entry.sql_name == "shop.orders_id_seq" for entry in system.tables()))
    (sequence,) = [entry for entry in system.tables() if entry.sql_name == "shop.orders_id_seq"]
    assert not has_obsolete_form(sequence)
    assert has_obsolete_form(msgspec.structs.replace(sequence, depends_on=sequence.depends_on[::-1]))


def test_an_upgrade_accepts_an_index_that_is_being_built(store: SchemaTestbed) -> None:
    answer = store.submit("CREATE INDEX ON t (b)")
    until(store.simulation, store.staged)
    entries = store.cluster.drivers()[-1].groups[ids.group_code("s0")].store.tables()
    assert any(entry.job_id for entry in entries)
    assert not any(map(has_obsolete_form, entries))
    assert isinstance(answer(), Reply)


# -- damaged rows; the patches cause them


@pytest.mark.long
def test_a_truncated_box_is_reported_with_a_remedy_that_works(
    store: SchemaTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    column = introspection._column
    store.execute("CREATE INDEX ON p (id)")
    with monkeypatch.context() as patch:
        patch.setattr(introspection, "_column", lambda new, *more: column(replace(new, before="(1"), *more))
        store.execute("ALTER TABLE p ADD c box NOT NULL DEFAULT '(1,1),(0,0)'")
    store.execute("INSERT INTO p VALUES (0, '(2,2),(0,0)')")
    for sql in ("DELETE FROM p WHERE area(c) > 0", "ALTER TABLE p ADD CHECK (id < 9)"):
        message = str(store.submit(sql)())
        assert """the table p has a damaged row where "id" = '1' """ in message
    store.execute(message.split("`")[1], "UPDATE p SET c = DEFAULT WHERE c = '(1'")
    store.execute("ALTER TABLE p ALTER c TYPE box USING c::box")
    assert store.query("SELECT area(c) FROM p ORDER BY id") == [[4], [1], [1]]


def test_a_row_wider_than_a_page_is_reported_and_can_be_deleted(
    store: SchemaTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("nodes.sql.ddl.passes.may_exceed_page", lambda _: False)
        store.execute("ALTER TABLE p " + ", ".join(f"ADD c{n} name DEFAULT ''" for n in range(130)))
    error = store.submit("SELECT p::text FROM p WHERE id = 2")()
    assert error.info.sqlstate == "XX001"
    assert """damaged row where "id" = '2' (row is too big""" in str(error)
    assert store.query("SELECT * FROM p WHERE id = 2") == [[2, *[""] * 130]]
    store.execute("DELETE FROM p WHERE id = 2")


# -- what a change leaves


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE t ADD UNIQUE (a) DEFERRABLE",
        long("CREATE UNIQUE INDEX ON t ((a::char(5)))"),
        long("ALTER TABLE t ALTER a TYPE JSONB USING to_jsonb(a), ADD UNIQUE (a)"),
    ],
)
def test_a_unique_index_that_the_engine_does_not_enforce_finds_duplicates_in_other_pages(
    store: SchemaTestbed, change: str
) -> None:
    store.execute("UPDATE t SET a = 1 WHERE id = 20")
    assert store.query(change) == UNIQUE
    store.execute("UPDATE t SET a = 20 WHERE id = 20", change)
    assert store.query("INSERT INTO t VALUES (21, '1')") == UNIQUE


@pytest.mark.parametrize(
    "changes",
    [
        ["ALTER TABLE c ADD PRIMARY KEY (id)"],
        long(["ALTER TABLE c DROP id", "TRUNCATE c", "INSERT INTO c VALUES (1, 2)"]),
        ["ALTER TABLE c DROP CONSTRAINT k", "ALTER TABLE p ADD UNIQUE (id)", "ALTER TABLE p DROP CONSTRAINT p_pkey",
         "ALTER TABLE c ADD FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE", "ALTER TABLE p ADD PRIMARY KEY (id)"],
    ],
)  # fmt: skip
def test_a_foreign_key_follows_its_columns_into_a_new_table(store: SchemaTestbed, changes: list[str]) -> None:
    store.execute("CREATE TABLE c (id INT DEFAULT 5, p INT CONSTRAINT k REFERENCES p ON DELETE CASCADE, x INT)")
    store.execute("INSERT INTO c VALUES (1, 1, 2)", *changes)
    assert store.query("INSERT INTO c (p, x) VALUES (99, 1)") == FOREIGN_KEY
    assert store.query("DELETE FROM p WHERE id = 1", "SELECT * FROM c") == []


@pytest.mark.long
def test_an_index_or_a_foreign_key_over_a_new_column_with_the_old_name_is_new(store: SchemaTestbed) -> None:
    store.execute(
        "CREATE TABLE c (id INT PRIMARY KEY, u INT UNIQUE, p INT REFERENCES p)", "INSERT INTO c VALUES (1, 1, 1)"
    )
    assert store.query("ALTER TABLE c DROP p, ADD p INT DEFAULT 99 REFERENCES p") == FOREIGN_KEY
    store.execute("ALTER TABLE c DROP u, ADD u INT DEFAULT 7 UNIQUE")
    assert store.query("SELECT id FROM c WHERE u = 7") == [[1]]


@pytest.mark.long
def test_an_index_that_becomes_deferrable_gets_new_entries(store: SchemaTestbed) -> None:
    store.execute("CREATE UNIQUE INDEX i ON t (a)", "ALTER TABLE t ADD UNIQUE USING INDEX i DEFERRABLE")
    store.execute("DELETE FROM t WHERE id = 1", "INSERT INTO t VALUES (21, 1)")


@pytest.mark.parametrize(
    "index",
    [
        'CREATE UNIQUE INDEX "a USING b" ON t (a, note) NULLS NOT DISTINCT',
        long("CREATE INDEX ON t USING gin ((ARRAY[note::label::text]))"),
        long("ALTER TABLE t ADD UNIQUE (a) INCLUDE (note)"),
        long("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id) INCLUDE (note)"),
    ],
)
def test_an_index_refuses_overlong_values_while_it_is_being_built(store: SchemaTestbed, index: str) -> None:
    """An older transaction holds up the backfill, so that all writes come before its end."""
    value = random.Random(1).randbytes(1_500).hex()
    store.execute("CREATE DOMAIN label AS text", "ALTER TABLE t ADD note text")
    _, send = begin_transaction(store.simulation, store.cluster.drivers()[1])
    built = store.submit(index)
    until(store.simulation, store.staged)
    assert isinstance(send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM t WHERE id = 20 FOR UPDATE"])]), list)
    writes = [f"INSERT INTO t VALUES (0, 0, 0, '{value}')", f"UPDATE t SET note = '{value}' WHERE id = 1"]
    assert [store.query(sql) for sql in writes] == ["54000", "54000"]
    store.execute("INSERT INTO t VALUES (0, 0, 0, 'short')")
    assert store.staged()
    assert [type(each) for each in (send(TxnOp.COMMIT, 2, []), built())] == [Reply, Reply]
    assert not store.staged()


def test_a_backfill_checks_the_values_that_the_rows_will_have(store: SchemaTestbed) -> None:
    add = "ALTER TABLE t ADD c INT DEFAULT {} REFERENCES p".format
    drop = "ALTER TABLE t ALTER c DROP DEFAULT"
    assert store.query(add(99), drop) == FOREIGN_KEY
    assert store.query(f"{add(1)}, ALTER a DROP DEFAULT, ADD s SERIAL") == REFUSED
    assert store.query(add("1 NOT NULL"), drop) == []
    store.execute("CREATE TABLE g (id INT, p INT GENERATED ALWAYS AS (id + 1) STORED UNIQUE REFERENCES p)")
    store.execute("INSERT INTO g VALUES (1)")
    assert store.query("ALTER TABLE g ALTER p SET EXPRESSION AS (id + 99)") == FOREIGN_KEY
    store.execute("CREATE TABLE h (g INT REFERENCES g (p))", "INSERT INTO h VALUES (2)")
    assert store.query("ALTER TABLE g ALTER p SET EXPRESSION AS (id)") == REFUSED


def test_writers_continue_beside_validate_but_cannot_move_an_orphan_behind_it(store: SchemaTestbed) -> None:
    store.execute(
        "CREATE TABLE c (tenant int, id int, p int, PRIMARY KEY (tenant, id))",
        "INSERT INTO c SELECT 1, n, 1 + n / 30 * 8 FROM generate_series(1, 30) AS n",
        "ALTER TABLE c ADD CONSTRAINT f FOREIGN KEY (p) REFERENCES p NOT VALID",
    )
    assert store.query("UPDATE c SET id = -1 WHERE tenant = 1 AND id = 30") == FOREIGN_KEY
    _, send = begin_transaction(store.simulation, store.cluster.drivers()[1])
    assert isinstance(
        send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM c WHERE tenant = 1 AND id = 15 FOR UPDATE"])]), list
    )
    validated = store.submit("ALTER TABLE c VALIDATE CONSTRAINT f")
    assert isinstance(send(TxnOp.RUN, 2, [("schema", ["SELECT 1"])]), list)  # the pass runs meanwhile
    store.execute("INSERT INTO c VALUES (1, 0, 2)")
    assert isinstance(send(TxnOp.COMMIT, 3, []), Reply)
    assert validated().info.sqlstate == FOREIGN_KEY


def test_validate_begins_again_if_its_constraint_is_replaced_after_the_pass(store: SchemaTestbed) -> None:
    store.execute("ALTER TABLE t ADD CONSTRAINT c CHECK (a > 0) NOT VALID")
    _, send = begin_transaction(store.simulation, store.cluster.drivers()[1])
    assert isinstance(send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM t"])]), list)
    validated = store.submit("ALTER TABLE t VALIDATE CONSTRAINT c")
    assert isinstance(send(TxnOp.RUN, 2, [("schema", ["SELECT 1"])]), list)  # the pass runs meanwhile
    change = "ALTER TABLE t DROP CONSTRAINT c, ADD CONSTRAINT c CHECK (a > 1) NOT VALID"
    assert isinstance(send(TxnOp.RUN, 3, [("schema", [change])]), list)
    assert isinstance(send(TxnOp.COMMIT, 4, []), Reply)
    assert validated().info.sqlstate == CHECK, validated()


def test_a_backfill_gives_out_no_value_that_a_sequence_gives_again(store: SchemaTestbed) -> None:
    store.execute("CREATE SEQUENCE s")
    assert store.query("ALTER TABLE t ADD n INT DEFAULT nextval('s')") == REFUSED
    assert store.query("ALTER TABLE t ALTER a TYPE BIGINT USING nextval('s')") == REFUSED
    assert store.query("ALTER TABLE t ADD n SERIAL", "ALTER TABLE p ADD n SERIAL") == []
    assert store.query("SELECT nextval('t_n_seq'), nextval('p_n_seq')") == [[21, 3]]


@pytest.mark.parametrize("option", ["CACHE 9223372036854775807", "INCREMENT 4000000000000000000"])
def test_a_sequence_whose_steps_would_overflow_is_refused(store: SchemaTestbed, option: str) -> None:
    assert store.query(f"CREATE SEQUENCE s {option}") == REFUSED


def test_a_historical_read_finds_a_dropped_table_whose_name_an_older_table_has_taken(store: SchemaTestbed) -> None:
    before = str(store.submit("SELECT * FROM p")().ts)
    assert store.query("DROP TABLE p", "ALTER TABLE t RENAME TO p") == []
    assert store.query("SELECT count(*) FROM p", as_of=before) == [[2]]
    assert store.query("SELECT count(*) FROM p JOIN p AS q USING (id)", as_of=before) == [[2]]


@pytest.mark.parametrize(
    ("change", "query", "rows"),
    [
        ("ADD UNIQUE (a)", "SELECT count(*) FROM p LEFT JOIN t ON a = p.id", [[3]]),
        long("ADD CHECK (id > 0)", "SELECT count(*) FROM t JOIN p ON a = p.id", [[3]]),
        ("ALTER b SET NOT NULL", "SELECT t.id FROM t JOIN p ON a = p.id WHERE b IS NULL", [[0]]),
        long("ALTER b SET NOT NULL", "SELECT t.id FROM t, p WHERE p.id = 1 ORDER BY b DESC LIMIT 1", [[0]]),
    ],
)
def test_a_historical_read_sees_rows_that_a_later_constraint_forbids(
    store: SchemaTestbed, change: str, query: str, rows: list[Any]
) -> None:
    before = str(store.submit("INSERT INTO t VALUES (0, 1, NULL)")().commit_ts)
    store.execute("DELETE FROM t WHERE id = 0", f"ALTER TABLE t {change}")
    assert store.query(query, as_of=before) == rows


def test_every_snapshot_keeps_its_schema_after_a_restart(store: SchemaTestbed) -> None:
    changes = ("RENAME a TO c", "DROP b, ADD a INT DEFAULT 7", "ALTER c TYPE TEXT", "RENAME TO u")
    query = "SELECT * FROM t WHERE id = 1"
    replies = []
    for change in changes:
        replies.append(store.submit(query)())
        store.execute(f"ALTER TABLE t {change}")
    store.cluster.crash(1, power=False)
    store.cluster.start(1)
    store.cluster.run(SECOND)
    for reply in replies:
        assert store.submit(query, as_of=str(reply.ts))().results == reply.results
        assert store.query("SELECT * FROM u", as_of=str(reply.ts)) == "42P01"


def test_a_snapshot_reads_a_sequence_that_was_changed_later(store: SchemaTestbed) -> None:
    store.execute("CREATE SEQUENCE s", "SELECT setval('s', 5)")
    before = str(store.submit("TABLE p")().ts)
    for change in ("ALTER SEQUENCE s INCREMENT 3", "ALTER SEQUENCE s RESTART", "DROP SEQUENCE s"):
        store.execute(change)
        assert store.query("SELECT last_value, is_called FROM s", as_of=before) == [[5, True]]


def test_a_historical_read_does_not_need_the_index_of_a_dropped_column(store: SchemaTestbed) -> None:
    before = str(store.submit("CREATE INDEX ON t (b)")().commit_ts)
    store.execute("ALTER TABLE t DROP b", "DROP TABLE p")
    assert store.query("SELECT count(*) FROM t JOIN p USING (id)", as_of=before) == [[2]]


def test_no_column_has_the_type_of_a_table_whose_columns_could_change(store: SchemaTestbed) -> None:
    assert [store.query(sql) for sql in ("CREATE TABLE c (v t[])", "CREATE TYPE c AS (v t)")] == [REFUSED, REFUSED]


def test_the_action_of_a_foreign_key_takes_its_values_from_the_sequence(store: SchemaTestbed) -> None:
    store.execute("CREATE TABLE c (p SERIAL REFERENCES t ON DELETE SET DEFAULT)", "INSERT INTO c VALUES (9)")
    store.execute("DELETE FROM t WHERE id = 9")
    assert store.query("SELECT p, nextval('c_p_seq') FROM c") == [[1, 2]]


# -- changes that meet


@pytest.mark.parametrize("delay_ms", [long(0), 60])
@pytest.mark.parametrize("other", ["ALTER TABLE t ADD c INT", "ALTER TABLE t ALTER b TYPE TEXT"])
def test_no_change_waits_for_its_deadline_because_another_one_copies_the_table(
    store: SchemaTestbed, other: str, delay_ms: int
) -> None:
    begun_at = store.cluster.timeline.now
    first = store.submit("ALTER TABLE t ALTER a TYPE TEXT")
    store.cluster.run(delay_ms * MS)
    answers = [store.submit(other, node=2)(), first()]
    assert store.cluster.timeline.now - begun_at < 5 * SECOND
    assert any(isinstance(each, Reply) for each in answers)
    assert all(isinstance(each, Reply) or each.info.retryable for each in answers)


@pytest.mark.long
def test_a_change_in_its_last_step_keeps_its_name(store: SchemaTestbed) -> None:
    """An older transaction holds back the change's last step on one shard, while another request wants the name."""
    _, send = begin_transaction(store.simulation, store.cluster.drivers()[1])
    change = store.submit("CREATE UNIQUE INDEX IF NOT EXISTS i ON t (a)")
    store.until_backfilling()
    assert isinstance(send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM t WHERE id = 1"])]), list)
    other = store.submit("CREATE SEQUENCE i")
    store.cluster.run(SECOND // 2)
    assert [type(each) for each in (send(TxnOp.COMMIT, 2, []), change())] == [Reply, Reply]
    assert (other().info.sqlstate, store.query("UPDATE t SET a = 1")) == ("42P07", UNIQUE)


def test_a_change_that_has_nothing_left_to_do_commits_nothing_of_its_first_plan(store: SchemaTestbed) -> None:
    """An older transaction holds up the backfill, while another request takes the name."""
    _, send = begin_transaction(store.simulation, store.cluster.drivers()[1])
    change = store.submit("CREATE UNIQUE INDEX IF NOT EXISTS i ON t (a)")
    until(store.simulation, store.staged)
    assert isinstance(send(TxnOp.RUN, 1, [("schema", ["SELECT * FROM t WHERE id = 20 FOR UPDATE"])]), list)
    store.execute("CREATE SEQUENCE i")
    assert [type(each) for each in (send(TxnOp.COMMIT, 2, []), change())] == [Reply, Reply]
    assert store.query("UPDATE t SET a = 1", "SELECT count(*) FROM t WHERE a = 1") == [[20]]
    assert store.staged() == []


@pytest.mark.long
def test_an_index_does_not_get_the_entries_of_another_one_whose_name_it_takes(store: SchemaTestbed) -> None:
    store.execute("ALTER TABLE t RENAME b TO a_id")
    change = store.submit("ALTER TABLE t ADD UNIQUE (a, id), ADD UNIQUE (a_id)")
    store.until_backfilling()
    assert store.query("ALTER INDEX t_pkey RENAME TO t_a_id_key") == []
    assert isinstance(change(), Reply)
    store.execute(*(f"INSERT INTO t VALUES ({20 + n}, {-n}, {n})" for n in range(1, 9)))
    assert store.query("INSERT INTO t VALUES (0, 0, -1)") == UNIQUE


def test_a_unique_index_whose_gateway_has_died_stops_refusing_rows(store: SchemaTestbed) -> None:
    store.submit("CREATE UNIQUE INDEX ON t (a)", timeout_ms=1_000)
    store.until_backfilling()
    store.cluster.crash(1)
    until(store.simulation, lambda: not store.staged())
    assert isinstance(store.submit("UPDATE t SET a = 1", node=2)(), Reply)


def test_code_meets_a_duplicate_while_an_index_of_its_table_is_being_built(store: SchemaTestbed) -> None:
    store.execute(
        "INSERT INTO t SELECT n, n, -n FROM generate_series(21, 120) AS n",
        """CREATE FUNCTION adds(key int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO t VALUES (key, 0, 0); RETURN true; EXCEPTION WHEN unique_violation THEN RETURN false; END $$""",
    )
    store.submit("CREATE INDEX ON t (b)", timeout_ms=100_000)
    until(store.simulation, store.staged)
    assert store.query("SELECT adds(116)") == [[False]]
    assert store.staged()
