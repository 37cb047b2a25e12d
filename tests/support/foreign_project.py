"""Runs code in a Django project whose own apps are called `monitoring` and `nodes`, and so hide txstore's packages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.certificates import SECRET

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = """
INSTALLED_APPS = ["monitoring", "nodes", "txstore", "txstore.atomic", "txstore.feeds", "txstore.mapreduce"]
DATABASES = {"default": {"ENGINE": "txstore.backend", "HOST": "127.0.0.1", "NAME": "txstore", "USER": "admin"}}
TXSTORE_NODES_AT, TXSTORE_SECRET = "127.0.0.1:1", "secret"
"""


def run_in_project(folder: Path, code: str) -> list[str]:
    """Creates the project in `folder`, and returns the lines that the code prints."""
    for app in ("monitoring", "nodes"):
        (folder / app).mkdir()
        (folder / app / "__init__.py").touch()
    (folder / "secret").write_bytes(SECRET)
    (folder / "settings.py").write_text(SETTINGS)
    env = {**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "DJANGO_SETTINGS_MODULE": "settings"}
    process = subprocess.run([sys.executable, "-c", code], cwd=folder, env=env, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    return process.stdout.splitlines()
