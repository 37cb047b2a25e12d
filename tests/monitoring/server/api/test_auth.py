"""Tests authentication with the data directory's token and with knox tokens, and the cache of tokens."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest import mock

import pytest
from django.contrib.auth.models import User
from django.contrib.auth.signals import user_logged_in
from django.db import DatabaseError, connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from knox.auth import TokenAuthentication
from knox.models import AuthToken

from monitoring.server.api import auth
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import TOKEN, FakeCluster
from txstore.config.data_dir import write_atomically

TOKENS_PATH = "/api/v1/tokens"


def get(client: Any, token: str, path: str = "/api/v1/shards") -> Any:
    return client.get(path, HTTP_AUTHORIZATION=f"Bearer {token}")


@pytest.fixture
def bob(cluster: FakeCluster) -> str:
    """Returns a reader's token that is valid for an hour."""
    user = User.objects.create_user("bob")
    user.groups.add(_group("readers"))
    return str(AuthToken.objects.create(user, timedelta(hours=1))[1])


def _group(name: str) -> Any:
    from django.contrib.auth.models import Group

    return Group.objects.get(name=name)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Stops the wall clock and the monotonic clock, and returns a function that advances them."""

    def move(seconds: float) -> None:
        now = timezone.now() + timedelta(seconds=seconds)
        monotonic = auth.time.monotonic() + seconds
        monkeypatch.setattr(timezone, "now", lambda: now)
        monkeypatch.setattr(auth.time, "monotonic", lambda: monotonic)

    move(0)
    return move


def test_a_knox_token_authenticates_its_user(client: Any, bob: str) -> None:
    assert get(client, bob).status_code == 200
    assert [row["user"] for row in get(client, bob, TOKENS_PATH).json()["results"]] == ["bob"]


def test_only_the_hash_of_a_token_is_kept(bob: str) -> None:
    row = AuthToken.objects.values().get()
    assert not [value for value in row.values() if bob in str(value)]


def test_an_expired_token_is_refused(client: Any, bob: str, clock: Any) -> None:
    assert get(client, bob).status_code == 200
    clock(3_601)
    problem = check_problem(get(client, bob), 401, "unauthenticated")
    assert "expired" in problem["detail"]


def test_a_token_is_not_cached_beyond_its_expiry(client: Any, bob: str, clock: Any) -> None:
    AuthToken.objects.update(expiry=timezone.now() + timedelta(seconds=1))
    assert get(client, bob).status_code == 200
    clock(1.5)
    check_problem(get(client, bob), 401, "unauthenticated")


@pytest.mark.parametrize("token", [TOKEN, "knox"])
def test_a_cached_token_needs_no_database_query(client: Any, bob: str, clock: Any, token: str) -> None:
    token = bob if token == "knox" else token
    assert get(client, token).status_code == 200
    with CaptureQueriesContext(
        connection,
    ) as queries:
        assert get(client, token).status_code == 200
        response = client.post(
            "/api/v1/transactions",
            {"statements": [{"sql": "SELECT 1"}]},
            content_type="application/json",
            HTTP_AUTHORIZATION=f"Bearer {token}",
        )
        assert response.status_code == 200
    assert len(queries) == 0, queries.captured_queries


def test_a_revocation_by_another_process_takes_effect_within_seconds(client: Any, bob: str, clock: Any) -> None:
    assert get(client, bob).status_code == 200
    AuthToken.objects.all()._raw_delete("default")
    assert get(client, bob).status_code == 200
    clock(auth.CACHE_TTL_S)
    check_problem(get(client, bob), 401, "unauthenticated")


def test_a_token_in_use_is_refreshed_before_it_leaves_the_cache(
    client: Any, bob: str, clock: Any, monkeypatch: Any
) -> None:
    """Another thread refreshes it, so that no request waits for the database."""
    assert get(client, bob).status_code == 200
    calls: SimpleQueue[threading.Thread] = SimpleQueue()
    monkeypatch.setattr(auth, "_look_up", lambda *_: calls.put(threading.current_thread()))
    assert get(client, bob).status_code == 200
    clock(auth.REFRESH_AFTER_S + 0.1)
    assert get(client, bob).status_code == 200
    assert calls.get(timeout=60) is not threading.current_thread()
    assert calls.empty()


def test_a_login_does_not_clear_the_token_cache(client: Any, bob: str, clock: Any) -> None:
    assert get(client, bob).status_code == 200
    user_logged_in.send(User, request=mock.Mock(session={}), user=User.objects.get(username="admin"))
    with CaptureQueriesContext(connection) as queries:
        assert get(client, bob).status_code == 200
    assert len(queries) == 0, queries.captured_queries


def test_a_deactivated_user_is_refused_at_once(client: Any, bob: str) -> None:
    assert get(client, bob).status_code == 200
    user = User.objects.get(username="bob")
    user.is_active = False
    user.save()
    check_problem(get(client, bob), 401, "unauthenticated")


def test_a_user_who_leaves_a_group_loses_its_permission_at_once(client: Any, bob: str) -> None:
    assert get(client, bob).status_code == 200
    User.objects.get(username="bob").groups.clear()
    check_problem(get(client, bob), 403, "forbidden")


def test_a_lookup_that_raced_with_a_change_is_not_cached(client: Any, bob: str, monkeypatch: Any) -> None:
    real = TokenAuthentication.authenticate_credentials

    def slow(self: Any, token: bytes) -> Any:
        found = real(self, token)
        auth.token_cache.clear()  # another thread changes something meanwhile
        return found

    monkeypatch.setattr(TokenAuthentication, "authenticate_credentials", slow)
    assert get(client, bob).status_code == 200
    AuthToken.objects.all()._raw_delete("default")
    check_problem(get(client, bob), 401, "unauthenticated")


def test_the_token_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "MAX_CACHED_TOKENS", 3)
    cache = auth.TokenCache()
    entry = auth.CachedToken(User(), None, 1e18, 1e18)
    for number in range(10):
        cache.put(bytes([number]), entry, cache.generation)
    assert 0 < sum(cache.get(bytes([number])) is not None for number in range(10)) <= 3


# -- the data directory's own token


def test_the_data_dir_token_belongs_to_admin_and_does_not_expire(client: Any, cluster: FakeCluster, clock: Any) -> None:
    assert get(client, TOKEN).status_code == 200
    clock(10 * 366 * 86_400)
    assert get(client, TOKEN).status_code == 200


def test_a_rotated_token_takes_effect_at_once(client: Any, cluster: FakeCluster, data_dir: Path) -> None:
    assert get(client, TOKEN).status_code == 200
    write_atomically(data_dir / "api-token", "the-next-token-of-it")
    check_problem(get(client, TOKEN), 401, "unauthenticated")
    assert get(client, "the-next-token-of-it").status_code == 200


@pytest.mark.parametrize("content", [None, "", "\n"])
def test_a_missing_or_empty_token_file_matches_no_token(
    client: Any, cluster: FakeCluster, data_dir: Path, content: str | None
) -> None:
    (data_dir / "api-token").unlink()
    if content is not None:
        (data_dir / "api-token").write_text(content)
    for token in (TOKEN, "", "x"):
        check_problem(get(client, token), 401, "unauthenticated")


@pytest.mark.parametrize("change", [{"is_active": False}, {"username": "root"}])
def test_the_data_dir_token_is_refused_without_an_active_admin(
    client: Any, cluster: FakeCluster, change: dict[str, Any]
) -> None:
    assert get(client, TOKEN).status_code == 200
    User.objects.update(**change)
    auth.token_cache.clear()
    check_problem(get(client, TOKEN), 401, "unauthenticated")


def test_the_data_dir_token_loses_its_rights_when_admin_is_demoted(client: Any, cluster: FakeCluster) -> None:
    user = User.objects.get()
    user.is_superuser = False
    user.save()
    check_problem(get(client, TOKEN), 403, "forbidden")


def test_a_database_failure_gives_503(client: Any, cluster: FakeCluster, monkeypatch: Any) -> None:
    def fail(self: Any, token: bytes) -> None:
        raise DatabaseError("the disk is gone")

    monkeypatch.setattr(TokenAuthentication, "authenticate_credentials", fail)
    problem = check_problem(get(client, "0" * 64), 503, "unavailable")
    assert problem["outcome"] == "did_not_happen"
    assert cluster.calls == []


@pytest.mark.parametrize("token", ["\x00", "a b", "é", "\ud800", "x" * 201, "0" * 64, "0" * 15, "'", "%00"])
def test_a_malformed_token_gives_401(client: Any, cluster: FakeCluster, token: str) -> None:
    check_problem(get(client, token), 401, "unauthenticated")
    assert cluster.calls == []
