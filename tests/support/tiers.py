"""This pytest plugin fixes what could differ between two runs: the seeds, and the order of the tests.

The markers in pyproject.toml choose a test's tier, and docs/how-to/development.md has the rules.
"""

from __future__ import annotations

import functools
import os
import shlex
from collections.abc import Generator, Iterable
from typing import Any

import hypothesis
import pytest
from xdist.scheduler import LoadScopeScheduling

from nodes.compiled import INTERPRETED
from nodes.workers.priority import KEEP_PRIORITY, ProcessHandle
from tests.support.timeouts import use_long_timeouts

FIXED_SEED = 0
# Two workers get these folders, and the third gets all others. The three take about equally long in each tier.
FOLDERS_OF_WORKERS = (
    (
        "tests/e2e/sql/",
        "tests/e2e/admin/",
        "tests/e2e/deployment/",
        "tests/e2e/transactions/",
        "tests/monitoring/",
    ),
    (
        "tests/nodes/sql/",
        "tests/e2e/data/",
        "tests/e2e/databases/",
        "tests/e2e/hosts/",
        "tests/e2e/monitoring/",
        "tests/e2e/rest/",
    ),
)
FOLDERS_WITH_CLUSTERS = ("tests/e2e/", "tests/nodes/postgres/", "tests/nodes/sql/")
BACKGROUND_TIMEOUT_S = 3_600  # the time also runs while a test waits for the CPU
_has_fresh_seed = False


def long(*values: Any, id: str | None = None) -> Any:
    """Moves one case of a parametrized test to `make test-long`, or to `make fuzz` if the test is marked `fuzz`."""
    return pytest.param(*values, marks=pytest.mark.long, id=id)


def sampled(values: Iterable[Any], every: int) -> list[Any]:
    """Keeps the first of each `every` values of one parameter short, and moves the others to the long tier."""
    return [long(value) if index % every else value for index, value in enumerate(values)]


def examples(count: int) -> int:
    """Returns Hypothesis's `max_examples`, which is `count` in `make fuzz`, and a third of it with the fixed seed."""
    return count if _has_fresh_seed else count // 3


@pytest.fixture(scope="session")
def seed(pytestconfig: pytest.Config) -> int:
    """Returns FIXED_SEED, or a fresh seed in `make fuzz`."""
    return pytestconfig.getoption("seed")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=FIXED_SEED, help="the seed of all randomized tests")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Gives Hypothesis the seed, and keeps it from using the clock or the examples of earlier runs."""
    global _has_fresh_seed
    _has_fresh_seed = config.getoption("seed") != FIXED_SEED
    config.option.hypothesis_seed = str(config.getoption("seed"))
    no_deadline = {"deadline": None, "suppress_health_check": [hypothesis.HealthCheck.too_slow]}
    hypothesis.settings.register_profile("seeded", database=None, derandomize=False, print_blob=True, **no_deadline)
    hypothesis.settings.load_profile("seeded")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None]:
    """Adds the implied markers before `-m` selects the tests, and sorts them after pytest-django has."""
    for item in items:
        if item.nodeid.startswith("tests/e2e/"):
            item.add_marker("e2e")
        if item.get_closest_marker("alone"):
            item.add_marker("long")
            item.add_marker(pytest.mark.xdist_group("alone"))  # with `--dist loadgroup`, one worker begins with them
        if item.get_closest_marker("background"):
            item.add_marker("long")
            item.add_marker(pytest.mark.timeout(BACKGROUND_TIMEOUT_S))
        if "browser" in getattr(item, "fixturenames", ()):
            item.add_marker("system")
        if hypothesis.is_hypothesis_test(getattr(item, "obj", None)):
            item.add_marker("fuzz")
    yield
    items.sort(key=lambda item: item.path.parent)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """A node gives a long statement only the CPU time that nobody else wants, and other tests would leave it none."""
    os.environ[KEEP_PRIORITY] = "" if item.get_closest_marker("alone") else "1"
    use_long_timeouts(item.nodeid.startswith(FOLDERS_WITH_CLUSTERS) and not item.get_closest_marker("long"))
    if item.get_closest_marker("background") and item.config.getoption("loadgroup", False):
        _use_only_idle_cpu()


@functools.cache
def _use_only_idle_cpu() -> None:
    """Linux shares the CPU among sessions first, so a low priority needs a session of its own."""
    os.setsid()
    os.environ[KEEP_PRIORITY] = ""
    worker = ProcessHandle(os.getpid())
    worker.lower_priority()
    worker.set_sched_idle()


class FolderScheduling(LoadScopeScheduling):
    """Gives each worker fixed folders, so that speed does not decide what ran before a test in its process."""

    def _split_scope(self, nodeid: str) -> str:
        return next((folders[0] for folders in FOLDERS_OF_WORKERS if nodeid.startswith(folders)), "others")


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> FolderScheduling | None:
    """Replaces xdist's default, unless `--dist` chooses another way."""
    return FolderScheduling(config, log) if config.getoption("dist") == "load" else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Prints the command that replays each failed test."""
    failed = {report.nodeid for kind in ("failed", "error") for report in terminalreporter.stats.get(kind, ())}
    if failed:
        terminalreporter.section("to replay")
    variables = [f"{name}={os.environ[name]}" for name in ("PYTHONHASHSEED", INTERPRETED) if name in os.environ]
    for nodeid in sorted(failed):
        command = [".venv/bin/python", "-m", "pytest", "--seed", str(config.getoption("seed")), nodeid]
        terminalreporter.line(shlex.join([*variables, *command]))
