"""Each file in scripts/ must produce its recorded output. REWRITE_SCRIPTS=1 records the current one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.nodes.core.raft.transcript import play

SCRIPTS = sorted((Path(__file__).with_name("scripts")).glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_a_script_produces_its_recorded_output(path: Path) -> None:
    script = path.read_text()
    played = play(script)
    if os.environ.get("REWRITE_SCRIPTS"):
        path.write_text(played)
    else:
        assert played == script


def test_there_are_scripts() -> None:
    assert SCRIPTS
