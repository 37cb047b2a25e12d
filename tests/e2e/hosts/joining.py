"""Sets up hosts on this machine, and connects to them."""

from __future__ import annotations

import psycopg
import pytest
from django.core.management import call_command

from monitoring.server.launcher import up
from tests.support.cluster import free_ports
from txstore.config.data_dir import DataDir


def host_ports() -> dict[str, str]:
    return dict(zip(up.HOST_PORTS.values(), map(str, free_ports(4)), strict=True))


def set_up(data_dir: DataDir, *arguments: str, **variables: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"TXSTORE_HOME": str(data_dir.path), **host_ports(), **variables}.items():
            patch.setenv(name, value)
        call_command(*arguments, "--no-start")


def connect(data_dir: DataDir, password: str, sslmode: str = "verify-full") -> psycopg.Connection:
    url = f"{data_dir.require_host().sql_url}/txstore?user=admin"
    return psycopg.connect(url, password=password, sslmode=sslmode, sslrootcert=data_dir.ca_file, autocommit=True)
