"""Checks a browser's session outside of a request, for the work that must end with it (api/watches.py)."""

from importlib import import_module
from typing import NamedTuple

from django.conf import settings
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.models import User

from monitoring.server.accounts import session_versions


class BrowserSession(NamedTuple):
    """Names a session by Django's `key`, with its user and the `session_version` of its log-in."""

    key: str | None
    user_id: int
    session_version: str

    def user(self) -> User | None:
        """Returns the session's user, or None if the session has ended or may not use the admin any more."""
        session = import_module(settings.SESSION_ENGINE).SessionStore(self.key)
        if SESSION_KEY not in session or session_versions.version_of(self.user_id) != self.session_version:
            return None
        return User.objects.filter(pk=self.user_id, is_active=True, is_staff=True).first()
