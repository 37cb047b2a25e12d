"""Places the longest test files, so that no core is idle at the end of a run. The others keep their random order."""

from __future__ import annotations

import pytest

# If one of these began last, one worker would run it alone for minutes.
FIRST = (
    "tests/e2e/test_checks.py",
    "tests/e2e/test_django_database.py",
    "tests/pgwire/test_django_suite.py",
    "tests/sql/test_random.py",
)
# This one runs in the background, and can use both cores once the other tests have ended.
LAST = ("tests/sim/test_sim.py",)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.nodeid.startswith(LAST) - item.nodeid.startswith(FIRST))
