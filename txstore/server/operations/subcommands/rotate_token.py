"""Write a new API token into the data directory's file api-token. The old one is refused from that moment on."""

import secrets
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from txstore.server.config.data_dir import UP, write_atomically


def run(console: Console, **_: Any) -> None:
    """Rewrites the file, which the web server checks for each request."""
    file = settings.DATA_DIR.api_token_file
    if not file.exists():
        raise CommandError(f"There is no token yet at {file}: start the cluster with `{UP}`.")
    write_atomically(file, secrets.token_urlsafe(32))
    console.print(f"The new token is in {file}", soft_wrap=True)
