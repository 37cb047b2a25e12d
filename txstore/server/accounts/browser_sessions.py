"""Checks a browser's session outside of a request, for the work that must end with it (api/watches.py)."""

from importlib import import_module
from typing import NamedTuple

from django.conf import settings
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.models import User

from txstore.server.accounts import stamps


class BrowserSession(NamedTuple):
    """Names the session with Django's session `key`, in which `user_id` has logged in while it had the `stamp`."""

    key: str | None
    user_id: int
    stamp: str

    def user(self) -> User | None:
        """Returns the session's user, or None if the session has ended or may not use the admin any more."""
        session = import_module(settings.SESSION_ENGINE).SessionStore(self.key)
        if SESSION_KEY not in session or stamps.stamp_of(self.user_id) != self.stamp:
            return None
        return User.objects.filter(pk=self.user_id, is_active=True, is_staff=True).first()
