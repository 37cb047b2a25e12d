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
from pathlib import Path

from tests.support.admin import AdminDoor
from tests.support.cluster import ROOT
from tests.support.processes import is_alive
from tests.support.receiver import Receiver
from tests.support.rest import Door
from tests.support.up import processes_of
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.server.config.home import Home

PATH = "/api/v1/health"


class Watch:
    """Observes a running `up` through REST, the admin and its database."""

    def __init__(self, home: Home, address: str, receiver: Receiver, broker: dict[str, str]) -> None:
        self.home, self.receiver, self.broker = home, receiver, broker
        self.door = Door(address, home.api_token())
        self.admin = AdminDoor(address)
        self.admin.log_in(home.admin_password())

    def state(self) -> str:
        return str(self.door.ask("GET", PATH).body["state"])

    def flips(self, check: str, subject: str, after: datetime) -> list[tuple[str, str]]:
        """Returns one subject's state changes after a time, oldest first."""
        found = self.door.ask("GET", f"{PATH}/flips?check={check}&subject={subject}").body["results"]
        return [(flip["before"], flip["after"]) for flip in reversed(found) if time_of(flip["at"]) > after]

    def manage(self, *arguments: str) -> None:
        """Runs manage.py like a shell that knows the home and the broker, but not the webhook."""
        command = [sys.executable, str(ROOT / "manage.py"), *arguments]
        environment = {"PATH": "/usr/bin:/bin", "TXSTORE_HOME": str(self.home.path), **self.broker}
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert ended.returncode == 0, ended
        assert "The broker does not answer" not in ended.stderr

    def told(self, subject: str, after: datetime, check: str = "node_answers") -> list[tuple[str, str]]:
        """Returns the state changes of a subject that the webhook received after a time."""
        got = [flip for flip in self.receiver.got if (flip["check"], flip["subject"]) == (check, subject)]
        return [(flip["before"], flip["after"]) for flip in got if time_of(flip["at"]) > after]

    def results(self, check: str, after: datetime) -> list[datetime]:
        """Returns the times of a check's runs after a given time."""
        sql = "SELECT at FROM monitoring_checkresult WHERE check_name = ? ORDER BY at"
        with contextlib.closing(sqlite3.connect(self.home.database_file, timeout=TIMEOUT_S)) as connection:
            rows = connection.execute(sql, [check]).fetchall()
        return [at for (text,) in rows if (at := time_of(text)) > after]

    def pid_of(self, program: str) -> int:
        """Returns the pid of the worker, beat or a module, or 0 if it is not running."""
        for pid in processes_of(self.home):
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                if program.encode() in words and is_alive(pid):
                    return pid
        return 0

    def set_interval(self, check: str, seconds: int) -> None:
        """Changes a check's interval through the admin's forms."""
        intervals = "/admin/django_celery_beat/intervalschedule/"
        self.admin.post(f"{intervals}add/", {"every": str(seconds), "period": "seconds"})
        with contextlib.closing(sqlite3.connect(self.home.database_file, timeout=TIMEOUT_S)) as connection:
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


def stopped_without_a_lock(pid: int, home: Home) -> bool:
    """Sends SIGSTOP, but undoes it if the process holds SQLite's write lock and would block all others."""
    os.kill(pid, signal.SIGSTOP)
    # The signal takes a moment, in which a thread could still take the lock.
    eventually(lambda: all(") T " in file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/stat")))
    with contextlib.closing(sqlite3.connect(home.database_file, timeout=0.05, isolation_level=None)) as connection:
        try:
            connection.execute("BEGIN EXCLUSIVE")
            connection.execute("ROLLBACK")
        except sqlite3.OperationalError:
            os.kill(pid, signal.SIGCONT)
            return False
    return True
