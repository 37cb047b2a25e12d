"""Holds what the releases have written, which this code must still read (docs/how-to/upgrading.md).

Each release has a folder:

- `formats.json` describes its stored types (formats.py). In that of 0.4.0, its plain constants are the members of the
  enums that have replaced them.
- `cluster.tar.xz` has its nodes and backups (record.py).
- `spills.tar.xz` has a node with unfinished large transactions (record_spills.py).
- `obsolete.tar.xz` has a node with two shards that 0.4.0 has taken over with an older form of a sequence, and its
  backups.
"""

import json
import re
import tarfile
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parent
RELEASES = ("0.4.0", "0.5.0")


def recorded_formats(release: str) -> dict[str, Any]:
    return json.loads((FOLDER / release / "formats.json").read_text())


def unpack(release: str, target: Path, name: str = "cluster.tar.xz") -> None:
    with tarfile.open(FOLDER / release / name) as archive:
        archive.extractall(target)


def changelog_headings() -> list[str]:
    """Returns texts such as "0.2.0 (2026-12-25)", newest first."""
    return re.findall(r"^## (.+)", (FOLDER.parents[1] / "CHANGELOG.md").read_text(), re.MULTILINE)
