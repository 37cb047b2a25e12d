"""Identifies the caller of a request before Django has seen it.

After Django authenticates a request, this module remembers the user under the digest of the token or session. The next
request with that credential counts as this user's. All other callers are strangers.

*Invariant*: this identity only decides whose share of the server a request uses. `txstore/server/api/auth.py` still checks
every request, so a stale entry does no harm.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, NamedTuple

from django.conf import settings

USER = "txstore.user"
"""Under this key the authentication puts a user's number into the WSGI environment."""

REMEMBERED_MOST = 10_000


class Caller(NamedTuple):
    """`name` is a user or a stranger's address. `credential` is the digest of the token or session, or b""."""

    name: str
    credential: bytes
    is_known: bool
    has_token: bool
    user: int = 0


class Callers:
    """Maps recently seen credentials to their users."""

    def __init__(self) -> None:
        self._known: dict[bytes, Caller] = {}
        self._session = re.compile(rb"(?:^|;)\s*%s=([^;\s]+)" % re.escape(settings.SESSION_COOKIE_NAME.encode()))

    def of(self, headers: dict[bytes, bytes], address: str) -> Caller:
        secret = headers.get(b"authorization", b"")
        has_token = secret[:7].lower() == b"bearer "
        if not has_token:
            found = self._session.search(headers.get(b"cookie", b""))
            secret = found[1] if found else b""
        if not secret:
            return Caller(address, b"", False, False)
        credential = hashlib.sha256(secret).digest()
        return self._known.get(credential) or Caller(address, credential, False, has_token)

    def learn(self, caller: Caller, environ: dict[str, Any], status: int) -> Caller:
        """Updates and returns the caller's identity after Django has answered."""
        if status == 401:
            self._known.pop(caller.credential, None)
        elif USER in environ and caller.credential and not caller.is_known:
            caller = caller._replace(name=f"user {environ[USER]}", is_known=True, user=environ[USER])
            self._known[caller.credential] = caller
            if len(self._known) > REMEMBERED_MOST:
                del self._known[next(iter(self._known))]
        return caller
