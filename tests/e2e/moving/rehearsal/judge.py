"""Judges a move by the clients' ledgers and by plain SQL. It uses no code of the mover.

Each function named `check_…` raises an AssertionError that says what is wrong.
"""

from __future__ import annotations

import hashlib
import itertools
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace
from psycopg.sql import SQL, Identifier

from tests.e2e.moving.rehearsal.testbed import CLIENTS, Connection
from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.ledger import REFUSED, Entry, Outcome, Side
from tests.e2e.moving.shop.plan import Operation

Rows = Counter[tuple[Any, ...]]

# A kill, a cutover or a conflict explains these classes of errors. A lost connection has no sqlstate.
EXPECTED_CLASSES = ("", "08", "25", "40", "57")
UNKNOWN_DATABASE = "3D000"
SHOWN = 5
CHUNK_BYTES = 4 << 20
_QUERIES = {
    "tills": "SELECT client, steps FROM shop_till",
    "customers": "SELECT id, spent FROM shop_customer",
    "products": "SELECT id, sold, md5(description) FROM shop_product",
    "orders": "SELECT client, step, customer_id, total FROM shop_order",
    "lines": "SELECT client, step, product_id, price FROM shop_line LEFT JOIN shop_order o ON o.id = order_id",
    "audit rows": "SELECT action, client, step FROM shop_audit",
    "vouchers": "SELECT code, md5(terms) FROM shop_voucher",
    "visits": "SELECT client, step, age FROM shop_visit",
    "basket": "SELECT step FROM shop_basket",
}
_TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY tablename"
_TRACES = """SELECT 'slot ' || slot_name FROM pg_replication_slots
    UNION ALL SELECT 'publication ' || pubname FROM pg_publication
    UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL SELECT 'event trigger ' || evtname FROM pg_event_trigger
    UNION ALL SELECT format('trigger %s on %s', tgname, tgrelid::regclass) FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT format('relation %s with the replica identity %s', relname, relreplident) FROM pg_class
        WHERE relnamespace = 'public'::regnamespace"""


class Switch(NamedTuple):
    """A cutover or a return. The writes have changed sides at some time between these two monotonic ones."""

    ordered_at: float
    done_at: float


class Period(NamedTuple):
    """The acknowledged commits between two switches, and the attempts that the other side refused meanwhile."""

    side: Side
    commits: list[Entry]
    refusals: list[Entry]


def periods_of(entries: Sequence[Entry], switches: Sequence[Switch]) -> list[Period]:
    """Returns the periods, of which the first is the source's. Raises AssertionError for a commit outside of them."""
    beginnings = [0.0, *(switch.ordered_at for switch in switches)]
    ends = [*(switch.done_at for switch in switches), float("inf")]
    periods = []
    for side, beginning, end in zip(itertools.cycle(Side), beginnings, ends, strict=False):
        within = [entry for entry in entries if entry.ended_at >= beginning and _began_committing(entry) <= end]
        commits = [entry for entry in within if entry.side == side and entry.outcome == Outcome.ACKNOWLEDGED]
        refusals = [entry for entry in within if entry.side != side and entry.sqlstate == REFUSED]
        periods.append(Period(side, commits, refusals))
    allowed = {(entry.client, entry.attempt) for period in periods for entry in period.commits}
    strays = [entry for entry in _acknowledged(entries) if (entry.client, entry.attempt) not in allowed]
    assert not strays, f"{len(strays)} commits were accepted by the wrong side: {strays[:SHOWN]}"
    return periods


def _began_committing(entry: Entry) -> float:
    return entry.committing_at or entry.ended_at


def _acknowledged(entries: Iterable[Entry]) -> list[Entry]:
    return [entry for entry in entries if entry.outcome == Outcome.ACKNOWLEDGED]


def relabeled(entries: Sequence[Entry], period: Period, outcome: Outcome) -> list[Entry]:
    """Returns the entries as if the period's commits had had this outcome."""
    commits = {(entry.client, entry.attempt) for entry in period.commits}
    return [replace(entry, outcome=outcome) if (entry.client, entry.attempt) in commits else entry for entry in entries]


def check_one_writable_side(periods: Sequence[Period]) -> None:
    """Checks that the old side accepted no commit that was sent after the new side had acknowledged one."""
    for period in periods:
        assert period.commits, f"the {period.side} has taken no write in its period"
        assert period.refusals, f"the {period.side.other} has refused no write while the {period.side} took them"
    for old, new in itertools.pairwise(periods):
        last = max(old.commits, key=lambda entry: entry.committing_at)
        first = min(new.commits, key=lambda entry: entry.ended_at)
        assert last.committing_at < first.ended_at, f"both sides were writable: {last} came after {first}"


def pause_s(old: Period, new: Period, switch: Switch) -> float:
    """Returns the longest time without any acknowledged commit, from the order until the new side's first one."""
    times = sorted(entry.ended_at for entry in old.commits if entry.ended_at > switch.ordered_at)
    first_new_at = min(entry.ended_at for entry in new.commits)
    return max(later - earlier for earlier, later in itertools.pairwise([switch.ordered_at, *times, first_new_at]))


def check_errors(entries: Sequence[Entry], is_store_dropped: bool = False) -> None:
    """Checks that no client has met an error such as a duplicate key or a missing privilege."""
    if is_store_dropped:
        entries = [entry for entry in entries if (entry.side, entry.sqlstate) != (Side.STORE, UNKNOWN_DATABASE)]
    errors = Counter(
        f"{entry.side}: {entry.sqlstate} {entry.error}"
        for entry in entries
        if entry.sqlstate[:2] not in EXPECTED_CLASSES
    )
    assert not errors, f"the clients have met errors that no kill explains: {errors.most_common(SHOWN)}"


def tills(connection: Connection) -> dict[int, int]:
    """Returns the last step of each client that this side has."""
    return dict(connection.execute(_QUERIES["tills"]).fetchall())


def check_commits(connection: Connection, entries: Sequence[Entry]) -> None:
    """Checks that a side has each acknowledged commit once and whole, and apart from them only uncertain ones."""
    journal = connection.execute("SELECT client, step, attempt, invoice FROM shop_journal").fetchall()
    committed = Counter((client, step, attempt) for client, step, attempt, _ in journal)
    outcomes = {(entry.client, entry.step, entry.attempt): entry.outcome for entry in entries}
    lost = [entry for entry in _acknowledged(entries) if (entry.client, entry.step, entry.attempt) not in committed]
    assert not lost, f"{len(lost)} acknowledged commits are lost: {lost[:SHOWN]}"
    doubled = _repeated(committed.elements())
    assert not doubled, f"{len(doubled)} commits are doubled (client, step, attempt): {doubled[:SHOWN]}"
    invented = [commit for commit in committed if outcomes.get(commit, Outcome.FAILED) == Outcome.FAILED]
    assert not invented, f"{len(invented)} failed attempts have committed (client, step, attempt): {invented[:SHOWN]}"
    steps = sorted((client, step) for client, step, _ in committed)
    forks = _repeated(steps)
    assert not forks, f"a side took writes while it lacked commits, so steps repeat (client, step): {forks[:SHOWN]}"
    invoices = _repeated(invoice for *_, invoice in journal)
    assert not invoices, f"a sequence has handed out numbers twice: {invoices[:SHOWN]}"
    expected_rows = _ExpectedRows(steps).by_table()
    for name, query in _QUERIES.items():
        rows = Counter(connection.execute(query).fetchall())
        missing = list(expected_rows[name] - rows)[:SHOWN]
        surplus = list(rows - expected_rows[name])[:SHOWN]
        assert rows == expected_rows[name], f"the {name} do not fit the commits: missing {missing}, surplus {surplus}"


def _repeated(values: Iterable[Any]) -> list[Any]:
    return [value for value, count in Counter(values).items() if count > 1]


class _ExpectedRows:
    """Works out what the shop's tables must hold after these steps, which are sorted pairs of a client and a step."""

    def __init__(self, steps: Iterable[tuple[int, int]]) -> None:
        self._steps: dict[tuple[int, Operation], list[int]] = defaultdict(list)
        self._counts: Counter[int] = Counter()
        for client, step in steps:
            self._steps[client, plan.operation_of(client, step)].append(step)
            self._counts[client] += 1

    def by_table(self) -> dict[str, Rows]:
        """Returns the rows of each of _QUERIES."""
        tables: dict[str, Rows] = defaultdict(Counter)
        spent: Counter[int] = Counter()
        sold: Counter[int] = Counter()
        for client in range(1, CLIENTS + 1):
            ordered = self._steps[client, Operation.ORDER]
            cancelled = len(self._steps[client, Operation.CANCEL])
            sold.update(map(plan.product_of, ordered))
            tables["audit rows"].update(("INSERT", client, step) for step in ordered)
            tables["audit rows"].update(("DELETE", client, step) for step in ordered[:cancelled])
            for step in ordered[cancelled:]:
                spent[plan.customer_of(step)] += sum(plan.PRICES)
                tables["orders"][client, step, plan.customer_of(step), sum(plan.PRICES)] += 1
                tables["lines"].update((client, step, plan.product_of(step), price) for price in plan.PRICES)
            for age, step in enumerate(reversed(self._steps[client, Operation.VISIT][-plan.KEPT_VISITS :])):
                tables["visits"][client, step, age] += 2
            code = plan.voucher_code(client, self._last(client, Operation.RENAME_VOUCHER))
            tables["vouchers"][code, _text_hash(client)] += 1
            tables["tills"][client, self._counts[client]] += 1
        tables["customers"].update((customer, spent[customer]) for customer in range(1, plan.CUSTOMERS + 1))
        for product in range(1, plan.PRODUCTS + 1):  # a client describes the product that has its number
            tables["products"][product, sold[product], _text_hash(self._last(product, Operation.DESCRIBE))] += 1
        basket = self._steps[1, Operation.EMPTY_BASKET] + self._steps[1, Operation.FILL_BASKET]
        tables["basket"].update((step,) for step in basket if step >= self._last(1, Operation.EMPTY_BASKET))
        return tables

    def _last(self, client: int, operation: Operation) -> int:
        return max(self._steps[client, operation], default=0)


def _text_hash(seed: int) -> str:
    return hashlib.md5(plan.long_text(seed).encode()).hexdigest()


def check_equal(source: Connection, store: Connection) -> None:
    """Checks that both sides have the same tables with the same rows. Nobody may write meanwhile."""
    tables = source.execute(_TABLES).fetchall()
    assert sorted(store.execute(_TABLES).fetchall()) == sorted(tables), "the sides have different tables"
    different = [table for (table,) in tables if _digest(source, table) != _digest(store, table)]
    assert not different, f"the sides differ in {different}"


def _digest(connection: Connection, table: str) -> int:
    """Returns a hash of the rows that ignores their order, but counts equal ones."""
    connection.execute("SET TimeZone = 'UTC'")
    with connection.cursor().copy(SQL("COPY {} TO STDOUT").format(Identifier(table))) as rows:
        return sum(int.from_bytes(hashlib.md5(row).digest()) for row in rows)


def traces_at(source: Connection) -> set[str]:
    """Describes the objects of those kinds that a move makes or changes at the source."""
    return {description for (description,) in source.execute(_TRACES)}


def check_no_traces(source: Connection, before: set[str]) -> None:
    changed = sorted(traces_at(source) ^ before)
    assert not changed, f"the move has left its traces at the source: {changed}"


def check_no_password(passwords: Iterable[str], directory: Path, texts: Iterable[str]) -> None:
    """Searches the texts, and every file below the directory."""
    secrets = [password.encode() for password in passwords]
    joined = "\n".join(texts).encode()
    assert not any(secret in joined for secret in secrets), "a password is in a command line or in the source's log"
    files = [Path(folder, name) for folder, _, names in os.walk(directory) for name in names]
    leaks = [str(file) for file in files if _contains_any(file, secrets)]
    assert not leaks, f"a password is in {leaks}"


def _contains_any(file: Path, secrets: Sequence[bytes]) -> bool:
    overlap = max(map(len, secrets))
    with suppress(FileNotFoundError):  # the nodes are running
        if not file.is_file():
            return False
        with file.open("rb") as stream:
            window = b""
            while chunk := stream.read(CHUNK_BYTES):
                window = window[-overlap:] + chunk
                if any(secret in window for secret in secrets):
                    return True
    return False
