"""Wrong passwords and tokens are limited for each user and address, and no attacker can lock a user out."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.contrib.auth.hashers import MD5PasswordHasher, PBKDF2PasswordHasher
from django.contrib.auth.models import User
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.test import Client

from monitoring.server.accounts import hashing, lockout
from monitoring.server.accounts.password_forms import ADDRESS, PERIOD_S, USER, USER_AT_ADDRESS
from monitoring.server.api.auth import WRONG_TOKENS
from nodes.workers.priority import KEEP_PRIORITY
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import FakeCluster
from txstore.config import environment

LOGIN = "/admin/login/"
PASSWORD = "right-and-long"


class Clock:
    now = 1_000_000_000.0

    def time(self) -> float:
        return self.now


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Any:
    clock = Clock()
    monkeypatch.setattr(lockout, "time", clock)
    caches["memory"].clear()
    return clock


@pytest.fixture(autouse=True)
def olga(settings: Any) -> User:
    settings.PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # a fast hasher
    return User.objects.create_user("olga", password=PASSWORD, is_staff=True)


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records every password that is hashed. Hashing accounts for nearly all of a login's response time."""
    found: list[str] = []
    encode = MD5PasswordHasher.encode

    def record(self: Any, password: str, salt: str) -> str:
        found.append(password)
        return str(encode(self, password, salt))

    monkeypatch.setattr(MD5PasswordHasher, "encode", record)
    return found


def log_in(client: Any, password: str = "wrong", name: str = "olga", address: str = "192.0.2.1", **headers: str) -> Any:
    return client.post(LOGIN, {"username": name, "password": password}, REMOTE_ADDR=address, **headers)


def test_after_too_many_wrong_passwords_the_page_says_when_to_try_again(
    client: Any, clock: Clock, hashed: list[str]
) -> None:
    assert [log_in(client).status_code for _ in range(USER_AT_ADDRESS.max_failures)] == [
        200
    ] * USER_AT_ADDRESS.max_failures
    hashed.clear()
    clock.now += 7
    response = log_in(client, PASSWORD)
    assert (response.status_code, response["Retry-After"], hashed) == (429, str(PERIOD_S - 7), [])
    assert f"Too many wrong passwords. Try again in {PERIOD_S - 7} seconds." in response.content.decode()
    clock.now += PERIOD_S - 7
    assert log_in(client, PASSWORD).status_code == 302


def test_after_a_wrong_password_the_next_ones_are_checked_in_the_background(
    client: Any, olga: User, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.PASSWORD_HASHERS = ["monitoring.server.accounts.hashing.Hasher"]
    olga.set_password(PASSWORD)
    olga.save()
    monkeypatch.delenv(KEEP_PRIORITY)
    increments = {"_foreground": hashing.FIRST_NICENESS, "_background": hashing.REPEATED_NICENESS}
    for name, increment in increments.items():
        monkeypatch.setattr(hashing, name, ThreadPoolExecutor(1, name, hashing._lower_priority, (increment,)))
    seen = []
    encode = PBKDF2PasswordHasher.encode
    niceness = os.nice(0)
    monkeypatch.setattr(PBKDF2PasswordHasher, "encode", lambda *args: seen.append(os.nice(0)) or encode(*args))
    assert [log_in(client).status_code, log_in(client, PASSWORD).status_code] == [200, 302]
    assert seen == [min(niceness + increment, 19) for increment in increments.values()]


def test_setting_the_clock_back_does_not_extend_a_lockout(client: Any, clock: Clock) -> None:
    assert [log_in(client).status_code for _ in range(USER_AT_ADDRESS.max_failures + 1)][-1] == 429
    clock.now -= 3_600
    assert log_in(client, PASSWORD).status_code == 302


def test_correct_passwords_are_never_limited(client: Any) -> None:
    assert [log_in(client, PASSWORD).status_code for _ in range(2 * USER_AT_ADDRESS.max_failures)] == [302] * 10


@pytest.mark.long
def test_an_attacker_at_one_address_does_not_stop_the_user_at_another(client: Any) -> None:
    for _ in range(USER.max_failures + ADDRESS.max_failures):
        log_in(client)
    assert log_in(client, PASSWORD).status_code == 429
    assert log_in(client, PASSWORD, address="192.0.2.2").status_code == 302


def test_an_address_that_tries_many_names_is_limited(client: Any, hashed: list[str]) -> None:
    for number in range(ADDRESS.max_failures):
        assert log_in(client, name=f"user{number}").status_code == 200
    assert log_in(client, PASSWORD).status_code == 429
    assert log_in(client, PASSWORD, address="192.0.2.2").status_code == 302


@pytest.mark.long
def test_a_known_browser_can_log_in_while_many_addresses_attack_its_user(client: Any) -> None:
    attacker = Client()
    assert log_in(client, PASSWORD).status_code == 302
    client.post("/admin/logout/")
    for number in range(USER.max_failures + 1):
        log_in(attacker, address=f"198.51.100.{number}")
    assert log_in(attacker, PASSWORD, address="203.0.113.1").status_code == 429
    assert log_in(client, PASSWORD).status_code == 302


def test_a_known_browser_has_its_own_limit_for_one_user_only(client: Any) -> None:
    User.objects.create_user("bob", password=PASSWORD, is_staff=True)
    assert log_in(client, PASSWORD).status_code == 302
    client.post("/admin/logout/")
    assert [log_in(client).status_code for _ in range(11)] == [200] * 10 + [429]
    assert [log_in(client, name="bob").status_code for _ in range(6)] == [200] * 5 + [429]


def test_an_unknown_name_costs_the_same_and_gets_the_same_answer(client: Any, hashed: list[str]) -> None:
    User.objects.create_user("idle", password=PASSWORD, is_staff=True, is_active=False)
    User.objects.create_user("guest", password=PASSWORD)
    User.objects.create_user("robot", is_staff=True)
    reported = set()
    for name in ("olga", "nobody", "idle", "guest", "robot"):
        hashed.clear()
        answers = [log_in(client, name=name).content.decode() for _ in range(USER_AT_ADDRESS.max_failures + 1)]
        assert len(hashed) == USER_AT_ADDRESS.max_failures, name
        reported.add(tuple("correct username" in text for text in answers))
    assert reported == {(True,) * USER_AT_ADDRESS.max_failures + (False,)}


def test_guessing_the_old_password_in_an_open_session_is_limited(client: Any, olga: User) -> None:
    client.force_login(olga)
    new = {"new_password1": "another-and-long", "new_password2": "another-and-long"}
    for _ in range(USER_AT_ADDRESS.max_failures):
        assert client.post("/admin/password_change/", {"old_password": "wrong", **new}).status_code == 200
    response = client.post("/admin/password_change/", {"old_password": PASSWORD, **new})
    assert response.status_code == 429
    assert "Too many wrong passwords" in response.content.decode()
    caches["default"].clear()
    assert client.post("/admin/password_change/", {"old_password": PASSWORD, **new}).status_code == 302


def test_a_forwarded_address_counts_only_behind_the_stated_number_of_proxies(client: Any, settings: Any) -> None:
    def status(forwarded: str) -> int:
        return int(log_in(client, HTTP_X_FORWARDED_FOR=forwarded).status_code)

    assert [status(f"192.0.2.{number}") for number in range(6)] == [200] * 5 + [429]
    settings.PROXIES = 1
    assert [status(f"192.0.2.{number}, 203.0.113.9") for number in range(6)] == [200] * 5 + [429]
    assert [status("203.0.113.10")] == [200]


@pytest.mark.parametrize(
    ("address", "forwarded", "found"),
    [
        ("192.0.2.1", "", "192.0.2.1"),
        ("192.0.2.1", "x", "192.0.2.1"),
        ("192.0.2.1", "198.51.100.1, 198.51.100.2", "198.51.100.2"),
        ("192.0.2.1", "2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
        ("192.0.2.1", "::ffff:198.51.100.2", "198.51.100.2"),
        ("", "", ""),
    ],
)
def test_all_addresses_of_one_machine_count_as_one(
    rf: Any, settings: Any, address: str, forwarded: str, found: str
) -> None:
    settings.PROXIES = 1
    request = rf.get("/", REMOTE_ADDR=address, HTTP_X_FORWARDED_FOR=forwarded)
    assert lockout.client_address(request) == found


@pytest.mark.parametrize("text", ["-1", "many", "1.5", "10", "²"])
def test_an_invalid_number_of_proxies_is_refused(text: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_PROXIES"):
        environment.proxies({"TXSTORE_PROXIES": text})


def test_without_redis_each_process_goes_on_counting(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: Any) -> None:
        raise ConnectionError("no Redis")

    monkeypatch.setattr(caches["default"], "add", broken)
    assert [log_in(client).status_code for _ in range(6)] == [200] * 5 + [429]


def test_wrong_tokens_are_limited_and_right_ones_are_not(api: Any, cluster: FakeCluster, clock: Clock) -> None:
    def status(**headers: str) -> int:
        return int(api.get("/api/v1/shards", **headers).status_code)

    wrong = {"HTTP_AUTHORIZATION": "Bearer wrong"}
    assert {status(**wrong) for _ in range(WRONG_TOKENS.max_failures)} == {401}
    refused = api.get("/api/v1/shards", **wrong)
    problem = check_problem(refused, 429, "too_many_requests")
    assert problem["outcome"] == "did_not_happen"
    assert 1 <= int(refused["Retry-After"]) <= WRONG_TOKENS.period_s
    assert status() == 200
    clock.now += WRONG_TOKENS.period_s
    assert status(**wrong) == 401


def test_an_attempt_that_another_overtakes_counts_in_the_same_period(clock: Any) -> None:
    count = ("overtaken", lockout.AttemptLimit(1, 600))
    earlier = iter([clock.now - 1])
    assert lockout.LoginAttempt(count).begin() == 0
    clock.time = lambda: next(earlier, clock.now)
    assert lockout.LoginAttempt(count).begin() > 0
