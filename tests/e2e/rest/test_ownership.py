"""Checks that transactions, idempotency keys and priorities belong to one user, and that others cannot affect them.

Two writers, an operator and programs take part, over REST and through the Python client.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from tests.support.accounts import ADD, balance, create_accounts
from tests.support.cluster import LocalCluster
from tests.support.rest import PATH, ApiClient, ApiResponse, check_problem, post
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import Forbidden
from txstore.protocol import ids

pytestmark = pytest.mark.usefixtures("bank")

CREATE_USERS = """
import json
from django.contrib.auth.models import Group, User
from knox.models import AuthToken
tokens = []
for name, group in (("alice", "writers"), ("alice", "writers"), ("mallory", "writers"), ("olga", "operators")):
    user, _ = User.objects.get_or_create(username=name)
    user.groups.set(Group.objects.filter(name=group))
    tokens.append(AuthToken.objects.create(user)[1])
print(json.dumps(tokens))
"""
READ = {"sql": "SELECT balance FROM wallets WHERE id = 3"}


@pytest.fixture(scope="module")
def bank(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        create_accounts(client)
        yield client


@pytest.fixture(scope="module")
def apis(web: WebServer) -> list[ApiClient]:
    tokens = json.loads(web.manage("shell", "--verbosity", "0", "-c", CREATE_USERS).splitlines()[-1])
    return [ApiClient(web.address, token) for token in tokens]


@pytest.fixture
def alice(apis: list[ApiClient]) -> ApiClient:
    return apis[0]


@pytest.fixture
def alice_elsewhere(apis: list[ApiClient]) -> ApiClient:
    """Acts as the same user with another token."""
    return apis[1]


@pytest.fixture
def mallory(apis: list[ApiClient]) -> ApiClient:
    return apis[2]


@pytest.fixture
def olga(apis: list[ApiClient]) -> ApiClient:
    """Acts as an operator, who may not write."""
    return apis[3]


def begin(api: ApiClient, account: int, **fields: str) -> str:
    """Begins a transaction that adds 5 to an account, and returns its path."""
    url = post(api, PATH, mode="interactive", **fields).headers["location"]
    result = post(api, f"{url}/statements", statements=[{"sql": ADD, "params": [5, account]}])
    assert result.status == 200, result
    return url


def test_another_user_can_do_nothing_with_an_open_transaction(
    alice: ApiClient, alice_elsewhere: ApiClient, mallory: ApiClient, bank: Cluster
) -> None:
    before = balance(bank, 3)
    url = begin(alice, 3)
    assert post(alice, f"{url}/savepoints", name="here").status == 200
    assert url.rpartition("/")[2] in [each["id"] for each in mallory.request("GET", PATH).body["results"]]
    tries = [
        post(mallory, f"{url}/statements", statements=[READ]),
        post(mallory, f"{url}/statements", statements=[{"sql": ADD, "params": [-5, 3]}]),
        post(mallory, f"{url}/savepoints", name="there"),
        post(mallory, f"{url}/savepoints/here/rollback"),
        post(mallory, f"{url}/commit"),
        post(mallory, f"{url}/rollback"),
        post(mallory, f"{url}/fence"),
    ]
    for response in tries:
        problem = check_problem(response, 403, "forbidden", "42501")
        assert "belongs to another user, so nothing was done" in problem["detail"]
        assert not problem["retryable"]
    status = mallory.request("GET", url).body
    assert status["state"] == "active"
    assert post(alice_elsewhere, f"{url}/commit").body["state"] == "committed"
    assert balance(bank, 3) == before + 5


def test_anybody_can_read_a_status_but_only_the_owner_can_fence(alice: ApiClient, mallory: ApiClient) -> None:
    id = alice.transact((ADD, [0, 3])).body["id"]
    assert mallory.txn_status(id).body["state"] == "committed"
    check_problem(mallory.fence(id), 403, "forbidden", "42501")
    assert alice.fence(id).body["state"] == "committed"


def test_an_operator_can_end_any_transaction_and_that_is_logged(
    web: WebServer, alice: ApiClient, olga: ApiClient, bank: Cluster
) -> None:
    before = balance(bank, 4)
    for action in ("rollback", "fence"):
        url = begin(alice, 4)
        check_problem(post(olga, f"{url}/commit"), 403, "forbidden")
        check_problem(post(olga, f"{url}/statements", statements=[READ]), 403, "forbidden")
        assert post(olga, f"{url}/{action}").body["state"] == "aborted"
        check_problem(post(alice, f"{url}/commit"), 409, "aborted")
    assert balance(bank, 4) == before
    listing = (
        "from monitoring.server.models import Operation; print(*Operation.objects.values_list('by', 'what'), sep='\\n')"
    )
    response = web.manage("shell", "--verbosity", "0", "-c", listing)
    id = url.rpartition("/")[2]
    assert f"('olga', 'resolve {id}')" in response
    assert "('olga', 'roll-back t" in response


def test_a_program_needs_the_operator_credential_to_use_a_users_transaction(
    local_cluster: LocalCluster, alice: ApiClient, bank: Cluster
) -> None:
    before = balance(bank, 5)
    id = begin(alice, 5).rpartition("/")[2]
    with pytest.raises(Forbidden):
        bank.attach(id).commit()
    with local_cluster.operator() as operator:
        operator.attach(id).commit()
    assert balance(bank, 5) == before + 5


def test_a_user_cannot_use_a_programs_transaction(alice: ApiClient, bank: Cluster) -> None:
    with bank.transaction() as txn:
        txn.execute(ADD, [0, 5])
        check_problem(post(alice, f"{PATH}/{txn.id}/commit"), 403, "forbidden")


# -- idempotency keys


def add_with_key(api: ApiClient, key: str, amount: int) -> ApiResponse:
    steps = [{"sql": ADD + " RETURNING balance", "params": [amount, 6]}]
    return api.request("POST", PATH, json.dumps({"statements": steps}).encode(), Idempotency_Key=key)


def test_the_same_key_means_a_separate_request_for_each_user(
    alice: ApiClient, alice_elsewhere: ApiClient, mallory: ApiClient, bank: Cluster
) -> None:
    before = balance(bank, 6)
    key = str(uuid4())
    first = add_with_key(alice, key, 1)
    check_problem(mallory.txn_status(key), 404, "not_found")
    assert "repeated" not in add_with_key(mallory, key, 1).body
    assert add_with_key(mallory, key, 1).body["results"][0]["rows"] == [[before + 2]]
    for api in (alice, alice_elsewhere):
        repeat = add_with_key(api, key, 1)
        assert (repeat.body["id"], repeat.body["repeated"]) == (first.body["id"], True)
        assert repeat.body["results"][0]["rows"] == [[before + 1]]
    assert alice_elsewhere.txn_status(key).body["transaction"] == first.body["id"]
    assert balance(bank, 6) == before + 2


def test_a_fence_of_a_key_stops_nobody_else(alice: ApiClient, mallory: ApiClient) -> None:
    key = str(uuid4())
    assert mallory.fence(key).body["state"] == "aborted"
    assert add_with_key(alice, key, 0).status == 200
    check_problem(add_with_key(mallory, key, 0), 409, "aborted")


# -- priorities


def test_a_priority_is_accepted_only_from_the_user_who_received_it(alice: ApiClient, mallory: ApiClient) -> None:
    older = begin(alice, 6)
    younger = begin(alice, 7)
    with ThreadPoolExecutor(1) as pool:
        won = pool.submit(post, alice, f"{older}/statements", statements=[{"sql": ADD, "params": [0, 7]}])
        lost = post(alice, f"{younger}/statements", statements=[{"sql": ADD, "params": [0, 6]}])
    assert won.result().status == 200
    priority = check_problem(lost, 409, "conflict", "40P01")["age"]
    assert priority.startswith(ids.priority_of(ids.from_text(younger.rpartition("/")[2])).hex())
    problem = check_problem(post(mallory, PATH, mode="interactive", age=priority), 400, "bad_request", "22023")
    assert "age belongs to another user" in problem["detail"]
    for forged in ("00" * 32, "00" * 20 + priority[40:], priority[:-1] + ("0" if priority[-1] != "0" else "1")):
        problem = check_problem(post(alice, PATH, mode="interactive", age=forged), 400, "bad_request", "22023")
        assert "did not come from an error" in problem["detail"]
    assert post(alice, f"{older}/rollback").status == 200
    assert post(alice, f"{begin(alice, 7, age=priority)}/rollback").status == 200
