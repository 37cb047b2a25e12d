"""Readers send statements that are slow to plan or large to cache. Each request is within all documented limits."""

from __future__ import annotations

from tests.e2e.harm.attack import READER, attack
from tests.e2e.harm.attacker import TRANSACTIONS, Attacker

SLOW_S = 5.0


def sorted_by_much(start: int, items: int = 900) -> str:
    """Returns a statement that selects and sorts by hundreds of expressions."""
    terms = ",".join([f"{start}+1", *(f"{number}+1" for number in range(items))])
    return f"SELECT {terms} ORDER BY {terms}"


def long_list(start: int, values: int = 4_900) -> str:
    """Returns a statement with a long IN list. Each `start` needs a new plan."""
    return f"SELECT label FROM goods WHERE id = {start} OR kind IN ({','.join(map(str, range(start, start + values)))})"


def fresh(me: Attacker) -> int:
    """Returns a random number, with which a statement misses the plan cache."""
    return me.random.randrange(10**6, 10**8)


@attack(READER)
def order_by_much(me: Attacker) -> None:
    """Sends 14 texts with 900 items in ORDER BY in one request."""
    me.transact(*(sorted_by_much(fresh(me)) for _ in range(14)), patience=SLOW_S)


@attack(READER)
def long_lists(me: Attacker) -> None:
    """Sends different statements with 4,900 values in an IN list, whose plans the nodes cache."""
    me.transact(long_list(fresh(me)))


@attack(READER)
def nested_cases(me: Attacker) -> None:
    """Nests CASE, NULLIF and BETWEEN, whose operands are repeated in the translation."""
    text = f"kind + {fresh(me)}"
    for level in range(me.random.randrange(5, 40)):
        text = f"CASE WHEN ({text}) BETWEEN {level} AND kind THEN nullif({text[:2000]!s}, 1) ELSE {level} END"
        if len(text) > 20_000:
            break
    me.transact(f"SELECT {text[:90_000]} FROM goods LIMIT 1")


@attack(READER)
def deep_parentheses(me: Attacker) -> None:
    """Nests parentheses, NOT and minus signs thousands deep."""
    depth = me.random.randrange(50, 4_000)
    before, after = me.random.choice([("(", ")"), ("NOT ", ""), ("- ", ""), ("abs(", ")")])
    me.transact(f"SELECT {before * depth}{fresh(me)}{after * depth}")


@attack(READER)
def many_texts(me: Attacker) -> None:
    """Sends 200 different short texts in one request, which push other plans out."""
    me.transact(*(f"SELECT balance + {fresh(me)} FROM accounts WHERE id = {number % 50}" for number in range(200)))


@attack(READER)
def long_chains(me: Attacker) -> None:
    """Chains 1,400 conditions with AND and OR over all rows."""
    terms = " OR ".join(f"kind + {number} = {fresh(me)} AND id <> {number}" for number in range(700))
    me.transact(f"SELECT count(*) FROM goods WHERE {terms}", patience=SLOW_S)


@attack(READER)
def large_bodies(me: Attacker) -> None:
    """Sends bodies of 4 MB: long parameters, many parameters, and no JSON at all."""
    size = 4_000_000
    bodies = [
        {"statements": [{"sql": "SELECT length($1)", "params": ["a" * size]}]},
        {"statements": [{"sql": "SELECT 1", "params": [1] * (size // 3)}]},
        b"[" * size,
    ]
    me.ask("POST", TRANSACTIONS, me.random.choice(bodies))


@attack(READER)
def thousand_statements(me: Attacker) -> None:
    """Sends 1,000 statements in one request."""
    me.transact(*[("SELECT * FROM goods WHERE id = $1", [number]) for number in range(1_000)], patience=SLOW_S)
