"""The search for the commit that broke an invariant, on invented histories, and the comparison of results."""

from __future__ import annotations

from dataclasses import dataclass
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from monitoring.invariants import expectation
from monitoring.invariants.checking import conclusion
from monitoring.invariants.search import search
from monitoring.invariants.snapshots import SnapshotReader
from txstore.errors import NotFound
from txstore.protocol.requests import CommitsPage

LAST_OK = 1_000
NOW = 10**9


@dataclass
class History:
    """The invariant holds at first, and each of `toggles` breaks or heals it. `others` change nothing."""

    toggles: list[int]
    others: range = range(0)
    horizon: int = 1

    def holds(self, ts):
        return sum(toggle <= ts for toggle in self.toggles) % 2 == 0 if ts >= self.horizon else None

    def commits(self, first_ts, last_ts, limit):
        found = [ts for ts in (*self.toggles, *self.others) if first_ts <= ts <= last_ts]
        return found if len(found) <= limit else None


TOGGLES = st.sets(st.integers(LAST_OK + 1, NOW), min_size=1, max_size=9).map(lambda s: sorted(s)[1 - len(s) % 2 :])
LOAD = range(LAST_OK, NOW, 10**6)


@given(TOGGLES)
def test_with_few_commits_the_first_and_the_last_break_are_proven(toggles):
    found = search(History(toggles), LAST_OK, NOW, 200)
    assert (found.breaks, found.is_exhaustive) == (sorted({toggles[0], toggles[-1]}), True)


@given(TOGGLES, st.integers(1, NOW + 5))
def test_under_load_and_with_any_horizon_only_real_breaks_are_named_and_no_proof_is_claimed(toggles, horizon):
    found = search(History(toggles, LOAD, horizon), LAST_OK, NOW, 200)
    assert set(found.breaks) <= set(toggles[::2])
    assert found.breaks or horizon > LAST_OK
    assert not found.is_exhaustive


def test_under_load_a_break_that_lasted_a_hundredth_of_the_interval_is_found():
    found = search(History([10**8 + 7, 11 * 10**7, 9 * 10**8 + 3], LOAD), LAST_OK, NOW, 200)
    assert found.breaks == [10**8 + 7, 9 * 10**8 + 3]
    assert "healed and broke again" in conclusion(found, LAST_OK)


@pytest.mark.parametrize(("horizon", "message"), [(6_000, "reached back only to"), (NOW + 1, "no longer had")])
def test_a_break_before_the_horizon_is_blamed_on_nobody(horizon, message):
    found = search(History([5_000], horizon=horizon), LAST_OK, NOW, 200)
    assert found.breaks == []
    assert message in conclusion(found, LAST_OK)


@pytest.mark.parametrize(
    ("expected", "rows", "is_match"),
    [
        ("100", [["100"]], True),
        ("0.1", [[0.1]], True),
        ("1.5", [["1.5000"]], True),
        ("9007199254740993", [["9007199254740992"]], False),
        ("0", [[None]], False),
        ("1", [[True]], False),
        ("true", [[1]], False),
        ("1", [["sNaN"]], False),
        ("1", [[1], [1]], False),
        ("[]", [], True),
        ("null", [], False),
        ('[[1, "a"]]', [[1, "a"]], True),
        ("[[1]]", [[1, "a"]], False),
    ],
)
def test_results_are_compared_exactly(expected, rows, is_match):
    assert expectation.matches(expectation.parse(expected), rows) is is_match


@pytest.mark.parametrize("text", ["abc", "[1]", "{}", "[[[1]]]", "[" * 2_000, "1e" + "9" * 99], ids=range(6))
def test_a_wrong_expectation_is_refused_with_the_forms_that_work(text):
    with pytest.raises(ValueError, match="Write one value"):
        expectation.parse(text)


def test_the_commits_of_other_groups_are_listed_if_a_retired_shard_is_deleted_meanwhile() -> None:
    cluster = Mock()
    cluster.status.return_value = {"groups": [{"group": "s1"}, {"group": "s2"}]}
    cluster.commits.side_effect = [NotFound("s1 does not exist"), CommitsPage({7: "a"})]
    assert SnapshotReader(cluster, "SELECT 1", "1").commits(5, 9, limit=10) == [7]
