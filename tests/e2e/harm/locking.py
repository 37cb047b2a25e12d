"""Writers take locks, wait and disconnect. They use their own tables and `arena`, which all attackers share."""

from __future__ import annotations

import uuid

from tests.e2e.harm.attack import WRITER, attack
from tests.e2e.harm.attacker import TRANSACTIONS, Attacker
from txstore.protocol import ids


@attack(WRITER)
def abandoned_waiters(me: Attacker) -> None:
    """Locks a row, and sends twenty requests for it that disconnect at once."""
    holder = me.begin()
    if not holder:
        return
    me.within(holder, f"UPDATE {me.table} SET v = v + 1 WHERE id = 1")
    for _ in range(20):
        me.transact(f"UPDATE {me.table} SET v = v + 1 WHERE id = 1", patience=0.02, timeout_ms=20_000)


@attack(WRITER)
def long_holders(me: Attacker) -> None:
    """Locks a whole table of its own in one transaction after the other, and leaves them open."""
    if holder := me.begin():
        me.within(holder, f"SELECT count(id) FROM {me.table}", f"UPDATE {me.table} SET v = v + 1 WHERE id < 100")


@attack(WRITER)
def open_transactions(me: Attacker) -> None:
    """Begins interactive transactions and ends none."""
    me.begin()


@attack(WRITER)
def hot_rows(me: Attacker) -> None:
    """Changes the same three rows as all other attackers, in any order."""
    rows = me.random.sample([1, 2, 3], 3)
    me.transact(*(f"UPDATE arena SET v = v + 1 WHERE id = {row}" for row in rows))


@attack(WRITER)
def forged_ages(me: Attacker) -> None:
    """Forges an old age in order to wound the holders of locks."""
    length = me.random.choice([ids.AGE_BYTES, me.random.randrange(1, 33)])
    if forged := me.begin(age=me.random.choice(["00" * length, me.random.randbytes(length).hex()])):
        me.within(forged, f"UPDATE arena SET v = v + 1 WHERE id = {me.random.randrange(1, 50)}")


@attack(WRITER)
def wounds(me: Attacker) -> None:
    """Begins early, writes late, and so ends the younger transactions of other attackers."""
    old = me.begin()
    for _ in range(5):
        me.transact(f"UPDATE arena SET v = v + 1 WHERE id = {me.random.randrange(1, 50)}")
    if old:
        me.within(old, "UPDATE arena SET v = v + 1")
        me.ask("POST", f"{old}/{me.random.choice(['commit', 'rollback'])}")


@attack(WRITER)
def whole_tables_for_update(me: Attacker) -> None:
    """Locks and reads all rows of a table of its own."""
    me.transact(f"SELECT * FROM {me.table} FOR UPDATE")


@attack(WRITER)
def savepoints(me: Attacker) -> None:
    """Sets a hundred savepoints and rolls back to the first."""
    if path := me.begin():
        for number in range(100):
            me.ask("POST", f"{path}/savepoints", {"name": f"s{number}"})
        me.ask("POST", f"{path}/savepoints/s0/rollback")


@attack(WRITER)
def unknown_fences(me: Attacker) -> None:
    """Fences keys that nobody has used; the store keeps a record of each."""
    me.ask("POST", f"{TRANSACTIONS}/{uuid.uuid4()}/fence")
