"""Write a new API token into the file api-token of every host, which then refuses the old one."""

import secrets
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from txstore.server.accounts.encryption import encrypt
from txstore.server.config.data_dir import UP, write_atomically
from txstore.server.models import AdminToken
from txstore.server.state import follower


def run(console: Console, **_: Any) -> None:
    """Rewrites the file, which the web server checks for each request. The other hosts follow the store."""
    file = settings.DATA_DIR.api_token_file
    if not file.exists():
        raise CommandError(f"There is no token yet at {file}: start the cluster with `{UP}`.")
    token = secrets.token_urlsafe(32)
    # The store comes first, so the file stays unchanged if the other hosts cannot get the token.
    follower.change(AdminToken(pk=1, encrypted=encrypt(token)).save)
    write_atomically(file, token)
    console.print(f"The new token is in {file}", soft_wrap=True)
