"""The store rejects every mutated statement that PostgreSQL rejects.

No text may trigger an internal error either, because it would do so on every node that receives it.
"""

from __future__ import annotations

import random

import pytest

from nodes.errors import StoreError
from nodes.sql.plan import plan
from tests.sql.both import ask_store, difference
from tests.sql.mutations import mutated
from tests.sql.statements import Generator
from tests.sql.test_against_postgres import TRAPS, ours, theirs

__all__ = ["ours", "theirs"]

COMPARED, PLANNED = 4_000, 20_000
# Answers with these words may differ legitimately: by the time, by what counts as a comment, or by the rows chosen.
NOT_COMPARED = ("now", "current_timestamp", "--", "limit", "offset")
# A statement that is skipped because its table is missing is not analysed further.
BASES = [trap for trap in TRAPS if " nothing" not in trap]


def nearly_right(seed, count):
    rng = random.Random(seed)
    generator = Generator(rng)
    for _ in range(count):
        base = rng.choice([rng.choice(BASES), generator.select(), generator.write()])
        yield mutated(rng, base)


@pytest.mark.parametrize("seed", [1, 2])
def test_the_store_rejects_what_postgresql_rejects(theirs, ours, seed):
    found = []
    for sql in nearly_right(seed, COMPARED):
        mine = ask_store(ours, sql)
        assert mine.error != "XX000", sql
        if mine.error:
            continue  # any error will do, because a statement with two faults may report either
        wanted = theirs.ask(sql)
        is_compared = wanted.error or not any(word in sql.lower() for word in NOT_COMPARED)
        told = difference(sql.replace("ORDER BY", ""), wanted, mine) if is_compared else ""
        found += [f"{sql}: {told}"] if told else []
    assert not found, "\n".join(found)


@pytest.mark.parametrize("seed", [1, random.SystemRandom().randrange(1_000_000)], ids=["fixed", "fresh"])
def test_every_statement_is_planned_or_refused(ours, seed):
    for sql in nearly_right(seed, PLANNED):
        try:
            plan(sql, ours)
        except StoreError:
            continue
        except Exception as error:
            raise AssertionError(f"seed {seed}: {sql!r}") from error
