"""The hosts share all of boto3's variables that lead to the archive."""

from unittest.mock import Mock

from txstore.config import shared_settings

SESSION = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "token"}
SERVER = {"TXSTORE_BACKUPS": "s3://bucket", "AWS_ENDPOINT_URL_S3": "https://s3.example"}


def test_the_variables_for_s3_are_shared_unless_they_describe_one_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    own = {"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/task", "HOME": "/root"}
    shared = shared_settings.of(SESSION | SERVER | own | {"AWS_CONFIG_FILE": "config"})
    assert shared == SESSION | SERVER | {"AWS_CONFIG_FILE": str(tmp_path / "config")}
    assert shared_settings.of(SESSION | {"TXSTORE_BACKUPS": "/backups"}) == {"TXSTORE_BACKUPS": "/backups"}


def test_a_host_with_its_own_account_or_server_gets_no_part_of_the_shared_one():
    data_dir = Mock(shared_settings=lambda: SESSION | SERVER)
    assert shared_settings.defaults(data_dir, {}) == SESSION | SERVER
    assert shared_settings.defaults(data_dir, {"AWS_ACCESS_KEY_ID": "own", "AWS_SECRET_ACCESS_KEY": "own"}) == SERVER
    assert "AWS_ENDPOINT_URL_S3" not in shared_settings.defaults(data_dir, {"AWS_ENDPOINT_URL": "https://own.example"})
