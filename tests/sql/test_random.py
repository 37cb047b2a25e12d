"""Compares 3,000 random queries, writes and schema changes with PostgreSQL. `make sql-random` compares more."""

from __future__ import annotations

import pytest

from tests.sql.both import both
from tests.sql.fuzz.rounds import STATEMENTS, TINY_LIMITS, Differs, Round

COUNT = 3_000


@pytest.fixture(scope="module")
def tiny():
    with both(TINY_LIMITS) as sides:
        yield sides


@pytest.mark.parametrize("seed", range(COUNT // STATEMENTS))
def test_a_round_of_random_statements_agrees_with_postgresql(tiny, seed):
    played = Round(tiny, seed)
    played.run()
    assert played.counts["query with rows"] > STATEMENTS // 10
    assert played.counts["write with rows"] > 0


def test_a_round_notices_a_lost_row(tiny, monkeypatch):
    ask = tiny.ours.ask

    def losing(sql, params=()):
        answer = ask(sql, params)
        return answer._replace(rows=answer.rows[1:]) if " JOIN " in sql else answer

    monkeypatch.setattr(tiny.ours, "ask", losing)
    with pytest.raises(Differs, match="make sql-random SEED=0"):
        Round(tiny, 0).run()
