"""Runs the modules of Django's own test suite that most applications rely on. `make django-suite` runs them all."""

from __future__ import annotations

import pytest

from tests.pgwire.django_suite import run
from tests.support.django_source import fetch

SELECTION = "basic aggregation annotations bulk_create expressions get_or_create lookup many_to_many queries update"


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_a_selection_of_djangos_tests_passes() -> None:
    counts, failures = run(fetch(), SELECTION.split())
    assert failures == []
    assert counts["ran"] - counts["skipped"] - counts["listed"] > 1_200
