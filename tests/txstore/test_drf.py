"""`txstore.exception_handler` can take the place of DRF's own handler in a user's project."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import PermissionDenied
from django.db import connection, transaction
from django.http import Http404
from rest_framework.exceptions import ValidationError
from rest_framework.test import APIRequestFactory
from rest_framework.views import APIView

from txstore.errors import Unavailable


class FailingView(APIView):
    """Writes a row, and then raises `error`."""

    authentication_classes = ()
    permission_classes = ()
    throttle_classes = ()
    error: Exception | None = None

    def post(self, request: Any) -> None:
        Group.objects.create(name="half done")
        raise self.error


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Unavailable("no majority"), 503),
        (ValidationError({"name": ["too long"]}), 400),
        (Http404(), 404),
        (PermissionDenied(), 403),
        (KeyError("a bug"), 500),
    ],
)
def test_an_exception_gets_its_status_and_undoes_an_atomic_request(monkeypatch, error: Exception, status: int) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    view = transaction.atomic(FailingView.as_view(error=error))  # as Django wraps it under that setting
    response = view(APIRequestFactory().post("/"))
    assert response.status_code == status
    assert not Group.objects.filter(name="half done").exists()
    if isinstance(error, ValidationError):
        assert response.data == {"name": ["too long"]}
