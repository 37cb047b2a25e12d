"""Only superusers can create and revoke tokens in the admin, and a token is shown only once."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.utils import timezone
from knox.models import AuthToken

from tests.support.fake_api import FakeCluster

LIST = "/admin/knox/authtoken/"


@pytest.fixture
def admin_pages(client: Any) -> Any:
    client.force_login(User.objects.get(username="admin"))
    return client


def create_token(pages: Any, user: User, lifetime: timedelta) -> Any:
    at = timezone.now() + lifetime
    return pages.post(
        f"{LIST}add/", {"user": user.pk, "expiry_0": at.strftime("%Y-%m-%d"), "expiry_1": at.strftime("%H:%M:%S")}
    )


def test_a_token_is_created_shown_once_and_revoked(admin_pages: Any, client: Any, cluster: FakeCluster) -> None:
    bob = User.objects.create_user("bob")
    page = create_token(admin_pages, bob, timedelta(days=3))
    assert page.status_code == 200
    assert "no-store" in page["Cache-Control"]
    token = re.search(r'<code id="token"[^>]*>([0-9a-f]{64})</code>', page.content.decode())
    assert token
    assert client.get("/api/v1/tokens", HTTP_AUTHORIZATION=f"Bearer {token[1]}").status_code == 200
    row = AuthToken.objects.get(user=bob)
    listed = admin_pages.get(LIST).content.decode()
    assert row.token_key in listed
    assert token[1] not in listed
    assert admin_pages.post(f"{LIST}{row.pk}/delete/", {"post": "yes"}).status_code == 302
    assert client.get("/api/v1/tokens", HTTP_AUTHORIZATION=f"Bearer {token[1]}").status_code == 401


@pytest.mark.parametrize(
    ("lifetime", "message"),
    [
        (timedelta(hours=-1), "This date is in the past."),
        (timedelta(days=400), "A token must expire at most 366 days from now."),
    ],
)
def test_an_expiry_in_the_past_or_too_far_ahead_is_refused(admin_pages: Any, lifetime: timedelta, message: str) -> None:
    page = create_token(admin_pages, User.objects.create_user("bob"), lifetime)
    assert page.status_code == 200
    assert re.findall(r"This date [^<]*|A token must [^<]*", page.content.decode()) == [message]
    assert not AuthToken.objects.exists()


def test_a_token_cannot_be_edited(admin_pages: Any) -> None:
    row, _ = AuthToken.objects.create(User.objects.get())
    assert admin_pages.post(f"{LIST}{row.pk}/change/", {"user": 1}).status_code == 403


def test_only_superusers_can_see_or_create_tokens(client: Any) -> None:
    staff = User.objects.create_user("staff", is_staff=True)
    staff.user_permissions.set(Permission.objects.filter(content_type__app_label="knox"))
    client.force_login(staff)
    assert client.get("/admin/").url == "/admin/cluster/"
    for path in (LIST, f"{LIST}add/"):
        assert client.get(path).status_code == 403
    assert create_token(client, User.objects.get(username="admin"), timedelta(days=1)).status_code == 403
    assert not AuthToken.objects.exists()
