"""Tests that simple statements are pushed down, and that a gathered one reads only what it needs."""

from __future__ import annotations

import re

import pytest

from tests.support.embedded_postgres import Schema
from tests.support.samples import ACCOUNTS

EVENTS = """CREATE TABLE events (customer BIGINT, number INT, id UUID, at TIMESTAMPTZ DEFAULT now(), weight FLOAT8,
    label TEXT CHECK (length(label) < 50), seal BYTEA, price NUMERIC(10, 2), PRIMARY KEY (customer, number))"""
PUSHED_DOWN = [
    "SELECT 1",
    "SELECT now(), current_timestamp, 1 / 3.0, $1 || 'x'",
    "SELECT * FROM accounts WHERE id = $1",
    "SELECT balance FROM accounts WHERE id IN ($1, $2) FOR UPDATE",
    "SELECT id FROM accounts WHERE open ORDER BY balance FOR UPDATE SKIP LOCKED",
    "SELECT id FROM accounts WHERE id > $1 ORDER BY id LIMIT $2",
    "SELECT count(*), sum(balance), avg(balance), min(owner), max(id), count(DISTINCT open) FROM accounts",
    "SELECT DISTINCT owner FROM accounts WHERE owner LIKE $1 AND balance BETWEEN 1 AND 5 ORDER BY 1 DESC NULLS LAST",
    "SELECT id FROM accounts WHERE owner NOT LIKE 'a!%' ESCAPE '!'",
    "SELECT lower(owner), upper(owner), length(owner), substr(owner, 2), substring(owner FROM 1 FOR 2) FROM accounts",
    "SELECT abs(-balance), mod(id, 2), id % 3, id * 1.5, id::text, id::float8, owner || id FROM accounts",
    "SELECT open::int, (id::int)::boolean FROM accounts",
    "SELECT CASE WHEN open IS TRUE THEN 1 END, CASE id WHEN 1 THEN 2 END FROM accounts",
    "SELECT coalesce(open, false), nullif(id, 1) FROM accounts",
    "SELECT customer, sum(weight), avg(weight), max(at) FROM events GROUP BY 1 HAVING count(*) > $1 ORDER BY 2 LIMIT 9",
    "SELECT label, sum(price) FROM events WHERE at > '2020-01-01T00:00:00Z' AND id IS DISTINCT FROM $1 GROUP BY label",
    "SELECT at::date, date_trunc('hour', at), sum(price) FROM events WHERE at > now() - interval '1 day' GROUP BY 1, 2",
    "SELECT seal || $1, length(seal), id::text, at::text, weight::text FROM events WHERE customer = $2",
    "INSERT INTO accounts (id) VALUES ($1)",
    "INSERT INTO accounts VALUES ($1, $2, $3 + 1, DEFAULT), (2, 'b', 5, NULL) RETURNING *",
    "INSERT INTO events VALUES ($1, $2, $3, now(), $4, $5, $6, $7) RETURNING at",
    "UPDATE accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1 RETURNING balance",
    "UPDATE accounts SET balance = CASE id WHEN $1 THEN balance - $3 ELSE balance + $3 END WHERE id IN ($1, $2)",
    "UPDATE events SET number = number + 1, label = DEFAULT, price = price * 1.19 WHERE customer = $1",
    "DELETE FROM accounts WHERE NOT open RETURNING id",
    "DELETE FROM events",
]

SHOP = [
    "CREATE TABLE customers (id INT PRIMARY KEY, email TEXT UNIQUE)",
    "CREATE TABLE orders (id INT PRIMARY KEY, customer INT REFERENCES customers, price INT)",
    "CREATE INDEX ON orders (customer)",
    "INSERT INTO customers SELECT id, 'c' || id FROM generate_series(1, 100) AS id",
    "INSERT INTO orders SELECT id, id % 100 + 1, id FROM generate_series(1, 300) AS id",
]
JOINED = "FROM orders AS o JOIN customers AS c ON c.id = o.customer"
MAX_READ = {
    f"SELECT * {JOINED} WHERE o.id = 5": 2,
    f"SELECT * {JOINED} WHERE c.email = 'c5'": 8,  # an index entry counts too
    f"SELECT * {JOINED} WHERE o.price > 298": 4,
    f"SELECT * {JOINED} ORDER BY o.price DESC LIMIT 2": 6 * 3 + 3,
    "SELECT (SELECT email FROM customers WHERE id = customer) FROM orders WHERE id IN (1, 2)": 4,
    "SELECT 1 FROM customers AS c WHERE id = 1 AND NOT EXISTS (SELECT FROM orders WHERE customer = c.id)": 7,
    "UPDATE orders SET price = 0 FROM customers AS c WHERE c.id = customer AND email = 'c5'": 8,
}


@pytest.fixture(scope="module")
def schema() -> Schema:
    return Schema(ACCOUNTS, EVENTS)


@pytest.mark.parametrize("sql", PUSHED_DOWN)
def test_a_simple_statement_is_pushed_down(schema, sql):
    plan = schema.plan(sql)
    assert plan.pushdown is not None
    assert plan.gathered is None


def test_a_gathered_statement_reads_only_the_rows_that_it_needs(store):
    for sql in SHOP:
        store.execute(sql)
    counts = {sql: re.findall(r"^Read .*\(rows=(\d+)", store.explain(sql), re.M) for sql in MAX_READ}
    assert {sql: read for sql, read in counts.items() if not 0 < sum(map(int, read)) <= MAX_READ[sql]} == {}
