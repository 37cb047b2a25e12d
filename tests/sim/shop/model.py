"""Defines the shop's statements, and their meaning in a serial execution. A violated constraint is an AssertionError.

owners <── cascade ── orders <── deferred ── notes        stock is indexed and rewritten while it is in use
  └─ unique mail        └─ index on owner                 tickets and numbers count
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import ANY

from tests.sim.workloads.operations import AT_COMMIT, READS, REPLAYS, STATEMENTS, SerialState

StepResult = tuple[Any, int]  # the rows and the row count
Replay = Callable[..., StepResult]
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


def table(state: SerialState, name: str) -> Table:
    return state.tables.setdefault(name, {})


def rows_with(state: SerialState, name: str, value: Any) -> list[list[Any]]:
    """Returns the rows with this value in their second column, in the order of their ids."""
    return [row for _, row in sorted(table(state, name).items()) if row[1] == value]


def _result(rows: list[list[Any]]) -> StepResult:
    return [list(row) for row in rows], len(rows)


def _insert(state: SerialState, name: str, *row: Any) -> StepResult:
    assert row[0] not in table(state, name), f"{name} has the key {row[0]} twice"
    table(state, name)[row[0]] = list(row)
    return [], 1


def _delete(state: SerialState, name: str, id: int) -> StepResult:
    return [], int(table(state, name).pop(id, None) is not None)


step("dump", "SELECT * FROM {} ORDER BY id", 1)(lambda state, name: _result(sorted(table(state, name).values())))
step("remove", "DELETE FROM {} WHERE id = $1", 1)(_delete)

# -- UNIQUE


@step("add_owner", "INSERT INTO owners (id, mail) VALUES ($1, $2)")
def _add_owner(state: SerialState, id: int, mail: str) -> StepResult:
    assert not rows_with(state, "owners", mail), f"two owners have the mail {mail}"
    return _insert(state, "owners", id, mail, 0)


@step("try_add_owner", "INSERT INTO owners (id, mail) VALUES ($1, $2) ON CONFLICT DO NOTHING")
def _try_add_owner(state: SerialState, id: int, mail: str) -> StepResult:
    return ([], 0) if id in table(state, "owners") or rows_with(state, "owners", mail) else _add_owner(state, id, mail)


@step("upsert_owner", "INSERT INTO owners AS o VALUES ($1, $2) ON CONFLICT (mail) DO UPDATE SET credit = o.credit + 1"
      " RETURNING *")  # fmt: skip
def _upsert_owner(state: SerialState, id: int, mail: str) -> StepResult:
    if existing := rows_with(state, "owners", mail):
        existing[0][2] += 1
    else:
        _add_owner(state, id, mail)
    return _result(rows_with(state, "owners", mail))


@step("set_mail", "UPDATE owners SET mail = $2 WHERE id = $1")
def _set_mail(state: SerialState, id: int, mail: str) -> StepResult:
    if id not in table(state, "owners"):
        return [], 0
    table(state, "owners")[id][1] = mail
    assert len(rows_with(state, "owners", mail)) == 1, f"two owners have the mail {mail}"
    return [], 1


step("by_mail", "SELECT * FROM owners WHERE mail = $1")(lambda state, mail: _result(rows_with(state, "owners", mail)))

# -- foreign keys


@step("order", "INSERT INTO orders VALUES ($1, $2, 0)")
def _order(state: SerialState, id: int, owner: int) -> StepResult:
    assert owner in table(state, "owners"), f"order {id} has no owner"
    return _insert(state, "orders", id, owner, 0)


@step("move_order", "UPDATE orders SET owner = $2 WHERE id = $1")
def _move_order(state: SerialState, id: int, owner: int) -> StepResult:
    if id not in table(state, "orders"):
        return [], 0
    assert owner in table(state, "owners"), f"order {id} has no owner"
    table(state, "orders")[id][1] = owner
    return [], 1


step("save_order", "UPDATE orders SET owner = $2, total = total WHERE id = $1")(_move_order)  # it sets every column


@step("delete_owner", "DELETE FROM owners WHERE id = $1")
def _delete_owner(state: SerialState, id: int) -> StepResult:
    for order in rows_with(state, "orders", id):
        _delete(state, "orders", order[0])
    return _delete(state, "owners", id)


def _notes_have_orders(state: SerialState) -> None:
    for id, about in state.tables.get("notes", {}).values():
        assert about in table(state, "orders"), f"note {id} has no order"


AT_COMMIT.append(_notes_have_orders)
step("note", "INSERT INTO notes VALUES ($1, $2)")(lambda state, id, about: _insert(state, "notes", id, about))
step("orders_of", "SELECT * FROM orders WHERE owner = $1 ORDER BY id")(
    lambda state, id: _result(rows_with(state, "orders", id))
)

# -- joins and views


@step("spend", "WITH paid AS (UPDATE orders SET total = total + 1 WHERE id = $1)"
      " UPDATE owners SET credit = credit - 1 FROM orders o WHERE o.id = $1 AND owners.id = o.owner")  # fmt: skip
def _spend(state: SerialState, id: int) -> StepResult:
    """Moves a unit from an owner to an order, so a join must find the same sum of both."""
    if (order := table(state, "orders").get(id)) is None:
        return [], 0
    order[2] += 1
    table(state, "owners")[order[1]][2] -= 1
    return [], 1


_TOTALS = "SELECT o.id, credit, coalesce(sum(total), 0) FROM owners o LEFT JOIN orders ON owner = o.id"


def _totals(state: SerialState, owners: list[list[Any]]) -> StepResult:
    return _result([[id, credit, sum(row[2] for row in rows_with(state, "orders", id))] for id, _, credit in owners])


step("total", f"{_TOTALS} WHERE mail = $1 GROUP BY 1")(
    lambda state, mail: _totals(state, rows_with(state, "owners", mail))
)
step("totals", f"{_TOTALS} GROUP BY 1 ORDER BY 1")(
    lambda state: _totals(state, sorted(table(state, "owners").values()))
)


@step("replace_view", PERKS, 1)
def _replace_view(state: SerialState, bonus: int) -> StepResult:
    table(state, "perks")[0] = [bonus]
    return [], 0


@step("perks", "SELECT * FROM perks ORDER BY id")
def _perks(state: SerialState) -> StepResult:
    (bonus,) = table(state, "perks").get(0, [0])
    return _result([[id, credit + bonus] for id, _, credit in sorted(table(state, "owners").values())])


# -- sequences, whose values checks.py compares

step("ticket", "INSERT INTO tickets (round) VALUES (0), (1) RETURNING id")(lambda state: (ANY, 2))
step("next_values", "SELECT nextval('numbers') FROM generate_series(1, $1::int)")(lambda state, count: (ANY, count))
NEXTVAL_STEPS = ("ticket", "next_values")

# -- schema changes beside writers


def _kinds_fit_indexes(state: SerialState) -> None:
    kinds = [kind for _, kind, _ in state.tables.get("stock", {}).values()]
    assert "stock_once" not in state.tables or len(set(kinds)) == len(kinds), "the stock has a kind twice"


AT_COMMIT.append(_kinds_fit_indexes)
step("stock", "INSERT INTO stock VALUES ($1, $2, 0)")(lambda state, id, kind: _insert(state, "stock", id, kind, 0))
step("kind", "SELECT * FROM stock WHERE kind = $1 ORDER BY id")(
    lambda state, kind: _result(rows_with(state, "stock", kind))
)


@step("set_kind", "UPDATE stock SET kind = $2, amount = amount + 1 WHERE id = $1 RETURNING *")
def _set_kind(state: SerialState, id: int, kind: int) -> StepResult:
    if id not in table(state, "stock"):
        return [], 0
    table(state, "stock")[id] = row = [id, kind, table(state, "stock")[id][2] + 1]
    return _result([row])


@step("restock", "UPDATE stock SET amount = amount + gcd(amount, 1) WHERE kind >= $1")
def _restock(state: SerialState, minimum: int) -> StepResult:
    """Only PostgreSQL knows this way to add 1, so the statement runs page by page."""
    rows = [row for row in table(state, "stock").values() if row[1] >= minimum]
    for row in rows:
        row[2] += 1
    return [], len(rows)


@step("index", "CREATE {} INDEX IF NOT EXISTS {} ON stock (kind)", 2)
def _index(state: SerialState, unique: str, name: str) -> StepResult:
    table(state, name)
    return [], 0


@step("drop_index", "DROP INDEX IF EXISTS {}", 1)
def _drop_index(state: SerialState, name: str) -> StepResult:
    state.tables.pop(name, None)
    return [], 0


@step("rewrite", "ALTER TABLE stock ALTER amount TYPE {} USING amount + 100", 1)
def _rewrite(state: SerialState, type: str) -> StepResult:
    for row in table(state, "stock").values():
        row[2] += 100
    return [], 0
