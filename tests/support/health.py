"""Observes the health checks of a running `up`."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
from datetime import UTC, datetime

import psutil

from tests.support.admin import AdminClient
from tests.support.cluster import ROOT
from tests.support.processes import is_alive, is_stopped
from tests.support.rest import ApiClient
from tests.support.up import processes_of
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.webhook import WebhookReceiver
from txstore.config.data_dir import DataDir

PATH = "/api/v1/health"


class HealthObserver:
    """Observes a running `up` through REST, the admin and its database."""

    def __init__(self, data_dir: DataDir, address: str, receiver: WebhookReceiver, broker: dict[str, str]) -> None:
        self.data_dir = data_dir
        self.receiver = receiver
        self.broker = broker
        self.api = ApiClient(address, data_dir.api_token())
        self.admin = AdminClient(address)
        self.admin.log_in(data_dir.admin_password())

    def state(self) -> str:
        return str(self.api.request("GET", PATH).body["state"])

    def events(self, check: str, subject: str, after: datetime) -> list[tuple[str, str]]:
        """Returns one subject's state changes after a time, oldest first."""
        found = self.api.request("GET", f"{PATH}/flips?check={check}&subject={subject}").body["results"]
        return [(event["before"], event["after"]) for event in reversed(found) if time_of(event["at"]) > after]

    def manage(self, *arguments: str) -> None:
        """Runs manage.py like a shell that knows the data directory and the broker, but not the webhook."""
        command = [sys.executable, str(ROOT / "manage.py"), *arguments]
        environment = {"PATH": "/usr/bin:/bin", "TXSTORE_HOME": str(self.data_dir.path), **self.broker}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result

    def notified(self, subject: str, after: datetime, check: str = "node_answers") -> list[tuple[str, str]]:
        """Returns the state changes of a subject that the webhook received after a time."""
        received = [
            event for event in self.receiver.changes() if (event["check"], event["subject"]) == (check, subject)
        ]
        return [(event["before"], event["after"]) for event in received if time_of(event["at"]) > after]

    def results(self, check: str, after: datetime) -> list[datetime]:
        """Returns the times of a check's runs after a given time."""
        sql = "SELECT at FROM monitoring_checkresult WHERE check_name = ? ORDER BY at"
        with contextlib.closing(sqlite3.connect(self.data_dir.database_file, timeout=TIMEOUT_S)) as connection:
            rows = connection.execute(sql, [check]).fetchall()
        return [at for (text,) in rows if (at := time_of(text)) > after]

    def pid_of(self, program: str) -> int:
        """Returns the pid of the worker, beat or a module, or 0 if it is not running."""
        for pid in processes_of(self.data_dir):
            with contextlib.suppress(psutil.NoSuchProcess):
                if program in psutil.Process(pid).cmdline() and is_alive(pid):
                    return pid
        return 0

    def set_interval(self, check: str, seconds: int) -> None:
        """Changes a check's interval through the admin's forms."""
        intervals = "/admin/django_celery_beat/intervalschedule/"
        self.admin.post(f"{intervals}add/", {"every": str(seconds), "period": "seconds"})
        with contextlib.closing(sqlite3.connect(self.data_dir.database_file, timeout=TIMEOUT_S)) as connection:
            table = "django_celery_beat_intervalschedule"
            (interval,) = connection.execute(f"SELECT max(id) FROM {table} WHERE every = ?", [seconds]).fetchone()
            sql = "SELECT id, name, args, kwargs FROM django_celery_beat_periodictask WHERE args = ?"
            id, name, args, kwargs = connection.execute(sql, [json.dumps([check])]).fetchone()
        fields = {"name": name, "task": "monitoring.run_check", "args": args, "kwargs": kwargs, "headers": "{}"}
        fields |= {"interval": str(interval), "enabled": "on", "expire_seconds": "10"}
        page = self.admin.post(f"/admin/django_celery_beat/periodictask/{id}/change/", fields)
        assert "was changed successfully" in page


def now() -> datetime:
    return datetime.now(UTC)


def time_of(text: str) -> datetime:
    found = datetime.fromisoformat(text)
    return found if found.tzinfo else found.replace(tzinfo=UTC)


def try_pause(pid: int, data_dir: DataDir) -> bool:
    """Sends SIGSTOP, but undoes it if the process holds SQLite's write lock and would block all others."""
    os.kill(pid, signal.SIGSTOP)
    # The signal takes a moment, in which a thread could still take the lock.
    eventually(lambda: all(is_stopped(thread.id) for thread in psutil.Process(pid).threads()))
    with contextlib.closing(sqlite3.connect(data_dir.database_file, timeout=0.05, isolation_level=None)) as connection:
        try:
            connection.execute("BEGIN EXCLUSIVE")
            connection.execute("ROLLBACK")
        except sqlite3.OperationalError:
            os.kill(pid, signal.SIGCONT)
            return False
    return True
