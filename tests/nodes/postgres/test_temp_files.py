"""A disk that refuses a temporary file fails the statement with an error that allows a retry."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodes.postgres.client.temp_files import TempSpace
from txstore.errors import Unavailable


def test_a_failing_disk_is_reported_as_unavailable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    space = TempSpace()
    space.root = tmp_path
    monkeypatch.setattr(space, "is_disk_low", lambda: False)
    (tmp_path / "temp").touch()  # a file is where the directory belongs
    with pytest.raises(Unavailable, match=r"temporary file \(Not a directory\); nothing happened"):
        space.write("7-ab/0", b"rows")
    with pytest.raises(Unavailable, match="temporary file"):
        space.read("7-ab/0")
