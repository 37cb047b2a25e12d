"""`manage.py cluster SUBCOMMAND` runs a command for operators. Each subcommand is a module of
monitoring/server/operations/subcommands."""

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from rich.console import Console

from monitoring.server.management.output import as_file
from monitoring.server.operations import subcommands
from txstore.config.data_dir import DataDirError
from txstore.errors import StoreError


class Command(BaseCommand):
    """Finds the modules of the subcommands, and runs the chosen one."""

    help = "Inspect or change the cluster."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parsers = parser.add_subparsers(dest="subcommand", required=True, metavar="SUBCOMMAND")
        for name in sorted(module.name for module in iter_modules(subcommands.__path__)):
            subcommand = _module(name)
            help_text = " ".join((subcommand.__doc__ or "").split())
            subparser = parsers.add_parser(name.replace("_", "-"), help=help_text, description=help_text)
            if hasattr(subcommand, "add_arguments"):
                subcommand.add_arguments(subparser)

    def handle(self, *, subcommand: str, **arguments: Any) -> None:
        self.stdout.ending = ""  # rich ends its lines itself
        try:
            _module(subcommand.replace("-", "_")).run(Console(file=as_file(self.stdout)), **arguments)
        except (StoreError, DataDirError) as error:
            raise CommandError(str(error)) from error


def _module(subcommand: str) -> ModuleType:
    return import_module(f"{subcommands.__name__}.{subcommand}")
