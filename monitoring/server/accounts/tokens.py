"""Finds the tokens that end together, because one has made the other, and tags their leases."""

from collections import defaultdict
from collections.abc import Iterable

from django.contrib.auth.models import User
from django.utils import timezone
from knox.models import AuthToken

from monitoring.server.models import TokenMaker
from txstore.protocol.lock_table import TAG_DIGITS

ADMIN_TOKEN_TAG = "0" * TAG_DIGITS  # marks the leases of the data directory's token


def lease_tag(digest: str) -> str:
    """Returns the tag that marks the leases of the token with this digest."""
    return digest[:TAG_DIGITS]


def with_descendants(digests: Iterable[str]) -> set[str]:
    """Returns these digests, and those of the tokens that they have made, directly or not."""
    reached = set(digests)
    made = defaultdict(list)
    for token, maker in TokenMaker.objects.values_list("token", "maker") if reached else ():
        made[maker].append(token)
    pending = list(reached)
    while pending:
        children = made.pop(pending.pop(), [])
        reached.update(children)
        pending += children
    return reached


def revoked_by_new_password(user: User) -> list[AuthToken]:
    """Returns the unexpired tokens that a new password of the user revokes by default, oldest first."""
    digests = with_descendants(AuthToken.objects.filter(user=user).values_list("pk", flat=True))
    tokens = AuthToken.objects.filter(pk__in=digests).exclude(expiry__lt=timezone.now())
    return list(tokens.select_related("user").order_by("created"))


def describe(token: AuthToken) -> str:
    expiry = f"expires on {token.expiry:%Y-%m-%d}" if token.expiry else "does not expire"
    return f"{token.token_key} of {token.user}, created on {token.created:%Y-%m-%d}, {expiry}"
