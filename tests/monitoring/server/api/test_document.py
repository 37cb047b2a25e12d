"""The OpenAPI document is valid, complete and public. Its page loads everything from this server."""

from __future__ import annotations

import re
import subprocess
import sys
from typing import Any

import pytest
from django.urls import URLPattern
from jsonschema import Draft202012Validator

from monitoring.server import urls
from monitoring.server.api.examples import PROBLEMS
from monitoring.server.api.openapi import document
from tests.support.fake_api import FakeCluster
from tests.support.lint import ROOT
from txstore import problems
from txstore.errors import ErrorInfo

SCHEMAS = document()["components"]["schemas"]
PUBLIC_PATHS = {"/healthz", "/readyz", "/metrics", "/api/schema/", "/api/docs/"}


@pytest.fixture
def openapi(client: Any) -> dict[str, Any]:
    response = client.get("/api/schema/")
    assert response["Content-Type"] == "application/json"
    found: dict[str, Any] = response.json()
    return found


CONCURRENT_SCRIPT = """
import threading
import django
django.setup()
import monitoring.server.urls
from monitoring.server.api.openapi import document
from monitoring.server.pages.docs import read
answers = []
page = "reference/errors.md"
threads = [threading.Thread(target=lambda: answers.append((document(), read(page)))) for _ in range(16)]
for thread in threads: thread.start()
for thread in threads: thread.join()
assert len(answers) == 16, len(answers)
assert all(answer == answers[0] for answer in answers)
"""


@pytest.mark.long
def test_many_first_requests_at_once_get_the_whole_document() -> None:
    """Runs in a new process, because this one has already initialized the libraries."""
    run = subprocess.run(
        [sys.executable, "-c", CONCURRENT_SCRIPT], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr[-3_000:]


def operations(openapi: dict[str, Any]) -> list[tuple[str, str, dict[str, Any]]]:
    return [(path, method, each) for path, methods in openapi["paths"].items() for method, each in methods.items()]


def validator_for(name: str) -> Draft202012Validator:
    return Draft202012Validator({"$ref": f"#/components/schemas/{name}", "components": {"schemas": SCHEMAS}})


def test_every_address_of_the_api_is_described_and_no_other(openapi: dict[str, Any]) -> None:
    routes = {str(each.pattern) for each in urls.urlpatterns if isinstance(each, URLPattern)}
    paths = {"/" + re.sub("<[a-z]+:([a-z]+)>", r"{\1}", route) for route in routes if not route.startswith("^")}
    assert set(openapi["paths"]) == paths - {"/"}


def test_every_path_is_described_with_the_methods_that_it_takes(openapi: dict[str, Any], api: Any) -> None:
    for path, methods in openapi["paths"].items():
        if path not in PUBLIC_PATHS:
            refused = api.generic("PATCH", re.sub("{.*?}", "0", path))
            allowed = {method.strip().lower() for method in refused["Allow"].split(",")} - {"head"}
            assert (path, set(methods)) == (path, allowed)


def test_every_operation_lists_the_common_errors(openapi: dict[str, Any]) -> None:
    for path, _, operation in operations(openapi):
        if path in PUBLIC_PATHS:
            assert operation["security"] == [{}]
            continue
        assert operation["security"] == [{"bearer": []}]
        assert {"400", "401", "403", "429", "500", "503"} <= set(operation["responses"])
        assert ("404" in operation["responses"]) >= ("{" in path)
        assert ({"413", "415"} <= set(operation["responses"])) == ("requestBody" in operation)
    assert openapi["components"]["securitySchemes"] == {"bearer": {"type": "http", "scheme": "bearer"}}


def test_every_status_and_code_of_the_table_has_its_answer_with_an_example(openapi: dict[str, Any]) -> None:
    answers = openapi["components"]["responses"]
    assert set(answers) == {f"Error{row.status}" for row in problems.PROBLEM_TYPES.values()}
    shown = {code for answer in answers.values() for code in answer["content"][problems.PROBLEM_JSON]["examples"]}
    # Lost results are never reported as an error. The successful answer has a flag for them.
    assert shown == set(problems.PROBLEM_TYPES) - {"results_lost"}
    for answer in answers.values():
        content = answer["content"][problems.PROBLEM_JSON]
        validator = Draft202012Validator({**content["schema"], "components": openapi["components"]})
        for example in content["examples"].values():
            validator.validate(example["value"])


@pytest.mark.parametrize("info", PROBLEMS, ids=lambda info: info.code)
def test_an_error_example_agrees_with_its_class(info: ErrorInfo) -> None:
    from txstore.errors import StoreError

    error_class = type(StoreError.of(info))
    assert (info.outcome, info.retryable) == (error_class.outcome, error_class.retryable) or error_class is StoreError


def test_every_reference_resolves(openapi: dict[str, Any]) -> None:
    def references(value: Any) -> list[str]:
        if isinstance(value, dict):
            direct = [value["$ref"]] if isinstance(value.get("$ref"), str) else []
            return direct + [each for inner in value.values() for each in references(inner)]
        return [each for inner in value for each in references(inner)] if isinstance(value, list) else []

    found = set(references(openapi))
    assert found
    for reference in found:
        at: Any = openapi
        for part in reference.removeprefix("#/").split("/"):
            at = at[part]
    names = {each["operationId"] for _, _, each in operations(openapi)}
    linked = {
        link["operationId"]
        for _, _, each in operations(openapi)
        for answer in each["responses"].values()
        for link in answer.get("links", {}).values()
    }
    assert linked
    assert linked <= names


def test_every_schema_is_valid_json_schema() -> None:
    for name in SCHEMAS:
        Draft202012Validator.check_schema(SCHEMAS[name])


@pytest.mark.parametrize(
    "body",
    [{"statements": []}, {"statements": [{"sql": "x", "y": 1}]}, {"mode": "interactive", "read_only": True}],
)
def test_the_document_refuses_what_the_api_refuses(body: Any, api: Any, cluster: FakeCluster) -> None:
    assert not validator_for("Transaction").is_valid(body)
    assert api.post("/api/v1/transactions", body, content_type="application/json").status_code == 400


def test_responses_match_their_schemas(api: Any, cluster: FakeCluster) -> None:
    body = {"statements": [{"sql": "SELECT 1"}]}
    validator_for("Reply").validate(api.post("/api/v1/transactions", body, content_type="application/json").json())
    for path, name in (
        ("cluster", "Cluster"),
        ("tables", "Tables"),
        ("shards", "Shards"),
        ("tokens", "Tokens"),
        ("nodes", "Nodes"),
        ("placement", "Placement"),
        ("balancer", "BalancerSettings"),
    ):
        validator_for(name).validate(api.get(f"/api/v1/{path}").json())


def test_the_document_is_built_once() -> None:
    assert document() is document()


def test_the_page_needs_no_token_and_no_other_host(client: Any) -> None:
    page = client.get("/api/docs/")
    assert page.status_code == 200
    text = page.content.decode()
    sources = re.findall(r'(?:src|href)="([^"]+)"', text)
    assert sources
    for source in sources:
        assert re.match("/(?!/)", source), source
        assert client.get(source).status_code == 200, source
    assert "http://" not in text
    assert "https://" not in text
