"""`manage.py changepassword` is Django's command, which here also revokes the user's tokens."""

import getpass
from typing import Any

from django.contrib.auth.management.commands import changepassword
from django.contrib.auth.models import User
from django.core.management.base import CommandParser

from monitoring.server.accounts import actors, tokens
from monitoring.server.state import follower


class Command(changepassword.Command):
    """Lists the tokens, and then lets Django ask for the password."""

    help = "Change a user's password, and revoke its tokens."

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--keep-tokens", action="store_true", help="do not revoke the user's tokens")

    def handle(self, *args: Any, keep_tokens: bool, **options: Any) -> str | None:
        follower.catch_up()
        user = User.objects.filter(username=options["username"] or getpass.getuser()).first()
        if user and (listed := tokens.revoked_by_new_password(user)):
            self.stdout.write("These tokens stay valid:" if keep_tokens else "This will revoke these tokens:")
            for token in listed:
                self.stdout.write(f"  {tokens.describe(token)}")
        with actors.keeps_tokens.set(keep_tokens):
            return super().handle(*args, **options)
