"""Loads the server's certificate."""

from __future__ import annotations

import hashlib
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from django.core.exceptions import ImproperlyConfigured


class Tls:
    """`binding` is the certificate's hash for SCRAM's channel binding (RFC 5929), or b"" if its signature uses no hash.
    Both files are in PEM format. Raises ImproperlyConfigured."""

    def __init__(self, certificate: str, key: str) -> None:
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            self.context.load_cert_chain(certificate, key)
            loaded = x509.load_pem_x509_certificate(Path(certificate).read_bytes())
        except (OSError, ValueError) as error:
            raise ImproperlyConfigured(f"TXSTORE_SQL_CERTIFICATE or TXSTORE_SQL_KEY cannot be used: {error}") from error
        self.binding = b""
        if (algorithm := loaded.signature_hash_algorithm) is not None:
            name = "sha256" if algorithm.name in ("md5", "sha1") else algorithm.name
            self.binding = hashlib.new(name, loaded.public_bytes(Encoding.DER)).digest()
