"""Chooses between this package's sources and the copy that `python -m nodes.compile` built from them.

The copy's directory is named by a hash of the sources and the Python version, so an outdated copy is never used. The
slower sources run if no copy matches, or if TXSTORE_INTERPRETED is set, which debuggers and most tests need.
"""

from __future__ import annotations

import hashlib
import os
import sys
import sysconfig
from pathlib import Path

SOURCE_DIR = Path(__file__).parent
ROOT = SOURCE_DIR.parent
# Without a checkout, ROOT is site-packages, where `build` is the name of another project.
BUILD_DIR = (ROOT if (ROOT / "manage.py").is_file() else ROOT / "txstore") / "build" / "nodes"
SOURCE_SUFFIXES = (".py", ".sql", ".sha256")  # the copy also has the setup and the pins of PostgreSQL
INTERPRETED = "TXSTORE_INTERPRETED"


def shared_sources() -> list[Path]:
    """Returns the modules outside this package whose types are built into the compiled code."""
    return [ROOT / "txstore" / "errors.py", *(ROOT / "txstore" / "protocol").rglob("*.py")]


def output_dir() -> Path:
    """Returns the directory of the copy for these sources and this Python. It may not exist."""
    # EXT_SUFFIX names the version of Python and the platform, as in ".cpython-313-x86_64-linux-gnu.so".
    digest = hashlib.sha256(str(sysconfig.get_config_var("EXT_SUFFIX")).encode())
    sources = [file for file in SOURCE_DIR.rglob("*") if file.suffix in SOURCE_SUFFIXES]
    for source in sorted([*sources, *shared_sources()]):
        digest.update(f"\0{source.relative_to(ROOT)}\0".encode())
        digest.update(source.read_bytes())
    return BUILD_DIR / digest.hexdigest()[:16]


def is_running() -> bool:
    """Returns whether this process runs the compiled copy."""
    import nodes

    return list(nodes.__path__) != [str(SOURCE_DIR)]


def use_sources() -> None:
    """Selects the sources for all later imports, because compiled code ignores monkey patches."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "nodes" and hasattr(module, "__path__"):  # Django's settings import some packages
            module.__path__ = [str(ROOT.joinpath(*name.split(".")))]


def search_path(default: list[str]) -> list[str]:
    """Returns the package's `__path__`: the compiled copy if one matches and may be used, and otherwise `default`."""
    if os.environ.get(INTERPRETED) or not BUILD_DIR.is_dir():
        return default
    copy = output_dir()
    return [str(copy)] if copy.is_dir() else default
