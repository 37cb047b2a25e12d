"""Writers take locks, wait and disconnect. They use their own tables and `arena`, which all attackers share."""

from __future__ import annotations

import uuid

from tests.e2e.noisy_neighbor.attack import WRITER, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker
from txstore.protocol import ids


@attack(WRITER)
def abandoned_waiters(attacker: Attacker) -> None:
    """Locks a row, and sends twenty requests for it that disconnect at once."""
    holder = attacker.begin()
    if not holder:
        return
    attacker.execute_in(holder, f"UPDATE {attacker.table} SET v = v + 1 WHERE id = 1")
    for _ in range(20):
        attacker.transact(f"UPDATE {attacker.table} SET v = v + 1 WHERE id = 1", timeout=0.02, timeout_ms=20_000)


@attack(WRITER)
def long_holders(attacker: Attacker) -> None:
    """Locks a whole table of its own in one transaction after the other, and leaves them open."""
    if holder := attacker.begin():
        attacker.execute_in(
            holder, f"SELECT count(id) FROM {attacker.table}", f"UPDATE {attacker.table} SET v = v + 1 WHERE id < 100"
        )


@attack(WRITER)
def open_transactions(attacker: Attacker) -> None:
    """Begins interactive transactions and ends none."""
    attacker.begin()


@attack(WRITER)
def hot_rows(attacker: Attacker) -> None:
    """Changes the same three rows as all other attackers, in any order."""
    rows = attacker.random.sample([1, 2, 3], 3)
    attacker.transact(*(f"UPDATE arena SET v = v + 1 WHERE id = {row}" for row in rows))


@attack(WRITER)
def forged_priorities(attacker: Attacker) -> None:
    """Forges a high priority in order to wound the holders of locks."""
    length = attacker.random.choice([ids.PRIORITY_BYTES, attacker.random.randrange(1, 33)])
    if forged := attacker.begin(age=attacker.random.choice(["00" * length, attacker.random.randbytes(length).hex()])):
        attacker.execute_in(forged, f"UPDATE arena SET v = v + 1 WHERE id = {attacker.random.randrange(1, 50)}")


@attack(WRITER)
def wounds(attacker: Attacker) -> None:
    """Begins early, writes late, and so ends the younger transactions of other attackers."""
    old = attacker.begin()
    for _ in range(5):
        attacker.transact(f"UPDATE arena SET v = v + 1 WHERE id = {attacker.random.randrange(1, 50)}")
    if old:
        attacker.execute_in(old, "UPDATE arena SET v = v + 1")
        attacker.request("POST", f"{old}/{attacker.random.choice(['commit', 'rollback'])}")


@attack(WRITER)
def whole_tables_for_update(attacker: Attacker) -> None:
    """Locks and reads all rows of a table of its own."""
    attacker.transact(f"SELECT * FROM {attacker.table} FOR UPDATE")


@attack(WRITER)
def savepoints(attacker: Attacker) -> None:
    """Sets a hundred savepoints and rolls back to the first."""
    if path := attacker.begin():
        for number in range(100):
            attacker.request("POST", f"{path}/savepoints", {"name": f"s{number}"})
        attacker.request("POST", f"{path}/savepoints/s0/rollback")


@attack(WRITER)
def unknown_fences(attacker: Attacker) -> None:
    """Fences keys that nobody has used; the store keeps a record of each."""
    attacker.request("POST", f"{TRANSACTIONS}/{uuid.uuid4()}/fence")
