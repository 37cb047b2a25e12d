"""Before it changes anything, the bootstrap script names each missing program and the command that installs it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.lint import ROOT

SCRIPT = "txstore/bootstrap.sh"
VERSION = (ROOT / ".python-version").read_text().strip()
OTHER_VERSION = "exit 1"
WITHOUT_VENV = 'case "$2" in *ensurepip*) exit 1 ;; esac'


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Creates a checkout, and a folder with the only programs that the script can find."""
    shutil.copytree(ROOT / "txstore", tmp_path / "checkout" / "txstore", ignore=shutil.ignore_patterns("*.py"))
    shutil.copy(ROOT / ".python-version", tmp_path / "checkout")
    (tmp_path / "bin").mkdir()
    (tmp_path / "system").mkdir()
    for name in ("sh", "dirname"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    return tmp_path


def fake(project: Path, name: str, code: str, folder: str = "bin") -> None:
    program = project / folder / name
    program.write_text(f"#!/bin/sh\n{code}\n")
    program.chmod(0o755)


def run(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", str(project / "checkout" / SCRIPT), *arguments],
        env={**os.environ, "PATH": str(project / "bin"), "SYSTEM_PYTHON": str(project / "system" / "python3")},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("command", ["python", "venv"])
@pytest.mark.parametrize(
    ("python", "line"),
    [
        (None, f"-c conda-forge python={VERSION}\n"),
        (OTHER_VERSION, f"-c conda-forge python={VERSION}\n"),
        (WITHOUT_VENV, "apt-get install python3-venv"),
    ],
)
def test_an_unsuitable_python_is_reported_and_nothing_is_created(project, command, python, line):
    if python:
        fake(project, "python3", python)
    result = run(project, command)
    assert result.returncode == 2
    assert line in result.stderr
    assert not (project / "checkout" / ".venv").exists()


def fake_python(python: str) -> str:
    """Returns the script of a fake Python that prints `python` as its version."""
    return f'case "$1" in -V) echo {python} ;; -m) exit 1 ;; esac'


def test_the_pinned_version_is_found_beside_another_one(project):
    fake(project, "python3", OTHER_VERSION)
    fake(project, f"python{VERSION}", fake_python("pinned"))
    assert "Making .venv with pinned\n" in run(project, "venv").stdout


@pytest.mark.parametrize(
    ("system", "chosen"), [("", "system"), (OTHER_VERSION, "path"), (WITHOUT_VENV, "path"), (None, "path")]
)
def test_the_system_python_is_preferred_if_it_is_suitable(project, system, chosen):
    if system is not None:
        fake(project, "python3", f"{system}\n{fake_python('system')}", "system")
    fake(project, "python3", fake_python("path"))
    assert f"Making .venv with {chosen}\n" in run(project, "venv").stdout


@pytest.mark.parametrize(("python", "status"), [("exit 0", 0), (OTHER_VERSION, 2)])
def test_no_other_python_is_needed_once_the_environment_has_a_suitable_one(project, python, status):
    (project / "checkout/.venv/bin").mkdir(parents=True)
    fake(project, "python", python, "checkout/.venv/bin")
    assert run(project, "python").returncode == status


@pytest.mark.parametrize(("newer_by", "status"), [(-1, 2), (0, 0), (1, 2)])
def test_only_the_pinned_version_is_suitable(project, newer_by, status):
    """The Python that runs this test stands for the user's, and `.python-version` varies."""
    (project / "checkout/.python-version").write_text(f"3.{sys.version_info.minor - newer_by}\n")
    fake(project, "python3", f'exec {sys.executable} "$@"')
    assert run(project, "python").returncode == status


def test_installed_packages_need_no_action(project):
    fake(project, "dpkg-query", "printf 'install ok installed'")
    assert run(project, "packages", "strace", "postgresql-15").returncode == 0


def test_a_user_without_root_gets_the_install_command(project):
    fake(project, "dpkg-query", """case "$3" in strace) printf 'install ok installed' ;; *) exit 1 ;; esac""")
    fake(project, "apt-get", f"touch {project}/called")
    fake(project, "id", "echo 1000")
    result = run(project, "packages", "strace", "postgresql-15")
    assert result.returncode == 2
    assert "sudo apt-get install --no-install-recommends postgresql-15\n" in result.stderr
    assert not (project / "called").exists()


def test_a_system_without_apt_gets_the_list_of_missing_packages(project):
    result = run(project, "packages", "strace")
    assert result.returncode == 2
    assert "strace" in result.stderr
