"""Runs `make demo` with small numbers, on a cluster that `up` started."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.cluster import ROOT
from tests.support.tiers import long
from tests.support.up import Up, node_pid, ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir
from txstore.errors import BadRequest

pytestmark = pytest.mark.long

CHECKS = 6


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    started = Up(DataDir(tmp_path_factory.mktemp("demo") / "cluster"), **ports())
    try:
        started.wait_ready()
        yield started
    finally:
        assert started.end(signal.SIGINT) == 0


@pytest.fixture
def client(up: Up) -> Iterator[Cluster]:
    addresses = ",".join(up.data_dir.node_addresses())
    with Cluster.connect(addresses, secret=up.data_dir.cluster_secret()) as connected:
        yield connected


def start_demo(data_dir: Path, *options: str) -> subprocess.Popen[str]:
    command = [sys.executable, str(ROOT / "manage.py"), "demo", *options]
    environment = {**os.environ, "TXSTORE_HOME": str(data_dir)}
    pipe = subprocess.PIPE
    return subprocess.Popen(
        command, env=environment, stdin=subprocess.DEVNULL, stdout=pipe, stderr=subprocess.STDOUT, text=True
    )


def run(data_dir: Path, *options: str) -> tuple[int, str]:
    """Returns (exit status, output)."""
    process = start_demo(data_dir, *options)
    output, _ = process.communicate(timeout=TIMEOUT_S)
    return process.returncode, output


def start_transfers(data_dir: DataDir, client: Cluster, *options: str) -> subprocess.Popen[str]:
    """Starts a demo and waits until its first transfers are in the ledger."""
    with suppress(BadRequest):  # No demo was run before, so there is no ledger.
        client.execute("DELETE FROM demo_ledger WHERE id > 0")
    process = start_demo(data_dir.path, "--accounts", "100", "--clients", "2", "--no-kill", *options)
    eventually(lambda: has_rows(client, "demo_ledger", 1))
    return process


def has_rows(client: Cluster, table: str, minimum: int) -> bool:
    try:
        return bool(client.query(f"SELECT COUNT(*) FROM {table}")[0][0] >= minimum)
    except BadRequest:
        return False


def test_the_commands_that_up_prints_work(up: Up) -> None:
    curl = re.search(r"^ *(curl .*)$", up.output(), re.MULTILINE)[1]
    response = json.loads(subprocess.run(["sh", "-c", curl], capture_output=True, check=True, timeout=TIMEOUT_S).stdout)
    assert len(response["nodes"]) == 3
    psql = re.search(r"^ *(PGPASSWORD=.*)$", up.output(), re.MULTILINE)[1]
    assert subprocess.check_output(["sh", "-c", f"{psql} -Atc 'SELECT 6 * 7'"], timeout=TIMEOUT_S) == b"42\n"


def test_a_node_is_killed_and_comes_back_and_the_proof_holds(up: Up) -> None:
    before = {node: node_pid(up.data_dir, node) for node in (1, 2, 3)}
    status, output = run(up.data_dir.path, "--accounts", "700", "--seconds", "15", "--clients", "4", "--yes")
    assert status == 0, output
    assert "kill -9 of n" in output
    assert "has started n" in output
    assert "Before the kill" in output
    assert output.count("✔") == CHECKS
    assert "on 700 accounts" in output
    assert "The proof holds." in output
    after = {node: node_pid(up.data_dir, node) for node in (1, 2, 3)}
    assert len([node for node in before if before[node] != after[node]]) == 1


def test_it_may_be_run_again_with_the_same_and_with_other_numbers(up: Up, client: Cluster) -> None:
    for accounts in (900, 300, 300):
        status, output = run(
            up.data_dir.path, "--accounts", str(accounts), "--seconds", "3", "--clients", "2", "--no-kill"
        )
        assert status == 0, output
        assert "kill" not in output
        assert f"on {accounts} accounts" in output
        assert client.query("SELECT COUNT(*) FROM demo_accounts")[0][0] == accounts


def test_no_node_is_killed_without_confirmation(up: Up) -> None:
    before = [node_pid(up.data_dir, node) for node in (1, 2, 3)]
    status, output = run(up.data_dir.path, "--accounts", "100", "--seconds", "3", "--clients", "1")
    assert status == 0, output
    assert "nobody to ask" in output
    assert [node_pid(up.data_dir, node) for node in (1, 2, 3)] == before


def test_the_proof_detects_extra_money(up: Up, client: Cluster) -> None:
    process = start_transfers(up.data_dir, client, "--seconds", "5")
    client.execute("UPDATE demo_accounts SET balance = balance + 1 WHERE id = 7", timeout=TIMEOUT_S)
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 1, output
    assert "account 7 has" in output
    assert "The proof does not hold." in output


def test_ctrl_c_ends_the_transfers_early_and_still_proves_them(up: Up, client: Cluster) -> None:
    process = start_transfers(up.data_dir, client, "--seconds", "60")
    second = run(up.data_dir.path, "--accounts", "100", "--no-kill")
    assert second[0] == 2
    assert "Another demo runs on" in second[1]
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, output
    assert "Stopped early." in output
    assert output.count("✔") == CHECKS


def test_the_next_run_works_after_ctrl_c_during_loading(up: Up, client: Cluster) -> None:
    process = start_demo(up.data_dir.path, "--accounts", "200000", "--no-kill")
    eventually(lambda: has_rows(client, "demo_accounts", 2_000))
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 130, output
    assert "Traceback" not in output
    status, output = run(up.data_dir.path, "--accounts", "400", "--seconds", "3", "--clients", "2", "--no-kill")
    assert status == 0, output


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--accounts", "1"], "from 2 to"),
        long(["--seconds", "x"], "whole number"),
        long(["--clients", "0"], "from 1 to"),
    ],
)
def test_invalid_options_are_refused(tmp_path: Path, options: list[str], message: str) -> None:
    status, output = run(tmp_path / "nowhere", *options)
    assert status == 2
    assert message in output


def test_without_a_cluster_it_says_how_to_start_one(tmp_path: Path, up: Up) -> None:
    status, output = run(tmp_path / "nowhere", "--yes")
    assert status == 2
    assert "start one with `make up`" in output
    assert not (tmp_path / "nowhere").exists()
    stopped = DataDir(tmp_path / "stopped")
    first = int(ports()["TXSTORE_NODE_PORT"])
    stopped.create(up.data_dir.topology(), {node: f"127.0.0.1:{first + node}" for node in (1, 2, 3)})
    status, output = run(stopped.path, "--yes")
    assert status == 2
    assert "Start it with `make up`" in output
