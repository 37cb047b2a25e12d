"""Write a new API token into the file api-token of every host, which then refuses the old one. This also revokes the
tokens that were made with the old one."""

import secrets
from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from knox.crypto import hash_token
from knox.models import AuthToken
from rich.console import Console

from monitoring.server.accounts.encryption import encrypt
from monitoring.server.accounts.tokens import with_descendants
from monitoring.server.models import AdminToken
from monitoring.server.state import follower
from txstore.config.data_dir import UP, write_atomically


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--keep-tokens", action="store_true", help="do not revoke the tokens that the old one has made")


def run(console: Console, keep_tokens: bool, **_: Any) -> None:
    """Rewrites the file, which the web server checks for each request. The other hosts follow the store."""
    file = settings.DATA_DIR.api_token_file
    if not file.exists():
        raise CommandError(f"There is no token yet at {file}: start the cluster with `{UP}`.")
    old = hash_token(settings.DATA_DIR.api_token())
    token = secrets.token_urlsafe(32)
    # The store comes first, so the file stays unchanged if the other hosts cannot get the token.
    follower.change(AdminToken(pk=1, encrypted=encrypt(token)).save)
    write_atomically(file, token)
    console.print(f"The new token is in {file}", soft_wrap=True)
    # This comes last, because the old token can make further ones until the file has changed.
    if not keep_tokens and (count := follower.change(lambda: _revoke_made_by(old))):
        console.print(f"Tokens that were made with the old one, and are now revoked: {count}")


def _revoke_made_by(digest: str) -> int:
    return int(AuthToken.objects.filter(pk__in=with_descendants([digest])).delete()[0])
