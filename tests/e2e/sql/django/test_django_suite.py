"""Runs the modules of Django's own test suite that most applications rely on. `make django-suite` runs them all."""

from __future__ import annotations

import pytest

from tests.apps.comparison import SIDES
from tests.e2e.sql.django.django_suite import run, unlisted_failures
from tests.support.django_source import fetch

SELECTION = "basic aggregation annotations bulk_create expressions get_or_create lookup many_to_many queries update"


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_a_selection_of_djangos_tests_passes() -> None:
    suite = fetch()
    postgres, store = (run(suite, SELECTION.split(), side) for side in SIDES)
    assert unlisted_failures(postgres, store) == []
    assert len(store.having("passed")) > 1_200
