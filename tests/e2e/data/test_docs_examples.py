"""Runs the documentation's examples unchanged on a real cluster, and compares their output."""

from __future__ import annotations

import inspect
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from monitoring.server import store
from tests.support.cluster import ROOT, LocalCluster
from tests.support.docs import DOCS, examples, run_python_examples
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster, aio
from txstore.config.data_dir import DataDir

pytestmark = pytest.mark.smoke


@pytest.fixture
def docs_cluster(local_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, settings: Any) -> Iterator[LocalCluster]:
    """Points this process and its children at the cluster's data directory."""
    monkeypatch.setenv("TXSTORE_HOME", str(local_cluster.directory))
    settings.DATA_DIR = DataDir(local_cluster.directory)
    monkeypatch.setattr(store, "_cluster", None)
    monkeypatch.setattr(store, "_options", {})
    yield local_cluster
    if store._cluster is not None:
        store._cluster.close()


def test_the_examples_of_the_client_print_what_they_show(docs_cluster: LocalCluster) -> None:
    found = list(examples(DOCS / "reference/client.md", "python"))
    assert len([expected for _, expected in found if expected]) >= 7
    names = run_python_examples(DOCS / "reference/client.md")
    names["cluster"].close()


@pytest.mark.parametrize("example", ["shop", "telecom"])
@pytest.mark.long
def test_each_example_runs_more_than_once_and_prints_what_its_page_shows(
    docs_cluster: LocalCluster, example: str
) -> None:
    ((command, expected),) = examples(DOCS / "examples" / example / "README.md", "sh")
    assert command.split()[0] == ".venv/bin/python"
    for _ in range(2):
        run = subprocess.run(
            [sys.executable, *command.split()[1:]],
            cwd=ROOT,
            env=os.environ,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert (run.returncode, run.stderr, run.stdout) == (0, "", expected), run.stderr


@pytest.mark.long
def test_an_example_goes_on_while_a_node_is_killed(docs_cluster: LocalCluster) -> None:
    """Its calls are safe to repeat, so it prints the same."""
    ((command, expected),) = examples(DOCS / "examples" / "telecom" / "README.md", "sh")
    with subprocess.Popen(
        [sys.executable, *command.split()[1:]], cwd=ROOT, env=os.environ, stdout=subprocess.PIPE, text=True
    ) as run:
        assert run.stdout is not None
        first = run.stdout.readline()
        docs_cluster.kill(2)
        rest = run.stdout.read()
    assert (run.returncode, first + rest) == (0, expected)
    docs_cluster.wait_ready(caught_up=True)


def test_the_async_client_has_the_documented_calls_of_the_blocking_one() -> None:
    calls = {name for name, call in vars(Cluster).items() if inspect.isfunction(call) and not name.startswith("_")}
    for name in calls:
        assert inspect.signature(getattr(Cluster, name)).parameters.keys() == (
            inspect.signature(getattr(aio.AsyncCluster, name)).parameters.keys()
        )


@pytest.mark.long
def test_mypy_can_check_a_users_program_against_the_client(tmp_path: Path) -> None:
    """It must accept correct uses of both clients, and find the wrong ones."""
    program = tmp_path / "program.py"
    program.write_text(
        "from txstore import AsyncCluster, Cluster, Rows\n"
        "from txstore.protocol.requests import TxnStatus, Reply\n"
        "def blocking(cluster: Cluster) -> tuple[Reply, Rows, TxnStatus]:\n"
        "    return cluster.execute_many([('', [])]), cluster.query('', timeout=1.5), cluster.txn_status('t')\n"
        "async def awaited(cluster: AsyncCluster) -> tuple[Reply, Rows, TxnStatus]:\n"
        "    return await cluster.execute_many([('', [])]), await cluster.query(''), await cluster.txn_status('t')\n"
        "def wrong(cluster: Cluster) -> int:\n"
        "    cluster.txn_status(7)\n"
        "    cluster.query('', nonsense=1)\n"
        "    return cluster.execute('')\n"
    )
    copied = tmp_path / "txstore"
    shutil.copytree(ROOT / "txstore", copied, ignore=shutil.ignore_patterns("__pycache__"))
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path / "cache"), "program.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280).stdout
    wrong = re.findall(r"^program.py:(\d+): error: .*\[([\w-]+)\]$", output, re.MULTILINE)
    assert wrong == [("8", "arg-type"), ("9", "call-arg"), ("10", "return-value")], output
