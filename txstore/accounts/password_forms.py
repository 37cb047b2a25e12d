"""Forms that take a password, and how often one may be tried.

Wrong passwords are counted for a user name at one address, for an address, and for a user name at all addresses. So one
attacker soon has to wait, and the user, who comes from elsewhere, does not. A browser in which somebody has logged in
has a signed cookie (logins.py), and its attempts for that name are counted by themselves: whatever others try,
from however many addresses or from the same one, its user can log in.

*Invariant*: nothing here depends on whether there is such a user. Django hashes a password also for a name that nobody
has, so the time of an answer doesn't tell either.
"""

from __future__ import annotations

import math
import secrets
from typing import Any

from django.core import signing
from django.core.exceptions import ValidationError
from django.http import HttpRequest
from unfold.forms import AdminOwnPasswordChangeForm, AuthenticationForm

from txstore.accounts.attempts import Attempt, Limit, address_of

PERIOD_S = 300
USER_AT_ADDRESS = Limit(5, PERIOD_S)
ADDRESS = Limit(30, PERIOD_S)
USER = Limit(100, PERIOD_S)
BROWSER = Limit(10, PERIOD_S)
COOKIE, COOKIE_S = "txstore-browser", 180 * 86_400


def attempt(request: HttpRequest, name: str) -> Attempt:
    """An attempt at the password of the user `name`."""
    if browser := _browser(request, name):
        return Attempt((f"browser {browser}", BROWSER))
    address = address_of(request)
    return Attempt(
        (f"user {name} at {address}", USER_AT_ADDRESS), (f"address {address}", ADDRESS), (f"user {name}", USER)
    )


def refuse(request: HttpRequest, wait_s: float) -> ValidationError:
    """Why an attempt is not judged; the answer gets the status 429 in txstore/accounts/logins.py."""
    seconds = math.ceil(wait_s)
    request.retry_after_s = seconds  # type: ignore[attr-defined]
    return ValidationError(f"Too many wrong passwords. Try again in {seconds} seconds.", code="too_many")


class LoginForm(AuthenticationForm):
    """The theme's form, which counts."""

    def clean(self) -> dict[str, Any]:
        name = self.cleaned_data.get("username")
        if not name or not self.cleaned_data.get("password"):
            return self.cleaned_data  # the form says what is missing, and no password was tried
        one = attempt(self.request, name)
        if wait_s := one.begin():
            raise refuse(self.request, wait_s)
        cleaned: dict[str, Any] = super().clean()
        one.succeeded()
        return cleaned


class OwnPasswordForm(AdminOwnPasswordChangeForm):
    """The theme's form, which counts wrong old passwords: whoever found an open session may not try them all."""

    request: HttpRequest

    def clean_old_password(self) -> str:
        one = attempt(self.request, self.user.get_username())
        if wait_s := one.begin():
            raise refuse(self.request, wait_s)
        old: str = super().clean_old_password()
        one.succeeded()
        return old


def browser_cookie(name: str) -> str:
    """What a browser is given in which the user `name` has logged in."""
    return signing.dumps([name, secrets.token_urlsafe(16)], salt=COOKIE)


def _browser(request: HttpRequest, name: str) -> str:
    """The random name of a browser in which this user has logged in before; "" for another one."""
    try:
        user, browser = signing.loads(request.COOKIES.get(COOKIE, ""), salt=COOKIE, max_age=COOKIE_S)
    except signing.BadSignature:
        return ""
    return str(browser) if user == name else ""
