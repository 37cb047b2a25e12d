"""Tests the demo's invariant checks, its statistics, and its choice of a process to kill."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from monitoring.selfcheck.bank import Transfer
from monitoring.server.demo import victim
from monitoring.server.demo.accounts import INITIAL_BALANCE, id_ranges
from monitoring.server.demo.throughput import ThroughputMeter
from monitoring.server.demo.traffic import TransferResult
from monitoring.server.demo.verification import BankSnapshot, InvariantResult, check_invariants
from monitoring.server.demo.victim import NoVictim
from monitoring.server.launcher import up
from tests.support.waiting import TIMEOUT_S
from txstore.config.data_dir import DataDir, Topology
from txstore.errors import TxnOutcome

ACCOUNTS = 3
TXNS = [Transfer(1, 1, 2, 5), Transfer(2, 2, 3, 1)]
BALANCES = {1: INITIAL_BALANCE - 5, 2: INITIAL_BALANCE + 4, 3: INITIAL_BALANCE + 1}


def result_of(transfer: Transfer, outcome: str = TxnOutcome.HAPPENED, code: str = "") -> TransferResult:
    return TransferResult(transfer, outcome, "a key", 0.0, 1.0, code=code)


def broken(invariants: list[InvariantResult]) -> list[int]:
    return [index for index, invariant in enumerate(invariants) if not invariant.holds]


def test_a_snapshot_that_matches_the_results_satisfies_every_invariant() -> None:
    assert (
        broken(check_invariants(BankSnapshot(BALANCES, TXNS, 1), ACCOUNTS, [result_of(each) for each in TXNS], 0)) == []
    )


@pytest.mark.parametrize(
    ("balances", "ledger", "results", "invariants"),
    [
        ({**BALANCES, 1: INITIAL_BALANCE}, TXNS, [result_of(each) for each in TXNS], [0, 1]),
        ({1: INITIAL_BALANCE - 5, 2: INITIAL_BALANCE + 4}, TXNS, [result_of(each) for each in TXNS], [0, 1]),
        ({**BALANCES, 1: INITIAL_BALANCE - 6, 3: INITIAL_BALANCE + 2}, TXNS, [result_of(each) for each in TXNS], [1]),
        (BALANCES, TXNS, [*(result_of(each) for each in TXNS), result_of(Transfer(3, 1, 2, 1))], [2]),
        ({**BALANCES, 2: INITIAL_BALANCE + 3, 3: INITIAL_BALANCE + 2}, [TXNS[0], Transfer(2, 2, 3, 2)],
         [result_of(e) for e in TXNS], [2, 4]),
        (BALANCES, TXNS, [result_of(TXNS[0]), result_of(TXNS[1], TxnOutcome.DID_NOT_HAPPEN, code="conflict")], [3]),
        (BALANCES, TXNS, [result_of(TXNS[0])], [4]),
        (BALANCES, TXNS, [result_of(TXNS[0]), result_of(TXNS[1], TxnOutcome.UNKNOWN)], [5]),
    ],
    ids=["money appears", "an account is gone", "balances disagree", "acknowledged and lost", "not as asked",
         "refused and there", "nobody asked", "unknown outcome"],
)  # fmt: skip
def test_each_discrepancy_breaks_its_invariant(
    balances: dict[int, int], ledger: list[Transfer], results: list[TransferResult], invariants: list[int]
) -> None:
    assert broken(check_invariants(BankSnapshot(balances, ledger, 1), ACCOUNTS, results, 0)) == invariants


def test_id_ranges_cover_every_number_once() -> None:
    assert list(id_ranges(5, 2)) == [(1, 3), (3, 5), (5, 6)]
    assert list(id_ranges(0, 2)) == []


def meter_of(rates: list[int]) -> ThroughputMeter:
    """Returns a meter with `rates[i]` evenly spaced transfers in second 100 + i."""
    meter = ThroughputMeter(100.0)
    for second, rate in enumerate(rates):
        ends = [100.0 + second + index / rate for index in range(rate)]
        meter.add([TransferResult(Transfer(1, 1, 2, 1), TxnOutcome.HAPPENED, "t", end - 0.01, end) for end in ends])
    meter.advance_to(100.0 + len(rates))
    return meter


def test_the_dip_after_a_kill_is_measured() -> None:
    dip = meter_of([100] * 5 + [10, 0, 50, 90, 100]).dip(105.0, 110.0)
    assert (dip.before, dip.slowest, dip.fell, dip.recovery_s) == (100, 0, True, 3)
    assert 1.0 < dip.gap_s < 1.2
    assert "3 s after the kill it was back at 80%" in str(dip)


def test_the_report_covers_a_kill_without_a_dip_and_one_without_recovery() -> None:
    assert "no second was below" in str(meter_of([100] * 10).dip(105.0, 110.0))
    lasting = meter_of([100] * 5 + [0, 0, 0]).dip(105.0, 108.0)
    assert "was not reached again" in str(lasting)
    assert 2.9 < lasting.gap_s <= 3.0


def test_refused_and_unknown_transfers_are_counted_separately() -> None:
    meter = ThroughputMeter(0.0)
    meter.add(
        [
            result_of(TXNS[0], TxnOutcome.DID_NOT_HAPPEN, code="conflict"),
            result_of(TXNS[0], TxnOutcome.UNKNOWN),
            result_of(TXNS[0]),
        ]
    )
    assert (meter.committed, dict(meter.refused), meter.unknown) == (1, {"conflict": 1}, 1)


# -- the victim

STATUS = {
    "nodes": [{"node": node, "name": f"n{node}", "up": True} for node in (1, 2, 3)],
    "groups": [
        {"group": f"s{number}", "leader": leader, "members": [1, 2, 3]} for number, leader in enumerate((1, 2, 2, 3))
    ],
}


@pytest.fixture
def data_dir(tmp_path: Path) -> DataDir:
    created = DataDir(tmp_path / "home")
    created.create(Topology(), {node: f"127.0.0.1:{7100 + node}" for node in (1, 2, 3)})
    return created


@pytest.fixture
def sleeper() -> Iterator[object]:
    """Starts processes that do nothing, with these arguments."""
    started: list[subprocess.Popen[str]] = []

    def start(*arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", "import sys; sys.stdin.read()", *arguments]
        started.append(subprocess.Popen(command, stdin=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for each in started:
        each.kill()
        each.wait()


def write_pid(data_dir: DataDir, node: int, pid: int) -> None:
    (data_dir.node_folder(node) / "pid").write_text(f"{pid}\n")


def test_the_victim_is_the_child_of_up_that_leads_the_most_groups(data_dir: DataDir, sleeper) -> None:
    with up.lock(data_dir):
        nodes = {node: sleeper("--config", str(data_dir.node_config(node))) for node in (1, 2, 3)}
        for node, process in nodes.items():
            write_pid(data_dir, node, process.pid)
        found = victim.find(data_dir, STATUS)
        assert (found.node, found.pid, found.leads) == (2, nodes[2].pid, 2)
        found.kill()
        assert nodes[2].wait(TIMEOUT_S) == -9


def test_a_process_that_is_not_the_node_is_never_killed(data_dir: DataDir, sleeper) -> None:
    with up.lock(data_dir):
        write_pid(data_dir, 1, sleeper("--config", "elsewhere").pid)
        write_pid(data_dir, 2, os.getppid())
        write_pid(data_dir, 3, 2**22 + 1)
        with pytest.raises(NoVictim, match="no node is a child of the `up`"):
            victim.find(data_dir, STATUS)


def test_no_node_is_killed_unless_it_will_be_restarted(data_dir: DataDir) -> None:
    with pytest.raises(NoVictim, match="no `make up` runs"):
        victim.find(data_dir, STATUS)
    program = "import sys; from monitoring.server.launcher import up; lock = up.lock(up.DataDir(sys.argv[1]));"
    program += "print('locked', flush=True); sys.stdin.read()"
    pipe = subprocess.PIPE
    environment = {**os.environ, "TXSTORE_RESTART_S": "never"}
    command = [sys.executable, "-c", program, str(data_dir.path)]
    root = Path(__file__).parents[4]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, cwd=root, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "locked\n"
        with pytest.raises(NoVictim, match="TXSTORE_RESTART_S"):
            victim.find(data_dir, STATUS)
        holder.communicate()


def test_no_node_is_killed_if_the_cluster_cannot_spare_it(data_dir: DataDir) -> None:
    with up.lock(data_dir), pytest.raises(NoVictim, match="1 of the 3 replicas"):
        victim.find(data_dir, {**STATUS, "groups": [{"group": "s1", "leader": 1, "members": [1]}]})
    nodes = [{**STATUS["nodes"][0], "up": False}, *STATUS["nodes"][1:]]
    with up.lock(data_dir), pytest.raises(NoVictim, match="n1"):
        victim.find(data_dir, {**STATUS, "nodes": nodes})
