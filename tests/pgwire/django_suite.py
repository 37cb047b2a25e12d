"""Runs modules of Django's own test suite on `txstore.backend` (`make django-suite MODULES="basic lookup"`).

It downloads the source of the installed Django to `build/`. Its arguments are those of Django's `runtests.py`.
"""

from __future__ import annotations

import os
import subprocess
import sys

from tests.e2e.atomic_django import fetch
from tests.e2e.cluster import ROOT


def main() -> int:
    options = ["--settings", "tests.pgwire.django_settings", "--parallel", "1", "--noinput"]
    command = [sys.executable, str(fetch() / "runtests.py"), *options, *sys.argv[1:]]
    return subprocess.run(command, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
