"""The documentation agrees with the code."""

from __future__ import annotations

import re

import txstore
from docs import generate
from monitoring.checks.rules import TITLES
from monitoring.selfcheck.checker.anomalies import MEANINGS
from monitoring.selfcheck.run import WORKLOADS
from nodes.core import limits
from nodes.gateway import gateway
from nodes.recorders.activity import EventKind
from nodes.storage.sqlite import connection
from tests.support.lint import ROOT, source_files
from txstore import errors
from txstore.errors import StoreError
from txstore.problems import PROBLEM_TYPES
from txstore.protocol.limits import MAX_ROW_BYTES

DOCS = ROOT / "docs"


def headings(document: str) -> set[str]:
    """Returns the text of every heading below the title."""
    return set(re.findall(r"^##+ (.+)$", (DOCS / document).read_text(), re.MULTILINE))


def anchors(document: str) -> set[str]:
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in headings(document)}


def store_error_classes() -> list[type[StoreError]]:
    return [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, StoreError)]


def test_the_generated_parts_of_the_reference_are_current() -> None:
    assert [page.name for page, text in generate.pages().items() if page.read_text() != text] == [], "make reference"


def test_each_generated_part_stands_on_one_page() -> None:
    marks = [name for text in generate.pages().values() for _, name in generate.MARKED_BLOCK.findall(text)]
    assert sorted(marks) == sorted(generate.blocks())


def test_each_error_of_the_store_has_its_documented_status() -> None:
    assert [cls for cls in store_error_classes() if PROBLEM_TYPES[cls.code].status != cls.status] == []


def test_the_error_headings_match_the_codes_of_the_api() -> None:
    assert set(PROBLEM_TYPES) == headings("reference/errors.md")


def test_each_kind_of_change_is_documented() -> None:
    (documented,) = re.findall(r"Kinds: (.*?)\.", (DOCS / "reference/status.md").read_text(), re.DOTALL)
    assert set(re.findall(r"`([a-z ]+)`", documented)) == set(EventKind)


def sections(document: str) -> dict[str, str]:
    """Maps each third-level heading to the text below it."""
    parts = re.split(r"^### (.+)$", (DOCS / document).read_text(), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def test_the_monitoring_headings_match_the_checks() -> None:
    documented = sections("reference/monitoring.md")
    assert set(documented) == set(TITLES)
    assert [name for name, text in documented.items() if f"<!-- generated {name} -->" not in text] == []


def test_each_workload_and_each_anomaly_of_the_self_check_has_its_row() -> None:
    section = (DOCS / "how-to/observability.md").read_text()
    rows = re.findall(r"^\| ([\w, -]+) \|", section, re.MULTILINE)
    named = {name for row in rows for name in row.split(", ")}
    assert set(WORKLOADS) | set(MEANINGS) <= named


def test_each_variable_of_the_web_server_has_its_row() -> None:
    code = (DOCS.parent / "txstore" / "config" / "environment.py").read_text()
    variables = set(re.findall(r'environment\.get\("(\w+)"\)', code))
    pages = ("reference/configuration.md", "reference/limits.md", "how-to/install.md")
    text = "".join((DOCS / page).read_text() for page in pages)
    rows = set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE))
    assert variables
    assert variables <= rows


def test_each_python_file_that_a_page_names_exists() -> None:
    """A page may give the whole path or only its end."""
    files = [f"/{path.relative_to(ROOT)}" for path in source_files()]
    for page in (ROOT / "README.md", *DOCS.rglob("*.md")):
        named = set(re.findall(r"`((?:\w+/)*\w+\.py)`", page.read_text()))
        assert [name for name in sorted(named) if not any(file.endswith(f"/{name}") for file in files)] == [], page.name


def test_each_link_of_the_readme_and_the_changelog_leads_to_its_heading() -> None:
    for page in ROOT.glob("*.md"):
        for document, anchor in re.findall(r"\]\(docs/([^#)]+\.md)#([^)]+)\)", page.read_text()):
            assert anchor in anchors(document), f"{page.name}: {document}"


def test_the_site_has_every_page_in_its_navigation() -> None:
    listed = re.findall(r"([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md"))


def test_the_python_api_has_every_exported_name() -> None:
    listed = re.findall(r"^::: txstore\.(\w+)$", (DOCS / "reference" / "python-api.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(name for names in txstore._EXPORTS.values() for name in names)


def test_each_target_of_make_is_documented() -> None:
    makefile = (ROOT / "Makefile").read_text()
    prerequisites = {"venv", "test-tools", "packages", "locales", "bench-packages", "long-packages"}
    targets = set(re.findall(r"^([a-z][a-z-]*):", makefile, re.MULTILINE)) - prerequisites
    pages = (DOCS / "how-to" / "development.md").read_text() + (DOCS / "reference" / "commands.md").read_text()
    assert targets - set(re.findall(r"\bmake ([a-z-]+)", pages)) == set()


def test_each_method_that_the_architecture_names_exists() -> None:
    chapters = "".join(page.read_text() for page in sorted((DOCS / "architecture").glob("*.md")))
    code = "\n".join([path.read_text() for path in source_files() if path.suffix == ".py"])
    named = re.findall(r"`([A-Z]\w+)\.(\w+)`", chapters)
    assert named
    for owner, method in named:
        bodies = re.findall(rf"\nclass {owner}\b.*?(?=\n\w)", code, re.S)
        assert any(f" def {method}(" in body for body in bodies), f"{owner}.{method}"


def test_each_page_that_the_code_names_exists() -> None:
    named = {name for path in source_files() for name in re.findall(r"\bdocs/([\w/-]+\.md)", path.read_text())}
    assert [name for name in sorted(named) if not (DOCS / name).exists()] == []


def test_each_section_that_the_code_names_exists() -> None:
    pattern = re.compile(r"\bdocs/([\w/-]+\.md)#([\w-]+)")
    named = {section for path in source_files() for section in pattern.findall(path.read_text())}
    assert [f"{page}#{anchor}" for page, anchor in sorted(named) if anchor not in anchors(page)] == []


def test_the_documented_limits_match_the_code() -> None:
    from django.conf import settings

    from monitoring.server.api.endpoints import tokens

    bounds = {
        ("reference/limits.md", r"body of a request \| ([\d,]+) MiB"): settings.MAX_BODY_BYTES >> 20,
        ("reference/limits.md", r"statements of a request \| ([\d,]+)"): gateway.MAX_STATEMENTS,
        ("reference/limits.md", r"takes several \| ([\d,]+) /"): limits.MAX_IMAGES,
        ("reference/limits.md", r"is gathered instead \| ([\d,]+) /"): connection.RESULT_ROWS,
        ("reference/limits.md", r"result in one reply \| ([\d,]+) MiB"): limits.MAX_BYTES >> 20,
        ("reference/limits.md", r"tokens of a user \| ([\d,]+)"): tokens.MAX_TOKENS,
        ("reference/sql.md", r"\| a row \| ([\d,]+) MiB"): MAX_ROW_BYTES >> 20,
        ("reference/sql.md", r"all different texts of a request \| ([\d,]+)"): gateway.MAX_TEXT,
        ("reference/sql.md", r"the Python client \| ([\d,]+) MiB"): connection.RESULT_BYTES >> 20,
    }
    for (page, pattern), bound in bounds.items():
        (documented,) = re.findall(pattern, " ".join((DOCS / page).read_text().split()))
        assert int(documented.replace(",", "")) == bound, f"{page}: {pattern}"
