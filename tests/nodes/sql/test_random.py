"""Compares random queries, writes and schema changes with PostgreSQL. `make fuzz` and `make sql-random` try more."""

from __future__ import annotations

import io
import json

import pytest

from tests.nodes.sql.differential import LARGE_PATHS, PATHS, database_pair
from tests.nodes.sql.fuzz.all_types import SAMPLES, USER_TYPES
from tests.nodes.sql.fuzz.code import CodeRound
from tests.nodes.sql.fuzz.inline import InlineRound
from tests.nodes.sql.fuzz.migrations import MigrationRound
from tests.nodes.sql.fuzz.rounds import HISTORY_KEPT_MS, STATEMENTS, TINY_LIMITS, MismatchError, Round
from tests.nodes.sql.fuzz.searches import EAGER_LIMITS, SearchRound
from tests.nodes.sql.fuzz.storage import CYCLE, StorageRound
from tests.nodes.sql.fuzz.values import TYPES
from tests.support.tiers import long

pytestmark = pytest.mark.slow

FASTEST_ROUND = 9  # of the first ten seeds


@pytest.fixture(scope="module", params=["event loop", long("workers")])
def path(request):
    return request.param


@pytest.fixture(scope="module")
def tiny(path):
    with database_pair([*TINY_LIMITS, *PATHS[path]], HISTORY_KEPT_MS) as databases:
        yield databases


@pytest.mark.long
def test_a_round_of_random_statements_agrees_with_postgresql(tiny, path):
    fuzz_round = Round(tiny, FASTEST_ROUND + list(PATHS).index(path))
    fuzz_round.run()
    assert fuzz_round.counts["query with rows"] > STATEMENTS // 10
    assert fuzz_round.counts["write with rows"] > 0


@pytest.mark.long
@pytest.mark.parametrize("number", [3, CYCLE - 2])
def test_a_round_about_stored_values_agrees_with_postgresql(tiny, path, number):
    fuzz_round = StorageRound(tiny, number + list(PATHS).index(path))
    fuzz_round.run()
    assert fuzz_round.counts["write with rows"] > 0


def test_unloading_keeps_the_trailing_spaces_that_loading_cannot_restore(tiny):
    tiny.ours.clear()
    tiny.ours.execute("CREATE DOMAIN lower_one AS BPCHAR")
    tiny.ours.execute("CREATE DOMAIN upper_one AS lower_one")
    tiny.ours.execute("CREATE TABLE spaced (free BPCHAR, fixed CHAR(3), nested upper_one)")
    tiny.ours.execute("INSERT INTO spaced VALUES ('a ', 'a ', 'a ')")
    tiny.ours.client.unload("spaced", file := io.BytesIO(), "jsonl")
    assert json.loads(file.getvalue()) == {"free": "a ", "fixed": "a", "nested": "a "}


class RoundWithRefusedKey(Round):
    """PostgreSQL accepts this foreign key, and then fails each insert that it has to check."""

    def _execute(self) -> None:
        self._define("CREATE TABLE parent (id INT PRIMARY KEY, codes CHAR(3)[] UNIQUE)")
        self._define("CREATE TABLE child (id INT PRIMARY KEY, codes CHAR(3)[] REFERENCES parent (codes))")


@pytest.mark.long
def test_a_round_leaves_out_a_foreign_key_that_the_store_refuses_on_purpose(tiny):
    fuzz_round = RoundWithRefusedKey(tiny, 0)
    fuzz_round.run()
    assert fuzz_round.script == ["CREATE TABLE parent (id INT PRIMARY KEY, codes CHAR(3)[] UNIQUE)"]


def test_every_type_of_postgresql_has_samples(tiny):
    """The category Z has internal types. Neither they nor gtsvector take any input."""
    tiny.theirs.clear()
    for sql in (*TYPES, *USER_TYPES):
        tiny.theirs.query(sql)
    missing = """SELECT typname FROM pg_type WHERE typtype IN ('b', 'r', 'm') AND typarray <> 0 AND typcategory <> 'Z'
        AND oid <> ALL ($1::regtype[])"""
    assert tiny.theirs.query(missing, [list(SAMPLES)]).rows == [["gtsvector"]]


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("kind", [Round, StorageRound, MigrationRound, CodeRound])
def test_the_round_of_any_seed_agrees_with_postgresql(tiny, path, seed, kind):
    kind(tiny, seed + list(PATHS).index(path)).run()


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("large_path", LARGE_PATHS)
def test_the_paths_of_large_statements_agree_with_postgresql(large_path, seed):
    with database_pair([*TINY_LIMITS, *LARGE_PATHS[large_path]], HISTORY_KEPT_MS) as databases:
        Round(databases, seed).run()
        StorageRound(databases, seed).run()
        CodeRound(databases, seed).run()


@pytest.mark.long
@pytest.mark.fuzz
def test_inline_plans_agree_with_postgresql(seed):
    with database_pair(PATHS["event loop"], HISTORY_KEPT_MS) as databases:
        InlineRound(databases, seed).run()


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize(
    "constants",
    [PATHS["event loop"], [*TINY_LIMITS, *PATHS["workers"]], LARGE_PATHS["spilled"]],
    ids=["event loop", "workers", "spilled"],
)
def test_restricted_scans_agree_with_postgresql(constants, seed):
    with database_pair([*constants, *EAGER_LIMITS], HISTORY_KEPT_MS) as databases:
        SearchRound(databases, seed + len(constants)).run()


@pytest.mark.long
def test_a_round_notices_a_lost_row(tiny, monkeypatch):
    real = tiny.ours.query

    def losing(sql, params=()):
        answer = real(sql, params)
        return answer._replace(rows=answer.rows[1:]) if " JOIN " in sql else answer

    monkeypatch.setattr(tiny.ours, "query", losing)
    with pytest.raises(MismatchError, match="make sql-random SEED=0"):
        Round(tiny, 0).run()
