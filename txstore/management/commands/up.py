"""`manage.py up`: start the whole cluster on this machine, in the foreground."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from signal import SIGTERM
from typing import Any

from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.config.home import Home, HomeError, for_the_owner_alone
from txstore.machine import database, up
from txstore.machine.steps import Steps
from txstore.machine.supervisor import Supervisor, die_with_parent


class Command(BaseCommand):
    help = "Start the nodes, the web server, a Celery worker and beat; Ctrl-C ends all of them."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--with-parent", action="store_true", help="end when the process that started this ends")

    def handle(self, *, with_parent: bool, **_: Any) -> None:
        if with_parent:
            die_with_parent(os.getppid(), SIGTERM)
        with for_the_owner_alone():
            self._up(Home.from_env())

    def _up(self, home: Home) -> None:
        try:
            home.refuse_foreign()
            up.refuse_running(home)
            wish = up.wish_from(os.environ, home)
            up.refuse_ports(wish)
            database.refuse_unreachable()
            held = up.lock(home)
        except HomeError as error:
            raise CommandError(str(error), returncode=2) from error
        with held:
            self.stdout.ending = ""
            steps = Steps(self.stdout)
            steps.say(f"Starting txstore on {home.path}")
            home.create(wish.shape, wish.addresses(), wish.metrics_port)
            steps.show("Preparing Django's database")
            call_command("prepare")
            steps.end()
            self._run(home, wish, steps)

    def _run(self, home: Home, wish: up.Wish, steps: Steps) -> None:
        environment = up.environment_for(home, wish, os.environ)
        os.chdir(home.path)  # Celery looks for modules in the current folder first, and a user may be in any
        greeter = up.Welcome(home, wish, partial(up.missing, wish.web_port, timeout_s=2.0), steps)

        def each_turn() -> float:
            with suppress(OSError):  # a full disk: at the next turn
                home.remember_removed()  # now: its folder may be deleted as soon as it has ended
            return greeter.each_turn()

        Supervisor(up.programs(home, wish), environment, steps.say).run(each_turn)
        steps.say("txstore has ended.")
