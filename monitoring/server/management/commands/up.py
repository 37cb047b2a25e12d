"""`manage.py up` starts the whole cluster on this machine, in the foreground."""

from __future__ import annotations

import os
from contextlib import suppress
from signal import SIGTERM
from typing import Any

import msgspec
from django.conf import settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server.backups import configured
from monitoring.server.backups.archive import BackupError
from monitoring.server.launcher import compiler, up
from monitoring.server.launcher.progress import ProgressDisplay
from monitoring.server.launcher.renewal import CertificateRenewer
from monitoring.server.launcher.supervisor import Program, Supervisor
from monitoring.server.management.output import as_file
from nodes.parent_death import die_with_parent
from txstore.config import tls
from txstore.config.data_dir import DataDir, DataDirError, private_files, write_if_changed


class Command(BaseCommand):
    """Prepares the data directory, and then starts and supervises its programs until a signal arrives.

    The parts that it puts together are in monitoring/server/launcher/.
    """

    help = "Start the nodes, the web server, the SQL server, a Celery worker and beat; Ctrl-C ends all of them."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--with-parent", action="store_true", help="end when the process that started this ends")
        parser.add_argument("--without-celery", action="store_true", help="run no health checks and send no alerts")

    def handle(self, *, with_parent: bool, without_celery: bool, **_: Any) -> None:
        if with_parent:
            die_with_parent(os.getppid(), SIGTERM)
        with private_files():
            self._up(DataDir.from_env(), with_celery=not without_celery)

    def _up(self, data_dir: DataDir, with_celery: bool) -> None:
        try:
            data_dir.require_own_or_empty()
            up.check_not_running(data_dir)
            options = up.options_from(os.environ, data_dir)
            up.check_ports(options)
            up.install_postgres()
            lock_file = up.lock(data_dir)
        except DataDirError as error:
            raise CommandError(str(error), returncode=2) from error
        with lock_file:
            self.stdout.ending = ""
            steps = ProgressDisplay(as_file(self.stdout))
            steps.print_line(f"Starting txstore on {data_dir.path}")
            data_dir.create(options.topology, options.addresses(), options.metrics_port)
            # A new data directory had no secret key yet when the settings were loaded.
            settings.SECRET_KEY = data_dir.django_secret_key()
            steps.show("Preparing Django's database")
            call_command("prepare")
            steps.end()
            if note := _note_on_backups():
                steps.print_line(f"Note: {note}.")
            programs = up.programs(data_dir, options, with_celery)
            programs += compiler.programs(data_dir.log_file("compiler"), os.environ, steps.print_line)
            self._run(data_dir, options, programs, steps)

    def _run(self, data_dir: DataDir, options: up.UpOptions, programs: list[Program], steps: ProgressDisplay) -> None:
        """Runs the programs, and announces when they are ready. Raises CommandError if this host cannot start, or is no
        member.
        """
        environment = up.environment_for(data_dir, options, os.environ)
        os.chdir(data_dir.path)  # Celery imports from the current folder first, and the user may be anywhere

        context = tls.client_context(data_dir, environment, is_local=True)

        first_backup = up.FirstBackup(data_dir, is_expected=configured.is_local(configured.location()))

        def not_ready_reason() -> str:
            return (
                up.joining_reason(data_dir, options.host)
                or up.not_ready_reason(options.web_port, 2.0, context, options.loopback)
                or up.sql_not_ready_reason(options.sql_port, options.loopback)
                or first_backup.reason()
            )

        reporter = up.ReadinessReporter(data_dir, options, not_ready_reason, steps)
        supervisor = Supervisor(programs, environment, steps.print_line)
        renewer = CertificateRenewer(data_dir, steps.print_line)

        def on_poll() -> float:
            """Does the supervisor's periodic work, and returns the seconds until the next call."""
            renewer.on_poll()
            up.check_is_member(options.host, supervisor.states())
            up.check_started(options.host, supervisor.states(), was_ready=reporter.is_announced)
            with suppress(OSError):  # if the disk is full, the next turn tries again
                data_dir.record_removals()  # a node's folder may be deleted as soon as the node has exited
                write_if_changed(data_dir.programs_file, msgspec.json.encode(supervisor.states()).decode())
            return reporter.on_poll()

        try:
            supervisor.run(on_poll)
        except up.NotAMember as error:
            raise CommandError(str(error), returncode=up.EXIT_NOT_A_MEMBER) from error
        except up.CannotStart as error:
            raise CommandError(str(error)) from error
        steps.print_line("txstore has ended.")


def _note_on_backups() -> str:
    """Returns what the operator must know about the backups. A new key is generated first, so that it can be named."""
    if configured.can_generate_keys() and configured.key_warning(place := configured.location()):
        with suppress(BackupError, OSError):  # the archiver keeps trying, and the health check reports it
            configured.open_for_writing(place)
    return configured.note()
