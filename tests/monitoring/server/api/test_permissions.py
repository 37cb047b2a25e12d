"""Users get the right to read or write from a group, from a direct permission, or as superusers."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group, Permission, User
from knox.models import AuthToken

from monitoring.server.models import Operation
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import KEY, TXN, FakeCluster
from txstore.errors import BadRequest, Forbidden, NotSupported
from txstore.protocol import ids

NOT_OWNER = Forbidden("the transaction belongs to another user")
READ_PATHS = ["cluster", "tables", "tables/accounts", "shards", "placement", "balancer", f"transactions/{TXN}"]


@pytest.fixture
def client_for(client: Any) -> Any:
    """Returns a factory that creates a user and gives a function to send (method, path, body) as that user."""

    def make(groups: list[str], permissions: list[str] = [], **fields: Any) -> Any:  # noqa: B006
        user = User.objects.create_user("bob", **fields)
        user.groups.set(Group.objects.filter(name__in=groups))
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        token = AuthToken.objects.create(user)[1]

        def send(method: str, path: str, body: Any = None) -> Any:
            options: dict[str, Any] = {"HTTP_AUTHORIZATION": f"Bearer {token}", "content_type": "application/json"}
            return getattr(client, method)(f"/api/v1/{path}", body, **options)

        return send

    return make


def test_the_groups_are_made_by_the_migration() -> None:
    found = {group.name: {p.codename for p in group.permissions.all()} for group in Group.objects.all()}
    assert found == {"readers": {"read"}, "writers": {"read", "write"}, "operators": {"read", "operate"}}


def test_a_user_without_a_group_is_refused_before_the_store_is_asked(client_for: Any, cluster: FakeCluster) -> None:
    send = client_for([])
    for path in READ_PATHS:
        assert "readers" in check_problem(send("get", path), 403, "forbidden")["detail"]
    check_problem(send("post", "transactions", {"statements": [{"sql": "SELECT 1"}]}), 403, "forbidden")
    check_problem(send("post", f"transactions/{TXN}/fence", {}), 403, "forbidden")
    assert cluster.calls == []


@pytest.mark.parametrize(
    "who", [(["readers"],), (["writers"],), ([], ["read"]), ([], ["write", "read"])], ids=lambda who: str(who)
)
def test_the_read_permission_opens_every_read_endpoint(client_for: Any, cluster: FakeCluster, who: Any) -> None:
    send = client_for(*who)
    assert {send("get", path).status_code for path in READ_PATHS} == {200}


@pytest.mark.parametrize("options", [{}, {"read_only": True}, {"read_only": False}, {"read_only": None}])
def test_the_request_of_a_reader_is_always_read_only(
    client_for: Any, cluster: FakeCluster, options: dict[str, Any]
) -> None:
    send = client_for(["readers"])
    assert send("post", "transactions", {"statements": [{"sql": "SELECT 1"}], **options}).status_code == 200
    (_, request) = cluster.calls[-1]
    assert request.read_only is True


def test_a_write_by_a_reader_is_forbidden(client_for: Any, cluster: FakeCluster) -> None:
    send = client_for(["readers"])
    cluster.responses["submit"] = BadRequest("the transaction is read only and a statement writes", sqlstate="25006")
    problem = check_problem(send("post", "transactions", {"statements": [{"sql": "DELETE FROM a"}]}), 403, "forbidden")
    assert (problem["sqlstate"], problem["outcome"]) == ("42501", "did_not_happen")
    assert "bob" in problem["detail"]
    assert "writers" in problem["detail"]


def test_a_reader_gets_other_errors_unchanged(client_for: Any, cluster: FakeCluster) -> None:
    send = client_for(["readers"])
    for error in (BadRequest("no such table", sqlstate="42P01"), NotSupported("DROP TABLE")):
        cluster.responses["submit"] = error
        check_problem(send("post", "transactions", {"statements": [{"sql": "x"}]}), 400, error.code)


def test_a_reader_may_not_fence(client_for: Any, cluster: FakeCluster) -> None:
    check_problem(client_for(["readers"])("post", f"transactions/{TXN}/fence", {}), 403, "forbidden")
    assert cluster.calls == []


@pytest.mark.parametrize("who", [{"groups": ["writers"]}, {"groups": [], "is_superuser": True}], ids=str)
def test_writers_and_superusers_may_write_and_fence(client_for: Any, cluster: FakeCluster, who: Any) -> None:
    send = client_for(**who)
    assert send("post", "transactions", {"statements": [{"sql": "DELETE FROM a"}]}).status_code == 200
    assert cluster.calls[-1][1].read_only is None
    assert send("post", f"transactions/{TXN}/fence", {}).status_code == 200


def test_a_writer_who_writes_in_a_read_only_request_gets_400(client_for: Any, cluster: FakeCluster) -> None:
    cluster.responses["submit"] = BadRequest("the transaction is read only and a statement writes", sqlstate="25006")
    body = {"statements": [{"sql": "DELETE FROM a"}], "read_only": True}
    check_problem(client_for(["writers"])("post", "transactions", body), 400, "bad_request")


# -- ownership of transactions

ABORT_ACTIONS = ["fence", "rollback"]
BODIES: dict[str, dict[str, Any]] = {"statements": {"statements": [{"sql": "SELECT 1"}]}, "savepoints": {"name": "a"}}


def owned_by(user: User) -> str:
    return ids.to_text(ids.new_txn_id(7 << 16, 1, 1, 1, "c1", b"abc", user.pk))


@pytest.mark.parametrize("action", ["statements", "commit", "rollback", "savepoints", "savepoints/a/rollback", "fence"])
def test_the_nodes_receive_the_user_and_check_ownership(client_for: Any, cluster: FakeCluster, action: str) -> None:
    send = client_for(["writers"])
    assert send("post", f"transactions/{TXN}/{action}", BODIES.get(action, {})).status_code == 200
    assert cluster.users == [User.objects.get(username="bob").pk]
    cluster.responses |= dict.fromkeys(("fence", "run", "commit", "rollback", "savepoint", "rollback_to"), NOT_OWNER)
    problem = check_problem(send("post", f"transactions/{TXN}/{action}", BODIES.get(action, {})), 403, "forbidden")
    assert problem["detail"] == str(NOT_OWNER)


@pytest.mark.parametrize("action", ABORT_ACTIONS)
def test_an_operator_ends_the_transaction_of_another_user_and_it_is_logged(
    client_for: Any, cluster: FakeCluster, action: str
) -> None:
    assert client_for(["operators"])("post", f"transactions/{TXN}/{action}", {}).status_code == 200
    assert (cluster.users, [name for name, _ in cluster.calls]) == ([ids.owner_of(ids.from_text(TXN))], [action])
    operation = Operation.objects.get()
    assert (operation.by, operation.via, operation.outcome) == ("bob", "REST", "happened")


@pytest.mark.parametrize("action", ABORT_ACTIONS)
def test_an_operator_ends_their_own_transaction_as_an_ordinary_user(
    client_for: Any, cluster: FakeCluster, action: str
) -> None:
    send = client_for(["operators", "writers"])
    bob = User.objects.get(username="bob")
    assert send("post", f"transactions/{owned_by(bob)}/{action}", {}).status_code == 200
    assert (cluster.users, Operation.objects.count()) == ([bob.pk], 0)


def test_an_operator_can_fence_only_their_own_keys(client_for: Any, cluster: FakeCluster) -> None:
    assert client_for(["operators"])("post", f"transactions/{KEY}/fence", {}).status_code == 200
    assert cluster.users == [User.objects.get(username="bob").pk]


def test_an_operator_who_may_not_write_runs_nothing_in_a_transaction(client_for: Any, cluster: FakeCluster) -> None:
    send = client_for(["operators"])
    for action in ("statements", "commit", "savepoints"):
        check_problem(send("post", f"transactions/{TXN}/{action}", {}), 403, "forbidden")
    assert cluster.calls == []


def test_a_reader_may_not_fence_by_ending_a_transaction(client_for: Any, cluster: FakeCluster) -> None:
    check_problem(client_for(["readers"])("delete", f"transactions/{TXN}"), 403, "forbidden")
    assert cluster.calls == []


def test_a_reader_cannot_make_the_server_match_long_texts(client_for: Any, cluster: FakeCluster) -> None:
    send = client_for(["readers"])
    long = "a" * 1_001
    check_problem(send("post", "tokens", {"user": long}), 400, "bad_request")
    check_problem(send("post", "transactions", {"statements": [{"sql": "x"}], "as_of": long}), 400, "bad_request")
