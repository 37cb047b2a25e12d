"""A node refuses writes while any one of its stores cannot be written."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodes.replicas.disk_watch import DiskWatch


@pytest.mark.parametrize("troubles", [["full", ""], ["", "full"]])
def test_one_blocked_store_is_enough(troubles: list[str]) -> None:
    groups = {code: Mock(stopped="", store=Mock(trouble=trouble)) for code, trouble in enumerate(troubles)}
    watch = DiskWatch(Mock(groups=groups, node=1, now=0))
    watch.look("")
    assert watch.trouble == "full"
