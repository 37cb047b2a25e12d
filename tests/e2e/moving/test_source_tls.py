"""A move reaches a source that asks for TLS and for a client's certificate, both by itself and with pg_dump."""

from __future__ import annotations

import datetime
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.errors import MoveError, PasswordMissing
from monitoring.server.moving.source.address import Source
from monitoring.server.moving.source.dump import dump_schema
from tests.support.postgres import PostgresServer

PASSPHRASE = " it's #1 = süß"


def write_identity(file: Path, common_name: str, encryption: serialization.KeySerializationEncryption) -> None:
    """Writes a key, and a certificate that is its own authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN={common_name}")
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day).sign(
        key, hashes.SHA256()
    )
    pem = serialization.Encoding.PEM
    file.with_suffix(".crt").write_bytes(certificate.public_bytes(pem))
    file.with_suffix(".key").touch(0o600)
    file.with_suffix(".key").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption))


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    started = PostgresServer("fsync=off", "shared_buffers=16MB", "ssl=on", "ssl_ca_file=../client.crt")
    data = started.directory / "data"
    try:
        write_identity(data / "server", "127.0.0.1", serialization.NoEncryption())
        shutil.chown(data / "server.key", data.stat().st_uid)
        write_identity(
            started.directory / "client", "mover", serialization.BestAvailableEncryption(PASSPHRASE.encode())
        )
        (data / "pg_hba.conf").write_text("host all postgres all trust\nhostssl all mover all cert\n")
        started.start()
        with psycopg.connect(started.address, autocommit=True) as admin:
            admin.execute("CREATE ROLE mover LOGIN; CREATE TABLE notes (); ALTER TABLE notes OWNER TO mover")
        yield started
    finally:
        started.end()


@pytest.fixture
def address(server, monkeypatch) -> str:
    """The system trusts the server, and no variable says so."""
    paths = ssl.get_default_verify_paths()._replace(cafile=str(server.directory / "data/server.crt"), capath=None)
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    for variable in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.setenv(variable, "")  # so that the test's end undoes what the mover sets
        monkeypatch.delenv(variable)
    client = {"sslcert": str(server.directory / "client.crt"), "sslkey": str(server.directory / "client.key")}
    return make_conninfo(server.address, user="mover", sslrootcert="system", **client)


def assert_readable(source: Source) -> None:
    with source.connect() as conn:
        assert conn.pgconn.ssl_in_use
    assert "notes" in [obj.name for obj in dump_schema(source)]


def test_the_systems_authorities_and_an_encrypted_key_work_also_from_the_stored_address(address, monkeypatch):
    source = Source(make_conninfo(address, sslpassword=PASSPHRASE))
    assert_readable(source)
    for passphrase in ("", "wrong"):
        monkeypatch.setenv("PGSSLPASSWORD", passphrase)
        with pytest.raises(PasswordMissing, match="PGSSLPASSWORD"):
            Source(source.address).connect()
    monkeypatch.setenv("PGSSLPASSWORD", PASSPHRASE)
    assert_readable(Source(source.address))


def test_a_server_that_the_system_does_not_trust_is_refused(server, address, monkeypatch):
    paths = ssl.get_default_verify_paths()._replace(cafile=str(server.directory / "client.crt"))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    with pytest.raises(MoveError, match=r"no secure connection .* certificate verify failed"):
        Source(make_conninfo(address, sslpassword=PASSPHRASE)).connect()


@pytest.mark.parametrize("options", [{"sslpassword": "a\nhost=b"}, {"sslpassword": "a", "service": "shop"}])
def test_a_passphrase_that_pg_dump_cannot_get_is_refused(options):
    with pytest.raises(MoveError, match="sslpassword"):
        Source(make_conninfo(**options))
