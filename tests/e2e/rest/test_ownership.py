"""Checks that transactions, idempotency keys and ages belong to one user, and that others cannot affect them.

Two writers, an operator and programs take part, over REST and through the Python client.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from uuid import uuid4

import pytest

from tests.support.accounts import ADD, balance, create_accounts
from tests.support.cluster import LocalCluster
from tests.support.rest import PATH, Answer, Door, check_problem, post
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import Forbidden
from txstore.protocol import ids

pytestmark = pytest.mark.usefixtures("bank")

MAKE_USERS = """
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
READ = {"sql": "SELECT balance FROM held WHERE id = 3"}


@pytest.fixture(scope="module")
def bank(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        create_accounts(client)
        yield client


@pytest.fixture(scope="module")
def doors(web: WebServer) -> list[Door]:
    tokens = json.loads(web.manage("shell", "--verbosity", "0", "-c", MAKE_USERS).splitlines()[-1])
    return [Door(web.address, token) for token in tokens]


@pytest.fixture
def alice(doors: list[Door]) -> Door:
    return doors[0]


@pytest.fixture
def alice_elsewhere(doors: list[Door]) -> Door:
    """Acts as the same user with another token."""
    return doors[1]


@pytest.fixture
def mallory(doors: list[Door]) -> Door:
    return doors[2]


@pytest.fixture
def olga(doors: list[Door]) -> Door:
    """Acts as an operator, who may not write."""
    return doors[3]


def begun(door: Door, account: int, **fields: str) -> str:
    """Begins a transaction that adds 5 to an account, and returns its path."""
    at = post(door, PATH, mode="interactive", **fields).headers["location"]
    ran = post(door, f"{at}/statements", statements=[{"sql": ADD, "params": [5, account]}])
    assert ran.status == 200, ran
    return at


def test_another_user_can_do_nothing_with_an_open_transaction(
    alice: Door, alice_elsewhere: Door, mallory: Door, bank: Cluster
) -> None:
    before = balance(bank, 3)
    at = begun(alice, 3)
    assert post(alice, f"{at}/savepoints", name="here").status == 200
    assert at.rpartition("/")[2] in [each["id"] for each in mallory.ask("GET", PATH).body["results"]]
    tries = [
        post(mallory, f"{at}/statements", statements=[READ]),
        post(mallory, f"{at}/statements", statements=[{"sql": ADD, "params": [-5, 3]}]),
        post(mallory, f"{at}/savepoints", name="there"),
        post(mallory, f"{at}/savepoints/here/rollback"),
        post(mallory, f"{at}/commit"),
        post(mallory, f"{at}/rollback"),
        post(mallory, f"{at}/fence"),
    ]
    for answer in tries:
        problem = check_problem(answer, 403, "forbidden", "42501")
        assert "belongs to another user, so nothing was done" in problem["detail"]
        assert not problem["retryable"]
    fate = mallory.ask("GET", at).body
    assert fate["state"] == "active"
    assert post(alice_elsewhere, f"{at}/commit").body["state"] == "committed"
    assert balance(bank, 3) == before + 5


def test_anybody_can_read_a_fate_but_only_the_owner_can_fence(alice: Door, mallory: Door) -> None:
    id = alice.transact((ADD, [0, 3])).body["id"]
    assert mallory.fate(id).body["state"] == "committed"
    check_problem(mallory.fence(id), 403, "forbidden", "42501")
    assert alice.fence(id).body["state"] == "committed"


def test_an_operator_can_end_any_transaction_and_that_is_logged(
    web: WebServer, alice: Door, olga: Door, bank: Cluster
) -> None:
    before = balance(bank, 4)
    for verb in ("rollback", "fence"):
        at = begun(alice, 4)
        check_problem(post(olga, f"{at}/commit"), 403, "forbidden")
        check_problem(post(olga, f"{at}/statements", statements=[READ]), 403, "forbidden")
        assert post(olga, f"{at}/{verb}").body["state"] == "aborted"
        check_problem(post(alice, f"{at}/commit"), 409, "aborted")
    assert balance(bank, 4) == before
    listing = (
        "from txstore.server.models import Operation; print(*Operation.objects.values_list('by', 'what'), sep='\\n')"
    )
    told = web.manage("shell", "--verbosity", "0", "-c", listing)
    id = at.rpartition("/")[2]
    assert f"('olga', 'resolve {id}')" in told
    assert "('olga', 'roll-back t" in told


def test_a_program_needs_the_operator_credential_to_use_a_users_transaction(
    local_cluster: LocalCluster, alice: Door, bank: Cluster
) -> None:
    before = balance(bank, 5)
    id = begun(alice, 5).rpartition("/")[2]
    with pytest.raises(Forbidden):
        bank.opened(id).commit()
    with local_cluster.operator() as operator:
        operator.opened(id).commit()
    assert balance(bank, 5) == before + 5


def test_a_user_cannot_use_a_programs_transaction(alice: Door, bank: Cluster) -> None:
    with bank.transaction() as txn:
        txn.execute(ADD, [0, 5])
        check_problem(post(alice, f"{PATH}/{txn.id}/commit"), 403, "forbidden")


# -- idempotency keys


def keyed(door: Door, key: str, amount: int) -> Answer:
    steps = [{"sql": ADD + " RETURNING balance", "params": [amount, 6]}]
    return door.ask("POST", PATH, json.dumps({"statements": steps}).encode(), Idempotency_Key=key)


def test_the_same_key_means_a_separate_request_for_each_user(
    alice: Door, alice_elsewhere: Door, mallory: Door, bank: Cluster
) -> None:
    before, key = balance(bank, 6), str(uuid4())
    first = keyed(alice, key, 1)
    check_problem(mallory.fate(key), 404, "not_found")
    assert "repeated" not in keyed(mallory, key, 1).body
    assert keyed(mallory, key, 1).body["results"][0]["rows"] == [[before + 2]]
    for door in (alice, alice_elsewhere):
        repeat = keyed(door, key, 1)
        assert (repeat.body["id"], repeat.body["repeated"]) == (first.body["id"], True)
        assert repeat.body["results"][0]["rows"] == [[before + 1]]
    assert alice_elsewhere.fate(key).body["transaction"] == first.body["id"]
    assert balance(bank, 6) == before + 2


def test_a_fence_of_a_key_stops_nobody_else(alice: Door, mallory: Door) -> None:
    key = str(uuid4())
    assert mallory.fence(key).body["state"] == "aborted"
    assert keyed(alice, key, 0).status == 200
    check_problem(keyed(mallory, key, 0), 409, "aborted")


# -- ages


def test_an_age_is_accepted_only_from_the_user_who_received_it(alice: Door, mallory: Door) -> None:
    older = post(alice, PATH, mode="interactive").headers["location"]
    younger = begun(alice, 7)
    assert post(alice, f"{older}/statements", statements=[{"sql": ADD, "params": [0, 7]}]).status == 200
    age = check_problem(post(alice, f"{younger}/commit"), 409, "conflict")["age"]
    assert age.startswith(ids.age_of(ids.from_text(younger.rpartition("/")[2])).hex())
    problem = check_problem(post(mallory, PATH, mode="interactive", age=age), 400, "bad_request", "22023")
    assert "age belongs to another user" in problem["detail"]
    for forged in ("00" * 32, "00" * 20 + age[40:], age[:-1] + ("0" if age[-1] != "0" else "1")):
        problem = check_problem(post(alice, PATH, mode="interactive", age=forged), 400, "bad_request", "22023")
        assert "did not come from an error" in problem["detail"]
    assert post(alice, f"{older}/rollback").status == 200
    assert post(alice, f"{begun(alice, 7, age=age)}/rollback").status == 200
