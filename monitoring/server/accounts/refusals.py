"""Shows in the admin why a change of access was refused. That is only known at its commit."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import messages
from django.contrib.messages.storage import default_storage
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect

from txstore.errors import Forbidden

if TYPE_CHECKING:
    from monitoring.pages.guarded_admin import ModelAdmin
else:
    ModelAdmin = object

_REFUSAL = "txstore.refusal"  # in the request's WSGI environment


class RefusalsMixin(ModelAdmin):
    """The first base of the admins whose changes are reviewed (monitoring/server/state/access/).

    A refused form is shown again, with what was entered and with the reason. Any other page gets the reason as a
    message.
    """

    def add_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        return _with_refusal_in_form(request, partial(super().add_view, request, *args, **kwargs))

    def change_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        return _with_refusal_in_form(request, partial(super().change_view, request, *args, **kwargs))

    def delete_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        return with_refusal_as_message(request, partial(super().delete_view, request, *args, **kwargs))

    def changelist_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        return with_refusal_as_message(request, partial(super().changelist_view, request, *args, **kwargs))

    def get_form(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        form_class = super().get_form(request, *args, **kwargs)
        if _REFUSAL not in request.META:
            return form_class

        def refuse(form: Any) -> None:
            form_class.clean(form)
            raise forms.ValidationError(request.META[_REFUSAL])

        return type(form_class.__name__, (form_class,), {"clean": refuse})


def _with_refusal_in_form(request: HttpRequest, view: Callable[[], HttpResponse]) -> HttpResponse:
    try:
        return view()
    except Forbidden as refusal:
        drop_messages(request)
        request.META[_REFUSAL] = str(refusal)
    return view()


def with_refusal_as_message(request: HttpRequest, view: Callable[[], HttpResponse]) -> HttpResponse:
    try:
        return view()
    except Forbidden as refusal:
        drop_messages(request)
        messages.error(request, str(refusal))
    return HttpResponseRedirect(request.get_full_path())


def drop_messages(request: HttpRequest) -> None:
    """Takes back the message of success, which the admin gives before it commits."""
    request._messages = default_storage(request)  # type: ignore[attr-defined]  # private in Django
