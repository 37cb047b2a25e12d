"""Runs the README's tour, and compares what it prints."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support.cluster import ROOT, LocalCluster
from tests.support.docs import examples
from tests.support.sql_server import SqlServer

pytestmark = pytest.mark.smoke


KILL = "kill -9 $(cat var/nodes/n1/pid)\n"


def test_the_tour_prints_what_the_readme_shows(local_cluster: LocalCluster) -> None:
    _, *steps = examples(ROOT / "README.md", "sh")
    exports = steps[0][0].splitlines(keepends=True)[0]  # the reader stays in one shell
    with SqlServer(local_cluster) as server:
        server.web.start()
        try:
            for code, expected in steps:
                if KILL in code:
                    local_cluster.kill(1)  # the fixture must know that this exit is expected
                script = (exports + code).replace(KILL, "").replace("var/", f"{local_cluster.directory}/")
                script = script.replace(":5433/", f":{server.port}/")
                script = script.replace(":8000/", f":{server.web.address.rpartition(':')[2]}/")
                output = subprocess.check_output(["sh", "-ec", script], text=True)
                pattern = re.escape(" ".join(expected.split())).replace("…", ".*")
                assert re.fullmatch(pattern, " ".join(output.split())), output
        finally:
            server.web.stop()
