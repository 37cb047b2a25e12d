"""Print the command with which a new host joins. Only this host accepts its token."""

from argparse import ArgumentParser
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server.hosts import tokens
from monitoring.server.operations import audit
from txstore.errors import TxnOutcome

MAX_MINUTES = 7 * 24 * 60


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=60, help="how long the token is valid (60)")
    parser.add_argument("--quiet", action="store_true", help="print only the token")
    parser.add_argument("--revoke", action="store_true", help="instead revoke all tokens that this host has issued")


def run(console: Console, minutes: float, quiet: bool, revoke: bool, **_: Any) -> None:
    settings.DATA_DIR.require_host()
    if revoke:
        if not tokens.revoke_all(settings.DATA_DIR):
            raise CommandError("This host has issued no token: run this on the one that the token names after the @.")
        audit.record_command("revoke all join tokens", TxnOutcome.HAPPENED, "")
        console.print("The join tokens of this host are revoked. Those of other hosts are not.")
        return
    if not 0 < minutes <= MAX_MINUTES:
        raise CommandError(f"--minutes must be above 0 and at most {MAX_MINUTES}. No token was issued.")
    lifetime = timedelta(minutes=minutes)
    token = tokens.issue(settings.DATA_DIR, lifetime)
    audit.record_command("create join token", TxnOutcome.HAPPENED, f"valid for {minutes:g} minutes")
    console.out(token if quiet else tokens.instructions(token, lifetime), highlight=False)
