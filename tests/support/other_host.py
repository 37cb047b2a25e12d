"""Gives a cluster the data directory of a further host, and runs code in a process of a host."""

from __future__ import annotations

import copy
import json
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.cluster import ROOT, LocalCluster
from tests.support.processes import die_with_parent
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir

_LOOP = """
import io, json, sys, traceback
import django
django.setup()
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone
from monitoring import peers, shared_log
from monitoring.alerts import dispatch, lifecycle, mail, webhooks
from monitoring.selfcheck import results
from monitoring.server import store
from monitoring.server.accounts import scram
from monitoring.server.accounts.encryption import decrypt
from monitoring.server.operations import audit
from monitoring.server.state import follower
from monitoring.server.state.sessions import SessionStore
from monitoring.server.state.tables import shared_tables
globals().update({model.__name__: model for model in apps.get_models()})
for line in sys.stdin:
    try:
        code = compile(line, "test", "eval")
    except SyntaxError:
        code = compile(line, "test", "exec")
    try:
        print(json.dumps(["", eval(code)]), flush=True)
    except Exception as error:
        print(json.dumps([type(error).__name__, traceback.format_exc()]), flush=True)
"""


def other_host(cluster: LocalCluster, directory: Path) -> LocalCluster:
    """Returns the cluster for the servers of a host that has a new database and another secret key."""
    ignored = shutil.ignore_patterns("data", "django.sqlite3*")
    shutil.copytree(cluster.directory, directory, ignore=ignored, dirs_exist_ok=True)
    other = copy.copy(cluster)
    other.directory = directory
    WebServer(other).prepare()
    DataDir(directory).django_secret_file.write_text(secrets.token_urlsafe(32))
    return other


class Shell:
    """Runs lines of Python in one process beside this web server, with all models imported."""

    def __init__(self, web: WebServer) -> None:
        web.prepare()
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = [*die_with_parent(), sys.executable, "-c", _LOOP]
        self._process = subprocess.Popen(command, cwd=ROOT, env=web._environment, **pipes)

    def __enter__(self) -> Shell:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate(timeout=TIMEOUT_S)

    def __call__(self, line: str) -> Any:
        """Returns the value of an expression."""
        error, value = self._run(line)
        assert not error, value
        return value

    def error(self, line: str) -> str:
        """Returns the name of the exception that the line raises, or ""."""
        return self._run(line)[0]

    def _run(self, line: str) -> Any:
        print(line, file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())
