"""Defines the form of the admin's log-in page."""

from django.core.exceptions import ValidationError

from monitoring.server.accounts.password_forms import LoginForm
from monitoring.server.state import follower


class HostLoginForm(LoginForm):
    """A log-in form that blames no password while this host has not got the users from the store."""

    def get_invalid_login_error(self) -> ValidationError:
        if not follower.is_filled():  # the password may well be right
            message = "This host has not got the users from the store yet. It knows only admin, with its own password."
            return ValidationError(message, code="unavailable")
        error: ValidationError = super().get_invalid_login_error()
        return error
