"""Holds what earlier versions have written, which this code must still read (docs/how-to/upgrading.md).

`formats.json` describes the stored types of the newest release. The folder `0.4.0` has what that release has written:

- `formats.json`: its own recording, in which its plain constants are the members of the enums that have replaced them.
- `cluster.tar.xz`: the three nodes of a `make up`, and its backups. It ran `data.sql`, split a shard, and was killed
  under a `TransferLoad`, whose outcomes are in `transfers.json`. Its certificates are left out, because they expire.
- `obsolete.tar.xz`: a node with two shards that 0.4.0 has taken over with an older form of a sequence, and its backups.
"""

import re
from pathlib import Path

RECORDED_FORMATS = Path(__file__).with_name("formats.json")
PREVIOUS_RELEASE = Path(__file__).with_name("0.4.0")
PREVIOUS_FORMATS = PREVIOUS_RELEASE / "formats.json"
_ROOT = Path(__file__).parents[2]


def changelog_headings() -> list[str]:
    """Returns texts such as "0.2.0 (2026-12-25)", newest first."""
    return re.findall(r"^## (.+)", (_ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
