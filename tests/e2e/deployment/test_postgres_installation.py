"""Tests `python -m nodes install-postgres` in new virtual environments, with the real packages."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodes import conda
from nodes.postgres.server.installation import BUILD, PostgresStartError, installation
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S, eventually

INSTALL = ("-m", "nodes", "install-postgres")
NO_NETWORK = "http://mirror:hush-hush@127.0.0.1:1/conda-forge"


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("packages")
    subprocess.run([sys.executable, *INSTALL, "--download", folder], cwd=ROOT, check=True)
    return folder


@pytest.fixture
def environment() -> Iterator[Path]:
    """Yields a virtual environment that the user `nobody` can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        venv.create(Path(folder, "my venv"), symlinks=True)
        yield Path(folder, "my venv")


def start(environment: Path, channel: Path | str) -> subprocess.Popen[str]:
    variables = {
        "PYTHONPATH": f"{ROOT}:{sysconfig.get_path('purelib')}",
        "TMPDIR": str(environment.parent),
        "XDG_CACHE_HOME": str(environment.parent / "cache"),
        conda.CHANNEL_VARIABLE: str(channel),
    }
    command = [environment / "bin/python", *INSTALL]
    return subprocess.Popen(
        command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, umask=0o077
    )


def outcome(process: subprocess.Popen[str]) -> tuple[int, str]:
    output, _ = process.communicate(timeout=TIMEOUT_S)
    return process.returncode, output


def test_a_failed_download_leaves_nothing_and_says_how_to_install_offline(environment):
    status, output = outcome(start(environment, NO_NETWORK))
    assert status == 2
    assert "install-postgres --download FOLDER" in output
    assert "Traceback" not in output
    assert "hush-hush" not in output
    assert list(environment.glob("postgres*")) == []


def test_a_changed_package_is_refused(environment, packages, tmp_path):
    channel = shutil.copytree(packages, tmp_path / "channel")
    (archive,) = channel.glob("*/postgresql-*")
    archive.write_bytes(archive.read_bytes() + b"\0")
    status, output = outcome(start(environment, channel))
    assert status == 2
    assert f"{archive.name}: its checksum is" in output
    assert list(environment.glob("postgres*")) == []


def test_a_folder_of_the_user_is_not_replaced(environment, packages):
    (environment / "postgres/data").mkdir(parents=True)
    assert "move them away" in outcome(start(environment, packages))[1]
    assert (environment / "postgres/data").exists()


@pytest.mark.long
def test_after_a_kill_two_commands_at_once_install_it_offline(environment, packages):
    killed = start(environment, packages)
    eventually(lambda: list(environment.glob("postgres*/cache")) or killed.poll() is not None)
    killed.kill()
    outcome(killed)
    for status, output in map(outcome, [start(environment, packages), start(environment, packages)]):
        assert status == 0, output
    assert list(environment.glob("postgres*")) == [environment / "postgres"]
    assert outcome(start(environment, NO_NETWORK)) == (0, "")


@pytest.mark.long
def test_a_moved_environment_gets_it_again(environment, packages):
    assert outcome(start(environment, packages))[0] == 0
    moved = environment.rename(environment.with_name("moved"))
    assert outcome(start(moved, packages))[0] == 0
    assert f"tzdata={moved}/" in subprocess.check_output([moved / "postgres/bin/pg_config"], text=True)


@pytest.mark.system
def test_root_gets_it_also_for_an_environment_that_nobody_else_can_reach(environment, packages):
    environment.chmod(0o700)
    status, output = outcome(start(environment, packages))
    assert status == 0, output
    subprocess.run([environment / "postgres/bin/psql", "--version"], check=True)


@pytest.mark.long
def test_a_platform_without_pins_gets_the_same_version(tmp_path):
    conda.Environment(BUILD.specs, pins=tmp_path).install(tmp_path / "postgres")
    printed = subprocess.check_output([tmp_path / "postgres/bin/postgres", "--version"], text=True)
    assert f"postgresql={printed.split()[-1]}" in BUILD.specs


def test_a_folder_with_another_version_is_refused_on_a_platform_without_pins(packages, tmp_path, monkeypatch):
    monkeypatch.setenv(conda.CHANNEL_VARIABLE, str(packages))
    assert conda.Environment(BUILD.specs).download(tmp_path)
    with pytest.raises(conda.DownloadError, match="does not have postgresql=17"):
        conda.Environment(("postgresql=17",)).download(tmp_path)


def test_another_build_is_used_only_if_it_is_named_and_has_the_right_version(environment, monkeypatch):
    program = environment / "bin/postgres"
    program.write_text("#!/bin/sh\necho 'postgres (PostgreSQL) 18.1'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    assert installation() != program.parent
    monkeypatch.setenv("TXSTORE_POSTGRES", str(program.parent))
    assert installation() == program.parent
    program.write_text(program.read_text().replace("18.1", "17.4"))
    with pytest.raises(PostgresStartError, match="is no working PostgreSQL 18"):
        installation()
