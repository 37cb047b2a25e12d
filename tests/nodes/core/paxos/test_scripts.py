"""Each golden script must produce its recorded output. `REWRITE=1` records the current output; review the diff."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.nodes.core.paxos.transcript import Transcript

SCRIPTS = sorted((Path(__file__).with_name("scripts")).glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=[path.stem for path in SCRIPTS])
def test_a_script_produces_its_recorded_output(path: Path) -> None:
    written = path.read_text()
    output = Transcript().run(written)
    if os.environ.get("REWRITE"):
        path.write_text(output)
    else:
        assert output == written


def test_there_is_a_script_for_each_case() -> None:
    cases = {path.stem[:3] for path in SCRIPTS}
    assert {f"p{case:02}" for case in (1, 2, *range(4, 15), *range(16, 21))} <= cases
