"""Runs one round of `make failover` per fault, and a few seconds without faults. Times are only printed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.faults import elections, failover, failover_clients, failover_report
from tests.e2e.faults.failover import Failover
from tests.e2e.faults.failover_clients import FailoverTarget
from tests.e2e.faults.failover_report import KILL, STOP, FailoverRound, SteadyState

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Failover]:
    with Failover(tmp_path_factory.mktemp("failover") / "cluster", seed=3, rate=100.0) as started:
        yield started
    assert not started.cluster.crashes, started.cluster.crashes


@pytest.mark.alone
def test_a_lost_leader_is_replaced_and_no_write_is_lost_or_doubled(testbed: Failover) -> None:
    rounds = failover.run_rounds(testbed, 2)
    assert [(result.action, result.violations) for result in rounds] == [(KILL, []), (STOP, [])]
    assert rounds[0].target.victim != rounds[1].target.victim
    for result in rounds:
        assert result.shard_s is not None, "a row of a shard that the lost node led is written again"
        assert result.transfer_s is not None, "so is a transfer that its coordinator group has to decide"
        assert None not in (result.keyed_s, result.unkeyed_s), "clients that know the lost node write again, too"
        assert result.election_s > 0, "the nodes report when the next leader serves"
        assert result.downtime_s == pytest.approx(result.election_s + result.recovery_s + result.client_s)
    assert elections.misplaced(testbed.cluster.status()) == {}


@pytest.mark.alone
def test_full_load_without_a_fault_is_evaluated_too(testbed: Failover) -> None:
    result = testbed.run_steady_state(minutes=0.05)
    assert result.violations == []
    assert result.writes_per_second > 0
    print(result.line())


def rounds_of(*downtime_s: float) -> list[FailoverRound]:
    return [
        FailoverRound(number, KILL, FailoverTarget(), shard_s=0.1, transfer_s=seconds)
        for number, seconds in enumerate(downtime_s, 1)
    ]


def test_a_missed_limit_is_reported() -> None:
    assert failover_report.missed_limits(rounds_of(0.5, 1.5, 3.0)) == []
    assert (
        failover_report.missed_limits(rounds_of(0.5, 1.4, 3.1))[-1]
        == "all, 3 rounds: most 3.10 s, at most 3.0 s is allowed"
    )
    assert (
        failover_report.missed_limits(rounds_of(0.5, 1.6, 2.0))[-1]
        == "all, 3 rounds: median 1.60 s, at most 1.5 s is allowed"
    )
    assert failover_report.missed_limits([FailoverRound(1, STOP, FailoverTarget(), shard_s=0.1)]) != [], (
        "a failed write misses the limit"
    )
    assert failover_report.missed_limits(
        [*rounds_of(0.1, 0.1), FailoverRound(3, STOP, FailoverTarget(), shard_s=1.6, transfer_s=1.6)]
    ) == ["stop, 1 rounds: median 1.60 s, at most 1.5 s is allowed"]
    assert SteadyState(10, {"s1": 1}, 600.0, 2.0).missed() == []
    assert SteadyState(10, {"s1": 1, "c1": 1}, 600.0, 2.0).missed() == ["2 needless elections, at most 1 is allowed"]


def test_the_summary_has_figures_and_shares_of_each_kind_of_loss() -> None:
    result = FailoverRound(
        1, STOP, FailoverTarget(), 1.0, 1.2, 2.1, 9.1, election_s=0.9, recovery_s=0.27, client_s=0.03
    )
    lines = failover_report.summary([result])
    assert lines[0] == "stop, 1 rounds: the slower write back median 1.20 s, p90 1.20 s, most 1.20 s"
    assert "  election median 0.90 s, p90 0.90 s, most 0.90 s, 75% of the time" in lines
    assert "all, 1 rounds: the slower write back median 1.20 s, p90 1.20 s, most 1.20 s" in lines


def test_an_epoch_that_rises_is_an_election() -> None:
    def status(term: int, ballot: int) -> dict[str, object]:
        return {"groups": [{"group": "s1", "epoch": term}, {"group": "c1", "epoch": ballot}]}

    before = elections.epochs(status(4, 2 << 8 | 1))
    after = elections.epochs(status(6, 3 << 8 | 3))
    assert elections.elections_between(before, before) == {}
    assert elections.elections_between(before, after) == {"s1": 2, "c1": 1}


def test_a_row_that_contradicts_the_writers_results_is_found() -> None:
    collector = failover_clients.WriteCollector.__new__(failover_clients.WriteCollector)
    collector.sums, collector.indeterminate = (
        failover_clients.Counter({("counters", 7): 3}),
        failover_clients.Counter({("counters", 7): 1}),
    )
    assert collector.verify("counters", {7: 3}, 0) == collector.verify("counters", {7: 4}, 0) == []
    assert collector.verify("counters", {7: 2}, 0) == ["counters 7 is 2, 3 was acknowledged, 1 more are unknown"]
    assert collector.verify("counters", {7: 5}, 0) != []
