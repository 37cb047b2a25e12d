"""Tells who has sent a request for a page."""

from django.contrib.auth.models import User
from django.http import HttpRequest


def logged_in_user(request: HttpRequest) -> User:
    """Returns the user of a request whose view requires a log-in."""
    assert isinstance(request.user, User), "the view requires a log-in"
    return request.user
