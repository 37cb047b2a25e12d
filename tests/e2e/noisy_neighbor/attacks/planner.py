"""Readers send statements that are slow to plan or large to cache. Each request is within all documented limits."""

from __future__ import annotations

from tests.e2e.noisy_neighbor.attack import READER, attack
from tests.e2e.noisy_neighbor.attacker import TRANSACTIONS, Attacker

SLOW_S = 5.0


def many_sort_keys(start: int, items: int = 900) -> str:
    """Returns a statement that selects and sorts by hundreds of expressions."""
    terms = ",".join([f"{start}+1", *(f"{number}+1" for number in range(items))])
    return f"SELECT {terms} ORDER BY {terms}"


def long_list(start: int, values: int = 4_900) -> str:
    """Returns a statement with a long IN list. Each `start` needs a new plan."""
    return f"SELECT label FROM goods WHERE id = {start} OR kind IN ({','.join(map(str, range(start, start + values)))})"


def nonce(attacker: Attacker) -> int:
    """Returns a random number, with which a statement misses the plan cache."""
    return attacker.random.randrange(10**6, 10**8)


@attack(READER)
def long_order_by(attacker: Attacker) -> None:
    """Sends 14 texts with 900 items in ORDER BY in one request."""
    attacker.transact(*(many_sort_keys(nonce(attacker)) for _ in range(14)), timeout=SLOW_S)


@attack(READER)
def long_lists(attacker: Attacker) -> None:
    """Sends different statements with 4,900 values in an IN list, whose plans the nodes cache."""
    attacker.transact(long_list(nonce(attacker)))


@attack(READER)
def nested_cases(attacker: Attacker) -> None:
    """Nests CASE, NULLIF and BETWEEN, whose operands are repeated in the translation."""
    text = f"kind + {nonce(attacker)}"
    for level in range(attacker.random.randrange(5, 40)):
        text = f"CASE WHEN ({text}) BETWEEN {level} AND kind THEN nullif({text[:2000]!s}, 1) ELSE {level} END"
        if len(text) > 20_000:
            break
    attacker.transact(f"SELECT {text[:90_000]} FROM goods LIMIT 1")


@attack(READER)
def deep_parentheses(attacker: Attacker) -> None:
    """Nests parentheses, NOT and minus signs thousands deep."""
    depth = attacker.random.randrange(50, 4_000)
    before, after = attacker.random.choice([("(", ")"), ("NOT ", ""), ("- ", ""), ("abs(", ")")])
    attacker.transact(f"SELECT {before * depth}{nonce(attacker)}{after * depth}")


@attack(READER)
def many_texts(attacker: Attacker) -> None:
    """Sends 200 different short texts in one request, which push other plans out."""
    attacker.transact(
        *(f"SELECT balance + {nonce(attacker)} FROM accounts WHERE id = {number % 50}" for number in range(200))
    )


@attack(READER)
def long_chains(attacker: Attacker) -> None:
    """Chains 1,400 conditions with AND and OR over all rows."""
    terms = " OR ".join(f"kind + {number} = {nonce(attacker)} AND id <> {number}" for number in range(700))
    attacker.transact(f"SELECT count(*) FROM goods WHERE {terms}", timeout=SLOW_S)


@attack(READER)
def large_bodies(attacker: Attacker) -> None:
    """Sends bodies of 4 MB: long parameters, many parameters, and no JSON at all."""
    size = 4_000_000
    bodies = [
        {"statements": [{"sql": "SELECT length($1)", "params": ["a" * size]}]},
        {"statements": [{"sql": "SELECT 1", "params": [1] * (size // 3)}]},
        b"[" * size,
    ]
    attacker.request("POST", TRANSACTIONS, attacker.random.choice(bodies))


@attack(READER)
def thousand_statements(attacker: Attacker) -> None:
    """Sends 1,000 statements in one request."""
    attacker.transact(*[("SELECT * FROM goods WHERE id = $1", [number]) for number in range(1_000)], timeout=SLOW_S)
