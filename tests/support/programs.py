"""Installs the programs that tests run, from conda-forge into the virtual environment.

`python -m tests.support.programs` installs them. With `--pin`, it renews their pins and PostgreSQL's.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from nodes import conda
from nodes.postgres.server.installation import BUILD, installation

FOLDER = Path(sys.prefix).resolve() / "programs"
COMMON_BIN = FOLDER / "common" / "bin"
COMMON = conda.Environment(
    ("curl", "openssl", "redis-server", "seaweedfs=4.18", "strace"), Path(__file__).with_name("pins")
)


def put_on_path() -> None:
    """Lets tests find the common programs and PostgreSQL's, ahead of those that the machine may have."""
    os.environ["PATH"] = f"{COMMON_BIN}:{installation()}:{os.environ['PATH']}"


def installed(name: str, *specs: str) -> Path:
    """Installs further programs for a long test, unless they are there. Returns their directory `bin`."""
    conda.Environment(specs).install(FOLDER / name)
    return FOLDER / name / "bin"


if __name__ == "__main__":
    if sys.argv[1:] == ["--pin"]:
        BUILD.pin()
        COMMON.pin()
    else:
        try:
            COMMON.install(COMMON_BIN.parent)
        except OSError as error:
            sys.exit(f"The programs of the tests were not installed: {error}")
