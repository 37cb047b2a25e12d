"""Serves the admin's pages for logging in and for changing one's own password."""

from typing import Any

from django.contrib import admin
from django.contrib.auth.forms import PasswordChangeForm
from django.contrib.auth.views import PasswordChangeView
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.urls import reverse
from django.views.decorators.debug import sensitive_post_parameters

from monitoring.server.accounts import session_versions
from monitoring.server.accounts.password_forms import COOKIE, COOKIE_S, TEMPLATE, OwnPasswordForm, browser_cookie


class OwnPassword(PasswordChangeView):
    """The page on which users change their own password. Its form needs the request to count wrong attempts."""

    form_class = OwnPasswordForm
    template_name = TEMPLATE

    def get_form(self, form_class: Any = None) -> Any:
        form = super().get_form(form_class)
        assert isinstance(form, OwnPasswordForm)
        form.request = self.request
        return form

    def form_valid(self, form: PasswordChangeForm) -> HttpResponse:
        response = super().form_valid(form)
        session_versions.remember(self.request, form.user)  # this session stays
        return response


@sensitive_post_parameters()
def login(request: HttpRequest) -> HttpResponse:
    """Shows the admin's log-in page, and marks the browser with a cookie after a successful log-in.

    A marked browser has its own count of wrong passwords, so attackers cannot lock it out (password_forms.py).
    """
    response = _with_status(request, admin.site.login(request))
    if request.method == "POST" and response.status_code == 302:  # Only a successful log-in redirects.
        cookie = browser_cookie(request.user.get_username())
        response.set_cookie(COOKIE, cookie, COOKIE_S, path=reverse("admin:index"), httponly=True, samesite="Lax")
    return response


@admin.site.admin_view
def change_password(request: HttpRequest) -> HttpResponseBase:
    success_url = reverse("admin:password_change_done")
    context = admin.site.each_context(request)
    return _with_status(request, OwnPassword.as_view(success_url=success_url, extra_context=context)(request))


def _with_status[Response: HttpResponseBase](request: HttpRequest, response: Response) -> Response:
    """Sets status 429 if the form refused to check the password after too many wrong ones."""
    if wait_s := getattr(request, "retry_after_s", 0):
        response.status_code = 429
        response.headers["Retry-After"] = str(wait_s)
    return response
