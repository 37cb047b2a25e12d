"""Tests statements from a client's point of view: DDL, writes, queries across shards, and refusals."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.worker import with_database
from nodes.sql.gather.read_context import ReadContext
from tests.nodes.sql.differential import difference, gathered
from tests.support.embedded_postgres import Schema
from txstore.errors import ConstraintViolation, NotSupported, StoreError, TooLarge
from txstore.protocol.requests import Column, StatementContext
from txstore.protocol.roles import READER


def refusal(store, sql, params=()) -> tuple[str, str]:
    answer = store.query(sql, params)
    return answer.error, answer.message


def test_a_transfer_moves_money(bank):
    debit = bank.execute("UPDATE accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1", [10, 1])
    credit = bank.execute("UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance", [10, 2])
    assert (debit.row_count, debit.columns, debit.rows) == (1, [], [])
    assert (credit.row_count, credit.columns, credit.rows) == (1, [Column("balance", "BIGINT")], [[110]])
    assert bank.execute("SELECT sum(balance) FROM accounts").rows == [["900"]]


def test_constraint_violations_have_the_sqlstates_of_postgresql(bank):
    assert refusal(bank, "UPDATE accounts SET balance = -1 WHERE id = 1")[0] == "23514"
    assert refusal(bank, "INSERT INTO accounts (id) VALUES (1)")[0] == "23505"
    assert refusal(bank, "INSERT INTO accounts VALUES (50, NULL)")[0] == "23502"
    with pytest.raises(ConstraintViolation) as caught:
        bank.execute("INSERT INTO accounts (id) VALUES ($1)", [None])
    assert caught.value.info.sqlstate == "23502"


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        ("SELECT id FROM accounts ORDER BY id DESC LIMIT 3 OFFSET 2", [[7], [6], [5]]),
        ("SELECT id AS balance FROM accounts ORDER BY balance LIMIT 1", [[1]]),
        ("SELECT owner FROM accounts WHERE id > 7 ORDER BY id + 0", [["owner 8"], ["owner 9"]]),
        ("SELECT count(*), min(id), max(owner), sum(id), count(DISTINCT balance) FROM accounts",
         [[9, 1, "owner 9", "45", 1]]),
        ("SELECT count(*), sum(id) FROM accounts WHERE false", [[0, None]]),
        ("SELECT DISTINCT open FROM accounts", [[True]]),
        ("SELECT count(*) + $1 FROM accounts WHERE id > $2", [[7]]),
        ("SELECT sum(9223372036854775807 - id + id) FROM accounts", [["83010348331692982263"]]),
    ],
)  # fmt: skip
def test_queries_merge_the_rows_of_all_shards(bank, sql, rows):
    params = [2, 4] if "$2" in sql else []
    assert bank.execute(sql, params).rows == bank.execute(gathered(sql), params).rows == rows


def test_create_table_records_columns_keys_and_check_names():
    schema = Schema(
        "CREATE TABLE Items (A int4 CHECK (a > 0), \"B b\" text DEFAULT 'x', c int8 NOT NULL DEFAULT -5, d bool, "
        "CONSTRAINT small CHECK (c < 10), CHECK (a < c), CHECK (1 < a), PRIMARY KEY (c, a)) SHARD BY (A)"
    )
    table = schema.table("items")
    assert [(column.name, column.type, column.not_null, column.default) for column in table.columns] == [
        ("a", "INT", True, None),
        ("B b", "TEXT", False, "x"),
        ("c", "BIGINT", True, -5),
        ("d", "BOOLEAN", False, None),
    ]
    assert (table.primary_key, table.shard_by) == ((2, 0), (0,))
    assert [check.name for check in table.checks] == ["items_a_check", "items_a_check1", "items_check", "small"]


# traps.txt has the statements whose errors are PostgreSQL's own.
ERRORS = {
    "CREATE TABLE u (a INT, b INT, PRIMARY KEY (a)) SHARD BY (b)": "42P16",
    "CREATE TABLE u (a INT PRIMARY KEY) SHARD BY (b)": "42703",
    "CREATE TABLE u (a INT PRIMARY KEY) SHARD BY (a, a)": "42701",
    "CREATE TABLE u (a INT PRIMARY KEY) SHARD BY a": "42601",
    "INSERT INTO txstore_tables VALUES ('x', 1, 1, '')": "42501",
    "DELETE FROM txstore_tables": "42501",
    "DROP TABLE txstore_tables": "42501",
    "SELECT name FROM txstore_tables FOR UPDATE": "42501",
    "DELETE FROM pg_catalog.txstore_loaded": "42501",
    "SELECT set_config('search_path', '', false)": "0A000",
    "SELECT pg_read_file('PG_VERSION')": "42501",
    "": "42601",
    "START TRANSACTION": "0A000",
    "SELECT 1; SELECT 2": "0A000",
}


def test_the_store_has_a_few_errors_of_its_own(bank):
    assert {sql: refusal(bank, sql)[0] for sql in ERRORS} == ERRORS


def test_a_refusal_names_the_unsupported_feature(store):
    assert "CREATE RULE" in refusal(store, "CREATE RULE r AS ON DELETE TO t DO NOTHING")[1]
    assert "CYCLE" in refusal(store, "CREATE SEQUENCE wheel CYCLE")[1]


@pytest.mark.parametrize(
    ("sql", "params"),
    [("SELECT ?::int, current_date, wrong", [1]), ("EXPLAIN SELECT :long_name::int, wrong", {"long_name": 1})],
)
def test_the_position_of_an_error_refers_to_the_text_of_the_client(store, sql, params):
    with pytest.raises(StoreError) as caught:
        store.execute(sql, params)
    assert caught.value.info.detail["position"] == sql.index("wrong") + 1


def test_names_are_folded_and_truncated_as_in_postgresql(store):
    store.execute(f'CREATE TABLE "Big" ({"x" * 70} INT PRIMARY KEY)')
    assert [column.name for column in store.execute('SELECT * FROM "Big"').columns] == ["x" * 63]
    assert refusal(store, "SELECT * FROM Big")[0] == "42P01"


def test_a_deeply_nested_statement_is_answered_or_refused_without_a_crash(databases):
    for depth in (150, 1_500, 15_000):
        for sql in ("SELECT " + "(" * depth + "1" + ")" * depth, "SELECT " + " + ".join(["1"] * depth)):
            assert not difference(*databases.query(sql), is_ordered=True)


def test_the_definition_of_a_table_is_bounded(bank) -> None:
    """All nodes keep it in memory."""
    column = "ALTER TABLE accounts ADD COLUMN long{} TEXT DEFAULT '" + 50_000 * "x" + "'"
    bank.execute(column.format(1))
    with pytest.raises(NotSupported, match="262144 bytes"):
        bank.execute(column.format(2))


@pytest.mark.parametrize(
    ("sql", "params", "message"),
    [
        ("SELECT id FROM accounts WHERE id = %s", [1], "write $1"),
        ("SELECT id FROM accounts WHERE id=%(id)s", {"id": 1}, "write $1"),
    ],
)
def test_a_habit_from_another_tool_gets_advice(bank, sql, params, message):
    assert message in refusal(bank, sql, params)[1]


@pytest.mark.parametrize(
    ("sql", "sqlstate"),
    [
        ("CREATE DOMAIN pg_advisory_lock AS int CHECK (pg_read_file('/etc/passwd')::int > 0)", "0A000"),
        ("CREATE DOMAIN setseed AS numeric CHECK (false)", "0A000"),
        ("CREATE TYPE quote_ident AS ENUM ('a')", "0A000"),
        ("CREATE DOMAIN pg_temp.mine AS int", "0A000"),
        ("CREATE SCHEMA mine GRANT SELECT ON accounts TO PUBLIC", "0A000"),
        ("CREATE TABLE child (name text REFERENCES txstore_loaded)", "42501"),
        ("SELECT txstore_divert('accounts', 'elsewhere')", "42809"),
        ("CALL txstore_shrink('accounts')", "0A000"),
        ("SELECT setval('num' || 'bers', 4242)", "0A000"),
        ("SELECT nextval('numbers'::text)", "0A000"),
    ],
)
def test_nothing_reaches_the_state_of_the_embedded_database(bank, sql, sqlstate):
    bank.execute("CREATE SEQUENCE numbers")
    assert refusal(bank, sql)[0] == sqlstate
    assert bank.execute("SELECT nextval('numbers'), count(*) > 0 FROM information_schema.tables").rows == [[1, True]]


def test_a_refused_type_does_not_stay_in_the_plans_of_the_embedded_database():
    schema = Schema()
    with_database(schema.engine, 0, lambda database: database.connection.run("DISCARD PLANS"))
    with pytest.raises(NotSupported):
        schema.change("CREATE TYPE quote_ident AS ENUM ('a')")
    schema.change("CREATE TABLE t (a INT)")


@pytest.mark.parametrize(("privilege", "sqlstate"), [("INSERT", "42501"), ("DELETE", None)])
def test_a_worker_checks_the_changes_that_the_embedded_database_has_made(monkeypatch, privilege, sqlstate):
    schema = Schema("CREATE TABLE t (id INT PRIMARY KEY)", f"GRANT {privilege} ON t TO txstore_reader")
    statement = schema.bind("WITH unused AS (SELECT) DELETE FROM t").gathered
    statement = replace(statement, plan=replace(statement.plan, context=StatementContext(role_id=READER)))
    monkeypatch.setattr("nodes.postgres.session.context.set_role_sql", lambda *_: "")  # as after an escape
    found = EvaluateGathered(ReadContext(0, schema.shards), statement, (), [[b"[[1]]"]], [], b"").run(schema.engine)
    assert (found.error and found.error.sqlstate, bool(found.steps)) == (sqlstate, not sqlstate)


def test_no_function_with_the_rights_of_the_superuser_looks_into_the_users_schema(store):
    unsafe = "SELECT proname FROM pg_proc WHERE prosecdef AND NOT coalesce(proconfig::text ~ 'search_path=pg_c', false)"
    assert store.execute(unsafe).rows == []


def test_no_function_of_the_embedded_database_can_change_anything(store):
    """Users can call every function that is not revoked. PostgreSQL lets only volatile ones write."""
    volatile = "SELECT proname FROM pg_proc WHERE proname LIKE 'txstore%' AND prokind = 'f' AND provolatile = 'v'"
    volatile += " AND has_function_privilege(oid, 'EXECUTE')"
    random = ["random_block", "random_bytes", "repeatable_sample", "repeatable_uuid"]
    built_in = ["array_sample", "array_shuffle", "gen_random_uuid", "uuidv4", "uuidv7"]
    reviewed = {"cluster_rows", "lock_table", "number_planning", *random, *[f"real_{name}" for name in built_in]}
    reviewed |= {"ask_session", "figures", "read_clock", "real_clock_timestamp", "real_timeofday", "uuidv1"}
    reviewed |= {"refresh", "run_command", "run_ddl", "truncate"}  # they work only while the sandbox watches
    reviewed |= {"clock_time", "real_pg_sleep"}  # they only read the clock, or wait
    reviewed |= {"listen", "note_table_lock", "record"}  # they only report
    reviewed |= {"checkpoint", "log_ddl", "switch_in_code", "note_truncation"}  # they act only in a replayed run
    reviewed |= {"call_for", "truncation"}  # they return a text
    reviewed |= {"set_config", "reset_all", "set_constraints", "note_modes"}  # they do no more than SET
    assert {name.removeprefix("txstore_") for (name,) in store.execute(volatile).rows} == reviewed


def test_a_plain_statement_cannot_run_the_command_of_a_function(store):
    with pytest.raises(NotSupported, match="outside a function"):
        store.execute("SELECT txstore_run_command('NOTIFY news')")


def test_a_plain_statement_cannot_refresh_a_view_past_the_sandbox(store):
    store.execute("CREATE MATERIALIZED VIEW numbers AS SELECT 1 AS n")
    with pytest.raises(NotSupported, match="outside a trigger"):
        store.execute("SELECT txstore_refresh('numbers', false)")


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT b FROM pairs WHERE a = $1 AND b IN ({})",
        "SELECT md5(a) FROM pairs WHERE a = $1 AND b IN ({})",
        "INSERT INTO pairs VALUES ($1, {})",
    ],
)
def test_a_long_parameter_is_not_copied_into_many_keys(store, sql):
    store.execute("CREATE TABLE pairs (a TEXT, b INT, PRIMARY KEY (a, b))")
    sql = sql.format(("), ($1, " if "INSERT" in sql else ", ").join(map(str, range(90))))
    store.execute(sql, ["short"])
    store.execute(sql, ["x" * 5_000])
    assert "together: split it" in refusal(store, sql, ["x" * 1_000_000])[1]


def test_the_target_of_on_conflict_may_have_parameters(databases):
    databases.run("CREATE TABLE t (id int PRIMARY KEY, k int, n int)")
    databases.run("CREATE UNIQUE INDEX ON t ((k + 1)) WHERE id > 5")
    upsert = "INSERT INTO t VALUES ($1, 0) ON CONFLICT ((k + $2)) WHERE id > $3 DO UPDATE SET n = $1 RETURNING *"
    for params, error in (([6, 1, 5], ""), ([7, 1, 5], ""), ([8, 2, 5], "42P10"), ([9, 1, 4], "42P10")):
        theirs, ours = databases.query(upsert, params)
        assert (ours.error, difference(theirs, ours, is_ordered=False)) == (error, "")


def test_a_condition_does_not_fail_on_a_row_that_its_transaction_has_changed(bank):
    divide = ("SELECT id FROM accounts WHERE 100 / (100 - balance) = 1", [])
    reply = bank.client.execute_many([("UPDATE accounts SET balance = 7 * id - 7", []), divide])
    assert sorted(reply.results[1].rows) == [[id] for id in range(1, 9)]


@pytest.mark.long
def test_a_computed_result_that_is_too_large_is_refused_with_advice(store):
    with pytest.raises(TooLarge, match="read it in pages"):
        store.execute("SELECT repeat('x', 1000000) FROM generate_series(1, 40)")
    assert store.execute("SELECT generate_series(1, 1)").rows == [[1]]
