"""Change the settings that all hosts share, or list their names. Example: `configure TXSTORE_MAIL_TO=a@b.org`."""

import os
import subprocess
import sys
from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.hosts import registry
from txstore.config import shared_settings
from txstore.config.data_dir import python_path_variables
from txstore.config.environment import BACKUPS_OFF, NO_KEY

CHECK_BACKUPS = "from monitoring.server.backups import configured; configured.check()"


def add_arguments(parser: ArgumentParser) -> None:
    explanation = "NAME=VALUE sets one, NAME= removes it, and NAME takes a secret from the environment"
    parser.add_argument("assignments", nargs="*", metavar="NAME[=VALUE]", help=explanation)


def run(console: Console, assignments: list[str], **_: Any) -> None:
    # Only a cluster on several hosts has shared settings.
    settings.DATA_DIR.require_host()
    if given := shared_settings.with_absolute_paths(dict(map(_parse, assignments))):
        changes = dict.fromkeys(shared_settings.replaced_by(given), "") | given
        _hosts, current = registry.read(store.cluster())
        _check_backup_key(current, changes)
        _validate(changes)
        registry.configure(store.cluster(), changes)
        console.print("Each host uses the new settings from its next start: restart one at a time.", soft_wrap=True)
    _hosts, current = registry.read(store.cluster())
    console.print(f"These are set: {', '.join(sorted(current)) or 'none'}", soft_wrap=True)


def _parse(assignment: str) -> tuple[str, str]:
    """Returns the name and the value of an argument. A name without "=" takes its value from the environment."""
    name, has_value, value = assignment.partition("=")
    if not shared_settings.is_shared(name):
        names = ", ".join(shared_settings.SHARED)
        raise CommandError(f"{name} is not one of the shared settings: {names} and AWS_…. Nothing was changed.")
    if not has_value and name not in settings.ENVIRONMENT:
        raise CommandError(f"{name} has no value, and is not in the environment. Nothing was changed.")
    return name, value if has_value else settings.ENVIRONMENT[name]


def _check_backup_key(current: dict[str, str], changes: dict[str, str]) -> None:
    """Raises CommandError if the key of the backups changes and their location does not.

    An archive has one key, so the backups would stop.
    """
    changed = {name for name, value in changes.items() if value != current.get(name, "")}
    has_key = any(variables.get("TXSTORE_BACKUP_KEY", "") not in ("", NO_KEY) for variables in (current, changes))
    keeps_archive = "TXSTORE_BACKUPS" not in changed and current.get("TXSTORE_BACKUPS", BACKUPS_OFF) != BACKUPS_OFF
    if "TXSTORE_BACKUP_KEY" in changed and has_key and keeps_archive:
        advice = "name a new one in TXSTORE_BACKUPS too, and keep the old key for the old archive"
        raise CommandError(f"An archive cannot change its key: {advice}. Nothing was changed.")


def _validate(changes: dict[str, str]) -> None:
    """Loads Django's settings with the new values, because a wrong one would keep every host from starting.

    If they concern the backups, it also tests their folder or bucket from this host.
    """
    # A variable NAME_FILE is another way to set NAME, so it is left out too.
    environment = {name: value for name, value in os.environ.items() if name.removesuffix("_FILE") not in changes}
    environment |= python_path_variables(os.environ) | changes
    environment = {name: value for name, value in environment.items() if value or name not in changes}
    concerns_backups = any(name.startswith(("TXSTORE_BACKUPS", "TXSTORE_BACKUP_KEY", "AWS_")) for name in changes)
    command = [sys.executable, "-c", CHECK_BACKUPS if concerns_backups else "import txstore.settings"]
    if (result := subprocess.run(command, env=environment, capture_output=True, text=True)).returncode:
        # The last line of the traceback is "ExceptionName: message".
        message = result.stderr.splitlines()[-1].partition(": ")[2]
        raise CommandError(f"{message} Nothing was changed.")
