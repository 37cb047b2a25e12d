"""Tests requests that name registered databases, and how the admin's form stores their passwords."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from django.db import connections
from django.test import override_settings

from monitoring.server.accounts.encryption import DecryptionError, decrypt, encrypt
from monitoring.server.api.endpoints.transactions import OneShot
from monitoring.server.api.validation import read_body
from monitoring.server.databases import commands, registry
from monitoring.server.databases.models import Database
from tests.support.fake_api import FakeCluster
from txstore.errors import BadRequest

PATH = "/api/v1/transactions"
ADD = "/admin/databases/database/add/"
BILLING = {"database": "billing", "sql": "SELECT 1"}
FORM = {"name": "billing", "host": "db.example", "port": 5432, "database": "bills", "user": "app", "sslmode": "require"}


def test_each_statement_names_its_database() -> None:
    data = {"statements": [BILLING, {"sql": "SELECT 1"}]}
    assert read_body(data, OneShot).databases() == ["billing", ""]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"statements": [{"database": "", "sql": "SELECT 1"}]}, '"database" must be the name'),
        ({"statements": [{"database": None, "sql": "SELECT 1"}]}, '"database" must be the name'),
        ({"statements": [{"database": ["billing"], "sql": "SELECT 1"}]}, '"database" must be the name'),
        ({"statements": [{"database": "bill\0ing", "sql": "SELECT 1"}]}, '"database" must be the name'),
        ({"statements": [{**BILLING, "params": {"id": 1}}]}, '"params" must be a list'),
        ({"statements": [BILLING], "as_of": "-5s"}, '"as_of" and "max_staleness_ms"'),
        ({"statements": [BILLING], "max_staleness_ms": 5}, '"as_of" and "max_staleness_ms"'),
        ({"statements": [BILLING], "mode": "interactive"}, "not known"),
        ({"statements": [BILLING]}, "there is no database 'billing' that the user admin may use"),
    ],
)
def test_an_invalid_request_for_a_database_is_refused(api: Any, cluster: FakeCluster, body: Any, message: str) -> None:
    response = api.post(PATH, body, content_type="application/json")
    assert response.status_code == 400
    assert message in response.json()["detail"]
    assert cluster.calls == []


def test_an_interactive_transaction_takes_no_database(api: Any, cluster: FakeCluster) -> None:
    response = api.post(f"{PATH}/t{'a' * 40}/statements", {"statements": [BILLING]}, content_type="application/json")
    assert (response.status_code, cluster.calls) == (400, [])
    assert "not in an interactive one" in response.json()["detail"]


@pytest.mark.parametrize(
    "sql", ["select 1", " /* a */ -- b\n ( SELECT 1)", "With a AS (SELECT 1) TABLE a", "VALUES (1)"]
)
def test_statements_that_read_or_write_rows_are_accepted(sql: str) -> None:
    commands.require_dml(sql, 0)


@pytest.mark.parametrize(
    "sql",
    ["SELECTED", " " * 10_000 + "SELECT 1", "/* SELECT */", "/* /* */ SELECT 1 */ COMMIT", "-- SELECT 1", "SET a = 1"],
)
def test_statements_of_other_kinds_are_refused(sql: str) -> None:
    with pytest.raises(BadRequest) as refused:
        commands.require_dml(sql, 3)
    assert refused.value.info.statement == 3


def test_a_password_that_an_earlier_version_encrypted_still_decrypts() -> None:
    stored = "gAAAAABrNB6h1sBPh4-3qxHV5ReAerB_2T2K_SotrJAgUHHXUxGKVbri-78r9LXdzPJV2AArBazNWGPXAYq9OVudsRxZUffNPg=="
    with override_settings(SECRET_KEY="a fixed key"):
        assert decrypt(stored) == "pässword"


def test_decrypting_a_password_needs_the_same_secret_key() -> None:
    text = encrypt("pässword")
    assert "pässword" not in text
    assert text != encrypt("pässword")
    assert decrypt(text) == "pässword"
    for other in (text[:-1] + ("a" if text[-1] != "a" else "b"), "b" + text[1:], ""):
        with pytest.raises(DecryptionError):
            decrypt(other)
    with override_settings(SECRET_KEY="another"), pytest.raises(DecryptionError):
        decrypt(text)


def test_the_form_keeps_a_password_and_never_shows_it(client: Any) -> None:
    client.force_login(User.objects.get(username="admin"))
    assert client.post(ADD, {**FORM, "password": " s3cret "}).status_code == 302
    row = Database.objects.get()
    page = f"/admin/databases/database/{row.pk}/change/"
    assert client.post(page, {**FORM, "user": "other"}).status_code == 302
    row.refresh_from_db()
    assert (row.user, decrypt(row.password_encrypted)) == ("other", " s3cret ")
    moved = client.post(page, {**FORM, "host": "elsewhere.example"})
    assert "Another server gets the password" in moved.content.decode()
    wrong = client.post(page, {**FORM, "name": "NOT A NAME", "password": "s3cret2"})
    for shown in (client.get(page), moved, wrong):
        assert "s3cret" not in shown.content.decode()
    assert "s3cret" not in repr(row) + str(row)


def test_only_listed_users_listed_groups_and_superusers_may_use_a_database(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "settings", connections.settings)  # undoes this test's registrations
    row = Database.objects.create(**FORM)
    users = {name: User.objects.create_user(name) for name in ("alice", "bob", "mallory")}
    group = Group.objects.create(name="billers")
    users["bob"].groups.add(group)
    row.users.add(users["alice"])
    row.groups.add(group)
    users["admin"] = User.objects.get(username="admin")
    allowed = {name for name, user in users.items() if registry.usable(user, ["billing", "nowhere"])}
    assert allowed == {"alice", "bob", "admin"}
