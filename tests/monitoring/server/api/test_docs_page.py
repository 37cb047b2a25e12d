"""The web server serves the documentation. Every link in it works, and so does the `type` of every error."""

from __future__ import annotations

import re
from typing import Any

import pytest

from monitoring.checks.rules import TITLES
from monitoring.server.pages.docs import SECTIONS, Heading, _anchor
from tests.support.lint import ROOT
from txstore.errors import ErrorInfo
from txstore.problems import PROBLEM_TYPES, problem

PAGES = {f"/{path.relative_to(ROOT).with_suffix('')}" for path in (ROOT / "docs").rglob("*.md")}


def page_html(client: Any, address: str) -> str:
    page = client.get(address)
    assert page.status_code == 200, address
    return str(page.content.decode())


@pytest.mark.parametrize("code", PROBLEM_TYPES)
def test_the_type_of_an_error_leads_to_its_heading(client: Any, code: str) -> None:
    address, _, anchor = problem(ErrorInfo(code, "title"))["type"].partition("#")
    assert f'<h2 id="{anchor}">{code}</h2>' in page_html(client, address)


def test_the_index_names_every_page(client: Any) -> None:
    assert set(re.findall(r'<li><a href="([^"]+)"', page_html(client, "/docs/"))) == PAGES - {"/docs/README"}


def test_the_runbook_link_of_each_check_leads_to_its_heading(client: Any) -> None:
    assert set(TITLES) <= set(re.findall(r'<h3 id="(\w+)"', page_html(client, "/docs/monitoring")))


def test_the_marks_of_generated_parts_are_not_shown(client: Any) -> None:
    html = page_html(client, "/docs/monitoring")
    assert "What to do:" in html
    assert "generated node_answers" not in html


def test_a_page_is_also_served_without_its_section(client: Any) -> None:
    for address in PAGES:
        section, _, name = address.removeprefix("/docs/").partition("/")
        if section in SECTIONS:
            assert page_html(client, f"/docs/{name}") == page_html(client, address)


def test_every_link_of_a_page_leads_to_something_that_is_served(client: Any) -> None:
    texts = {address: page_html(client, address) for address in PAGES}
    links = {
        (path or address, anchor)
        for address, text in texts.items()
        for path, anchor in re.findall(r'(?:href|src)="([^"#]*)#?([^"]*)"', text)
        if "://" not in path
    }
    assert ("/docs/reference/errors", "conflict") in links
    for path, anchor in links:
        if anchor:
            assert f' id="{anchor}"' in texts[path], f"{path}#{anchor}"
        elif path not in texts:
            assert client.get(path).status_code in (200, 302), path


def test_pictures_and_examples_are_sent_as_they_are(client: Any) -> None:
    for name, kind in (("images/cluster.png", "image/png"), ("examples/shop/orders.py", "text/plain; charset=utf-8")):
        response = client.get(f"/docs/{name}")
        assert response["Content-Type"] == kind
        assert b"".join(response.streaming_content) == (ROOT / "docs" / name).read_bytes()


@pytest.mark.parametrize(
    "name",
    [
        "nothing", "errors/", "architecture", "architecture/", "../README", "../manage.py", "%2e%2e/manage.py",
        "architecture/../../manage.py", "/etc/passwd", "%2fetc%2fpasswd", "errors%00", "./errors",
    ],
)  # fmt: skip
def test_other_paths_are_not_found(client: Any, name: str) -> None:
    assert client.get(f"/docs/{name}").status_code == 404


def test_a_page_refuses_post(client: Any) -> None:
    assert client.post("/docs/errors").status_code == 405


@pytest.mark.parametrize(
    ("title", "anchor"),
    [
        ("A node's configuration", "a-nodes-configuration"),
        ("What to do when …", "what-to-do-when-"),
        ("lock_not_available", "lock_not_available"),
        ("Two-phase commit, in doubt", "two-phase-commit-in-doubt"),
        ("Status", "status-2"),
    ],
)
def test_a_heading_has_the_anchor_that_github_gives_it(title: str, anchor: str) -> None:
    before = [Heading(2, "status", "Status"), Heading(3, "status-1", "Status")]
    assert _anchor(title, before) == anchor
