"""Writers send large or costly writes to their own tables."""

from __future__ import annotations

import uuid

from tests.e2e.harm.attack import WRITER, attack
from tests.e2e.harm.attacker import TRANSACTIONS, Attacker, listed

SLOW_S = 5.0


@attack(WRITER)
def costly_updates(me: Attacker) -> None:
    """Changes all rows that fit a LIKE pattern which takes milliseconds a row."""
    sql = f"UPDATE {me.table} SET v = 1 WHERE CAST(id AS TEXT) || $1 LIKE $2"
    me.transact((sql, ["ab" * 2_000, "%" + "a_" * 100 + "c%"]), patience=SLOW_S)


@attack(WRITER)
def wide_inserts(me: Attacker) -> None:
    """Inserts 10,000 rows in one request, and deletes them."""
    first = me.random.randrange(10**6, 10**12)
    insert = f"INSERT INTO {me.table} (id, v) VALUES " + ", ".join(f"($1 + {n}, 0)" for n in range(1_000))
    me.transact(*((insert, [first + turn * 1_000]) for turn in range(10)), patience=SLOW_S)
    me.transact(f"DELETE FROM {me.table} WHERE id >= 1000000", patience=SLOW_S)


@attack(WRITER)
def long_values(me: Attacker) -> None:
    """Writes a megabyte into one row, again and again."""
    me.transact((f"UPDATE {me.table} SET t = $1 WHERE id = 1", [me.random.randbytes(500_000).hex()]))


@attack(WRITER)
def keys_by_the_thousand(me: Attacker) -> None:
    """Writes with a new idempotency key each time, which the store keeps for an hour."""
    body = {"statements": listed((f"UPDATE {me.table} SET v = v + 1 WHERE id = {me.random.randrange(1_000)}",))}
    me.ask("POST", TRANSACTIONS, body, Idempotency_Key=str(uuid.uuid4()))


@attack(WRITER)
def tables_in_a_loop(me: Attacker) -> None:
    """Creates and drops tables."""
    name = f"passing{me.random.randrange(10**9)}"
    me.transact(f"CREATE TABLE {name} (id INT PRIMARY KEY, v INT CHECK (v > 0))")
    me.transact(f"DROP TABLE IF EXISTS {name}")


@attack(WRITER)
def abandoned_writes(me: Attacker) -> None:
    """Changes all rows of a table of its own and hangs up before the answer."""
    me.transact(f"UPDATE {me.table} SET v = v + 1, t = t || 'x'", patience=0.02)
