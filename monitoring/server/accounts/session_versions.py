"""Ends all sessions of a user at once, in the browser and in SQL.

Each user has a *session version*, which changes with the password, and when the user is deactivated or activated. A
session remembers the version of its log-in, and is valid only while the user has it.

The version is the time of a row of EndedSession, which a restore never sets back. It is only compared for equality, so
the clocks of the hosts do not matter.
"""

from collections.abc import Collection
from typing import Any

from django.contrib.auth.models import User
from django.contrib.auth.signals import user_logged_in
from django.http import HttpRequest
from django.utils import timezone

from monitoring.server.models import EndedSession

PREFIX = "user "  # in the id of a row, before the user's primary key
_SESSION_KEY = "txstore_session_version"


def version_of(user: int) -> str:
    return versions_of([user])[user]


def versions_of(users: Collection[int]) -> dict[int, str]:
    """Returns the versions by the users' primary keys. That of a user whose sessions were never ended is ""."""
    rows = EndedSession.objects.in_bulk([f"{PREFIX}{user}" for user in users])
    return {user: row.at.isoformat() if (row := rows.get(f"{PREFIX}{user}")) else "" for user in users}


def renew(user: int) -> None:
    """Gives the user a new version, and so ends its sessions."""
    EndedSession(f"{PREFIX}{user}", timezone.now()).save()


def of_session(request: HttpRequest) -> str:
    return str(request.session.get(_SESSION_KEY, ""))


def remember(request: HttpRequest, user: User, **_: Any) -> None:
    """Gives the browser's session the present version of its user."""
    request.session[_SESSION_KEY] = version_of(user.pk)


user_logged_in.connect(remember, dispatch_uid=__name__)
