"""Runs the Django project in the folder `shop` with Django's own backend, and the library beside each Django."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import postgres
from tests.support.cluster import ROOT
from tests.support.sql_server import SqlServer
from txstore.protocol.applications import sql_user_right

SHOP = "tests.e2e.sql.django.shop"
CASES = f"{SHOP}.cases"
PROGRAM = """
import sys, django, psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from txstore import distributed_atomic, get_cluster, retrying_atomic

name, address, nodes, secret = sys.argv[1:]
billing = {key.upper().removeprefix("DB"): value for key, value in psycopg.conninfo.conninfo_to_dict(address).items()}
settings.configure(
    DATABASES={
        "default": {"ENGINE": "txstore.backend", "NAME": name},
        "billing": {"ENGINE": "django.db.backends.postgresql", **billing},
    },
    INSTALLED_APPS=["txstore", "txstore.atomic", "txstore.feeds"], TXSTORE_NODES_AT=nodes, TXSTORE_SECRET=secret,
)
django.setup()
call_command("check")

def on_both(sql):
    return [each.cursor().execute(sql) for each in connections.all()]

on_both("CREATE TABLE moves (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
retrying_atomic(lambda: connections["default"].cursor().execute("INSERT INTO moves VALUES (1)"))()
for id in (1, 2):
    try:
        distributed_atomic(using=["default", "billing"])(on_both)(f"INSERT INTO moves VALUES ({id})")
    except django.db.IntegrityError:
        print("refused", id)
call_command("settle_prepared")
print([each.fetchall() for each in on_both("TABLE moves ORDER BY 1")], get_cluster().query("SELECT 1")[:])
"""


def run(server: SqlServer, database: str, *command: str | Path, cwd: Path = ROOT) -> str:
    variables = {
        "DJANGO_SETTINGS_MODULE": f"{SHOP}.settings",
        "PGDATABASE": database,
        "PYTHONPATH": "",
    }
    done = subprocess.run(command, cwd=cwd, env=server.environment() | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.long
def test_django_migrates_inspects_and_dumps(server: SqlServer, connection) -> None:
    connection.execute("CREATE DATABASE inspected")
    manage = (server, "inspected", sys.executable, "-m", "django")
    run(*manage, "migrate", "--run-syncdb")
    models = run(*manage, "inspectdb")
    assert "price = models.DecimalField(max_digits=10, decimal_places=2)" in models
    assert "txstore" not in models
    assert '"codename": "add_line"' in run(*manage, "dumpdata", "auth.permission")


@pytest.mark.smoke
def test_the_orm_passes_the_tests_of_the_shop(server: SqlServer) -> None:
    assert "Ran 10 tests" in run(server, "shop", sys.executable, "-m", "django", "test", CASES, "--noinput")


@pytest.mark.long
def test_the_test_databases_are_cloned_kept_and_dropped(server: SqlServer, connection) -> None:
    test = (server, "kept", sys.executable, "-m", "django", "test", CASES, "--noinput", "--parallel=2", "-v2")
    databases = "SELECT count(*) FROM pg_database WHERE datname LIKE 'test_kept%'"
    assert "Ran 10 tests" in run(*test, "--keepdb")
    assert connection.execute(databases).fetchone() == (3,)
    assert "No migrations to apply" in run(*test, "--keepdb")
    assert "Destroying old test database" in run(*test)
    assert connection.execute(databases).fetchone() == (0,)


@pytest.mark.long
@pytest.mark.parametrize("version", ["5.2", "6.0", "6.1"])
def test_each_django_works_without_the_library_and_with_it(server, connection, tmp_path, version) -> None:
    python = tmp_path / "venv" / "bin" / "python"
    database = f"django {version}"
    install = [sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile", f"django~={version}.0"]
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    subprocess.run([*install, "psycopg[binary]", "pytest-django"], check=True)
    shop = shutil.copytree(Path(__file__).with_name("shop"), tmp_path / "tests/e2e/sql/django/shop")
    assert "10 passed" in run(server, database, python, "-m", "pytest", shop / "cases.py", cwd=tmp_path)

    subprocess.run([*install, ROOT], check=True)
    connection.execute(f'CREATE DATABASE "{database}"')
    secret = server.cluster.application("shop", "atomic", "read", sql_user_right(1))
    with postgres.server("max_prepared_transactions=8", "shared_buffers=16MB") as billing:
        arguments = (database, billing, server.cluster.endpoints(), secret)
        output = run(server, database, python, "-W", "error", "-c", PROGRAM, *arguments, cwd=tmp_path)
    assert output.splitlines()[1:] == [
        "refused 1",
        "billing: 0 committed, 0 rolled back",
        "[[(1,), (2,)], [(2,)]] [[1]]",
    ]
