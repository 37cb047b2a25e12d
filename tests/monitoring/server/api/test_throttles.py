"""Each caller has a bucket of requests that refills evenly. An empty bucket gives 429 with Retry-After."""

from __future__ import annotations

import logging
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from knox.models import AuthToken

from monitoring.server.api.throttles import CallerThrottle
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import FakeCluster
from txstore.config import api_settings

SELECT_ONE = {"statements": [{"sql": "SELECT 1"}]}


class Clock:
    now = 1_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Allows a burst of three requests and refills one every 20 seconds."""
    clock = Clock()
    monkeypatch.setattr(CallerThrottle, "timer", lambda self: clock())
    monkeypatch.setattr(
        CallerThrottle, "THROTTLE_RATES", {"transactions": "3/min", "questions": "3/min", "tokens": None}
    )
    return clock


def statuses(api: Any, count: int) -> list[int]:
    answers = [api.post("/api/v1/transactions", SELECT_ONE, content_type="application/json") for _ in range(count)]
    return [answer.status_code for answer in answers]


def test_a_throttled_request_gets_retry_after(api: Any, cluster: FakeCluster, clock: Clock) -> None:
    assert statuses(api, 3) == [200] * 3
    response = api.post("/api/v1/transactions", SELECT_ONE, content_type="application/json")
    problem = check_problem(response, 429, "too_many_requests")
    assert (problem["outcome"], problem["retryable"]) == ("did_not_happen", True)
    assert response["Retry-After"] == "20"
    assert len(cluster.calls) == 3


def test_the_bucket_refills_evenly_up_to_its_size(api: Any, cluster: FakeCluster, clock: Clock) -> None:
    assert statuses(api, 4) == [200, 200, 200, 429]
    clock.now += 20
    assert statuses(api, 2) == [200, 429]
    clock.now += 41
    assert statuses(api, 3) == [200, 200, 429]
    clock.now += 3_600
    assert statuses(api, 4) == [200, 200, 200, 429]


def test_a_refused_request_is_not_counted(api: Any, cluster: FakeCluster, clock: Clock) -> None:
    assert statuses(api, 20) == [200] * 3 + [429] * 17
    clock.now += 20
    assert statuses(api, 1) == [200]


@pytest.mark.parametrize("jump_s", [-3_600, 3_600])
def test_a_clock_jump_locks_nobody_out(api: Any, cluster: FakeCluster, clock: Clock, jump_s: int) -> None:
    assert statuses(api, 4) == [200, 200, 200, 429]
    clock.now += jump_s
    assert statuses(api, 4) == [200, 200, 200, 429]


def test_users_and_scopes_are_counted_separately(api: Any, client: Any, cluster: FakeCluster, clock: Clock) -> None:
    assert statuses(api, 4)[-1] == 429
    assert [api.get("/api/v1/cluster").status_code for _ in range(4)] == [200, 200, 200, 429]
    token = AuthToken.objects.create(User.objects.create_superuser("carol"))[1]
    header = f"Bearer {token}"
    assert client.get("/api/v1/cluster", HTTP_AUTHORIZATION=header).status_code == 200


def test_a_scope_without_a_rate_is_not_counted(api: Any, clock: Clock) -> None:
    created = [api.post("/api/v1/tokens", {}, content_type="application/json") for _ in range(10)]
    assert {answer.status_code for answer in created} == {201}


def test_a_cache_that_fails_limits_nobody(
    api: Any, cluster: FakeCluster, clock: Clock, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    class Broken:
        def get(self, *arguments: Any) -> None:
            raise ConnectionError("no Redis")

    monkeypatch.setattr(CallerThrottle, "cache", Broken())
    with caplog.at_level(logging.WARNING):
        assert statuses(api, 5) == [200] * 5
    assert "no rate is limited: no Redis" in caplog.text


def test_rates_are_set_by_the_environment() -> None:
    assert api_settings.rates({}) == api_settings.RATES
    found = api_settings.rates({"TXSTORE_THROTTLE_TOKENS": "5/h", "TXSTORE_THROTTLE_QUESTIONS": "none"})
    assert (found["tokens"], found["questions"]) == ("5/h", None)


@pytest.mark.parametrize("rate", ["5", "0/min", "-1/min", "x/min", "5/year", "5/", "/min", "1.5/s"])
def test_an_invalid_rate_is_refused_with_the_name_of_its_variable(rate: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_THROTTLE_TOKENS"):
        api_settings.rates({"TXSTORE_THROTTLE_TOKENS": rate})


def test_the_cache_is_local_memory_or_redis() -> None:
    assert "locmem" in api_settings.cache("")["BACKEND"]
    assert api_settings.cache("redis://127.0.0.1:6379/1")["LOCATION"] == "redis://127.0.0.1:6379/1"
    for url in ("127.0.0.1:6379", "memcached://127.0.0.1", "file:///tmp/x"):
        with pytest.raises(ImproperlyConfigured, match="TXSTORE_CACHE_URL"):
            api_settings.cache(url)
