"""Defines the admin page for registered databases. It never shows a password."""

from typing import Any

from django import forms
from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import method_decorator
from django.views.decorators.debug import sensitive_post_parameters
from unfold.widgets import UnfoldAdminPasswordWidget

from monitoring.pages.guarded_admin import GuardedAdmin
from monitoring.server.accounts.refusals import RefusalsMixin
from monitoring.server.databases.models import Database

PASSWORD_HELP = "Leave it empty to keep the password that is registered."


class DatabaseForm(forms.ModelForm):  # type: ignore[type-arg]  # generic only in the stubs
    """Edits a registered database. Its password can be replaced, but is never shown."""

    password = forms.CharField(
        required=False, strip=False, widget=UnfoldAdminPasswordWidget(attrs={"autocomplete": "new-password"})
    )

    class Meta:
        model = Database
        fields = ("name", "host", "port", "database", "user", "password", "sslmode", "groups", "users")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.instance.password_encrypted and "password" in self.fields:
            self.fields["password"].help_text = PASSWORD_HELP

    def clean(self) -> dict[str, Any]:
        """Asks for the password again if the address has changed.

        Otherwise an editor could learn the password by having it sent to another server.
        """
        cleaned: dict[str, Any] = super().clean() or self.cleaned_data
        if (
            self.instance.password_encrypted
            and {"host", "port"} & set(self.changed_data)
            and not cleaned.get("password")
        ):
            self.add_error("password", "Another server gets the password, so enter it again.")
        return cleaned

    def save(self, commit: bool = True) -> Any:
        if password := self.cleaned_data["password"]:
            self.instance.set_password(password)
        return super().save(commit)


@admin.register(Database)
class Databases(RefusalsMixin, GuardedAdmin):
    """The admin page that lists and edits the registered databases."""

    form = DatabaseForm
    fields = DatabaseForm.Meta.fields
    list_display = ("name", "host", "port", "database", "user", "sslmode")
    search_fields = ("name", "host")
    filter_horizontal = ("groups", "users")

    @method_decorator(sensitive_post_parameters("password"))
    def changeform_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Shows and saves the form, and keeps the password out of Django's error reports."""
        return super().changeform_view(request, *args, **kwargs)
