"""Users create, list and revoke their own tokens over REST, and superusers everybody's. Lists omit the secret."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.utils import timezone
from knox.models import AuthToken

from monitoring.server.api.auth import token_cache
from monitoring.server.api.endpoints import tokens
from tests.monitoring.server.api.problems import check_problem

PATH = "/api/v1/tokens"


@pytest.fixture
def bob(client: Any) -> Any:
    """Returns a function that sends (method, path, body) as a user without permissions."""
    _, token = AuthToken.objects.create(User.objects.create_user("bob"))
    client.raise_request_exception = False

    def send(method: str, path: str = PATH, body: Any = None) -> Any:
        options: dict[str, Any] = {"HTTP_AUTHORIZATION": f"Bearer {token}", "content_type": "application/json"}
        return getattr(client, method)(path, body, **options)

    return send


def test_one_users_tokens_do_not_send_other_users_to_the_database(bob: Any, api: Any) -> None:
    api.get(PATH)
    bob("delete", bob("post", body={"lifetime_s": 60})["Location"])
    assert token_cache.get(b"file") is not None


def test_a_token_is_made_used_shown_and_revoked(bob: Any, client: Any) -> None:
    created = bob("post", body={"lifetime_s": 60})
    assert created.status_code == 201
    reported = created.json()
    token = reported.pop("token")
    id = reported["id"]
    assert created["Location"] == f"{PATH}/{id}"
    assert token.startswith(id)
    assert bob("get", f"{PATH}/{id}").json() == reported
    assert reported["user"] == "bob"
    left = datetime.fromisoformat(reported["expires_at"]) - datetime.now(UTC)
    assert timedelta(seconds=50) < left <= timedelta(seconds=60)
    assert client.get(PATH, HTTP_AUTHORIZATION=f"Bearer {token}").status_code == 200
    deleted = bob("delete", f"{PATH}/{id}")
    assert (deleted.status_code, deleted.content) == (204, b"")
    check_problem(client.get(PATH, HTTP_AUTHORIZATION=f"Bearer {token}"), 401, "unauthenticated")
    check_problem(bob("delete", f"{PATH}/{id}"), 404, "not_found")


def test_a_token_lasts_30_days_by_default(bob: Any) -> None:
    created = bob("post").json()
    left = datetime.fromisoformat(created["expires_at"]) - datetime.now(UTC)
    assert timedelta(days=29, hours=23) < left <= timedelta(days=30)


WRONG: dict[str, Any] = {
    "no object": [],
    "unknown field": {"scope": "read"},
    "no time": {"lifetime_s": 0},
    "too long": {"lifetime_s": tokens.MAX_LIFETIME_S + 1},
    "no end": {"lifetime_s": None},
    "a text": {"lifetime_s": "60"},
    "user a number": {"user": 1},
    "user empty": {"user": ""},
    "user with a NUL": {"user": "a\0"},
    "user half a surrogate": {"user": "\ud800"},
}


@pytest.mark.parametrize("body", WRONG.values(), ids=WRONG.keys())
def test_an_invalid_request_creates_no_token(api: Any, body: Any) -> None:
    check_problem(api.post(PATH, body, content_type="application/json"), 400, "bad_request")
    assert not AuthToken.objects.exists()


def test_a_superuser_makes_tokens_for_others(api: Any) -> None:
    User.objects.create_user("carol")
    assert api.post(PATH, {"user": "carol"}, content_type="application/json").json()["user"] == "carol"
    assert AuthToken.objects.get().user.username == "carol"


@pytest.mark.parametrize("active", [None, False])
def test_an_unknown_or_inactive_user_gets_no_token(api: Any, active: bool | None) -> None:
    if active is not None:
        User.objects.create_user("carol", is_active=active)
    check_problem(api.post(PATH, {"user": "carol"}, content_type="application/json"), 404, "not_found")
    assert not AuthToken.objects.exists()


def test_an_ordinary_user_cannot_create_tokens_for_others(bob: Any) -> None:
    for name in ("admin", "nobody"):
        check_problem(bob("post", body={"user": name}), 403, "forbidden")
    assert bob("post", body={"user": "bob"}).status_code == 201
    assert set(AuthToken.objects.values_list("user__username", flat=True)) == {"bob"}


def test_only_a_superuser_sees_the_tokens_of_others(bob: Any, api: Any) -> None:
    theirs, _ = AuthToken.objects.create(User.objects.get(username="admin"))
    own = bob("get").json()["results"]
    assert [row["user"] for row in own] == ["bob"]
    for method in ("get", "delete"):
        check_problem(bob(method, f"{PATH}/{theirs.token_key}"), 404, "not_found")
    assert {row["user"] for row in api.get(PATH).json()["results"]} == {"admin", "bob"}
    assert api.delete(f"{PATH}/{own[0]['id']}").status_code == 204


def test_the_list_is_paginated_by_id(api: Any) -> None:
    user = User.objects.get()
    ids = sorted(AuthToken.objects.create(user)[0].token_key for _ in range(5))
    found = []
    path = f"{PATH}?limit=2"
    while path:
        page = api.get(path).json()
        assert len(page["results"]) <= 2
        found += [row["id"] for row in page["results"]]
        path = page["next"]
    assert found == ids


def test_expired_tokens_are_hidden_and_deleted_when_the_limit_is_reached(
    api: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    row, _ = AuthToken.objects.create(User.objects.get())
    AuthToken.objects.update(expiry=timezone.now() - timedelta(seconds=1))
    assert api.get(PATH).json()["results"] == []
    check_problem(api.get(f"{PATH}/{row.token_key}"), 404, "not_found")
    monkeypatch.setattr(tokens, "MAX_TOKENS", 2)
    for _ in range(2):
        assert api.post(PATH, {}, content_type="application/json").status_code == 201
    assert not AuthToken.objects.filter(pk=row.pk).exists()


def test_a_token_is_valid_again_after_a_fast_clock_is_corrected(client: Any) -> None:
    row, token = AuthToken.objects.create(User.objects.create_user("bob"))
    ahead = timedelta(days=40)
    AuthToken.objects.update(expiry=row.expiry - ahead)
    request = partial(client.get, PATH, HTTP_AUTHORIZATION=f"Bearer {token}")
    check_problem(request(), 401, "unauthenticated")
    AuthToken.objects.update(expiry=row.expiry)
    assert request().status_code == 200


def test_a_user_has_a_bounded_number_of_tokens(bob: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_TOKENS", 3)
    assert [bob("post").status_code for _ in range(2)] == [201, 201]
    check_problem(bob("post"), 413, "too_large")
    assert AuthToken.objects.count() == 3


@pytest.mark.parametrize("id", ["", "x", "0" * 14, "0" * 16, "0" * 15, "%00", "A" * 15])
def test_an_unknown_token_id_is_not_found(api: Any, id: str) -> None:
    for method in (api.get, api.delete):
        check_problem(method(f"{PATH}/{id}"), 404, "not_found")
