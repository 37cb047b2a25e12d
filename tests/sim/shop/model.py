"""Defines the shop's statements, and their meaning in a serial execution. A violated constraint is an AssertionError.

owners <── cascade ── orders <── deferred ── notes        stock is indexed and rewritten while it is in use
  └─ unique mail        └─ index on owner                 tickets and numbers count
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import ANY

from tests.sim.workloads.operations import AT_COMMIT, READS, REPLAYS, STATEMENTS, SerialState

Answer = tuple[Any, int]  # the rows and the row count
Replay = Callable[..., Answer]
Table = dict[int, list[Any]]

PERKS = "CREATE OR REPLACE VIEW perks AS SELECT id, credit + {} AS bonus FROM owners"
SCHEMA = (
    "CREATE TABLE owners (id BIGINT PRIMARY KEY, mail TEXT UNIQUE, credit BIGINT NOT NULL DEFAULT 0)",
    "CREATE TABLE orders (id BIGINT PRIMARY KEY, owner BIGINT REFERENCES owners ON DELETE CASCADE, total INT)",
    "CREATE INDEX ON orders (owner)",
    "CREATE TABLE notes (id BIGINT PRIMARY KEY, about BIGINT REFERENCES orders DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE stock (id BIGINT PRIMARY KEY, kind INT, amount INT)",
    "CREATE TABLE tickets (id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, round INT)",
    "CREATE SEQUENCE numbers CACHE 20",
    PERKS.format(0),
)


def step(step_name: str, sql: str, formats: int = 0) -> Callable[[Replay], Replay]:
    """Registers a statement with its meaning. The first `formats` arguments go into the text, and the others are its
    parameters."""

    def register(replay: Replay) -> Replay:
        STATEMENTS[step_name] = lambda *arguments: (sql.format(*arguments[:formats]), list(arguments[formats:]), -1)
        REPLAYS[step_name] = replay
        if sql.startswith("SELECT") and "nextval" not in sql:
            READS.add(step_name)
        return replay

    return register


def table(bank: SerialState, name: str) -> Table:
    return bank.tables.setdefault(name, {})


def having(bank: SerialState, name: str, value: Any) -> list[list[Any]]:
    """Returns the rows with this value in their second column, in the order of their ids."""
    return [row for _, row in sorted(table(bank, name).items()) if row[1] == value]


def _found(rows: list[list[Any]]) -> Answer:
    return [list(row) for row in rows], len(rows)


def _insert(bank: SerialState, name: str, *row: Any) -> Answer:
    assert row[0] not in table(bank, name), f"{name} has the key {row[0]} twice"
    table(bank, name)[row[0]] = list(row)
    return [], 1


def _delete(bank: SerialState, name: str, id: int) -> Answer:
    return [], int(table(bank, name).pop(id, None) is not None)


step("dump", "SELECT * FROM {} ORDER BY id", 1)(lambda bank, name: _found(sorted(table(bank, name).values())))
step("remove", "DELETE FROM {} WHERE id = $1", 1)(_delete)

# -- UNIQUE


@step("sign", "INSERT INTO owners (id, mail) VALUES ($1, $2)")
def _sign(bank: SerialState, id: int, mail: str) -> Answer:
    assert not having(bank, "owners", mail), f"two owners have the mail {mail}"
    return _insert(bank, "owners", id, mail, 0)


@step("offer", "INSERT INTO owners (id, mail) VALUES ($1, $2) ON CONFLICT DO NOTHING")
def _offer(bank: SerialState, id: int, mail: str) -> Answer:
    return ([], 0) if id in table(bank, "owners") or having(bank, "owners", mail) else _sign(bank, id, mail)


@step("visit", "INSERT INTO owners AS o VALUES ($1, $2) ON CONFLICT (mail) DO UPDATE SET credit = o.credit + 1"
      " RETURNING *")  # fmt: skip
def _visit(bank: SerialState, id: int, mail: str) -> Answer:
    if known := having(bank, "owners", mail):
        known[0][2] += 1
    else:
        _sign(bank, id, mail)
    return _found(having(bank, "owners", mail))


@step("rename", "UPDATE owners SET mail = $2 WHERE id = $1")
def _rename(bank: SerialState, id: int, mail: str) -> Answer:
    if id not in table(bank, "owners"):
        return [], 0
    table(bank, "owners")[id][1] = mail
    assert len(having(bank, "owners", mail)) == 1, f"two owners have the mail {mail}"
    return [], 1


step("whose", "SELECT * FROM owners WHERE mail = $1")(lambda bank, mail: _found(having(bank, "owners", mail)))

# -- foreign keys


@step("order", "INSERT INTO orders VALUES ($1, $2, 0)")
def _order(bank: SerialState, id: int, owner: int) -> Answer:
    assert owner in table(bank, "owners"), f"order {id} has no owner"
    return _insert(bank, "orders", id, owner, 0)


@step("pass", "UPDATE orders SET owner = $2 WHERE id = $1")
def _pass(bank: SerialState, id: int, owner: int) -> Answer:
    if id not in table(bank, "orders"):
        return [], 0
    assert owner in table(bank, "owners"), f"order {id} has no owner"
    table(bank, "orders")[id][1] = owner
    return [], 1


@step("leave", "DELETE FROM owners WHERE id = $1")
def _leave(bank: SerialState, id: int) -> Answer:
    for order in having(bank, "orders", id):
        _delete(bank, "orders", order[0])
    return _delete(bank, "owners", id)


def _notes_have_orders(bank: SerialState) -> None:
    for id, about in bank.tables.get("notes", {}).values():
        assert about in table(bank, "orders"), f"note {id} has no order"


AT_COMMIT.append(_notes_have_orders)
step("note", "INSERT INTO notes VALUES ($1, $2)")(lambda bank, id, about: _insert(bank, "notes", id, about))
step("bought", "SELECT * FROM orders WHERE owner = $1 ORDER BY id")(lambda bank, id: _found(having(bank, "orders", id)))

# -- joins and views


@step("spend", "WITH paid AS (UPDATE orders SET total = total + 1 WHERE id = $1)"
      " UPDATE owners SET credit = credit - 1 FROM orders o WHERE o.id = $1 AND owners.id = o.owner")  # fmt: skip
def _spend(bank: SerialState, id: int) -> Answer:
    """Moves a unit from an owner to an order, so a join must find the same sum of both."""
    if (order := table(bank, "orders").get(id)) is None:
        return [], 0
    order[2] += 1
    table(bank, "owners")[order[1]][2] -= 1
    return [], 1


_WORTH = "SELECT o.id, credit, coalesce(sum(total), 0) FROM owners o LEFT JOIN orders ON owner = o.id"


def _worth(bank: SerialState, owners: list[list[Any]]) -> Answer:
    return _found([[id, credit, sum(row[2] for row in having(bank, "orders", id))] for id, _, credit in owners])


step("worth", f"{_WORTH} WHERE mail = $1 GROUP BY 1")(lambda bank, mail: _worth(bank, having(bank, "owners", mail)))
step("worths", f"{_WORTH} GROUP BY 1 ORDER BY 1")(lambda bank: _worth(bank, sorted(table(bank, "owners").values())))


@step("reward", PERKS, 1)
def _reward(bank: SerialState, bonus: int) -> Answer:
    table(bank, "perks")[0] = [bonus]
    return [], 0


@step("perks", "SELECT * FROM perks ORDER BY id")
def _perks(bank: SerialState) -> Answer:
    (bonus,) = table(bank, "perks").get(0, [0])
    return _found([[id, credit + bonus] for id, _, credit in sorted(table(bank, "owners").values())])


# -- sequences, whose values checks.py compares

step("ticket", "INSERT INTO tickets (round) VALUES (0), (1) RETURNING id")(lambda bank: (ANY, 2))
step("draw", "SELECT nextval('numbers') FROM generate_series(1, $1::int)")(lambda bank, count: (ANY, count))
NEXTVAL_STEPS = ("ticket", "draw")

# -- schema changes beside writers


def _kinds_fit_indexes(bank: SerialState) -> None:
    kinds = [kind for _, kind, _ in bank.tables.get("stock", {}).values()]
    assert "stock_once" not in bank.tables or len(set(kinds)) == len(kinds), "the stock has a kind twice"


AT_COMMIT.append(_kinds_fit_indexes)
step("stock", "INSERT INTO stock VALUES ($1, $2, 0)")(lambda bank, id, kind: _insert(bank, "stock", id, kind, 0))
step("kind", "SELECT * FROM stock WHERE kind = $1 ORDER BY id")(lambda bank, kind: _found(having(bank, "stock", kind)))


@step("sort", "UPDATE stock SET kind = $2, amount = amount + 1 WHERE id = $1 RETURNING *")
def _sort(bank: SerialState, id: int, kind: int) -> Answer:
    if id not in table(bank, "stock"):
        return [], 0
    table(bank, "stock")[id] = row = [id, kind, table(bank, "stock")[id][2] + 1]
    return _found([row])


@step("restock", "UPDATE stock SET amount = amount + gcd(amount, 1) WHERE kind >= $1")
def _restock(bank: SerialState, minimum: int) -> Answer:
    """Only PostgreSQL knows this way to add 1, so the statement runs page by page."""
    rows = [row for row in table(bank, "stock").values() if row[1] >= minimum]
    for row in rows:
        row[2] += 1
    return [], len(rows)


@step("index", "CREATE {} INDEX IF NOT EXISTS {} ON stock (kind)", 2)
def _index(bank: SerialState, unique: str, name: str) -> Answer:
    table(bank, name)
    return [], 0


@step("unindex", "DROP INDEX IF EXISTS {}", 1)
def _unindex(bank: SerialState, name: str) -> Answer:
    bank.tables.pop(name, None)
    return [], 0


@step("rewrite", "ALTER TABLE stock ALTER amount TYPE {} USING amount + 100", 1)
def _rewrite(bank: SerialState, type: str) -> Answer:
    for row in table(bank, "stock").values():
        row[2] += 100
    return [], 0
