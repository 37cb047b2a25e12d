"""The house rules hold for every file."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from nodes.compile import _modules
from tests.support import lint


def violations(check, paths: list[Path]) -> list[str]:
    return [f"{path.relative_to(lint.ROOT)}: {message}" for path in paths for message in check(path)]


@pytest.mark.parametrize("check", [lint.tuple_assignments, lint.vague_names, lint.undescribed_classes])
def test_the_product_is_written_for_a_stranger(check):
    assert violations(lambda path: check(path.read_text()), lint.product_files()) == []


@pytest.mark.parametrize(
    ("check", "bad", "good"),
    [
        (lint.tuple_assignments, "low, high = 0, 9", "low, high = high, low"),
        (lint.vague_names, "[each for each in rows]", "[row for row in rows]"),
        (lint.undescribed_classes, 'class Lease: "`ttl` is in seconds."', 'class Lease: "Holds a lock."'),
    ],
)
def test_a_rule_tells_bad_code_from_good(check, bad, good):
    assert check(bad)
    assert not check(good)


def test_no_test_sleeps_outside_e2e():
    assert violations(lambda path: lint.sleeps(path.read_text(), lint.module_name(path)), lint.source_files()) == []


def test_no_file_has_unfinished_markers_or_machine_specific_paths():
    others = [path for path in lint.text_files() if path.name not in ("lint.py", "test_lint.py")]
    assert violations(lambda path: lint.unfinished(path.read_text()), others) == []
    assert violations(lambda path: lint.machine_paths(path.read_text()), others) == []


def test_no_page_has_a_dead_link():
    pages = [path for path in lint.text_files() if path.suffix == ".md"]
    assert violations(lambda path: lint.dead_links(path.read_text(), path), pages) == []


def test_no_file_imports_a_test_file():
    assert (
        violations(lambda path: lint.imports_of_tests(path.read_text(), lint.module_name(path)), lint.source_files())
        == []
    )


@pytest.mark.parametrize("package", ["nodes.gateway", "nodes.pgwire", "nodes.postgres"])
def test_no_test_uses_a_private_name_of(package):
    """Such a test would fail after a mere redesign. A name that other code defines too cannot be told apart."""
    own = set()
    others = {"_registry"}  # Django's admin has one too
    for path in lint.source_files():
        names = own if lint.is_within(lint.module_name(path), package) else others
        names |= lint.own_private_names(path.read_text())
    exempt = ("tests.sim.inspection", "tests.sim.coverage", "tests.sim.shop.probes")  # the last two count branches
    tests = [path for path in (lint.ROOT / "tests").rglob("*.py") if lint.module_name(path) not in exempt]
    assert violations(lambda path: sorted(lint.used_private_names(path.read_text()) & own - others), tests) == []


def test_random_numbers_in_tests_have_a_seed():
    assert violations(lambda path: lint.unseeded(path.read_text(), lint.module_name(path)), lint.source_files()) == []


def test_no_inner_coroutine_of_a_node_has_a_closure():
    """mypyc compiles that, but the coroutine then fails to find the outer function's variables."""

    def functions_in(parent: ast.AST) -> list[ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda]:
        kinds = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda
        return [each for each in ast.walk(parent) if isinstance(each, kinds) and each is not parent]

    def check(path: Path) -> list[str]:
        inner = [each for outer in functions_in(ast.parse(path.read_text())) for each in functions_in(outer)]
        return [each.name for each in inner if isinstance(each, ast.AsyncFunctionDef) and functions_in(each)]

    assert violations(check, sorted((lint.ROOT / "nodes" / "gateway").rglob("*.py"))) == []


def test_no_interpreted_class_of_a_node_inherits_from_a_compiled_one(monkeypatch):
    """Only making an instance would show that."""
    monkeypatch.chdir(lint.ROOT)

    compiled = {".".join(path.with_suffix("").parts) for path in _modules()}

    def check(path: Path) -> list[str]:
        body = ast.parse(path.read_text()).body
        imports = [each for each in body if isinstance(each, ast.ImportFrom) and each.module in compiled]
        native = {alias.name for each in imports for alias in each.names}
        return [
            each.name for each in body if isinstance(each, ast.ClassDef) and native & {*map(ast.unparse, each.bases)}
        ]

    interpreted = set(Path("nodes").rglob("*.py")).difference(_modules())
    assert violations(check, sorted(lint.ROOT / each for each in interpreted)) == []


def test_make_test_touches_each_subject_of_the_tests_with_real_processes():
    """Only `admin/` is left to `make test-system`, because all its tests need Chromium."""
    files = list((lint.ROOT / "tests/e2e").rglob("test_*.py"))
    touched = {path.parent for path in files if "pytest.mark.smoke" in path.read_text()}
    assert {path.parent for path in files} - touched == {lint.ROOT / "tests/e2e/admin"}
