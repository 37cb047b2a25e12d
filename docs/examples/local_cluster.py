"""Finds the cluster that `make up` started. The examples connect to it as the application `examples`."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

MANAGE = Path(__file__).parents[2] / "manage.py"
RIGHTS = "read,write,schema,locks,feeds,mapreduce"


def addresses_and_secret() -> tuple[str, str]:
    """Returns the arguments for `Cluster.connect`. The first call issues the credential."""
    data_dir = _data_dir()
    credential = data_dir / "examples.pem"
    if not credential.exists():
        command = ["cluster", "issue-credential", "examples", "--rights", RIGHTS, "--output", str(credential)]
        subprocess.run([sys.executable, MANAGE, *command], check=True, stdout=subprocess.DEVNULL)
    configs = [tomllib.loads(file.read_text()) for file in sorted(data_dir.glob("nodes/n*/config.toml"))]
    return ",".join(config["listen"] for config in configs), str(credential)


def admin_password() -> str:
    return (_data_dir() / "admin-password").read_text().strip()


def _data_dir() -> Path:
    return Path(os.environ.get("TXSTORE_HOME", "var"))
