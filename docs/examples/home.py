"""Finds the cluster that `make up` started. Its home has the addresses and the secret."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path


def addresses_and_secret() -> tuple[str, str]:
    """Returns the arguments for `Cluster.connect`."""
    home = _home()
    configs = [tomllib.loads(file.read_text()) for file in sorted(home.glob("nodes/n*/config.toml"))]
    return ",".join(config["listen"] for config in configs), (home / "cluster-secret").read_text().strip()


def admin_password() -> str:
    return (_home() / "admin-password").read_text().strip()


def _home() -> Path:
    return Path(os.environ.get("TXSTORE_HOME", "var"))
