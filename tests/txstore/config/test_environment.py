"""Tests how environment variables and secret files configure the database, the broker, alerts and the web server."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.exceptions import ImproperlyConfigured

from tests.support.tiers import long
from tests.support.up import ports
from tests.support.waiting import TIMEOUT_S
from txstore.config import environment
from txstore.config.data_dir import PROJECT, DataDir
from txstore.config.environment import SECRET_VARIABLES, WebLimits, web_limits, with_secret_files

SECRET = "hush-hush"


@pytest.fixture
def data_dir(tmp_path: Path) -> DataDir:
    return DataDir(tmp_path / "home")


@pytest.mark.parametrize("variables", [{}, {"TXSTORE_BROKER_URL": "", "TXSTORE_NOTIFY_URL": ""}])
def test_the_database_and_the_broker_are_in_the_data_dir_by_default(data_dir, variables):
    assert environment.database(data_dir)["NAME"] == data_dir.database_file
    broker = environment.broker(variables, data_dir)
    assert broker["transport_options"]["data_folder_in"] == str(data_dir.broker / "queue")
    assert environment.notify_url(variables) == ""


def test_several_processes_can_write_to_the_sqlite_file(data_dir):
    options = environment.database(data_dir)["OPTIONS"]
    assert options["transaction_mode"] == "IMMEDIATE"
    assert options["timeout"] >= 20


@pytest.mark.parametrize("url", [f"amqp://:{SECRET}@h", f"redis://:{SECRET}@h:99999/0", f"redis://:{SECRET}@[h/0"])
def test_an_invalid_url_is_refused_without_showing_its_password(data_dir, url):
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_BROKER_URL") as refused:
        environment.broker({"TXSTORE_BROKER_URL": url}, data_dir)
    assert SECRET not in str(refused.value)


def test_one_variable_selects_redis_as_the_broker(data_dir):
    assert environment.broker({"TXSTORE_BROKER_URL": "redis://h:6379/1"}, data_dir)["url"] == "redis://h:6379/1"


@pytest.mark.parametrize("url", ["amqp://h", "filesystem://", "redis://", "6379", "redis://h:x/0"])
def test_a_broker_that_is_not_known_is_refused(data_dir, url):
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_BROKER_URL"):
        environment.broker({"TXSTORE_BROKER_URL": url}, data_dir)


@pytest.mark.parametrize("url", ["file:///etc/passwd", "ftp://h/", "example.org/hook", "https://"])
def test_an_address_that_cannot_be_posted_to_is_refused(url):
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_NOTIFY_URL"):
        environment.notify_url({"TXSTORE_NOTIFY_URL": url})
    assert environment.notify_url({"TXSTORE_NOTIFY_URL": "https://h/hook"}) == "https://h/hook"


@pytest.mark.parametrize(
    "wrong",
    [
        {"TXSTORE_BROKER_URL": f"amqp://:{SECRET}@h"},
        {"TXSTORE_POSTGRES": "/nowhere"},
        long({"TXSTORE_NOTIFY_URL": "mailto:somebody"}),
    ],
)
def test_up_exits_with_2_and_one_message_and_changes_nothing(data_dir, wrong):
    command = [sys.executable, str(PROJECT / "manage.py"), "up"]
    variables = {**os.environ, "TXSTORE_HOME": str(data_dir.path), **ports(), **wrong}
    result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert result.returncode == 2, result.stderr
    assert "Traceback" not in result.stderr
    assert next(iter(wrong)) in result.stderr
    assert SECRET not in result.stderr
    assert not data_dir.path.exists()


def test_addresses_of_nodes_are_names_or_numbers_with_a_port():
    environment.validate_addresses([])
    environment.validate_addresses(["n1:7101", "10.0.0.1:1", "[::1]:65535"])


@pytest.mark.parametrize("address", ["n1", ":7101", "n1:", "n1:port", "n1:0", "n1:65536"])
def test_a_malformed_node_address_is_refused(address):
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_NODES_AT"):
        environment.validate_addresses(["n1:7101", address])


def test_an_unset_limit_has_its_default() -> None:
    assert web_limits({"TXSTORE_WEB_THREADS": "7", "TXSTORE_WEB_READ_S": ""}) == WebLimits(threads=7)


@pytest.mark.parametrize("text", ["0", "-1", "1.5", "many", "1000001", "²"])
def test_a_limit_must_be_a_positive_integer(text: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_WEB_QUEUE_S is a whole number"):
        web_limits({"TXSTORE_WEB_QUEUE_S": text})


@pytest.mark.parametrize("name", SECRET_VARIABLES)
def test_the_value_is_the_text_of_the_file(tmp_path, name):
    (tmp_path / "value").write_text("redis://:password@redis/0\n")
    assert with_secret_files({f"{name}_FILE": str(tmp_path / "value")})[name] == "redis://:password@redis/0"
    assert with_secret_files({name: "as it is", f"{name}_FILE": ""})[name] == "as it is"


def test_a_missing_file_and_conflicting_values_are_refused(tmp_path):
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_BROKER_URL_FILE cannot be read"):
        with_secret_files({"TXSTORE_BROKER_URL_FILE": str(tmp_path / "nowhere")})
    (tmp_path / "value").write_text("x")
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_BROKER_URL_FILE are both set"):
        with_secret_files({"TXSTORE_BROKER_URL": "x", "TXSTORE_BROKER_URL_FILE": str(tmp_path / "value")})


@pytest.mark.parametrize("location", ["backups", "~/backups", "s3:/bucket"])
def test_the_archive_cannot_depend_on_the_current_folder(location):
    with pytest.raises(ImproperlyConfigured, match="absolute path"):
        environment.backups({"TXSTORE_BACKUPS": location})


def test_backups_are_on_and_encrypted_unless_the_operator_declines():
    assert environment.backups({"TXSTORE_BACKUPS": "", "TXSTORE_BACKUP_KEY": ""}) == environment.BackupConfig()
    declined = environment.backups({"TXSTORE_BACKUPS": "off", "TXSTORE_BACKUP_KEY": "none"})
    assert declined == environment.BackupConfig(is_off=True, declines_key=True)
    with pytest.raises(ImproperlyConfigured, match="TXSTORE_LOCAL_BACKUPS_MB is a whole number"):
        environment.backups({"TXSTORE_LOCAL_BACKUPS_MB": "1G"})
