"""EXPLAIN names the evaluator that runs a statement, and counts the rows that the shards look at."""

from __future__ import annotations

from collections import Counter
from xml.etree import ElementTree

import pytest

from tests.nodes.sql.differential import PATHS, store
from txstore.errors import BadRequest
from txstore.protocol.limits import MAX_MESSAGE_BYTES

SHOP = [
    "CREATE TABLE customers (id INT PRIMARY KEY, email TEXT UNIQUE, visits INT)",
    "CREATE TABLE orders (id INT PRIMARY KEY, customer INT REFERENCES customers, price INT)",
    "CREATE INDEX by_customer ON orders (customer)",
    "INSERT INTO customers SELECT id, 'c' || id, 0 FROM generate_series(1, 100) AS id",
    "INSERT INTO orders SELECT id, id % 100 + 1, id FROM generate_series(1, 900) AS id",
]
JOINED = "FROM orders AS o JOIN customers AS c ON c.id = o.customer"
# Each statement has its evaluator, and the rows that it reads.
READS = {
    "SELECT * FROM orders WHERE id = 5": ("shards", 1),
    "SELECT * FROM orders WHERE id IN (5, 6, 5000) AND price > 5": ("shards", 2),
    "SELECT count(*) FROM orders WHERE price = 7": ("shards", 900),
    "SELECT id FROM orders WHERE id > 860 AND price < 0": ("shards", 40),
    "SELECT * FROM customers WHERE email = 'c5'": ("gateway", 2),
    f"SELECT * {JOINED} WHERE c.email = 'c5'": ("gateway", 2 + 2 * 9),
    f"SELECT md5(email) {JOINED} WHERE o.id > 890": ("postgres", 10 + 10),
    "SELECT md5(email) FROM customers WHERE visits = 1": ("postgres", 100),
}
WRITES = {
    "UPDATE orders SET price = 1 WHERE id = 5": "shards",
    "UPDATE customers SET email = 'new' WHERE id = 6": "gateway",
    "UPDATE orders SET price = 0 WHERE price = 77": "gateway",
    "INSERT INTO orders VALUES (1000, 1, 1)": "gateway",
    "DELETE FROM orders WHERE customer = 8": "gateway",
    "UPDATE customers SET email = md5(email) WHERE id = 9": "postgres",
    "SELECT * FROM customers WHERE email = 'c5' FOR UPDATE": "postgres",
}


@pytest.fixture(scope="module")
def shop():
    """Has its own node, because an SQL server leaves its tables and roles there."""
    with store(PATHS["event loop"]) as started:
        for sql in SHOP:
            started.execute(sql)
        yield started


@pytest.fixture
def session(shop):
    with shop.sql_server().connect() as connection:
        yield connection


def explained(client, sql):
    ((document,),) = client.execute(f"EXPLAIN (FORMAT JSON) {sql}")
    return document[0]["Plan"]


def counts(shop):
    """Returns the statements by their evaluator, and the misses of the plan cache."""
    wanted = ("txstore_sql_statements_total", "txstore_sql_plan_misses_total")
    samples = [sample for sample in shop.client.metrics() if sample.name in wanted]
    return Counter({dict(sample.labels).get("evaluator", "misses"): sample.value for sample in samples})


@pytest.mark.parametrize("sql", READS)
def test_explain_names_the_evaluator_of_a_query_and_counts_its_rows(shop, session, sql):
    evaluator, rows_read = READS[sql]
    plan = explained(session, sql)
    assert (plan["Evaluator"], plan["Rows Read"]) == (evaluator, rows_read)
    assert sum(read["Rows Read"] for read in plan["Reads"]) == rows_read
    assert shop.explain(sql).endswith(f"\nRows read: {rows_read}")
    before = counts(shop)
    for _ in range(3):
        assert plan["Actual Rows"] == len(shop.execute(sql).rows)
    assert counts(shop) - before == {evaluator: 3, "misses": 1}


@pytest.mark.parametrize("sql", WRITES)
def test_explain_names_the_evaluator_of_a_write_and_changes_nothing(shop, session, sql):
    everything = f"SELECT * {JOINED} ORDER BY o.id"
    session.execute("SET default_transaction_isolation = 'read committed'")
    rows = session.execute(everything).fetchall()
    assert explained(session, sql)["Evaluator"] == WRITES[sql]
    with session.transaction(force_rollback=True):
        assert explained(session, sql)["Evaluator"] == WRITES[sql]
        assert session.execute(everything).fetchall() == rows
        before = counts(shop)
        session.execute(sql)
        assert (counts(shop) - before).keys() - {"misses"} == {WRITES[sql]}


def test_explain_counts_the_rows_that_a_write_searches(shop):
    lines = shop.explain("UPDATE orders SET price = $2 WHERE price < $1", [4, 0]).splitlines()
    assert lines[0].startswith("The shards run the UPDATE on orders, scan (rows=3 read=900 ")
    assert shop.execute("SELECT min(price) FROM orders").rows == [[1]]


def test_all_formats_name_the_index(shop, session):
    sql = "SELECT * FROM orders WHERE customer = 5"
    assert "Read orders, by index by_customer (rows=9 " in shop.explain(sql)
    assert "The gateway evaluates the SELECT by its inline plan" in shop.explain(sql)
    assert [read.get("Index Name") for read in explained(session, sql)["Reads"]] == ["by_customer", None]
    ((xml,),) = shop.execute(f"EXPLAIN (FORMAT XML) {sql}").rows
    assert ElementTree.fromstring(xml).findtext(".//{*}Reads/{*}Item/{*}Index-Name") == "by_customer"


def test_the_rows_of_an_inline_plan_that_gives_up_count_too(shop, session):
    sql = f"SELECT count(*) {JOINED}"
    plan = explained(session, sql)
    assert plan["Evaluator"] == "postgres"
    assert plan["Rows Read"] > sum(read["Rows Read"] for read in plan["Reads"]) >= 1_000
    assert "in a way that was given up" in shop.explain(sql)


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_explain_sees_the_rows_of_its_transaction(session, level):
    with session.transaction(force_rollback=True):
        session.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        session.execute("INSERT INTO orders VALUES (2000, 5, 1)")
        plan = explained(session, "SELECT * FROM orders WHERE customer = 5")
        assert (plan["Evaluator"], plan["Actual Rows"], plan["Rows Read"]) == ("gateway", 10, 20)
        assert explained(session, "SELECT 1 FROM customers WHERE id > 90 AND visits = 1")["Rows Read"] == 10
        session.execute("CREATE TABLE uncommitted AS SELECT 1")
        assert [read["Relation Name"] for read in explained(session, "TABLE uncommitted")["Reads"]] == ["uncommitted"]


def test_pg_stat_statements_counts_the_plans_of_a_prepared_statement(session):
    session.execute("CREATE EXTENSION pg_stat_statements")
    for id in range(5):
        session.execute("SELECT price AS planned FROM orders WHERE id = %s", [id], prepare=True)
    figures = "SELECT calls, plans, total_plan_time FROM pg_stat_statements WHERE query ~ '^SELECT price AS planned'"
    ((calls, plans, planning_ms),) = session.execute(figures)
    assert (calls, 0 < plans < calls, planning_ms > 0) == (5, True, True)


@pytest.mark.parametrize("head", ["SELECT id FROM orders", "UPDATE orders SET price = 1"])
def test_a_row_that_its_transaction_has_deleted_cannot_fail_an_explain(session, head):
    with session.transaction(force_rollback=True):
        session.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        session.execute("DELETE FROM orders WHERE id = 7")
        assert explained(session, f"{head} WHERE 10 / (price - 7) = 1")["Evaluator"] == "shards"
        assert session.execute("SELECT id FROM orders WHERE 10 / (price - 7) = 10").fetchall() == [(8,)]


@pytest.mark.parametrize("option", ["dry_run", "generic_plan"])
def test_explain_analyze_with_an_invalid_option_writes_nothing(shop, option):
    with pytest.raises(BadRequest, match=option):
        shop.execute(f"EXPLAIN (ANALYZE, {option}) DELETE FROM orders WHERE id = 9")
    assert shop.execute("SELECT id FROM orders WHERE id = 9").rows == [[9]]


@pytest.mark.long
def test_explain_analyze_takes_a_function_whose_rows_fit_into_no_message(shop):
    shop.execute("CREATE FUNCTION padding() RETURNS text RETURN repeat('x', 1 << 20)")
    count = (MAX_MESSAGE_BYTES >> 20) + 2
    lines = shop.execute(f"EXPLAIN ANALYZE SELECT padding() FROM generate_series(1, {count})").rows
    assert any(f"was carried out (rows={count} " in line for (line,) in lines)
    shop.execute("DROP FUNCTION padding")
