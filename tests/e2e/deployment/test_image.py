"""Runs `make image`, which builds the Dockerfile in a Debian root and starts the compose services in the result."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.cluster import ROOT


@pytest.mark.long
@pytest.mark.timeout(2_400)
def test_the_image_builds_and_its_services_work() -> None:
    subprocess.run(["sh", "tests/e2e/image_root.sh"], cwd=ROOT, check=True)
