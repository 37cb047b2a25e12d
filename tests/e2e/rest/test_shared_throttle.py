"""Checks that two web servers share their counts of requests and wrong passwords in Redis.

Without Redis, requests are not limited, and each server counts wrong passwords separately.
"""

from __future__ import annotations

from collections.abc import Iterator

import httpx
import pytest

from monitoring.server.accounts.password_forms import USER_AT_ADDRESS
from tests.support.admin import AdminClient
from tests.support.cluster import LocalCluster
from tests.support.logs import log_errors
from tests.support.redis import Redis, redis_server
from tests.support.rest import ApiClient, check_problem
from tests.support.web import WebServer

pytestmark = pytest.mark.long


@pytest.fixture
def redis() -> Iterator[Redis]:
    with redis_server() as server:
        yield server


def bad_login(login: AdminClient) -> int:
    """Tries a wrong password and returns the HTTP status."""
    try:
        login.post("/admin/login/", {"username": "admin", "password": "wrong"})
    except httpx.HTTPStatusError as error:
        return error.response.status_code
    return 200


def test_servers_share_one_count_while_redis_is_up(local_cluster: LocalCluster, redis: Redis) -> None:
    settings = {"TXSTORE_CACHE_URL": redis.url, "TXSTORE_THROTTLE_QUESTIONS": "20/day"}
    webs = [WebServer(local_cluster, **settings) for _ in range(2)]
    try:
        for web in webs:
            web.start()
        first, second = (ApiClient(web.address, web.token) for web in webs)
        statuses = [api.request("GET", "/api/v1/shards").status for _ in range(10) for api in (first, second)]
        assert statuses == [200] * 20
        for api in (first, second):
            check_problem(api.request("GET", "/api/v1/shards"), 429, "too_many_requests")
        logins = [AdminClient(web.address) for web in webs]
        wrong = [bad_login(login) for _ in range(USER_AT_ADDRESS.max_failures) for login in logins]
        assert wrong == [200] * USER_AT_ADDRESS.max_failures + [429] * USER_AT_ADDRESS.max_failures
        redis.kill()
        assert [bad_login(logins[0]) for _ in range(USER_AT_ADDRESS.max_failures + 1)] == [
            200
        ] * USER_AT_ADDRESS.max_failures + [429]
        for api in (first, second):
            assert [api.request("GET", "/api/v1/shards").status for _ in range(3)] == [200] * 3
        assert "no rate is limited" in webs[0].log.read_text()
    finally:
        for web in webs:
            web.stop()
    assert log_errors(local_cluster.directory) == []
