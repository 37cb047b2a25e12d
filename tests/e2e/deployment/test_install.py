"""Tests the wheel in clean environments: `txstore up` without the repository, another Django project as a client, and
the steps of docs/tutorials/postgres.md."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.support.cluster import ROOT
from tests.support.docs import EXAMPLE
from tests.support.postgres import PostgresServer
from tests.support.rest import http_client
from tests.support.up import ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir

pytestmark = [pytest.mark.long, pytest.mark.timeout(2_400)]  # the first test waits for the compiler

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
# A user may have modules with these names in the current folder. The server must not import them.
SHADOWING_MODULES = ("nodes.py", "txstore.py", "monitoring.py", "redis.py")

SETTINGS = """
INSTALLED_APPS += ["txstore"]
TXSTORE_NODES_AT = "{nodes}"
TXSTORE_SECRET = {secret!r}
"""

# The other project has its own module with the same name as one of the server's apps.
MONITORING = """
from txstore import current_transaction, transactional

@transactional
def move(source, target, amount):
    for account, change in ((source, -amount), (target, amount)):
        current_transaction().execute(
            "UPDATE purses SET coins = coins + $1 WHERE id = $2", [change, account], expect_rows=1
        )
"""

PROGRAM = """
import sys
from monitoring import move
from txstore.errors import ConstraintViolation
from txstore import get_cluster

get_cluster().execute("CREATE TABLE purses (id BIGINT PRIMARY KEY, coins BIGINT NOT NULL CHECK (coins >= 0))")
get_cluster().execute("INSERT INTO purses (id, coins) VALUES (1, 10), (2, 10)")
move(1, 2, 4)
try:
    move(1, 2, 7)
except ConstraintViolation:
    print(get_cluster().query("SELECT id, coins FROM purses ORDER BY id")[:])
server = ("txstore.settings", "monitoring.server.models", "txstore.config.data_dir")
print([name for name in server if name in sys.modules])
"""


def run(command: list[str | Path], cwd: Path, code: int = 0) -> str:
    """Asserts the command's exit status and returns its output."""
    done = subprocess.run(
        command, cwd=cwd, env=clean_environment(cwd, {}), text=True, stdout=-1, stderr=-2, check=False
    )
    assert done.returncode == code, done.stdout
    return done.stdout


def clean_environment(user_home: Path, variables: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment without any path to the repository."""
    pip = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_CERT_"))}
    return {"PATH": os.environ["PATH"], "HOME": str(user_home), "LANG": "C.UTF-8", **pip, **variables}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run([*PIP, "wheel", "--no-deps", "--wheel-dir", folder, ROOT], check=True)
    (built,) = folder.glob("*.whl")
    return built


def install(wheel: Path, extra: str = "") -> Path:
    """Installs the wheel as docs/how-to/install.md says in a new virtual environment, and returns its bin folder."""
    folder = wheel.with_name(f"environment{extra}")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    pip = [*PIP, "--python", folder / "bin" / "python", "install", "--no-compile"]
    if extra:
        subprocess.run([*pip, "-r", ROOT / "requirements.txt"], check=True)
    subprocess.run([*pip, "--only-binary=:all:", f"{wheel}{extra}"], check=True)
    return folder / "bin"


@pytest.fixture(scope="module")
def deployment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[DataDir, dict[str, str]]]:
    """Runs `txstore up` in a user's folder, and yields its data directory and its ports."""
    programs = install(wheel, "[server]")
    folder = tmp_path_factory.mktemp("user")
    port_env = ports()
    for name in SHADOWING_MODULES:
        (folder / name).write_text("raise SystemExit('this is not the module that was looked for')\n")
    environment = clean_environment(folder, {**port_env, "DJANGO_SETTINGS_MODULE": "shop.settings"})
    with_quick_gcc = environment | {"CC": str(ROOT / "tests/support/quick-gcc")}
    subprocess.run([programs / "python", "-P", "-m", "nodes.compile"], cwd=folder, env=with_quick_gcc, check=True)
    output = folder / "output"
    with output.open("wb") as out:
        up = subprocess.Popen([programs / "txstore", "up"], cwd=folder, env=environment, stdout=out, stderr=out)
    try:
        eventually(lambda: "txstore is ready" in output.read_text() or up.poll() is not None)
        assert up.poll() is None, output.read_text()
        yield DataDir(folder / ".local" / "share" / "txstore"), port_env
        up.send_signal(signal.SIGINT)
        assert up.wait(TIMEOUT_S) == 0
    finally:
        up.kill()
        up.wait()


def test_txstore_up_needs_no_repository(deployment: tuple[DataDir, dict[str, str]]) -> None:
    data_dir, variables = deployment
    assert "n1 runs compiled code" in (data_dir.node_folder(1) / "log").read_text()
    pages = {
        "admin/login/": "password",
        "docs/": "The Python client",
        "docs/errors": "constraint",
        "static/monitoring/monitoring.css": "{",
        "static/unfold/js/alpine/alpine.js": "Alpine",
    }
    for path, message in pages.items():
        with http_client(f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}") as http:
            assert message in http.get(path, follow_redirects=True).raise_for_status().text, path
    eventually(lambda: "celery@" in data_dir.log_file("worker").read_text())
    eventually(lambda: "celery beat" in data_dir.log_file("beat").read_text())


def test_another_django_project_is_a_client(
    deployment: tuple[DataDir, dict[str, str]], wheel: Path, tmp_path: Path
) -> None:
    data_dir, _ = deployment
    programs = install(wheel)
    python = programs / "python"
    installed = {path.name.partition("-")[0].lower() for path in programs.parent.rglob("*.dist-info")}
    assert installed == {"asgiref", "django", "msgspec", "sqlparse", "txstore"}
    run([programs / "django-admin", "startproject", "shop", "."], tmp_path)
    with (tmp_path / "shop" / "settings.py").open("a") as settings:
        settings.write(SETTINGS.format(nodes=",".join(data_dir.node_addresses()), secret=data_dir.cluster_secret()))
    (tmp_path / "monitoring.py").write_text(MONITORING)
    assert "no issues" in run([python, "manage.py", "check"], tmp_path)
    assert "txstore" not in run([python, "manage.py", "showmigrations"], tmp_path)
    output = run([python, "manage.py", "shell", "--no-imports", "-c", PROGRAM], tmp_path)
    assert output == "[[1, 6], [2, 14]]\n[]\n"
    assert "pip install 'txstore[server]'" in run([programs / "txstore", "up"], tmp_path, code=2)


def test_the_guide_to_postgresql_does_what_it_says(deployment: tuple[DataDir, dict[str, str]], tmp_path: Path) -> None:
    """A Python block is appended to a project file. A shell block is run, and its output is compared."""
    data_dir, _ = deployment
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for name in filter(None, listed.split("\0")):
        (tmp_path / "txstore" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / "txstore" / name)
    (tmp_path / "txstore" / "var").symlink_to(data_dir.path)
    (tmp_path / "txstore" / ".venv").symlink_to(sys.prefix)
    project = tmp_path / "project"
    server = PostgresServer()
    project.mkdir()
    server.start()
    try:
        dsn = dict(part.split("=") for part in server.address.split())
        environment = clean_environment(tmp_path, {
            "PGHOST": dsn["host"], "PGPORT": dsn["port"], "PGUSER": dsn["user"],
            "TXSTORE_NODES_AT": ",".join(data_dir.node_addresses()), "TXSTORE_SECRET": data_dir.cluster_secret(),
            "XDG_CONFIG_HOME": os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config")),
        })  # fmt: skip
        _, _, steps = (ROOT / "docs" / "tutorials/postgres.md").read_text().partition("## An atomic checkout")
        for language, code, expected in EXAMPLE.findall(steps.partition("\n## ")[0]):
            if language == "python":
                file, _, _ = code.removeprefix("# ").partition("\n")
                with (project / file).open("a") as added:
                    added.write(code)
                continue
            done = subprocess.run(["sh", "-ec", code], cwd=project, env=environment, text=True, stdout=-1, stderr=-2)
            assert done.returncode == 0, done.stdout
            assert expected == "" or done.stdout == expected, code
            if "ALTER SYSTEM" in code:
                server.stop()
                server.start()
    finally:
        server.end()
