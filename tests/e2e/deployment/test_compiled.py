"""Checks that compiled nodes behave like their sources, and that compiled code is only used with the same sources."""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from mypy.main import process_options

from nodes import compiled
from nodes.compile import MYPY_OPTIONS, _modules
from nodes.core.raft import replica
from tests.support.lint import ROOT

pytestmark = pytest.mark.smoke


INTERPRETED = {"TXSTORE_INTERPRETED": "1"}
PRINT_PATH = "from nodes.core.raft import replica; print(replica.__file__)"
CORES = ["tests/nodes/core", "tests/nodes/core/contract", "tests/txstore/protocol"]


def run(*arguments: str, root: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a separate Python process, as a node is."""
    command = [sys.executable, *arguments]
    environment = {**os.environ, **variables}
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True)


@pytest.fixture(scope="module")
def build_dir() -> Path:
    """Compiles the nodes, unless `make test-long` already has."""
    result = run("-m", "nodes.compile")
    assert result.returncode == 0, result.stderr
    return compiled.output_dir()


@pytest.mark.long
def test_nodes_run_compiled_code_unless_that_is_turned_off(build_dir: Path) -> None:
    assert run("-c", PRINT_PATH).stdout.startswith(f"{build_dir}/core/raft/replica.cpython")
    assert run("-c", PRINT_PATH, **INTERPRETED).stdout == f"{ROOT}/nodes/core/raft/replica.py\n"
    assert replica.__file__ == f"{ROOT}/nodes/core/raft/replica.py", "tests import what can be patched"


@pytest.mark.long
@pytest.mark.parametrize(
    "changed", ["core/raft/log.py", "postgres/setup/99-last.sql", "postgres/server/pins/linux-64.sha256"]
)
def test_compiled_code_is_ignored_when_the_sources_change(build_dir: Path, tmp_path: Path, changed: str) -> None:
    shutil.copytree(ROOT / "nodes", tmp_path / "nodes", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "manage.py").touch()
    (tmp_path / "txstore").symlink_to(ROOT / "txstore")
    (tmp_path / "build").symlink_to(ROOT / "build")
    assert run("-c", PRINT_PATH, root=tmp_path).stdout.startswith(f"{tmp_path}/build/nodes/{build_dir.name}/")
    with (tmp_path / "nodes" / changed).open("a") as source:
        source.write("\n")
    assert run("-c", PRINT_PATH, root=tmp_path).stdout == f"{tmp_path}/nodes/core/raft/replica.py\n"


@pytest.mark.long
def test_machine_code_passes_the_tests_of_the_cores(build_dir: Path) -> None:
    result = run("-m", "pytest", "-p", "tests.support.compiled", "-m", "not long", *CORES)
    assert result.returncode == 0, result.stdout
    assert f"nodes: {build_dir}\n" in result.stdout


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_compiled_nodes_pass_the_tests_of_transactions_and_of_the_protocol(build_dir: Path) -> None:
    """`make test` runs these on interpreted nodes, which do not enforce the annotations."""
    result = run("-m", "pytest", "-m", "not long and not system", "tests/e2e/transactions", "tests/e2e/sql")
    assert result.returncode == 0, result.stdout


def test_compiling_needs_none_of_the_developers_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    """The build runs within the checkout, and users have only the packages of requirements.txt."""
    monkeypatch.chdir(ROOT)
    assert process_options(["manage.py"])[1].plugins, "mypy finds the checkout's settings by itself"
    assert process_options([*MYPY_OPTIONS, "manage.py"])[1].plugins == []


def test_no_compiled_coroutine_is_suspended_while_it_handles_an_exception() -> None:
    found = [
        f"{module}:{inner.lineno}"
        for module in _modules()
        for node in ast.walk(ast.parse(module.read_text()))
        if isinstance(node, ast.Try)
        for part in (*node.handlers, *node.finalbody)
        for inner in ast.walk(part)
        if isinstance(inner, ast.Await | ast.AsyncFor | ast.AsyncWith | ast.Yield | ast.YieldFrom)
    ]
    assert _modules()
    assert found == [], "leave the handler first; nodes/compile.py says why"


def test_no_compiled_function_has_a_nested_one_with_a_decorator() -> None:
    """mypyc leaves the name of such a function unbound in the closures beside it."""
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    found = [
        f"{module}:{inner.lineno}"
        for module in _modules()
        for outer in ast.walk(ast.parse(module.read_text()))
        if isinstance(outer, functions)
        for inner in ast.walk(outer)
        if inner is not outer and isinstance(inner, functions) and inner.decorator_list
    ]
    assert found == []


def test_a_missing_compiler_is_reported_and_nothing_changes(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "nodes", tmp_path / "nodes", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "manage.py").touch()
    (tmp_path / "txstore").symlink_to(ROOT / "txstore")
    result = run("-m", "nodes.compile", root=tmp_path, PATH=str(tmp_path))
    assert result.returncode == 2
    assert "there is no gcc" in result.stderr
    assert "apt-get install gcc python3-dev" in result.stderr
    assert not (tmp_path / "build").exists()
