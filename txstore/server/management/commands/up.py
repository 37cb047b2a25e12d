"""`manage.py up` starts the whole cluster on this machine, in the foreground."""

from __future__ import annotations

import os
from contextlib import suppress
from signal import SIGTERM
from typing import Any

from django.conf import settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.server.config.home import Home, HomeError, private_files
from txstore.server.launcher import database, up
from txstore.server.launcher.steps import Steps
from txstore.server.launcher.supervisor import Program, Supervisor, die_with_parent


class Command(BaseCommand):
    help = "Start the nodes, the web server, the SQL server, a Celery worker and beat; Ctrl-C ends all of them."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--with-parent", action="store_true", help="end when the process that started this ends")
        parser.add_argument("--without-celery", action="store_true", help="run no health checks, alerts or backups")

    def handle(self, *, with_parent: bool, without_celery: bool, **_: Any) -> None:
        if with_parent:
            die_with_parent(os.getppid(), SIGTERM)
        with private_files():
            self._up(Home.from_env(), with_celery=not without_celery)

    def _up(self, home: Home, with_celery: bool) -> None:
        try:
            home.refuse_foreign()
            up.refuse_running(home)
            options = up.options_from(os.environ, home)
            up.refuse_ports(options)
            database.refuse_unreachable()
            held = up.lock(home)
        except HomeError as error:
            raise CommandError(str(error), returncode=2) from error
        with held:
            self.stdout.ending = ""
            steps = Steps(self.stdout)
            steps.say(f"Starting txstore on {home.path}")
            home.create(options.shape, options.addresses(), options.metrics_port)
            settings.SECRET_KEY = home.django_secret_key()  # a new home had none when the settings were loaded
            steps.show("Preparing Django's database")
            call_command("prepare")
            steps.end()
            self._run(home, options, up.programs(home, options, with_celery), steps)

    def _run(self, home: Home, options: up.Options, programs: list[Program], steps: Steps) -> None:
        environment = up.environment_for(home, options, os.environ)
        os.chdir(home.path)  # Celery imports from the current folder first, and the user may be anywhere

        def missing() -> str:
            return up.missing(options.web_port, timeout_s=2.0) or up.missing_sql(options.sql_port)

        greeter = up.Welcome(home, options, missing, steps)

        def each_turn() -> float:
            with suppress(OSError):  # if the disk is full, the next turn tries again
                home.remember_removed()  # a node's folder may be deleted as soon as the node has exited
            return greeter.each_turn()

        Supervisor(programs, environment, steps.say).run(each_turn)
        steps.say("txstore has ended.")
