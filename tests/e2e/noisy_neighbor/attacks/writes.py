"""Writers send large or costly writes to their own tables."""

from __future__ import annotations

import uuid

from tests.e2e.noisy_neighbor.attack import WRITER, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker, to_json

SLOW_S = 5.0


@attack(WRITER)
def costly_updates(attacker: Attacker) -> None:
    """Changes all rows that fit a LIKE pattern which takes milliseconds a row."""
    sql = f"UPDATE {attacker.table} SET v = 1 WHERE CAST(id AS TEXT) || $1 LIKE $2"
    attacker.transact((sql, ["ab" * 2_000, "%" + "a_" * 100 + "c%"]), timeout=SLOW_S)


@attack(WRITER)
def wide_inserts(attacker: Attacker) -> None:
    """Inserts 10,000 rows in one request, and deletes them."""
    first = attacker.random.randrange(10**6, 10**12)
    insert = f"INSERT INTO {attacker.table} (id, v) VALUES " + ", ".join(f"($1 + {n}, 0)" for n in range(1_000))
    attacker.transact(*((insert, [first + turn * 1_000]) for turn in range(10)), timeout=SLOW_S)
    attacker.transact(f"DELETE FROM {attacker.table} WHERE id >= 1000000", timeout=SLOW_S)


@attack(WRITER)
def long_values(attacker: Attacker) -> None:
    """Writes a megabyte into one row, again and again."""
    attacker.transact((f"UPDATE {attacker.table} SET t = $1 WHERE id = 1", [attacker.random.randbytes(500_000).hex()]))


@attack(WRITER)
def keys_by_the_thousand(attacker: Attacker) -> None:
    """Writes with a new idempotency key each time, which the store keeps for an hour."""
    body = {
        "statements": to_json((f"UPDATE {attacker.table} SET v = v + 1 WHERE id = {attacker.random.randrange(1_000)}",))
    }
    attacker.request("POST", TRANSACTIONS, body, Idempotency_Key=str(uuid.uuid4()))


@attack(WRITER)
def tables_in_a_loop(attacker: Attacker) -> None:
    """Creates and drops tables."""
    name = f"passing{attacker.random.randrange(10**9)}"
    attacker.transact(f"CREATE TABLE {name} (id INT PRIMARY KEY, v INT CHECK (v > 0))")
    attacker.transact(f"DROP TABLE IF EXISTS {name}")


@attack(WRITER)
def abandoned_writes(attacker: Attacker) -> None:
    """Changes all rows of a table of its own and hangs up before the answer."""
    attacker.transact(f"UPDATE {attacker.table} SET v = v + 1, t = t || 'x'", timeout=0.02)
