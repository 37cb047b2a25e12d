"""Runs psycopg's own test suite against the SQL server (`make psycopg-suite SOURCE=folder`).

The folder is a checkout of psycopg's repository, because its packages have no tests. The output of pytest goes to
`build/psycopg-suite.log`. Exits with 1 if a test fails that psycopg_exceptions.toml does not list, or if too few pass.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from xml.etree import ElementTree

from psycopg.conninfo import make_conninfo

from tests.support.cluster import ROOT
from tests.support.sql_server import serve_sql

EXCEPTIONS = Path(__file__).with_name("psycopg_exceptions.toml")
LOG = ROOT / "build" / "psycopg-suite.log"
MIN_PASS_RATE = 0.9
# These tests assert durations, test only the client, or need another program.
EXCLUDED = ("timing", "mypy", "dns", "proxy", "postgis")
OPTIONS = (
    "-p", "anyio.pytest_plugin", "-p", "pytest_timeout", "--timeout=60", "--tb=short", "--ignore=tests/crdb",
    "-m", " and ".join(f"not {marker}" for marker in EXCLUDED),
)  # fmt: skip


def run(source: Path, directory: Path) -> list[ElementTree.Element]:
    """Returns the test cases of pytest's report."""
    report = directory / "report.xml"
    with serve_sql(directory / "cluster", nodes=1, replicas=1, shards=2) as server, LOG.open("w") as log:
        address = make_conninfo(**server.options())
        variables = {"PSYCOPG_TEST_DSN": address, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", *OPTIONS, f"--junitxml={report}", "tests"]
        with subprocess.Popen(command, cwd=source, env=os.environ | variables, stdout=subprocess.PIPE, text=True) as it:
            for line in it.stdout:
                log.write(line)
                if re.search(r"\[ *\d+%\]$", line):
                    print(line, end="", flush=True)
    if it.returncode > 1:
        sys.exit(f"pytest did not get through the tests: see {LOG.relative_to(ROOT)}")
    return list(ElementTree.parse(report).iter("testcase"))


def name_of(case: ElementTree.Element) -> str:
    """All variants of a test have one name: those with other parameters, and the asynchronous one."""
    module = re.sub(r"^tests\.|(?<!test)_async", "", case.attrib["classname"])
    return f"{module}.{case.attrib['name'].partition('[')[0]}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.sql.tools.psycopg_suite")
    parser.add_argument("source", type=Path, help="a checkout of https://github.com/psycopg/psycopg")
    if not ((source := parser.parse_args().source) / "tests" / "fix_db.py").exists():
        parser.error(f"{source} is not a checkout of psycopg")
    LOG.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        ran = [case for case in run(source, Path(directory)) if case.find("skipped") is None]
    failed = [name_of(case) for case in ran if case.find("failure") is not None or case.find("error") is not None]
    groups = tomllib.loads(EXCEPTIONS.read_text())
    unlisted = set(failed) - {test for kind in groups.values() for group in kind for test in group["tests"]}
    for name in sorted(unlisted):
        print(f"FAILED {name} ({LOG.relative_to(ROOT)})")
    passed = len(ran) - len(failed)
    share = passed / max(1, len(ran))
    print(f"{passed} of {len(ran)} tests passed ({share:.1%}), and {len(unlisted)} failures are not listed.")
    return int(bool(unlisted) or share < MIN_PASS_RATE)


if __name__ == "__main__":
    sys.exit(main())
