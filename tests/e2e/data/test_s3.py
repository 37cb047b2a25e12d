"""Keeps archives on a real S3 server. A scripted server plays the faults and the demands of others."""

import base64
import hashlib
import http.server
import io
import threading

import boto3
import pytest
from django.core.management import CommandError, call_command

from monitoring.server import store
from monitoring.server.backups import archiver, configured, dump, envelope, status
from monitoring.server.backups.archive import HEAD, ID, Archive, BackupError, Head, Segment, Span
from monitoring.server.backups.storage import open_storage
from monitoring.server.backups.targets import Target
from tests.support import s3
from tests.support.backups import JOBS, restore_from, start_log
from tests.support.cluster import drop_everything
from txstore.config.data_dir import DataDir, DataDirError, Host, Topology
from txstore.config.environment import BackupConfig

KEY = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with s3.running_server(tmp_path_factory.mktemp("s3")) as variables:
        yield variables


@pytest.fixture
def location(server, monkeypatch):
    s3.use(monkeypatch, server)
    return s3.new_bucket()


@pytest.mark.long
def test_a_versioned_bucket_keeps_no_expired_files_but_those_that_others_delete(client, location, monkeypatch):
    bucket = boto3.Session().resource("s3").Bucket(location.split("/")[2])
    bucket.Versioning().enable()
    client.execute("CREATE TABLE versioned (id int)")
    timeline, log = start_log(client, archive := Archive(location, KEY))
    for number in range(3):
        client.execute(f"INSERT INTO versioned VALUES ({number})")
        log.extend()
    dump.back_up(client, archive, JOBS)
    log.extend()
    lost = bucket.put_object(Key=f"of/txstore/{timeline.cluster}/rows/lost", Body=b"x")
    lost.delete()
    archiver.maintain(client, timeline.inventory(), 0, JOBS)
    current = [each.key for each in bucket.objects.all()]
    assert sorted(each.key for each in bucket.object_versions.all()) == sorted([*current, lost.key, lost.key])
    assert len(timeline.full_backups()) == 1
    assert restore_from(client, archive, Target(table="versioned"), "versioned_copy").rows == 3


@pytest.fixture
def command(client, settings, tmp_path, monkeypatch, db):
    """Returns a function that runs a command in a new data directory, and returns its warnings."""

    def run(*arguments):
        call_command(*arguments, stdout=io.StringIO(), stderr=(warnings := io.StringIO()))
        return warnings.getvalue()

    settings.DATA_DIR = DataDir(tmp_path / "home")
    settings.DATA_DIR.create(Topology(1, 1, 1), {1: "127.0.0.1:1"})
    monkeypatch.setenv("TXSTORE_HOME", str(settings.DATA_DIR.path))
    monkeypatch.setattr(store, "cluster", lambda: client)
    drop_everything(client)
    client.execute("CREATE TABLE notes AS SELECT 7 AS id")
    return run


def kinds_of_files(location):
    bucket = boto3.Session().resource("s3").Bucket(location.split("/")[2])
    return {each.get()["Body"].read(len(envelope.PLAIN)) for each in bucket.objects.filter(Prefix="of/")}


def test_a_new_archive_gets_a_key_that_is_not_lost_silently(client, location, command, settings, tmp_path):
    warning = command("backup", location)
    (file,) = settings.DATA_DIR.backup_keys.iterdir()
    assert f"which is only in {file}" in warning
    assert command("backup", f"{location}/") == warning.replace(location, f"{location}/")
    assert (kinds_of_files(location), file.stat().st_mode & 0o777) == ({envelope.ENCRYPTED}, 0o600)
    command("restore", location, "--table", "notes", "--as", "here")
    settings.BACKUPS = BackupConfig(location)
    assert status.backup_status().is_at_risk
    with pytest.raises(CommandError, match="has keys without which"):
        command("reset", "--yes")

    copy = file.rename(tmp_path / "copy")
    for arguments in (["backup"], ["restore", "--table", "notes", "--as", "elsewhere"]):
        with pytest.raises(CommandError, match="is encrypted: set TXSTORE_BACKUP_KEY"):
            command(*arguments)
    settings.BACKUPS = BackupConfig(location, copy.read_text().strip())
    assert not status.backup_status().is_at_risk
    command("restore", "--table", "notes", "--as", "elsewhere")
    assert client.query("TABLE here UNION ALL TABLE elsewhere")[:] == [[7], [7]]


def test_an_archive_without_a_key_needs_consent_and_stays_readable(client, location, command, settings):
    settings.HOST = Host(1, "db1")  # the other hosts would not get a generated key
    for _ in ("new", "with plain files"):
        settings.BACKUPS = BackupConfig(location)
        with pytest.raises(CommandError, match="an archive in S3 needs a key"):
            command("backup", location)
        with pytest.raises(DataDirError, match="an archive in S3 needs a key"):
            configured.check()
        settings.BACKUPS = BackupConfig(declines_key=True)
        assert command("backup", location) == ""
    settings.BACKUPS = BackupConfig()
    assert (kinds_of_files(location), settings.DATA_DIR.backup_keys.exists()) == ({envelope.PLAIN}, False)
    command("restore", location, "--table", "notes", "--as", "copy")
    assert client.query("TABLE copy")[:] == [[7]]


@pytest.mark.long
def test_a_plain_archive_gets_a_key_and_its_plain_files_serve_only_the_earlier_times(client, location, command, caplog):
    def restored(ts=0):
        client.execute("DROP TABLE IF EXISTS copy")
        restore_from(client, archive, Target(ts, table="notes"), "copy")
        return client.query("SELECT id FROM copy ORDER BY 1")[:]

    plain, log = start_log(client, Archive(location))
    plain.write(ID, "old")
    client.execute("INSERT INTO notes VALUES (8)")
    log.extend()
    before = plain.inventory().end
    client.execute("INSERT INTO notes VALUES (9)")
    archive = configured.open_for_writing(location)
    assert "keep a copy away from this machine" in configured.key_warning(location)
    (timeline,) = archive.timelines()
    assert (restored(), timeline.find(ID, str)) == ([[7], [8]], None)
    assert "had no key at that time" in caplog.text
    caplog.clear()
    log = archiver.LogWriter(lambda: client, timeline, "test")
    log.extend()
    archiver.maintain(client, timeline.inventory(), 7, JOBS)
    client.execute("INSERT INTO notes VALUES (10)")
    log.extend()
    assert restored() == [[7], [8], [9], [10]]
    assert "had no key" not in caplog.text
    assert restored(before) == [[7], [8]]
    inventory = timeline.inventory()
    assert inventory.log_end(before) == inventory.end

    full, segment = inventory.files_for(inventory.end)
    for file, kind in [(full, Segment), (segment, Segment), (HEAD, Head)]:
        plain.write(file, content := timeline.read(file, kind))
        with pytest.raises(BackupError, match="is not encrypted"):
            restored()
        timeline.write(file, content)
    plain.write(HEAD, Head(Span(0, before), "forger", [], []))
    with pytest.raises(BackupError, match="is not encrypted"):
        timeline.find(HEAD, Head)
    log.extend()
    timeline.delete([full])  # the plain full backup does not take its place
    with pytest.raises(BackupError, match="is incomplete"):
        restored()

    timeline.write(ID, "new")
    for _ in ("makes a full backup", "deletes what has expired"):
        archiver.maintain(client, timeline.inventory(), 0, JOBS)
        log.extend()
    assert kinds_of_files(location) == {envelope.ENCRYPTED}


@pytest.mark.long
def test_a_key_accepts_no_plain_archive_that_appears_later(client, location, command):
    command("backup", location)
    (timeline,) = configured.open_for_reading(location).timelines()
    timeline.delete(timeline.files().values())
    dump.back_up(client, Archive(location), JOBS)
    configured.open_for_writing(location)
    with pytest.raises(CommandError, match="is not encrypted"):
        command("restore", location, "--table", "notes", "--as", "copy")


def test_a_wrong_account_and_an_unknown_authority_are_refused(location, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(OSError, match="SignatureDoesNotMatch"):
        Archive(location).timelines()
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", "2020-01-01T00:00:00Z")
    with pytest.raises(OSError, match="expired"):
        Archive(location).timelines()
    for name in ("AWS_CREDENTIAL_EXPIRATION", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        Archive(location).timelines()


@pytest.mark.long
def test_more_files_are_listed_and_deleted_than_one_request_takes(location):
    storage = open_storage(location)
    many = [f"many/{number}" for number in range(1_010)]
    for name in many:
        storage.write(name, b"")
    assert len(storage.names("many/")) == len(many)
    storage.delete(many)
    assert storage.names("many/") == []


class Scripted(http.server.BaseHTTPRequestHandler):
    """Needs Content-MD5 and a session token, hides its versions, and cuts the first `server.cuts` downloads."""

    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        has_md5 = self.headers["Content-MD5"] == base64.b64encode(hashlib.md5(body).digest()).decode()
        if not has_md5 or self.headers["X-Amz-Security-Token"] != "token":
            self.answer(400, b"<Error><Code>InvalidRequest</Code></Error>")
        else:
            self.answer(200, b"<DeleteResult><Deleted><DeleteMarker>true</DeleteMarker></Deleted></DeleteResult>")

    do_POST = do_PUT  # noqa: N815

    def do_GET(self):
        if "?versions" in self.path:
            self.answer(403, b"<Error><Code>AccessDenied</Code></Error>")
            return
        self.server.cuts -= 1
        self.close_connection = self.server.cuts >= 0
        self.answer(200, b"con" if self.close_connection else b"content", len(b"content"))

    def answer(self, status, body, length=None):
        self.send_response(status)
        self.send_header("Content-Length", str(length or len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def scripted(monkeypatch):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        s3.use(
            monkeypatch, {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "AWS_SESSION_TOKEN": "token"}
        )
        yield server
        server.shutdown()


def test_a_download_that_breaks_off_is_repeated_a_few_times(scripted):
    storage = open_storage("s3://bucket")
    scripted.cuts = 2
    assert storage.read("file") == b"content"
    scripted.cuts = 3
    with pytest.raises(OSError, match="IncompleteRead"):
        storage.read("file")


def test_a_server_may_need_content_md5_and_may_protect_its_versions(scripted, monkeypatch):
    storage = open_storage("s3://bucket")
    storage.write("file", b"content")
    storage.delete(["file"])
    monkeypatch.delenv("AWS_SESSION_TOKEN")
    with pytest.raises(OSError, match="InvalidRequest"):
        open_storage("s3://bucket").write("file", b"content")
