"""Runs the modules of Django's own test suite that most applications rely on. `make django-suite` runs them all."""

from __future__ import annotations

import pytest

from tests.pgwire.django_suite import run
from tests.support.django_source import fetch
from tests.support.tiers import long

SELECTION = "basic aggregation annotations bulk_create expressions get_or_create lookup many_to_many queries update"


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("modules", "min_passed"), [pytest.param("basic update", 100, id="few"), long(SELECTION, 1_200, id="ten")]
)
def test_a_selection_of_djangos_tests_passes(modules: str, min_passed: int) -> None:
    counts, failures = run(fetch(), modules.split())
    assert failures == []
    assert counts["ran"] - counts["skipped"] - counts["listed"] > min_passed
