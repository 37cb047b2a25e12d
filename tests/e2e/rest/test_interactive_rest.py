"""Tests interactive transactions over REST, where requests are independent and may arrive in any state."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.accounts import ADD, BALANCE, balance, create_accounts
from tests.support.cluster import LocalCluster
from tests.support.rest import PATH, ApiClient, check_problem, post
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.protocol import ids

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def bank(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        create_accounts(client)
        yield client


@pytest.fixture(scope="module")
def api(web: WebServer, bank: Cluster) -> ApiClient:
    return ApiClient(web.address, web.token)


def test_a_transaction_over_rest_runs_from_begin_to_status(api: ApiClient, bank: Cluster) -> None:
    before = balance(bank, 11)
    begun = post(api, PATH, mode="interactive")
    assert (begun.status, begun.body["state"], begun.body["idle_ms"]) == (201, "active", 30_000)
    url = begun.headers["location"]
    assert url == f"{PATH}/{begun.body['id']}"
    step = {"sql": ADD + " RETURNING balance", "params": [1, 11], "expect_rows": 1}
    for count in (1, 2):
        result = post(api, f"{url}/statements", statements=[step], timeout_ms=30_000)
        assert (result.status, result.body["state"]) == (200, "active"), result
        assert result.body["results"] == [{"columns": ["balance"], "rows": [[before + count]], "row_count": 1}]
    assert post(api, f"{url}/savepoints", name="here").body == {"id": begun.body["id"], "state": "active"}
    assert post(api, f"{url}/statements", statements=[step]).status == 200
    assert post(api, f"{url}/savepoints/here/rollback").status == 200
    check_problem(post(api, f"{url}/savepoints/nowhere/rollback"), 400, "bad_request", "3B001")
    assert balance(bank, 11) == before
    response = post(api, f"{url}/commit", timeout_ms=30_000)
    assert (response.status, response.body["state"], response.body["id"]) == (200, "committed", begun.body["id"])
    assert balance(bank, 11) == before + 2
    status = api.request("GET", url).body
    assert (status["state"], status["commit_ts"]) == ("committed", response.body["commit_ts"])
    for action, body in (("statements", {"statements": [step]}), ("savepoints", {"name": "late"})):
        check_problem(post(api, f"{url}/{action}", **body), 409, "aborted", "25P01", outcome="happened")
    again = post(api, f"{url}/commit")
    assert (again.status, again.body["commit_ts"]) == (200, response.body["commit_ts"])
    assert balance(bank, 11) == before + 2
    bank.execute(ADD, [-2, 11])


def test_a_rollback_may_be_repeated_and_a_later_commit_is_refused(api: ApiClient, bank: Cluster) -> None:
    before = balance(bank, 12)
    url = post(api, PATH, mode="interactive").headers["location"]
    assert post(api, f"{url}/statements", statements=[{"sql": ADD, "params": [1, 12]}]).status == 200
    for _ in range(2):
        response = post(api, f"{url}/rollback")
        assert (response.status, response.body["state"]) == (200, "aborted"), response
    check_problem(post(api, f"{url}/commit"), 409, "aborted")
    assert balance(bank, 12) == before


def test_a_failed_statement_is_reported_with_its_index(api: ApiClient, bank: Cluster) -> None:
    url = post(api, PATH, mode="interactive").headers["location"]
    steps = [{"sql": ADD, "params": [1, 1]}, {"sql": ADD, "params": [-1_000, 2]}]
    problem = check_problem(post(api, f"{url}/statements", statements=steps), 409, "constraint", "23514")
    assert problem["statement"] == 1
    check_problem(post(api, f"{url}/statements", statements=[steps[0]]), 409, "aborted", "25P02")
    check_problem(post(api, f"{url}/commit"), 409, "aborted", "25P02")
    assert (balance(bank, 1), balance(bank, 2)) == (BALANCE, BALANCE)


def test_foreign_and_unused_ids_are_refused(api: ApiClient) -> None:
    real_id = ids.from_text(post(api, PATH, mode="interactive").body["id"])
    foreign = ids.to_text(ids.new_txn_id(1 << 20, 1, 1, 1, "c1", b"another cluster!"))
    unused = ids.to_text(ids.new_txn_id(ids.time_of(real_id), 1, 1, 1 << 39, "c1", real_id[22:], ids.owner_of(real_id)))
    select = [{"sql": "SELECT 1"}]
    for text in (foreign, "t1"):
        check_problem(post(api, f"{PATH}/{text}/statements", statements=select), 404, "not_found")
    response = post(api, f"{PATH}/{unused}/statements", statements=select)
    check_problem(response, 409, "aborted", outcome="did_not_happen")
