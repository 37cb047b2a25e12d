"""A statement with a typo gets PostgreSQL's answer too. None may trigger an internal error."""

from __future__ import annotations

import random
import re

import pytest

from tests.nodes.sql.expressions import Generator
from tests.nodes.sql.one_table import TRAPS, answers, mismatch

_TOKENS = re.compile(r"\s+|'(?:[^']|'')*'|\"[^\"]*\"|[\w.]+|<>|!=|<=|>=|::|\|\||.", re.DOTALL)
_INSERTED = (
    "''", "','", "'('", "'from'", "'", '"', '"a"', "(", ")", ",", ".", ";", "%", "||", "::", "=", "-", "*", ":", "$",
    "$1", "?", "²", "1", "5", "1.5", "id", "t", "a", "null", "not", "is", "as", "from", "where", "and", "in", "limit",
    "order by", "distinct", "select", "cast", "text", "--", "/*", "\\", "é", "E'a'", "[", "]", "{", "@", "#", "!", "~",
)  # fmt: skip


def mutated(rng: random.Random, sql: str) -> str:
    """Returns the statement with one or two random changes."""
    tokens = _TOKENS.findall(sql)
    for _ in range(rng.choice((1, 1, 2))):
        index = rng.randrange(len(tokens))
        change = rng.randrange(7)
        if change == 0:
            tokens.insert(index, rng.choice(_INSERTED))
        elif change == 1:
            tokens.insert(index, f" {rng.choice(_INSERTED)} ")
        elif change == 2 and len(tokens) > 1:
            del tokens[index]
        elif change == 3:
            tokens[index] = rng.choice(_INSERTED)
        elif change == 4:
            tokens[index] = rng.choice(tokens)
        elif change == 5:
            tokens[index] = "'" + tokens[index].replace("'", "''") + "'"
        else:
            tokens = [token for token in tokens if not token.isspace() or rng.random() < 0.5]
    return "".join(tokens)


COMPARED = 2_000
# Rows may differ legitimately: by the time, or by those that a LIMIT chooses when the order has lost a key.
UNCERTAIN = re.compile("now|current_|localtime|limit|offset|fetch", re.I)
# The store has its own errors for a text that is blank or only a comment, and for a parameter without a value.
MALFORMED = re.compile(r"^\s*(--|$)|\$\d")


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize(("shared", "offset"), [("event loop", 1), ("workers", 2)], indirect=["shared"])
def test_a_mutated_statement_is_answered_or_rejected_as_by_postgresql(with_table, seed, offset):
    rng = random.Random(seed + offset)
    found = []
    generator = Generator(rng)
    for _ in range(COMPARED):
        sql = mutated(rng, rng.choice([rng.choice(TRAPS), generator.select(), generator.write()]))
        theirs, ours = answers(with_table, sql)
        if MALFORMED.search(sql) and ours.error[:2] == "42" and not theirs.columns:
            continue
        if theirs.error == "42P02" and ours.error[:2] == "22":  # of two faults, either may be reported, if it is real
            theirs = answers(with_table, re.sub(r"\$\d+", "NULL", sql))[0]
        if UNCERTAIN.search(sql):
            theirs = theirs._replace(rows=[])
            ours = ours._replace(rows=[])
        if diff := mismatch(sql, theirs, ours, is_ordered=False):
            found.append(sql + diff)
    assert not found, "\n".join(found)
