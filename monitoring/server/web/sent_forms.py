"""Lets each form of the admin act once, however often a reload or a second click sends it.

Django masks its CSRF token anew for each page, so two requests with the same path and fields are the same form of the
same page. All hosts share the digests of the forms that a user has sent, because a load balancer may give the second
request to another one. While the store is down, each host knows only the forms that it has got itself.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any

from django.contrib import messages
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.http.response import HttpResponseBase
from django.utils.http import url_has_allowed_host_and_scheme

from monitoring.server.accounts.callers import logged_in_user
from monitoring.server.models import SentForms
from monitoring.server.state import follower
from monitoring.server.state.base import connection
from txstore.errors import StoreError, TxnOutcome

KEPT_FORMS = 200  # for each user
# Logging in or out again changes nothing. The console repeats a read, and its writes have an idempotency key.
REPEATABLE = ("/admin/login/", "/admin/logout/", "/admin/console/")


class OncePerForm:
    """Sends the browser back to the form's page, with a message, if the same form has arrived before."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return self._get_response(request)

    def process_view(self, request: HttpRequest, *view: Any) -> HttpResponse | None:
        if not _is_form(request) or _change(partial(_remember, request)):
            return None
        messages.warning(request, "This form was sent before, so nothing was done again.")
        page = request.headers.get("Referer", "")
        return HttpResponseRedirect(page if url_has_allowed_host_and_scheme(page, request.get_host()) else "/admin/")

    def process_exception(self, request: HttpRequest, error: Exception) -> None:
        """Lets a reload send a form again that the store has refused."""
        if isinstance(error, StoreError) and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN and _is_form(request):
            _change(partial(_forget, request))


def _is_form(request: HttpRequest) -> bool:
    return (
        request.method == "POST"
        and request.path_info.startswith("/admin/")
        and request.path_info not in REPEATABLE
        and "csrfmiddlewaretoken" in request.POST
        and request.user.is_staff
    )


def _digest(request: HttpRequest) -> str:
    """The random token among the fields keeps anybody from guessing a password from the digest."""
    return blake2b(f"{request.path_info} {request.POST.urlencode()}".encode(), digest_size=8).hexdigest()


def _remember(request: HttpRequest) -> bool:
    """Records the form, and returns whether it is new."""
    sent, _ = SentForms.objects.get_or_create(user=logged_in_user(request).pk)
    digest = _digest(request)
    if digest in sent.digests:
        return False
    sent.digests = [*sent.digests, digest][-KEPT_FORMS:]
    sent.save()
    return True


def _forget(request: HttpRequest) -> None:
    digest = _digest(request)
    for sent in SentForms.objects.filter(user=logged_in_user(request).pk):
        sent.digests = [kept for kept in sent.digests if kept != digest]
        sent.save()


def _change[T](function: Callable[[], T]) -> T:
    """Changes the digests for all hosts, or else for this one: the forms that repair a cluster must work without it."""
    try:
        return follower.change(function)
    except StoreError:
        with connection.detached(), transaction.atomic():
            return function()
