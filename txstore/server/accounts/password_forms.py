"""Defines the admin's forms that take a password, and limits wrong attempts at them.

Wrong passwords are counted per user name and address, per address, and per user name. So an attacker soon has to wait,
while the real user at another address does not. After a log-in, the browser has a signed cookie (logins.py) and its own
counter, so attackers cannot lock that browser out.

*Invariant*: neither the answer nor its timing reveals whether a user exists. Django hashes the password in both cases.
"""

import math
import secrets
from typing import Any

from django.core import signing
from django.core.exceptions import ValidationError
from django.db import transaction
from django.http import HttpRequest
from unfold.forms import AdminOwnPasswordChangeForm, AuthenticationForm

from txstore.errors import StoreError
from txstore.server.accounts.hashing import in_background, keeps_old_hashes
from txstore.server.accounts.lockout import AttemptLimit, LoginAttempt, client_address

PERIOD_S = 300
USER_AT_ADDRESS = AttemptLimit(5, PERIOD_S)
ADDRESS = AttemptLimit(30, PERIOD_S)
USER = AttemptLimit(100, PERIOD_S)
BROWSER = AttemptLimit(10, PERIOD_S)
COOKIE = "txstore-browser"
COOKIE_S = 180 * 86_400


def attempt_for(request: HttpRequest, name: str) -> LoginAttempt:
    """Returns an attempt at the password of the user `name`, with the limits that apply."""
    if browser := _browser(request, name):
        return LoginAttempt((f"browser {browser}", BROWSER))
    address = client_address(request)
    return LoginAttempt(
        (f"user {name} at {address}", USER_AT_ADDRESS), (f"address {address}", ADDRESS), (f"user {name}", USER)
    )


def lockout_error(request: HttpRequest, wait_s: float) -> ValidationError:
    """Returns the error for a refused attempt. logins.py then sets status 429."""
    seconds = math.ceil(wait_s)
    request.retry_after_s = seconds  # type: ignore[attr-defined]
    return ValidationError(f"Too many wrong passwords. Try again in {seconds} seconds.", code="too_many")


class LoginForm(AuthenticationForm):
    """Adds the limit on wrong passwords to the theme's form."""

    request: HttpRequest

    def clean(self) -> dict[str, Any]:
        name = self.cleaned_data.get("username")
        if not name or not self.cleaned_data.get("password"):
            return self.cleaned_data  # the form says what is missing, and no password was tried
        attempt = attempt_for(self.request, name)
        if wait_s := attempt.begin():
            raise lockout_error(self.request, wait_s)
        with in_background(attempt.is_repeated):
            cleaned = self._authenticate()
        attempt.succeeded()
        return cleaned

    def _authenticate(self) -> dict[str, Any]:
        """Checks the password, even while the store is down.

        Django replaces a hash from one of its earlier versions at the log-in, and saving that needs the store. If this
        fails, the check runs again and keeps the old hash.
        """
        try:
            return super().clean()
        except StoreError:
            token = keeps_old_hashes.set(True)
            try:
                return super().clean()
            finally:
                keeps_old_hashes.reset(token)


class OwnPasswordForm(AdminOwnPasswordChangeForm):
    """Limits wrong old passwords, so that somebody who finds an open session cannot guess the password."""

    request: HttpRequest

    def clean_old_password(self) -> str:
        attempt = attempt_for(self.request, self.user.get_username())
        if wait_s := attempt.begin():
            raise lockout_error(self.request, wait_s)
        old: str = super().clean_old_password()
        attempt.succeeded()
        return old

    def save(self, commit: bool = True) -> Any:
        """Saves only the password, because the user may have lost rights while it was hashed."""
        user = super().save(commit=False)
        with transaction.atomic():
            user.save(update_fields=["password"])
        return user


def browser_cookie(name: str) -> str:
    """Returns the cookie for a browser in which the user `name` has logged in."""
    return signing.dumps([name, secrets.token_urlsafe(16)], salt=COOKIE)


def _browser(request: HttpRequest, name: str) -> str:
    """Returns the browser's random id if this user has logged in there before, or else ""."""
    try:
        user, browser = signing.loads(request.COOKIES.get(COOKIE, ""), salt=COOKIE, max_age=COOKIE_S)
    except signing.BadSignature:
        return ""
    return str(browser) if user == name else ""
