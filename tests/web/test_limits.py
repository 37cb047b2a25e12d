"""The limits come from the environment, and each is documented."""

from __future__ import annotations

import re
from dataclasses import fields

import pytest
from django.core.exceptions import ImproperlyConfigured

from tests.support.tidy import ROOT
from txstore.server.web.limits import Limits, limits_from


def test_an_unset_limit_has_its_default() -> None:
    assert limits_from({"TXSTORE_WEB_THREADS": "7", "TXSTORE_WEB_READ_S": ""}) == Limits(threads=7)


@pytest.mark.parametrize("text", ["0", "-1", "1.5", "many", "1000001", "²"])
def test_a_limit_must_be_a_positive_integer(text: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_WEB_QUEUE_S is a whole number"):
        limits_from({"TXSTORE_WEB_QUEUE_S": text})


def test_each_limit_has_its_row_with_its_default() -> None:
    rows = dict(re.findall(r"^\| `(TXSTORE_WEB_\w+)` \| (\d+) \|", (ROOT / "docs/operations.md").read_text(), re.M))
    del rows["TXSTORE_WEB_PORT"]
    assert rows == {f"TXSTORE_WEB_{field.name.upper()}": str(field.default) for field in fields(Limits)}
