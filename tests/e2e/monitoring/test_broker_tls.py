"""Celery talks to a `rediss://` broker only if its certificate is trusted, and is for its address."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import HOST, ROOT, free_ports
from tests.support.redis import redis_server

CONNECT = "from txstore.celery import app; app.connection_for_write().ensure_connection(max_retries=0)"


def test_the_certificate_of_the_broker_is_verified(tmp_path: Path) -> None:
    certificate = tmp_path / "certificate.pem"
    key = tmp_path / "key.pem"
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-subj", "/CN=redis"]
    subprocess.run([*request, "-addext", f"subjectAltName=IP:{HOST}", "-out", certificate, "-keyout", key], check=True)
    (port,) = free_ports(1)

    def error_of(address: str, **variables: str) -> str:
        environment = {**os.environ, "TXSTORE_HOME": str(tmp_path / "home"), **variables}
        environment["TXSTORE_BROKER_URL"] = f"rediss://{address}:{port}/0"
        done = subprocess.run(
            [sys.executable, "-c", CONNECT], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        return done.stderr if done.returncode else ""

    files = ["--tls-cert-file", str(certificate), "--tls-key-file", str(key)]
    with redis_server("--tls-port", str(port), "--tls-auth-clients", "no", *files):
        assert "self-signed certificate" in error_of(HOST)
        assert "Hostname mismatch" in error_of("localhost", SSL_CERT_FILE=str(certificate))
        assert error_of(HOST, SSL_CERT_FILE=str(certificate)) == ""
