"""Tests the limits on what an unprivileged staff user can make the admin do."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.test import Client
from django_celery_beat.models import PeriodicTask

from monitoring.pages.guarded_admin import GuardedAdmin
from tests.support.fake_admin import FakeCluster

pytestmark = pytest.mark.django_db
PERMISSIONS = ("view_checkresult", "view_periodictask", "view_user")


@pytest.fixture
def viewer(client: Client, cluster: FakeCluster) -> Client:
    """Returns a client that is logged in with view permissions only."""
    user = User.objects.create_user("viewer", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=PERMISSIONS))
    client.force_login(user)
    return client


def test_every_page_of_the_admin_is_guarded() -> None:
    assert [model for model, page in admin.site._registry.items() if not isinstance(page, GuardedAdmin)] == []


@pytest.mark.parametrize(
    "path",
    [
        "monitoring/checkresult/?message__regex=^(?:.|[^@]){24}@",
        "monitoring/checkresult/?check_name__iregex=a",
        "monitoring/checkresult/?message=a",
        "auth/user/?auth_token_set__digest__startswith=a",
        "auth/user/?groups__name__regex=a",
    ],
)
def test_a_list_refuses_lookups_other_than_its_filters(viewer: Client, path: str) -> None:
    response = viewer.get(f"/admin/{path}")
    assert response.status_code == 400, response


@pytest.mark.parametrize(
    "path",
    ["monitoring/checkresult/?check_name=canary&state__exact=ok", "auth/user/?is_staff__exact=1&groups__id__exact=1"],
)
def test_a_list_accepts_its_filters(viewer: Client, path: str) -> None:
    assert viewer.get(f"/admin/{path}").status_code == 200


def test_actions_need_the_permission_to_change(viewer: Client, admin_client: Client) -> None:
    row = PeriodicTask.objects.filter(enabled=True).first()
    assert row is not None
    form: dict[str, Any] = {"action": "disable_tasks", "_selected_action": [row.pk]}
    for client, is_enabled in ((viewer, True), (admin_client, False)):
        client.post("/admin/django_celery_beat/periodictask/", form)
        row.refresh_from_db()
        assert row.enabled is is_enabled
