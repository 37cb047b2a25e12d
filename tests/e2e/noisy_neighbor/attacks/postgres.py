"""Users give the embedded PostgreSQL endless work, fill its memory, and make the gateway gather whole tables."""

from __future__ import annotations

from tests.e2e.noisy_neighbor.attack import READER, WRITER, attack
from tests.e2e.noisy_neighbor.attacker import Attacker

SLOW_S = 5.0


@attack(READER)
def sleeping(attacker: Attacker) -> None:
    """Sleeps in PostgreSQL for as long as a request may take."""
    attacker.transact("SELECT pg_sleep(60)", timeout=SLOW_S, timeout_ms=60_000)


@attack(READER)
def endless_queries(attacker: Attacker) -> None:
    """Runs a recursion without an end, a product of large tables, and a regular expression that backtracks."""
    queries = [
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n",
        "SELECT count(*) FROM goods AS a, goods AS b, goods AS c WHERE a.kind + b.kind < c.kind",
        r"SELECT repeat('a', 5000) ~ '^(a*)(a*)(a*)(a*)\1\2\3\4b'",
    ]
    attacker.transact(attacker.random.choice(queries), timeout=SLOW_S)


@attack(READER)
def memory_bombs(attacker: Attacker) -> None:
    """Builds texts and arrays of many hundred megabytes."""
    queries = [
        "SELECT length(string_agg(repeat(md5(n::text), 1000), '')) FROM generate_series(1, 1000000) AS n",
        "SELECT cardinality(array_fill(random(), ARRAY[100000000]))",
        "SELECT repeat(md5(n::text), 100000) FROM generate_series(1, 1000) AS n",
    ]
    attacker.transact(attacker.random.choice(queries), timeout=SLOW_S)


@attack(READER)
def joins_of_everything(attacker: Attacker) -> None:
    """Joins whole tables, with and without EXPLAIN."""
    join = "SELECT count(*) FROM goods AS a JOIN goods AS b ON a.id = b.kind JOIN arena ON arena.id = a.id"
    attacker.transact(attacker.random.choice([join, f"EXPLAIN {join}", "EXPLAIN SELECT * FROM goods"]), timeout=SLOW_S)


@attack(READER)
def catalog_queries(attacker: Attacker) -> None:
    """Queries the system catalogs, for which the embedded PostgreSQL needs every table."""
    attacker.transact(
        "SELECT count(*) FROM information_schema.columns JOIN information_schema.tables USING (table_name)"
    )


@attack(WRITER)
def generated_rows(attacker: Attacker) -> None:
    """Inserts 20,000 generated rows, and deletes them."""
    first = attacker.random.randrange(10**6, 10**12)
    rows = f"SELECT n, 0 FROM generate_series({first}, {first + 20_000}) AS n"
    attacker.transact(f"INSERT INTO {attacker.table} (id, v) {rows} ON CONFLICT DO NOTHING", timeout=SLOW_S)
    attacker.transact(f"DELETE FROM {attacker.table} WHERE id >= 1000000", timeout=SLOW_S)


@attack(WRITER)
def indexes_in_a_loop(attacker: Attacker) -> None:
    """Creates and drops an index, and rewrites its table."""
    attacker.transact(f"CREATE INDEX IF NOT EXISTS {attacker.table}_v ON {attacker.table} (v)", timeout=SLOW_S)
    attacker.transact(f"ALTER TABLE {attacker.table} ALTER v TYPE BIGINT USING v + 1", timeout=SLOW_S)
    attacker.transact(f"DROP INDEX IF EXISTS {attacker.table}_v", timeout=SLOW_S)
