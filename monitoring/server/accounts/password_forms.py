"""Defines the admin's forms that take a password, and limits wrong attempts at them.

Wrong passwords are counted per user name and address, per address, and per user name. So an attacker soon has to wait,
while the real user at another address does not. After a log-in, the browser has a signed cookie (logins.py) and its own
counter, so attackers cannot lock that browser out.

*Invariant*: neither the answer nor its timing reveals whether a user exists. Django hashes the password in both cases.
"""

import math
import secrets
from functools import cached_property
from typing import Any

from django import forms
from django.contrib.auth.models import User
from django.core import signing
from django.core.exceptions import ValidationError
from django.db import transaction
from django.http import HttpRequest
from unfold.forms import AdminOwnPasswordChangeForm, AdminPasswordChangeForm, AuthenticationForm
from unfold.widgets import UnfoldBooleanWidget

from monitoring.server.accounts import actors, tokens
from monitoring.server.accounts.hashing import in_background, keeps_old_hashes
from monitoring.server.accounts.lockout import AttemptLimit, LoginAttempt, client_address
from monitoring.server.models import ADMIN_USER
from txstore.errors import StoreError

PERIOD_S = 300
USER_AT_ADDRESS = AttemptLimit(5, PERIOD_S)
ADDRESS = AttemptLimit(30, PERIOD_S)
USER = AttemptLimit(100, PERIOD_S)
BROWSER = AttemptLimit(10, PERIOD_S)
TEMPLATE = "txstore/password.html"  # for a NewPasswordForm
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
        with in_background(attempt.is_repeated), actors.only_checks_password.set(True):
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


class NewPasswordForm(forms.Form):
    """The base of the forms that set a password. It lists the user's tokens, and revokes them unless told otherwise."""

    user: User

    keep_tokens = forms.BooleanField(
        label="Keep these tokens",
        help_text="Keep them only if nobody else can have known the old password.",
        required=False,
        widget=UnfoldBooleanWidget,
    )

    @property
    def introduction(self) -> str:
        return f"A new password ends the other sessions of {self.user}, in browsers and in SQL."

    @property
    def password_fields(self) -> list[forms.BoundField]:
        return [field for field in self if isinstance(field.field.widget, forms.PasswordInput)]

    @cached_property
    def tokens(self) -> list[str]:
        return [tokens.describe(token) for token in tokens.revoked_by_new_password(self.user)]

    @property
    def has_admin_token(self) -> bool:
        return self.user.get_username() == ADMIN_USER

    def save(self, commit: bool = True) -> User:
        """Saves only the password, because the user may have lost rights while it was hashed."""
        user: User = super().save(commit=False)  # type: ignore[misc]  # the other base of a subclass has it
        with actors.keeps_tokens.set(self.cleaned_data["keep_tokens"]), transaction.atomic():
            user.save(update_fields=["password"])
        return user


class AnyPasswordForm(NewPasswordForm, AdminPasswordChangeForm):
    """Sets the password of any user, without asking for the old one."""


class OwnPasswordForm(NewPasswordForm, AdminOwnPasswordChangeForm):
    """Limits wrong old passwords, so that somebody who finds an open session cannot guess the password."""

    request: HttpRequest

    def clean_old_password(self) -> str:
        attempt = attempt_for(self.request, self.user.get_username())
        if wait_s := attempt.begin():
            raise lockout_error(self.request, wait_s)
        with actors.only_checks_password.set(True):
            old: str = super().clean_old_password()
        attempt.succeeded()
        return old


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
