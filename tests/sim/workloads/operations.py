"""Defines the clients' operations, and their meaning in a serial execution.

`Operation.replay(state)` returns the results that the statements have when they run alone on that bank. history.py
compares them with the client's answer.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from msgspec import Raw, msgpack

from nodes.sql import keys
from nodes.sql.shard_map import ShardMap
from txstore.errors import StoreError
from txstore.protocol.requests import Reply, Request, Result, Statement

ACCOUNTS = 8
INITIAL_BALANCE = 100
DDL_TABLES = ("extra1", "extra2")  # these tables are created, altered and dropped during a run
DDL_KEYS = 6
CONTENDED_IDS = 6  # ledger ids below this are contended
SCHEMA = (
    "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))",
    "CREATE TABLE ledger (id BIGINT PRIMARY KEY, source BIGINT, target BIGINT, amount BIGINT)",
)

READS = {"sum", "count", "read", "scan", "group"}  # the read-only steps; lists.py adds its own
AT_COMMIT: list[Callable[[SerialState], None]] = []  # these assert the constraints that hold between two transactions

Steps = list[tuple[str, list[Any]]]
Results = list[tuple[list[list[Any]], int]]  # rows and row count of each statement


class SerialState:
    """The serial model: tables of rows by id. `added` has the defaults of the columns that were added later."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[int, list[Any]]] = {}
        self.added: dict[str, list[int]] = {}

    @property
    def accounts(self) -> dict[int, list[Any]]:
        return self.tables.setdefault("accounts", {})

    @property
    def ledger(self) -> dict[int, list[Any]]:
        return self.tables.setdefault("ledger", {})


@dataclass(eq=False)
class Operation:
    """A client's request. `steps` are (name, arguments), and `response` is the answer, or None without one."""

    number: int
    steps: Steps
    node: int
    no_retry: bool = False
    locked: bool = False  # if it only reads, it uses locks instead of a snapshot
    timeout_ms: int = 4_000
    txns: list[bytes] = field(default_factory=list)
    start_ts: int = 0  # the largest timestamp that any client had received when it began
    end_ts: int = 0  # the largest commit_ts in any log when it ended
    response: Reply | StoreError | None = None
    key: str = ""  # the idempotency key
    begun_at: int = 0
    responded_at: int = 0
    as_of: str = ""  # the past time that it reads
    staleness_ms: int = 0  # the allowed staleness
    session_token: int = 0
    opened_at: int = 0  # of an interactive transaction, whose `begun_at` is the start of its commit

    def __post_init__(self) -> None:
        statements = [statement(step_name, arguments) for step_name, arguments in self.steps]
        read_only = False if self.locked else None
        # The request is built once, because `InvariantMonitor` recognizes it by identity.
        self.request = Request(
            statements, self.timeout_ms, read_only, self.key, self.as_of, self.staleness_ms, self.session_token
        )
        self.request.needs_snapshot_ts = self.number % 2 == 0

    @property
    def title(self) -> str:
        """Describes the request for the chart."""
        steps = "; ".join(" ".join([step_name, *map(str, arguments)]) for step_name, arguments in self.steps)
        options = f" under key {self.key}" if self.key else f" as of {self.as_of}" if self.as_of else ""
        options += f", may be {self.staleness_ms} ms old" if self.staleness_ms else ""
        return f"request {self.number} ({self.timeout_ms} ms{options}): {steps}"

    @property
    def reads_a_snapshot(self) -> bool:
        return not self.locked and not self.key and all(step_name in READS for step_name, _ in self.steps)

    @property
    def is_historical(self) -> bool:
        return bool(self.as_of or self.staleness_ms)

    def replay(self, state: SerialState) -> Results:
        results = [REPLAYS[step_name](state, *arguments) for step_name, arguments in self.steps]
        for check in AT_COMMIT:
            check(state)
        return results


def statement(step_name: str, arguments: list[Any]) -> Statement:
    sql, params, expect = STATEMENTS[step_name](*arguments)
    return Statement(sql, params, expect)


def as_received(response: Any) -> Any:
    """Decodes the results that a gateway passes on as a worker has encoded them."""
    if isinstance(response, Reply):
        response.results = as_received(response.results)
    elif isinstance(response, list | Raw):
        return msgpack.decode(msgpack.encode(response), type=list[Result])
    return response


def _add(account: int, amount: int) -> tuple[str, list[Any], int]:
    return "UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance", [amount, account], 1


def _insert_entry(entry_id: int, source: int, target: int, amount: int) -> tuple[str, list[Any], int]:
    return (
        "INSERT INTO ledger (id, source, target, amount) VALUES ($1, $2, $3, $4)",
        [entry_id, source, target, amount],
        1,
    )


CLAIM = "SELECT id, balance FROM accounts ORDER BY balance, id LIMIT $1 FOR UPDATE SKIP LOCKED"  # it is gathered
CLAIM_ON_SHARDS = "SELECT id, balance FROM accounts WHERE id % $1 = 0 ORDER BY balance, id FOR UPDATE SKIP LOCKED"

STATEMENTS: dict[str, Any] = {
    "add": _add,
    "insert_entry": _insert_entry,
    "set": lambda account, balance: ("UPDATE accounts SET balance = $1 WHERE id = $2", [balance, account], 1),
    "read": lambda account: ("SELECT balance FROM accounts WHERE id = $1", [account], -1),
    "lock": lambda account: ("SELECT balance FROM accounts WHERE id = $1 FOR UPDATE", [account], -1),
    "lock_nowait": lambda account: ("SELECT balance FROM accounts WHERE id = $1 FOR UPDATE NOWAIT", [account], -1),
    "share_range": lambda limit: (
        "SELECT id, balance FROM accounts WHERE balance < $1 ORDER BY id FOR SHARE", [limit], -1
    ),
    "lock_range": lambda limit: (
        "SELECT id, balance FROM accounts WHERE balance < $1 ORDER BY id FOR UPDATE", [limit], -1
    ),
    "claim": lambda count: (CLAIM if count == 2 else CLAIM_ON_SHARDS, [count], -1),
    "claimed": lambda *accounts: (CLAIM, [len(accounts)], -1),
    "range_update": lambda limit: ("UPDATE accounts SET balance = balance + 1 WHERE balance < $1", [limit], -1),
    "sum": lambda: ("SELECT SUM(balance), COUNT(*) FROM accounts", [], -1),
    "count": lambda: ("SELECT COUNT(*) FROM ledger", [], -1),
    "delete_entry": lambda entry_id: ("DELETE FROM ledger WHERE id = $1", [entry_id], -1),
    "open": lambda *accounts: (
        "INSERT INTO accounts (id, balance) VALUES " + ", ".join(f"({a}, {INITIAL_BALANCE})" for a in accounts), [], -1
    ),
    "create": lambda name: (f"CREATE TABLE {name} (id BIGINT PRIMARY KEY, amount BIGINT)", [], -1),
    "create_if_missing": lambda name: (
        f"CREATE TABLE IF NOT EXISTS {name} (id BIGINT PRIMARY KEY, amount BIGINT)", [], -1
    ),
    "put": lambda name, key, amount: (f"INSERT INTO {name} (id, amount) VALUES ($1, $2)", [key, amount], -1),
    "increment": lambda name, key: (f"UPDATE {name} SET amount = amount + 1 WHERE id = $1 RETURNING *", [key], -1),
    "add_column": lambda name, column, default: (
        f"ALTER TABLE {name} ADD COLUMN {column} BIGINT NOT NULL DEFAULT {default}", [], -1
    ),
    "drop": lambda name: (f"DROP TABLE {name}", [], -1),
    "scan": lambda name: (f"SELECT * FROM {name} ORDER BY id", [], -1),
    "group": lambda name: (f"SELECT amount, COUNT(*), SUM(id) FROM {name} GROUP BY amount ORDER BY 1", [], -1),
    "schema": lambda sql: (sql, [], -1),
}  # fmt: skip


def _replay_add(state: SerialState, account: int, amount: int) -> tuple[list[list[Any]], int]:
    row = state.accounts[account]
    assert row[1] + amount >= 0, "a committed transaction breaks a CHECK constraint in the serial execution"
    state.accounts[account] = [account, row[1] + amount]
    return [[row[1] + amount]], 1


def _replay_set(state: SerialState, account: int, balance: int) -> tuple[list[list[Any]], int]:
    state.accounts[account] = [account, balance]
    return [], 1


def _replay_insert_entry(
    state: SerialState, entry_id: int, source: int, target: int, amount: int
) -> tuple[list[list[Any]], int]:
    assert entry_id not in state.ledger, "a committed INSERT finds its key taken in the serial execution"
    state.ledger[entry_id] = [entry_id, source, target, amount]
    return [], 1


def _replay_delete_entry(state: SerialState, entry_id: int) -> tuple[list[list[Any]], int]:
    return [], int(state.ledger.pop(entry_id, None) is not None)


def _replay_range_update(state: SerialState, limit: int) -> tuple[list[list[Any]], int]:
    matching = [row for row in state.accounts.values() if row[1] < limit]
    for account, balance in matching:
        state.accounts[account] = [account, balance + 1]
    return [], len(matching)


def _replay_lock_range(state: SerialState, limit: int) -> tuple[list[list[Any]], int]:
    matching = sorted(list(row) for row in state.accounts.values() if row[1] < limit)
    return matching, len(matching)


def _replay_claimed(state: SerialState, *accounts: int) -> tuple[list[list[Any]], int]:
    """Returns the claimed rows. SKIP LOCKED may skip any row, but those that it returns must be current."""
    rows = [list(state.accounts[account]) for account in accounts]
    return sorted(rows, key=lambda row: row[::-1]), len(rows)


def _replay_open(state: SerialState, *accounts: int) -> tuple[list[list[Any]], int]:
    for account in accounts:
        state.accounts[account] = [account, INITIAL_BALANCE]
    return [], len(accounts)


def _replay_sum(state: SerialState) -> tuple[list[list[Any]], int]:
    balances = [row[1] for row in state.accounts.values()]
    return [[str(sum(balances)) if balances else None, len(balances)]], 1  # a SUM of BIGINT is NUMERIC: text


def _replay_create(state: SerialState, name: str) -> tuple[list[list[Any]], int]:
    assert name not in state.tables, "a table was created twice"
    state.tables[name] = {}
    state.added[name] = []
    return [], 0


def _replay_create_if_missing(state: SerialState, name: str) -> tuple[list[list[Any]], int]:
    return ([], 0) if name in state.tables else _replay_create(state, name)


def _replay_drop(state: SerialState, name: str) -> tuple[list[list[Any]], int]:
    del state.tables[name], state.added[name]
    return [], 0


def _replay_add_column(state: SerialState, name: str, column: str, default: int) -> tuple[list[list[Any]], int]:
    state.added[name].append(default)
    for row in state.tables[name].values():
        row.append(default)
    return [], 0


def _replay_increment(state: SerialState, name: str, key: int) -> tuple[list[list[Any]], int]:
    row = state.tables[name].get(key)
    if row is None:
        return [], 0
    row[1] += 1
    return [list(row)], 1


def _replay_scan(state: SerialState, name: str) -> tuple[list[list[Any]], int]:
    rows = [list(row) for _, row in sorted(state.tables[name].items())]
    return rows, len(rows)


def _replay_group(state: SerialState, name: str) -> tuple[list[list[Any]], int]:
    groups: dict[int, list[int]] = {}
    for key, row in state.tables[name].items():
        groups.setdefault(row[1], []).append(key)
    return [[amount, len(found), str(sum(found))] for amount, found in sorted(groups.items())], len(groups)


def _replay_put(state: SerialState, name: str, key: int, amount: int) -> tuple[list[list[Any]], int]:
    assert name in state.tables, "a committed INSERT finds no table in the serial execution"
    assert key not in state.tables[name], "a committed INSERT finds its key taken in the serial execution"
    state.tables[name][key] = [key, amount, *state.added[name]]
    return [], 1


REPLAYS: dict[str, Any] = {
    "add": _replay_add,
    "set": _replay_set,
    "insert_entry": _replay_insert_entry,
    "delete_entry": _replay_delete_entry,
    "open": _replay_open,
    "range_update": _replay_range_update,
    **dict.fromkeys(("read", "lock", "lock_nowait"), lambda state, account: ([[state.accounts[account][1]]], 1)),
    **dict.fromkeys(("share_range", "lock_range"), _replay_lock_range),
    "claimed": _replay_claimed,
    "sum": _replay_sum,
    "count": lambda state: ([[len(state.ledger)]], 1),
    "create": _replay_create,
    "create_if_missing": _replay_create_if_missing,
    "put": _replay_put,
    "increment": _replay_increment,
    "add_column": _replay_add_column,
    "drop": _replay_drop,
    "scan": _replay_scan,
    "group": _replay_group,
    "schema": lambda state, sql: ([], 0),
}


def shard_of(key: int, shards: int) -> int:
    return ShardMap(shards).shard_of(keys.shard_slot(["BIGINT"], [key]))


class OperationMix:
    """Draws operations. A few hot accounts make conflicts and opposite lock orders likely."""

    def __init__(self, rng: random.Random, shards: int) -> None:
        self.rng = rng
        self.shards = shards
        self.entry_id = CONTENDED_IDS
        self.columns = 0
        self.hot = rng.sample(range(ACCOUNTS), 3)
        self.by_shard: dict[int, list[int]] = {}
        for account in range(ACCOUNTS):
            self.by_shard.setdefault(shard_of(account, shards), []).append(account)
        self.kinds = {
            self.transfer: 10, self.local: 5, self.deposit: 4, self.read: 5, self.skew: 6, self.audit: 1,
            self.contend: 3, self.overdraw: 1, self.point_read: 3, self.ddl: rng.choice((3, 3, 60)),
            self.delete_entry: 1.5, self.range_update: 1.5,
        }  # fmt: skip

    def draw(self) -> Steps:
        kind = self.rng.choices(list(self.kinds), list(self.kinds.values()))[0]
        return kind()

    def _accounts(self) -> list[int]:
        return self.rng.sample(self.hot if self.rng.random() < 0.6 else range(ACCOUNTS), 2)

    def next_entry_id(self, shard: int = 0) -> int:
        self.entry_id += 1
        while shard and shard_of(self.entry_id, self.shards) != shard:
            self.entry_id += 1
        return self.entry_id

    def transfer(self) -> Steps:
        source, target = self._accounts()
        amount = self.rng.randint(1, 9)
        return [
            ("add", [source, -amount]),
            ("add", [target, amount]),
            ("insert_entry", [self.next_entry_id(), source, target, amount]),
        ]

    def local(self) -> Steps:
        """Returns a transfer with both accounts and the ledger entry on one shard."""
        shard = self.rng.choice(sorted(self.by_shard))
        local_accounts = self.by_shard[shard]
        source = self.rng.choice(local_accounts)
        target = self.rng.choice(local_accounts)
        amount = self.rng.randint(1, 9)
        entry_id = self.next_entry_id(shard)
        return [
            ("add", [source, -amount]),
            ("add", [target, amount]),
            ("insert_entry", [entry_id, source, target, amount]),
        ]

    def deposit(self) -> Steps:
        return [("add", [self.rng.choice(self.hot), self.rng.randint(1, 9)])]

    def read(self) -> Steps:
        return self.rng.choice(([("sum", [])], [("count", [])], [("sum", []), ("count", [])]))

    def point_read(self) -> Steps:
        one, other = self._accounts()
        return [("read", [one])] if self.rng.random() < 0.5 else [("read", [one]), ("read", [other])]

    def skew(self) -> Steps:
        one, other = self._accounts()
        return [(self.rng.choice(("read", "lock")), [one]), ("add", [other, self.rng.randint(1, 5)])]

    def audit(self) -> Steps:
        return [("sum", []), ("insert_entry", [self.next_entry_id(), 0, 0, 0])]

    def contend(self) -> Steps:
        source, target = self._accounts()
        return [("insert_entry", [self.rng.randrange(CONTENDED_IDS), source, target, 0]), ("add", [source, 1])]

    def delete_entry(self) -> Steps:
        return [("delete_entry", [self.rng.randrange(CONTENDED_IDS)]), ("add", [self.rng.choice(self.hot), 1])]

    def range_update(self) -> Steps:
        """Returns an update by predicate, whose row locks come from its images."""
        return [("range_update", [INITIAL_BALANCE + self.rng.randint(-10, 5)])]

    def overdraw(self) -> Steps:
        one, other = self._accounts()
        return [("add", [one, 5]), ("add", [other, -1_000_000])]

    def ddl(self) -> Steps:
        """Returns a step that creates, alters, drops or uses one of the extra tables."""
        rng = self.rng
        name = rng.choice(DDL_TABLES)
        kinds = {
            "put": 3,
            "increment": 6,
            "scan": 4,
            "group": 1.5,
            "add_column": 3,
            "drop": 1.2,
            "create": 1.5,
            "create_if_missing": 1.5,
        }
        kind = rng.choices(list(kinds), list(kinds.values()))[0]
        key = rng.randint(1, DDL_KEYS)
        if kind == "add_column":
            self.columns += 1
            return [("add_column", [name, f"c{self.columns}", self.columns])]
        if kind == "put":
            return [("put", [name, key, rng.randint(1, 3)]), *rng.choice(([], [("add", [rng.choice(self.hot), 1])]))]
        if kind == "increment":
            return [("increment", [name, key]), *rng.choice(([], [("increment", [name, key % DDL_KEYS + 1])]))]
        return [(kind, [name])]
