"""Downloads Django's own tests."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import django

from tests.support.cluster import ROOT


def fetch() -> Path:
    """Downloads Django's tests and returns their folder."""
    name = f"django-{django.get_version()}"
    folder = ROOT / "build"
    archive = folder / f"{name}.tar.gz"
    if not archive.exists():
        options = ["--no-deps", "--no-binary", "django", "--dest", str(folder), f"django=={django.get_version()}"]
        subprocess.run([sys.executable, "-m", "pip", "download", "--quiet", *options], check=True)
    with tarfile.open(archive) as source:
        source.extractall(folder, [member for member in source if member.name.startswith(f"{name}/tests/")])
    return folder / name / "tests"
