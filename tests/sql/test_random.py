"""Compares 3,000 random queries, writes and schema changes with PostgreSQL. `make sql-random` compares more."""

from __future__ import annotations

import pytest

from tests.sql.both import PATHS, both
from tests.sql.fuzz.rounds import STATEMENTS, TINY_LIMITS, Differs, Round
from tests.support.tiers import long, sampled

ROUNDS = 3_000 // STATEMENTS // len(PATHS)  # on each path


@pytest.fixture(scope="module", params=["event loop", long("helpers")])
def path(request):
    return request.param


@pytest.fixture(scope="module")
def tiny(path):
    with both([*TINY_LIMITS, *PATHS[path]]) as sides:
        yield sides


@pytest.mark.parametrize("number", sampled(range(ROUNDS), ROUNDS))
def test_a_round_of_random_statements_agrees_with_postgresql(tiny, path, number):
    played = Round(tiny, number + ROUNDS * list(PATHS).index(path))
    played.run()
    assert played.counts["query with rows"] > STATEMENTS // 10
    assert played.counts["write with rows"] > 0


@pytest.mark.long
@pytest.mark.fuzz
def test_the_round_of_any_seed_agrees_with_postgresql(tiny, path, seed):
    Round(tiny, seed + list(PATHS).index(path)).run()


@pytest.mark.long
def test_a_round_notices_a_lost_row(tiny, monkeypatch):
    ask = tiny.ours.ask

    def losing(sql, params=()):
        answer = ask(sql, params)
        return answer._replace(rows=answer.rows[1:]) if " JOIN " in sql else answer

    monkeypatch.setattr(tiny.ours, "ask", losing)
    with pytest.raises(Differs, match="make sql-random SEED=0"):
        Round(tiny, 0).run()
