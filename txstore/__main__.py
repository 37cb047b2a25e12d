"""Implements the command `txstore`: `txstore up` starts a cluster, and `txstore help` lists the other commands.

They always run with txstore's own Django settings, even inside the user's project.
"""

from __future__ import annotations

import os
import sys

from django.core.exceptions import ImproperlyConfigured
from django.core.management import execute_from_command_line

from txstore.errors import StoreError
from txstore.server.config import shared_settings
from txstore.server.config.data_dir import DataDir, DataDirError
from txstore.version import VERSION

PACKAGES = ("nodes", "txstore", "monitoring")


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "txstore.settings"
    run()


def run() -> None:
    """Runs the command line. Prints a message and exits with 2 if a setting is wrong or a package is missing."""
    if sys.argv[1:] in (["version"], ["--version"]):  # Django would print its own
        sys.stdout.write(f"txstore {VERSION}\n")
        return
    try:
        os.environ.update(shared_settings.defaults(DataDir.from_env(), os.environ))
        execute_from_command_line(sys.argv)
    except (ImproperlyConfigured, DataDirError, StoreError) as error:
        _fail(str(error))
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] in PACKAGES:
            raise
        _fail(f"The module {error.name} is missing. The server's packages come with: pip install 'txstore[server]'")


def _fail(message: str) -> None:
    sys.stderr.write(f"{message}\n")
    sys.exit(2)


if __name__ == "__main__":
    main()
