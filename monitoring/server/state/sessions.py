"""Keeps the admin's sessions in signed cookies, so that every host knows them, even without the store.

A stolen copy of such a cookie would stay valid after the log-out. So each session has an id, and the hosts share the
ids of the sessions that have ended.
"""

import logging
import secrets
from datetime import timedelta
from typing import Any

from django.contrib.sessions.backends import signed_cookies
from django.utils import timezone

from monitoring.server.accounts import session_versions
from monitoring.server.models import EndedSession
from monitoring.server.state import follower
from txstore.errors import StoreError

ID = "txstore_session"  # the key under which a session keeps its random id

logger = logging.getLogger(__name__)


class SessionStore(signed_cookies.SessionStore):
    """Django's session in a signed cookie, with a random id by which a log-out ends all copies of the cookie."""

    def load(self) -> dict[str, Any]:
        data: dict[str, Any] = super().load()
        return {} if EndedSession.objects.filter(pk=data.get(ID)).exists() else data

    def cycle_key(self) -> None:
        """Gives the session a new id, as Django asks at a log-in."""
        self.pop(ID, None)
        super().cycle_key()

    def save(self, must_create: bool = False) -> None:
        self.setdefault(ID, secrets.token_hex(16))
        super().save(must_create)

    def flush(self) -> None:
        """Logs out, and records that for all hosts if the store answers."""
        try:
            if ID in self:
                follower.change(self._end)
        except StoreError as error:
            logger.warning("a log-out has only removed the browser's cookie: %s", error)
        super().flush()

    def _end(self) -> None:
        """Records this session as ended, and deletes the records whose cookies have expired anyway."""
        now = timezone.now()
        log_outs = EndedSession.objects.exclude(pk__startswith=session_versions.PREFIX)
        log_outs.filter(at__lt=now - timedelta(seconds=self.get_session_cookie_age())).delete()
        EndedSession.objects.get_or_create(pk=self[ID], defaults={"at": now})
