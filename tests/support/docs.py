"""Finds and runs the examples in the documentation."""

from __future__ import annotations

import contextlib
import io
import re
from pathlib import Path
from typing import Any

from tests.support.cluster import ROOT

DOCS = ROOT / "docs"
# Matches a code block with a language, and its output if a block without a language follows directly.
EXAMPLE = re.compile(r"^```(\w+)\n(.*?)^```\n(?:\n```\n(.*?)^```$)?", re.MULTILINE | re.DOTALL)


def examples(page: Path, language: str) -> list[tuple[str, str]]:
    """Returns (code, expected output) for each block in that language."""
    return [(code, expected or "") for name, code, expected in EXAMPLE.findall(page.read_text()) if name == language]


def run_python_examples(page: Path) -> dict[str, Any]:
    """Runs the blocks in order, checks what each prints, and returns the names that they have defined."""
    names: dict[str, Any] = {"__name__": "__main__"}
    for code, expected in examples(page, "python"):
        with contextlib.redirect_stdout(io.StringIO()) as output:
            exec(compile(code, page.name, "exec"), names)
        assert output.getvalue() == expected, code
    return names
