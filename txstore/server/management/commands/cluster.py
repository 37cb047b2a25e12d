"""`manage.py cluster VERB` runs a command for operators. Each verb is a module of txstore/server/operations/verbs."""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from rich.console import Console

from txstore.errors import StoreError
from txstore.server.operations import subcommands


class Command(BaseCommand):
    help = "Inspect or change the cluster."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parsers = parser.add_subparsers(dest="verb", required=True, metavar="VERB")
        for name in sorted(module.name for module in iter_modules(subcommands.__path__)):
            verb = _module(name)
            words = " ".join((verb.__doc__ or "").split())
            part = parsers.add_parser(name.replace("_", "-"), help=words, description=words)
            if hasattr(verb, "add_arguments"):
                verb.add_arguments(part)

    def handle(self, *, verb: str, **arguments: Any) -> None:
        self.stdout.ending = ""  # rich ends its lines itself
        try:
            _module(verb.replace("-", "_")).run(Console(file=self.stdout), **arguments)
        except StoreError as error:
            raise CommandError(str(error)) from error


def _module(verb: str) -> ModuleType:
    return import_module(f"{subcommands.__name__}.{verb}")
