"""Keeps archives on a real S3 server. A scripted server plays the faults and the demands of others."""

import base64
import hashlib
import http.server
import threading

import boto3
import pytest

from tests.support import s3
from tests.support.backups import JOBS, restore_from, start_log
from txstore.server.backups import archiver, dump
from txstore.server.backups.archive import Archive
from txstore.server.backups.storage import open_storage
from txstore.server.backups.targets import Target

KEY = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with s3.running_server(tmp_path_factory.mktemp("s3")) as variables:
        yield variables


@pytest.fixture
def location(server, monkeypatch):
    s3.use(monkeypatch, server)
    return s3.new_bucket()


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
    archiver.maintain(client, timeline, 0, JOBS)
    current = [each.key for each in bucket.objects.all()]
    assert sorted(each.key for each in bucket.object_versions.all()) == sorted([*current, lost.key, lost.key])
    assert len(timeline.full_backups()) == 1
    assert restore_from(client, archive, Target(table="versioned"), "versioned_copy").rows == 3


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
