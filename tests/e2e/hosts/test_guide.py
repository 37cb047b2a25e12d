"""Runs `make hosts` with each fault on one host."""

import subprocess
import sys

import pytest

from tests.support.cluster import ROOT


@pytest.mark.alone
@pytest.mark.timeout(2_700)
def test_the_cluster_of_the_guide_survives_each_fault_and_each_disaster() -> None:
    subprocess.run([sys.executable, "-m", "tests.e2e.hosts", "--once"], cwd=ROOT, check=True)
