"""Implements the command `txstore`: `txstore up` starts a cluster, and `txstore help` lists the other commands.

They always run with txstore's own Django settings, even inside the user's project.
"""

from __future__ import annotations

import os
import sys
import textwrap
from collections.abc import Callable

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.management import execute_from_command_line, get_commands, load_command_class

from txstore.config import shared_settings
from txstore.config.data_dir import DataDir, DataDirError
from txstore.errors import StoreError
from txstore.version import VERSION

PACKAGES = ("nodes", "txstore", "monitoring")
HELP_COLUMNS = 100


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "txstore.settings"
    run(_execute_with_own_help)


def run(execute: Callable[[list[str]], None] = execute_from_command_line) -> None:
    """Runs the command line. Prints a message and exits with 2 if a setting is wrong or a package is missing."""
    if sys.argv[1:] in (["version"], ["--version"]):  # Django would print its own
        sys.stdout.write(f"txstore {VERSION}\n")
        return
    try:
        # On a host, the settings that all hosts share become variables before Django reads its settings.
        os.environ.update(shared_settings.defaults(DataDir.from_env(), os.environ))
        execute(sys.argv)
    except (ImproperlyConfigured, DataDirError, StoreError) as error:
        _fail(str(error))
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] in PACKAGES:
            raise
        _fail(f"The module {error.name} is missing. The server's packages come with: pip install 'txstore[server]'")


def _execute_with_own_help(argv: list[str]) -> None:
    """Runs a command as Django does, but answers `txstore help` with a list of only txstore's own commands.

    Django's help would bury them among the commands of its apps. Those can still be run.
    """
    if argv[1:] not in ([], ["help"], ["--help"], ["-h"]):
        execute_from_command_line(argv)
        return
    django.setup()
    lines = ["Usage: txstore COMMAND [OPTIONS]", ""]
    for name, app in sorted(get_commands().items()):
        if app.partition(".")[0] in PACKAGES:
            first_sentence = load_command_class(app, name).help.partition(". ")[0].removesuffix(".")
            lines.append(textwrap.fill(f"  {name:<13}{first_sentence}.", HELP_COLUMNS, subsequent_indent=" " * 15))
    lines += ["", "`txstore help COMMAND` shows a command's options. `txstore help --commands` also lists Django's."]
    sys.stdout.write("\n".join(lines) + "\n")


def _fail(message: str) -> None:
    sys.stderr.write(f"{message}\n")
    sys.exit(2)


if __name__ == "__main__":
    main()
