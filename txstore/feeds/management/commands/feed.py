"""`manage.py feed` runs a subscription to a table's changes (docs/how-to/feeds.md)."""

from __future__ import annotations

import hmac
import os
import re
import signal
from contextlib import suppress
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import close_old_connections

from txstore.errors import LockNotAvailable, SnapshotTooOld, StoreError
from txstore.feeds import changed
from txstore.feeds.subscription import Subscription
from txstore.http_client import post_json
from txstore.protocol.feed import Changes, page_to_json
from txstore.protocol.json_numbers import encode_json

SECRET = "TXSTORE_FEED_SECRET"
WEBHOOK_TIMEOUT_S = 30.0


class Command(BaseCommand):
    """Delivers a table's changes until it is stopped, or only moves the saved position of a feed."""

    help = "Deliver a table's changes to a webhook, or else to the signal txstore.feeds.changed, until it is stopped."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", help="the name under which the position is saved")
        parser.add_argument("table")
        parser.add_argument("--database", default="", help="(default: the setting TXSTORE_DATABASE, or txstore)")
        action = parser.add_mutually_exclusive_group()
        action.add_argument(
            "--webhook", metavar="URL", help=f"post each page there, signed with {SECRET} if that is set"
        )
        action.add_argument("--move-to", metavar="TIME", help="only set the position: to a position, a time or now")

    def handle(
        self, *, name: str, table: str, database: str, webhook: str | None, move_to: str | None, **_: Any
    ) -> None:
        subscription = Subscription(name, table, database)
        if webhook is not None and not re.fullmatch(r"https?://[^/?#@\s]+([/?]\S*)?", webhook):
            raise CommandError("--webhook takes a URL that begins with http:// or https://, without a user's name.")
        if webhook is None and move_to is None and not changed.has_listeners(Subscription):
            raise CommandError("Nobody would get the changes: give --webhook, or connect to txstore.feeds.changed.")
        # SIGTERM raises KeyboardInterrupt, which releases the feed's lock, so that another process goes on at once.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            with suppress(KeyboardInterrupt):
                if move_to is None:
                    deliver = partial(_post, subscription, webhook) if webhook else partial(_send, subscription)
                    subscription.run(deliver)  # never returns
                position = subscription.move_to("" if move_to == "now" else move_to)
                self.stdout.write(f"The feed {name} continues at {position}.")
        except LockNotAvailable:
            raise CommandError(f"The feed {name} is running. Stop it first.") from None
        except StoreError as error:
            advice = " Then set the position with --move-to." if isinstance(error, SnapshotTooOld) else ""
            raise CommandError(f"The feed {name} cannot go on: {error}.{advice}") from error


def _send(subscription: Subscription, page: Changes) -> None:
    """Sends the page as a signal, after closing stale database connections as Django does before a request."""
    close_old_connections()
    changed.send(Subscription, name=subscription.name, table=subscription.table, page=page)


def _post(subscription: Subscription, url: str, page: Changes) -> None:
    """Posts the page to the webhook, with a signature if there is a secret. Raises OSError if it is not accepted."""
    body = encode_json({"name": subscription.name, "table": subscription.table, **page_to_json(page)})
    secret = os.environ.get(SECRET, "").encode()
    headers = {"Txstore-Signature": f"sha256={hmac.digest(secret, body, 'sha256').hex()}"} if secret else {}
    post_json(url, body, WEBHOOK_TIMEOUT_S, headers)
