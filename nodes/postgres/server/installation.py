"""Decides which build of PostgreSQL a node runs, and installs it (docs/how-to/install.md).

That is conda-forge's build, as pinned in `pins/`, unless TXSTORE_POSTGRES names another one. A node never takes a build
that it happens to find, because builds differ in their extensions, collations and time zones.
"""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from nodes import conda

VERSION = "18"
# The extension uuid-ossp needs libuuid, which the package does not declare.
BUILD = conda.Environment(("postgresql=18.6", "libuuid"), Path(__file__).with_name("pins"))
OTHER_BUILD_VARIABLE = "TXSTORE_POSTGRES"
CACHE_OF_ROOT = Path("/var/cache/txstore")

_INSTALL_COMMAND = f"{sys.executable} -m nodes install-postgres"
_OTHER_BUILD_ADVICE = f"{OTHER_BUILD_VARIABLE} can name the directory `bin` of a distribution's PostgreSQL {VERSION}"
_OFFLINE_ADVICE = f"""Nothing was installed. Try again, or install it offline:
  on a machine with internet access:  {_INSTALL_COMMAND} --download FOLDER
  here, with a copy of that folder:   {conda.CHANNEL_VARIABLE}=FOLDER {_INSTALL_COMMAND}
That variable also takes the URL of a mirror of conda-forge, and {_OTHER_BUILD_ADVICE}."""


class PostgresStartError(OSError):
    """The machine has no PostgreSQL of the right version, or cannot run it."""


def installation() -> Path:
    """Returns the directory with PostgreSQL's programs. Raises PostgresStartError."""
    if chosen := os.environ.get(OTHER_BUILD_VARIABLE):
        programs = Path(chosen).absolute()
        advice = f"Correct {OTHER_BUILD_VARIABLE}, or unset it to use the build that txstore installs"
    elif BUILD.is_installed(prefix := _prefix()):
        programs = prefix / "bin"
        advice = f"This build needs glibc. If it is damaged, delete {prefix}. Otherwise, {_OTHER_BUILD_ADVICE}"
    else:
        raise PostgresStartError(f"PostgreSQL is not installed: run `{_INSTALL_COMMAND}`")
    if problem := _problem_of(programs / "postgres"):
        raise PostgresStartError(f"{programs / 'postgres'} {problem}. {advice}")
    return programs


def install(report: Callable[[str], None]) -> None:
    """Installs the pinned build, unless it is there or another one is named. Raises OSError."""
    if os.environ.get(OTHER_BUILD_VARIABLE):
        return
    prefix = _prefix()
    if not BUILD.is_installed(prefix):
        report(f"Installing {BUILD.specs[0]} from conda-forge into {prefix}")
        if not BUILD.is_pinned:
            report(f"txstore has no pins for {conda.PLATFORM}, so the channel's index gives the builds and checksums.")
        try:
            BUILD.install(prefix)
        except conda.DownloadError as error:
            raise conda.DownloadError(f"{error}\n{_OFFLINE_ADVICE}") from None
        except PermissionError as error:
            raise PermissionError(f"{error}. Run `{_INSTALL_COMMAND}` as the owner of {sys.prefix}") from None
    _link_from_venv(prefix)


def _problem_of(server: Path) -> str:
    """Returns why this program cannot serve as the embedded PostgreSQL, or "" if it can."""
    try:
        result = subprocess.run([server, "--version"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    except OSError as error:
        return f"cannot be run ({error.strerror})"
    if f") {VERSION}." not in result.stdout:
        return f"is no working PostgreSQL {VERSION}: it prints {result.stdout.strip()!r}"
    if not _is_reachable(server.resolve()):
        return "is out of reach for the user `nobody`, who runs it for root"
    return ""


def _venv_prefix() -> Path | None:
    """Returns the place for the build in the virtual environment, or None if Python runs outside of one."""
    return Path(sys.prefix).resolve() / "postgres" if sys.prefix != sys.base_prefix else None


def _prefix() -> Path:
    """Returns the place for the build: the virtual environment if possible, or else the user's cache."""
    in_venv = _venv_prefix()
    if in_venv and _is_reachable(in_venv) and (BUILD.is_installed(in_venv) or os.access(in_venv.parent, os.W_OK)):
        return in_venv
    if os.geteuid() == 0:
        cache = CACHE_OF_ROOT
    else:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "txstore")
    return cache.resolve() / f"postgres-{BUILD.digest}"


def _is_reachable(path: Path) -> bool:
    """Returns False if the server will run as `nobody`, and that user cannot get there, as in root's home."""
    return os.geteuid() != 0 or all(folder.stat().st_mode & stat.S_IXOTH for folder in path.parents if folder.exists())


def _link_from_venv(prefix: Path) -> None:
    """Lets users find psql in the virtual environment, also if the build is in the cache."""
    link = _venv_prefix()
    if link is None or link.resolve() == prefix or not os.access(link.parent, os.W_OK):
        return
    # A build that is installed there stays. The environment's owner may use it, even if `nobody` cannot reach it.
    if conda.is_foreign(link) or BUILD.is_installed(link):
        return
    shutil.rmtree(link, ignore_errors=True)
    link.unlink(missing_ok=True)
    link.symlink_to(prefix)
