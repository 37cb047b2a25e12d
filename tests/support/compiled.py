"""`pytest -p tests.support.compiled` runs tests against the compiled copy of the nodes.

Compiled code cannot be monkeypatched. Files that use monkeypatch are left out, and so are those that use the simulator,
which also replaces functions.
"""

from __future__ import annotations

from pathlib import Path

import nodes
from nodes import compiled


def pytest_configure() -> None:
    nodes.__path__ = [str(compiled.output_dir())]


def pytest_report_header() -> str:
    return f"nodes: {nodes.__path__[0]}"


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Returns True to ignore the file, or None to let pytest decide."""
    text = collection_path.read_text() if collection_path.suffix == ".py" else ""
    return True if "monkeypatch" in text or "tests.sim" in text else None
