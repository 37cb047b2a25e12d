"""A node refuses writes while any one of its stores cannot be written."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodes.core.disk_space import DiskSpace
from nodes.replicas.disk_monitor import DiskMonitor


@pytest.mark.parametrize("errors", [["full", ""], ["", "full"]])
def test_one_blocked_store_is_enough(errors: list[str]) -> None:
    groups = {code: Mock(stopped="", store=Mock(write_error=write_error)) for code, write_error in enumerate(errors)}
    monitor = DiskMonitor(Mock(groups=groups, node=1, now=0), Mock())
    monitor.update(DiskSpace())
    assert monitor.write_error == "full"
