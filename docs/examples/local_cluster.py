"""Finds the cluster that `make up` started. Its data directory has the addresses and the secret."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path


def addresses_and_secret() -> tuple[str, str]:
    """Returns the arguments for `Cluster.connect`."""
    data_dir = _data_dir()
    configs = [tomllib.loads(file.read_text()) for file in sorted(data_dir.glob("nodes/n*/config.toml"))]
    return ",".join(config["listen"] for config in configs), (data_dir / "cluster-secret").read_text().strip()


def admin_password() -> str:
    return (_data_dir() / "admin-password").read_text().strip()


def _data_dir() -> Path:
    return Path(os.environ.get("TXSTORE_HOME", "var"))
