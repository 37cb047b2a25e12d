"""Chooses between this package's sources and the copy that `make compiled` built from them.

The copy's directory is named by a hash of the sources and the Python version, so an outdated copy is never used. The
slower sources run if no copy matches, or if TXSTORE_INTERPRETED is set, which debuggers and most tests need.
"""

from __future__ import annotations

import hashlib
import os
import sysconfig
from pathlib import Path

HERE = Path(__file__).parent
ROOM = HERE.parent / "build" / "nodes"
INTERPRETED = "TXSTORE_INTERPRETED"


def place() -> Path:
    """Returns the directory of the copy for these sources and this Python. It may not exist."""
    made_from = hashlib.sha256(str(sysconfig.get_config_var("EXT_SUFFIX")).encode())
    for source in sorted(HERE.rglob("*.py")):
        made_from.update(f"\0{source.relative_to(HERE)}\0".encode())
        made_from.update(source.read_bytes())
    return ROOM / made_from.hexdigest()[:16]


def is_running() -> bool:
    """Returns whether this process runs the compiled copy."""
    import nodes

    return list(nodes.__path__) != [str(HERE)]


def leave_aside() -> None:
    """Selects the sources, because compiled code ignores monkey patches. Call it before any other import of `nodes`."""
    import nodes

    nodes.__path__ = [str(HERE)]


def search_path(usual: list[str]) -> list[str]:
    """Returns the package's `__path__`."""
    if os.environ.get(INTERPRETED) or not ROOM.is_dir():
        return usual
    copy = place()
    return [str(copy)] if copy.is_dir() else usual
