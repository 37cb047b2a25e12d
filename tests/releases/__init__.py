"""The code of the previous release, as an archive, because a checkout may have no history (docs/development.md)."""

from __future__ import annotations

import tarfile
from pathlib import Path

(ARCHIVE,) = Path(__file__).parent.glob("*.tar.xz")
PREVIOUS = ARCHIVE.name.removesuffix(".tar.xz")


def unpack_previous(folder: Path) -> Path:
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder)
    return folder
