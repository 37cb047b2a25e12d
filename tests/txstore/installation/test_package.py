"""Tests the package's dependencies, and the settings that it reads in another Django project."""

from __future__ import annotations

import re
import tomllib
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from tests.support.certificates import SECRET
from tests.support.foreign_project import run_in_project
from tests.support.lint import ROOT
from txstore.apps import check_settings
from txstore.conf import get_cluster


def pins(file: str) -> dict[str, str]:
    """Maps each package to its version, and asserts that it has a hash."""
    entries = re.findall(r"^([\w.-]+)==(\S+).*\n(.*)", (ROOT / file).read_text(), re.MULTILINE)
    assert all("--hash=sha256:" in next_line for _, _, next_line in entries)
    return {name: version for name, version, _ in entries}


def test_the_pins_fit_pyproject_and_those_of_the_product_have_no_test_tools() -> None:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = pyproject["project"]
    product = pins("requirements.txt")
    tools = pins("tests/requirements.txt")
    for wanted in map(Requirement, chain(project["dependencies"], *project["optional-dependencies"].values())):
        assert wanted.specifier.contains(product[wanted.name]), f"run `make pins` for {wanted}"
    for wanted in map(Requirement, pyproject["dependency-groups"]["test"]):
        assert wanted.specifier.contains(tools[wanted.name]), f"run `make pins` for {wanted}"
        assert wanted.name not in product
    assert [name for name in product.keys() & tools.keys() if product[name] != tools[name]] == []


@pytest.fixture
def app_settings(settings: Any) -> Any:
    """Returns the settings of another Django project."""
    del settings.STORE_CLIENT
    settings.TXSTORE_NODES_AT = "127.0.0.1:1,127.0.0.1:2"
    settings.TXSTORE_SECRET = SECRET
    return settings


def test_a_project_has_one_client_until_its_settings_change(app_settings: Any) -> None:
    first = get_cluster()
    assert first is get_cluster()
    assert check_settings() == []
    app_settings.TXSTORE_NODES_AT = "127.0.0.1:3"
    assert first is not get_cluster()


@pytest.mark.parametrize("name", ["TXSTORE_NODES_AT", "TXSTORE_SECRET"])
def test_a_setting_that_is_missing_is_named(app_settings: Any, name: str) -> None:
    delattr(app_settings, name)
    (error,) = check_settings()
    assert f"{name} is missing" in error.msg


def test_a_malformed_address_is_named(app_settings: Any) -> None:
    app_settings.TXSTORE_NODES_AT = "127.0.0.1"
    (error,) = check_settings()
    assert "'127.0.0.1' is not host:port" in error.msg


IMPORTS_THE_LIBRARY = """
import importlib, pathlib, sys
from txstore import AsyncCluster, Cluster, StoreError
print("django" in sys.modules)

import django, txstore
from django.core.management import call_command
django.setup()
call_command("check")
for names in txstore._EXPORTS.values():
    assert all(callable(getattr(txstore, name)) for name in names)
package = pathlib.Path(txstore.__file__).parent
for file in package.rglob("[a-z]*.py"):
    parts = file.relative_to(package).with_suffix("").parts
    if parts[0] not in ("config", "server", "settings", "celery"):
        importlib.import_module(".".join(("txstore", *parts)))
print(txstore.problem_response(txstore.Conflict("wounded").info).status_code, "txstore.config" in sys.modules)
"""


def test_the_library_loads_in_a_project_with_its_own_monitoring_and_nodes(tmp_path: Path) -> None:
    output = run_in_project(tmp_path, IMPORTS_THE_LIBRARY)
    assert output == ["False", "System check identified no issues (0 silenced).", "409 False"]
