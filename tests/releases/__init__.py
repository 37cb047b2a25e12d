"""Holds what earlier versions have written, which this code must still read (docs/how-to/upgrading.md).

`formats.json` describes the messages and stored types of the newest release. The folder `0.3.0` has:

- `stored.json`: the stored types of its last build.
- `node.tar.xz`: a single node of an early build with two shards, killed right after the statements in `data.sql`.
- `cluster.tar.xz`: three nodes of the last build with three shards. A fourth one was removed. They ran `data.sql`, and
  were killed under a `TransferLoad`, whose outcomes are in `transfers.json`.
- `backup.tar.xz`: a backup from before they were continuous.
"""

import re
import subprocess
from pathlib import Path

RECORDED_FORMATS = Path(__file__).with_name("formats.json")
OF_0_3_0 = Path(__file__).with_name("0.3.0")
_ROOT = Path(__file__).parents[2]


def changelog_headings() -> list[str]:
    """Returns texts such as "0.2.0 (2026-12-25)", newest first."""
    return re.findall(r"^## (.+)", (_ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)


def unpack_newest_release(folder: Path) -> Path:
    """Fills a new folder with the code of the commit that has recorded the formats."""
    assert _git("rev-parse", "--is-shallow-repository") == b"false\n", "run `git fetch --unshallow` first"
    assert not _git("status", "--porcelain", RECORDED_FORMATS), f"commit {RECORDED_FORMATS} first"
    commit = _git("log", "-1", "--format=%H", RECORDED_FORMATS).decode().strip()
    folder.mkdir()
    subprocess.run(["tar", "-xC", folder], input=_git("archive", commit, "nodes", "txstore"), check=True)
    return folder


def _git(*arguments: str | Path) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=_ROOT)
