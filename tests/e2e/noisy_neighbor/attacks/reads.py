"""Readers send costly expressions, full scans and queries with large results, and disconnect early."""

from __future__ import annotations

import json

from tests.e2e.noisy_neighbor.attack import READER, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker

SLOW_S = 5.0
ALL = "SELECT id, kind, label FROM goods LIMIT 10000"


@attack(READER)
def costly_patterns(attacker: Attacker) -> None:
    """Compares each row with a LIKE pattern that takes milliseconds."""
    pattern = "%" + "a_" * 100 + "c%"
    sql = "SELECT count(*) FROM goods WHERE CAST(id AS TEXT) || $1 LIKE $2"
    attacker.transact((sql, ["ab" * 2_000, pattern]), timeout=SLOW_S)


@attack(READER)
def costly_numbers(attacker: Attacker) -> None:
    """Multiplies numbers of a thousand digits for each row."""
    long = "9" * 900 + ".5"
    attacker.transact(
        f"SELECT count(*) FROM goods WHERE (id * {long}) * {long} > {long} * kind * {long}", timeout=SLOW_S
    )


@attack(READER)
def abandoned_reads(attacker: Attacker) -> None:
    """Starts a slow read of all rows and hangs up after a tenth of a second."""
    terms = " AND ".join(f"substr(now()::text || id::text, 1, 40) <> '{number}'" for number in range(20))
    attacker.transact(f"SELECT count(*) FROM goods WHERE {terms}", timeout=0.1, timeout_ms=60_000)


@attack(READER)
def sums_of_everything(attacker: Attacker) -> None:
    """Sums, groups and sorts all rows by all columns."""
    attacker.transact(
        "SELECT kind, count(*), sum(id), avg(kind), min(label), max(label) FROM goods GROUP BY kind ORDER BY sum(id)",
        "SELECT DISTINCT label, kind FROM goods ORDER BY label DESC LIMIT 5000",
        "SELECT count(DISTINCT label), count(DISTINCT id) FROM goods",
        timeout=SLOW_S,
    )


@attack(READER)
def large_replies(attacker: Attacker) -> None:
    """Asks for 10,000 rows again and again."""
    attacker.transact(ALL, timeout=SLOW_S)


@attack(READER)
def many_large_replies(attacker: Attacker) -> None:
    """Asks for 10,000 rows fifty times in one request, which is more than a reply may hold."""
    attacker.transact(*[ALL] * 50)


@attack(READER)
def wide_replies(attacker: Attacker) -> None:
    """Asks for a million small numbers, which cost much more to convert than a text of the same length."""
    attacker.transact(f"SELECT {', '.join(['kind'] * 100)} FROM goods LIMIT 10000", timeout=SLOW_S)


@attack(READER, concurrency=1)
def slow_readers(attacker: Attacker) -> None:
    """Asks for 10,000 rows and does not read the answer."""
    body = json.dumps({"statements": [{"sql": ALL}]})
    head = f"POST {TRANSACTIONS} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {attacker.plan.token}\r\n"
    request = f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
    attacker.hold_unread(request, 20)


@attack(READER)
def reads_of_the_past(attacker: Attacker) -> None:
    """Sums all rows as of a different past moment each time."""
    attacker.transact("SELECT sum(kind) FROM goods", as_of=f"-{attacker.random.randrange(1, 3_000)}ms")


@attack(READER)
def stale_reads(attacker: Attacker) -> None:
    """Reads all rows from the local replicas, with a random staleness."""
    attacker.transact("SELECT count(DISTINCT label) FROM goods", max_staleness_ms=attacker.random.randrange(1, 5_000))


@attack(READER)
def slow_bodies_of_users(attacker: Attacker) -> None:
    """Sends the beginning of a transaction with a good token, and then a byte now and then."""
    head = f"POST {TRANSACTIONS} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {attacker.plan.token}\r\n"
    attacker.hold(
        attacker.plan.web, f"{head}Content-Type: application/json\r\nContent-Length: 900\r\n\r\n{{".encode(), 25, b" "
    )
