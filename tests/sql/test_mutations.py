"""A statement with a typo gets PostgreSQL's answer too. None may trigger an internal error."""

from __future__ import annotations

import random
import re

import pytest

from tests.sql.expressions import Generator
from tests.sql.mutations import mutated
from tests.sql.one_table import TRAPS, answers, complaint

COMPARED = 2_000
# Rows may differ legitimately: by the time, or by those that a LIMIT chooses when the order has lost a key.
UNCERTAIN = re.compile("now|current_|localtime|limit|offset|fetch", re.I)
# The store has its own errors for a text that is only a comment, and for a parameter without a value.
MALFORMED = re.compile(r"^\s*--|\$\d")


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize(("shared", "offset"), [("event loop", 1), ("helpers", 2)], indirect=["shared"])
def test_a_mutated_statement_is_answered_or_rejected_as_by_postgresql(with_table, seed, offset):
    rng, found = random.Random(seed + offset), []
    generator = Generator(rng)
    for _ in range(COMPARED):
        sql = mutated(rng, rng.choice([rng.choice(TRAPS), generator.select(), generator.write()]))
        theirs, ours = answers(with_table, sql)
        if MALFORMED.search(sql) and ours.error[:2] == "42" and not theirs.columns:
            continue
        if UNCERTAIN.search(sql):
            theirs, ours = theirs._replace(rows=[]), ours._replace(rows=[])
        if told := complaint(sql, theirs, ours, is_ordered=False):
            found.append(sql + told)
    assert not found, "\n".join(found)
