"""Tests the REST endpoints for health, its events and alerts."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from django.urls import path
from django.utils import timezone
from drf_spectacular.generators import SchemaGenerator

from monitoring.checks.rules import TITLES
from monitoring.checks.states import CheckSample
from monitoring.health.record import CheckRun, record
from monitoring.models import HealthEvent
from monitoring.server.api.endpoints import health

START = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
PATH = "/api/v1/health"

pytestmark = pytest.mark.django_db


@pytest.fixture
def events() -> list[int]:
    """Creates six events that alternate between n1 and n2, then one for the canary. Returns their ids, newest first."""
    rows = [("node_answers", f"n{number % 2 + 1}") for number in range(6)] + [("canary", "cluster")]
    return [
        HealthEvent.objects.create(
            check_name=check,
            subject=subject,
            at=START + timedelta(seconds=number),
            before="ok",
            after="fail",
            cause="?",
        ).pk
        for number, (check, subject) in enumerate(rows)
    ][::-1]


def test_health_reports_every_check_and_its_subjects(api, cluster):
    at = timezone.now()
    record(CheckRun("1", "disk_space", at, 3), [CheckSample("n1", "ok", "n1 has 9 MiB free", 9.0)], 2)
    response = api.get(PATH)
    assert response.status_code == 200
    body = response.json()
    assert (body["state"], body["serves"]) == ("unknown", True)
    assert {reason["check"] for reason in body["reasons"]} == {"watch"}
    assert [check["check"] for check in body["checks"]] == list(TITLES)
    found = next(check for check in body["checks"] if check["check"] == "disk_space")
    iso = at.isoformat().replace("+00:00", "Z")
    assert (found["state"], found["stale"], found["at"], found["took_ms"]) == ("ok", False, iso, 3)
    assert found["subjects"] == [
        {"subject": "n1", "state": "ok", "since": iso, "words": "n1 has 9 MiB free", "value": 9.0}
    ]


def test_events_are_paginated_newest_first(api, events):
    seen = []
    page_path = f"{PATH}/flips?limit=3"
    sizes = []
    while page_path:
        page = api.get(page_path).json()
        sizes.append(len(page["results"]))
        seen += [event["id"] for event in page["results"]]
        page_path = page["next"]
    assert (seen, sizes) == (events, [3, 3, 1])


def test_a_full_last_page_has_no_next_page(api, events):
    assert api.get(f"{PATH}/flips?limit=7").json()["next"] is None


def test_an_event_has_its_cause_and_times(api, events):
    assert api.get(f"{PATH}/flips?limit=1").json()["results"] == [
        {
            "id": events[0],
            "check": "canary",
            "subject": "cluster",
            "at": "2026-01-02T03:04:11Z",
            "before": "ok",
            "after": "fail",
            "cause": "?",
            "told_at": None,
        }
    ]


def test_events_are_filtered_by_check_and_subject_on_every_page(api, events):
    page = api.get(f"{PATH}/flips?check=node_answers&subject=n2&limit=2").json()
    assert [event["id"] for event in page["results"]] == [events[1], events[3]]
    assert [event["id"] for event in api.get(page["next"]).json()["results"]] == [events[5]]
    assert api.get(f"{PATH}/flips?subject=n9").json() == {"results": [], "next": None}


@pytest.mark.parametrize(
    "query",
    [
        "limit=0", "limit=501", "limit=-1", "limit=x", "limit=", "limit=1.5", "limit=%D9%A3", f"limit={'9' * 5000}",
        "after=0", "after=x", "after=", "after=9223372036854775808", "check=weather", "subject=%00", "before=3",
        "page=2",
    ],
)  # fmt: skip
def test_an_invalid_query_is_refused(api, query):
    response = api.get(f"{PATH}/flips?{query}")
    assert (response.status_code, response.json()["code"]) == (400, "bad_request")
    assert response["content-type"] == "application/problem+json"


@pytest.mark.parametrize("path", [PATH, f"{PATH}/flips"])
def test_the_endpoints_need_a_token_and_allow_only_get(api, client, path):
    assert api.get(path).status_code == 200
    assert api.post(path).status_code == 405
    del client.defaults["HTTP_AUTHORIZATION"]
    assert client.get(path).status_code == 401


def test_health_takes_no_parameters(api):
    assert api.get(f"{PATH}?check=canary").status_code == 400


def test_openapi_describes_the_responses():
    views = {PATH: health.HealthView, f"{PATH}/flips": health.HealthEventsView}
    patterns = [path(address[1:], view.as_view()) for address, view in views.items()]
    paths = SchemaGenerator(patterns=patterns).get_schema(public=True)["paths"]
    assert paths[PATH]["get"]["operationId"] == "health"
    described = paths[f"{PATH}/flips"]["get"]
    assert {parameter["name"] for parameter in described["parameters"]} == {"limit", "after", "check", "subject"}
    assert described["responses"]["200"]["content"]["application/json"]["schema"]["$ref"].endswith("/FlipPageForm")


def test_alerts_are_listed_by_state_and_in_pages(api):
    for run, states in enumerate((["fail", "warn", "fail"], ["fail", "warn", "ok"])):
        samples = [CheckSample(f"n{number}", state, "?") for number, state in enumerate(states, 1)]
        record(CheckRun(str(run), "disk_space", START, 3), samples, 1)
    first = api.get("/api/v1/alerts?limit=1").json()
    pages = [first, api.get(first["next"]).json(), api.get("/api/v1/alerts?state=resolved").json()]
    assert [[each["subject"] for each in page["results"]] for page in pages] == [["n2"], ["n1"], ["n3"]]
    assert first["results"][0]["runbook_url"] == "/docs/monitoring#disk_space"
