"""Tests that statistics choose the index and the order of scans, and that an order is read only as far as needed."""

from __future__ import annotations

import re

import pytest

from tests.nodes.sql.differential import DatabasePair, difference
from txstore.errors import Conflict
from txstore.protocol.requests import Isolation, PageRequest, Statement

pytestmark = pytest.mark.slow

ORDERS = 3_000
TABLES = f"""
CREATE TABLE shows (id INT PRIMARY KEY, tenant INT NOT NULL, name TEXT NOT NULL, label TEXT COLLATE "unicode");
CREATE TABLE orders (id INT PRIMARY KEY, tenant INT NOT NULL, show INT NOT NULL, code TEXT NOT NULL, day INT NOT NULL,
    due INT, state TEXT NOT NULL, is_void BOOLEAN NOT NULL, total NUMERIC NOT NULL, note TEXT NOT NULL, paid INT);
CREATE TABLE lines (id INT PRIMARY KEY, tenant INT NOT NULL, "order" INT NOT NULL, secret TEXT NOT NULL);
INSERT INTO shows SELECT n, 1, 'show ' || n, 'Ärger ' || n FROM generate_series(0, 9) AS n;
INSERT INTO orders SELECT n, 1, n % 10, 'c' || n * 7 % {ORDERS}, n * 11 % {ORDERS} / 3,
    CASE WHEN n % 150 > 0 THEN n * 13 % {ORDERS} END, CASE WHEN n % 200 = 0 THEN 'new' ELSE 'paid' END, n % 300 = 0,
    n % 977 / 4.0, 'n' || n % 7, CASE WHEN n % 500 = 0 THEN n END FROM generate_series(1, {ORDERS}) AS n;
INSERT INTO lines SELECT n, 1, (n + 1) / 2, 's' || n FROM generate_series(1, {ORDERS}) AS n;
CREATE UNIQUE INDEX ON shows (tenant, name);
CREATE UNIQUE INDEX ON orders (tenant, code);
CREATE INDEX ON shows (label);
CREATE INDEX ON orders (show);
CREATE INDEX ON orders (day);
CREATE INDEX ON orders (due DESC NULLS LAST);
CREATE INDEX ON orders (is_void);
CREATE INDEX ON orders (paid);
CREATE INDEX ON orders (total);
CREATE INDEX ON orders (code varchar_pattern_ops);
CREATE INDEX ON orders (upper(code));
CREATE INDEX ON orders (id) WHERE state = 'new';
CREATE UNIQUE INDEX ON lines (tenant, secret);
CREATE INDEX ON lines ("order")"""

JOINED = 'lines AS l JOIN orders AS o ON o.id = l."order" JOIN shows AS s ON s.id = o.show'
LEFT = "LEFT JOIN shows AS s ON {} = o.show"
# Each statement has its parameters, and the most rows and entries that the six shards may send for it.
STATEMENTS = [
    ('SELECT * FROM lines WHERE tenant = 1 AND "order" = $1 ORDER BY id', [7], 4),
    ("SELECT * FROM orders WHERE show = 3 AND day BETWEEN $1 AND $2 ORDER BY id", [10, 12], 20),
    ("SELECT * FROM orders WHERE due < $1 ORDER BY id", [10], 20),
    ("SELECT * FROM orders WHERE due < $1 ORDER BY due DESC LIMIT 2", [100], 14),
    ("SELECT * FROM orders ORDER BY day, id DESC LIMIT 20", [], 130),
    ("SELECT * FROM orders ORDER BY day DESC, note, id LIMIT 20", [], 140),
    ("SELECT * FROM orders ORDER BY day DESC, id DESC LIMIT 20 OFFSET $1", [2_000], 1_200),
    ("SELECT * FROM orders ORDER BY day, note, id LIMIT 20 OFFSET $1", [1_501], 1_200),
    ("SELECT * FROM orders ORDER BY day, id LIMIT 20 OFFSET $1", [ORDERS - 7], 800),
    ("SELECT * FROM orders ORDER BY day, id LIMIT 20 OFFSET $1", [ORDERS + 1], 800),
    ("SELECT * FROM orders ORDER BY id DESC LIMIT 20 OFFSET $1", [2_500], 700),
    ("SELECT * FROM orders WHERE show = 3 ORDER BY id DESC LIMIT 10 OFFSET $1", [250], 20),
    ("SELECT * FROM orders WHERE show = 3 ORDER BY id DESC LIMIT 10 OFFSET 250", [], 20),
    ("SELECT id, $1::bigint FROM orders WHERE show = 3 ORDER BY id LIMIT 10 OFFSET $1", [50], 120),
    ("SELECT * FROM orders WHERE show = 3 ORDER BY id LIMIT 10 OFFSET 50 -- OFFSET 50", [], 120),
    ("SELECT * FROM (SELECT * FROM orders WHERE show = 3 ORDER BY id LIMIT 9 OFFSET 50) AS page OFFSET 0", [], 600),
    ("SELECT id FROM shows WHERE label LIKE $1 ORDER BY id", ["Ärger 3%"], 2),
    ("SELECT * FROM orders WHERE show IN (3, 4) ORDER BY id LIMIT 10", [], 30),
    ("SELECT * FROM orders WHERE tenant = 1 ORDER BY code DESC LIMIT 10 OFFSET $1", [2_900], 20),
    ("SELECT * FROM orders WHERE show = 3 ORDER BY total DESC, id LIMIT 5", [], 250),
    ("SELECT * FROM orders WHERE note LIKE '%3' ORDER BY day, id LIMIT 10", [], 550),
    ("SELECT * FROM orders ORDER BY due DESC NULLS LAST, id LIMIT 5", [], 50),
    ("SELECT * FROM orders ORDER BY due NULLS FIRST, id LIMIT 25", [], 200),
    ("SELECT * FROM orders ORDER BY due DESC, id LIMIT 25", [], 200),
    ("SELECT * FROM orders ORDER BY due DESC, id LIMIT 100", [], 400),
    ("SELECT o.id, s.name FROM orders AS o JOIN shows AS s ON s.id = o.show ORDER BY day, o.id LIMIT 9", [], 80),
    (f"SELECT o.id, s.name FROM orders AS o {LEFT.format('s.id')} ORDER BY day, o.id LIMIT 9 OFFSET $1", [400], 600),
    (f"SELECT o.id FROM orders AS o {LEFT.format('s.tenant')} ORDER BY day, o.id LIMIT 9 OFFSET $1", [40], 300),
    ("SELECT min(due), max(due), max(code), min(total) FROM orders", [], 30),
    ("SELECT max(code) FROM orders WHERE tenant = 1", [], 4),
    ("SELECT min(day), max(day) FROM orders WHERE day > $1", [500], 14),
    ("SELECT max(day) FROM orders WHERE show = 3 AND note = 'n2'", [], 400),
    ("SELECT id FROM orders WHERE code LIKE $1 ORDER BY id", ["c123%"], 30),
    ("SELECT id FROM orders WHERE code LIKE $1 ORDER BY id", ["c\\12_4"], 250),
    ("SELECT id FROM orders WHERE upper(code::text) = upper($1)", ["c77"], 2),
    ("SELECT id FROM orders WHERE state = $1 ORDER BY id", ["new"], 30),
    ("SELECT id FROM orders WHERE due IS NULL ORDER BY id", [], 40),
    ("SELECT id FROM orders WHERE NOT (paid IS NULL) ORDER BY id", [], 12),
    ("SELECT id FROM orders WHERE is_void ORDER BY id", [], 20),
    (f'SELECT l.* FROM {JOINED} WHERE s.tenant = 1 AND l."order" IN (5, 6) ORDER BY l.id', [], 40),
    (f"SELECT l.id FROM {JOINED} WHERE l.tenant = 1 AND s.tenant = 1 AND o.day = $1 ORDER BY 1", [40], 50),
    (f"SELECT l.id FROM {JOINED} WHERE l.tenant = 1 AND l.secret = 's9' ORDER BY o.day LIMIT 5", [], 10),
]
UNSELECTIVE = [
    ("SELECT count(*), min(note) FROM orders WHERE tenant = $1", [1]),
    ("SELECT count(*), min(note) FROM orders WHERE NOT is_void", []),
    ("SELECT count(*), min(note) FROM orders WHERE due IS NOT NULL", []),
    ("SELECT count(*), min(note) FROM orders WHERE day > $1", [5]),
    ("SELECT count(*), min(note) FROM orders WHERE code LIKE $1", ["%1"]),
    ("SELECT count(*), min(note) FROM orders WHERE state = $1", ["paid"]),
]
# PostgreSQL evaluates a statement that has such a column, which no inline plan can compute.
EVALUATORS = {"inline": "SELECT ", "postgres": "SELECT md5(version()) IS NULL, "}


@pytest.fixture(scope="module")
def databases(nodes):
    pair = nodes("event loop")
    pair.clear()
    for sql in TABLES.split(";"):
        pair.run(sql)
    with pair.ours.sql_server().connect() as session:
        session.execute("ANALYZE")
    return pair


def compare(databases: DatabasePair, sql: str, params: list[object]) -> None:
    theirs, ours = databases.query(sql, params)
    assert not theirs.error, f"{sql}: {theirs}"
    assert not (differs := difference(theirs, ours, is_ordered=True)), f"{sql} {params}{differs}"


@pytest.mark.parametrize("start", EVALUATORS.values(), ids=EVALUATORS)
@pytest.mark.parametrize(("sql", "params", "max_rows"), STATEMENTS, ids=[sql[7:] for sql, _, _ in STATEMENTS])
def test_a_statement_reads_few_rows(databases, start, sql, params, max_rows):
    sql = sql.replace("SELECT ", start, 1).replace("ORDER BY 1", "ORDER BY l.id")
    compare(databases, sql, params)
    explained = databases.ours.explain(sql, params)
    counts = re.findall(r"^  s\d+: .*\(rows=(\d+) read=(\d+)", explained, re.M)
    assert "The shards run" not in explained, explained
    assert counts, explained
    assert sum([int(sent) for sent, _ in counts]) <= max_rows, explained
    offset = re.search(r"OFFSET (\S+)", sql)
    skipped = 0 if offset is None else params[0] if params else int(offset[1].rstrip(")"))
    assert sum([int(read) for _, read in counts]) <= 2 * (max_rows + skipped), explained


@pytest.mark.parametrize(("sql", "params"), UNSELECTIVE)
def test_an_unselective_index_is_not_tried(databases, sql, params):
    compare(databases, sql, params)
    explained = databases.ours.explain(sql, params)
    assert "The shards run" in explained, explained
    assert "by index" not in explained, explained


def test_an_empty_list_in_a_subquery_finds_nothing(databases):
    subquery = "SELECT FROM orders WHERE upper(code) = ANY('{}') AND show = s.id"
    compare(databases, f"SELECT s.name FROM shows AS s WHERE NOT EXISTS ({subquery}) ORDER BY s.id", [])


def test_a_condition_is_not_mistaken_for_an_equality_of_its_value(databases):
    """If an index seemed to apply both, its entries would be counted or skipped without a look at their rows."""
    databases.run("CREATE TABLE tasks (id INT PRIMARY KEY, list INT, done INT, is_open BOOLEAN, is_mine BOOLEAN)")
    databases.run("INSERT INTO tasks SELECT n, n / 9, nullif(n % 3, 0), n % 2 = 0, true FROM generate_series(1, 999) n")
    for index in ("(list, done)", "(list) WHERE is_open", "(list) WHERE NOT is_mine"):
        databases.run(f"CREATE INDEX ON tasks {index}")
    databases.run("UPDATE tasks SET is_mine = false WHERE id % 4 = 0")
    for condition, params in [
        ("(done IS NOT NULL) = $1", [True]),
        ("is_open AND is_open = $1", [False]),
        ("is_mine AND is_mine = $1", [False]),
        ("is_mine AND NOT is_mine", []),
    ]:
        compare(databases, f"SELECT count(*) FROM tasks WHERE list = 2 AND {condition}", params)
        compare(databases, f"SELECT id FROM tasks WHERE list = 2 AND {condition} ORDER BY id LIMIT 2 OFFSET 2", params)


@pytest.mark.parametrize(
    "query", ["count(*) FROM events WHERE kind = 2", "id FROM events WHERE kind = 2 ORDER BY id LIMIT 1 OFFSET 5"]
)
def test_repeatable_read_under_locks_sees_no_new_entry(databases, query):
    client = databases.ours.client
    for sql in [
        "DROP TABLE IF EXISTS events, counters",
        "CREATE TABLE counters (id SERIAL PRIMARY KEY, n BIGINT)",
        "CREATE TABLE events (id INT PRIMARY KEY, kind INT)",
        "CREATE INDEX ON events (kind)",
        "INSERT INTO counters DEFAULT VALUES",
        "INSERT INTO events SELECT n, n / 9 FROM generate_series(1, 999) AS n",
    ]:
        client.execute(sql)
    # The pages of a result fit together only under locks, so all statements of that call lock what they search.
    statements = [
        Statement("SELECT id FROM counters", isolation=Isolation.REPEATABLE_READ, page=PageRequest(rows=5)),
        Statement(f"SELECT {query}", isolation=Isolation.REPEATABLE_READ),
    ]
    transaction = client.transaction()
    transaction.begin()
    try:
        transaction.submit(statements[1:])
        client.execute("INSERT INTO events VALUES (0, 2)")
        with pytest.raises(Conflict):
            transaction.submit(statements)
    finally:
        transaction.rollback()
