"""Chooses and loads the certificates of the web server and the SQL server, and what their own clients trust."""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from django.core.exceptions import ImproperlyConfigured

from txstore.config.data_dir import DataDir
from txstore.protocol.credentials import Reloading
from txstore.protocol.tls import CURVE


class Server(StrEnum):
    """A server that may have a certificate of its own. The value is part of the names of its variables."""

    WEB = "WEB"
    SQL = "SQL"


VARIABLES = {server: (f"TXSTORE_{server}_CERTIFICATE", f"TXSTORE_{server}_KEY") for server in Server}
PROTOCOLS = {Server.WEB: "http/1.1", Server.SQL: "postgresql"}  # their names in ALPN


class TlsConfig(NamedTuple):
    """A server's TLS configuration for one certificate.

    `binding` is the certificate's hash for SCRAM's channel binding (RFC 5929), or b"" if its signature uses no hash.
    """

    context: ssl.SSLContext
    binding: bytes


class ServerCertificate(Reloading[TlsConfig]):
    """A certificate chain and its key, which are loaded again when their files change. Both may be in one PEM file.

    The server accepts the `protocol` from clients that name theirs by ALPN.
    """

    def __init__(self, certificate: Path | str, key: Path | str, protocol: str = PROTOCOLS[Server.WEB]) -> None:
        super().__init__(lambda: _load(certificate, key, protocol), certificate, key)


def own_files(server: Server, environment: Mapping[str, str]) -> tuple[str, str] | None:
    """Returns the files of the certificate and the key that the operator has set for WEB or SQL, or None."""
    certificate, key = (environment.get(name) or "" for name in VARIABLES[server])
    if bool(certificate) != bool(key):
        raise ImproperlyConfigured(f"{' and '.join(VARIABLES[server])} must be set together.")
    return (certificate, key) if key else None


def server_certificate(server: Server, data_dir: DataDir, environment: Mapping[str, str]) -> ServerCertificate | None:
    """Returns the certificate of WEB or SQL, or None if it offers no TLS. Raises ImproperlyConfigured."""
    own = own_files(server, environment)
    default = data_dir.server_certificate_file
    try:
        if own:
            return ServerCertificate(*own, PROTOCOLS[server])
        # Only a host of a cluster on several machines uses TLS without being asked to.
        return ServerCertificate(default, default, PROTOCOLS[server]) if data_dir.host() else None
    except (OSError, ValueError) as error:
        source = " or ".join(VARIABLES[server]) if own else default
        raise ImproperlyConfigured(f"{source} cannot be used: {error}") from error


def client_context(data_dir: DataDir, environment: Mapping[str, str], is_local: bool = False) -> ssl.SSLContext | None:
    """Returns the context that verifies the cluster's web servers, or None if they speak plain HTTP.

    It trusts the cluster's authority, and the chain of the operator's own certificate. If the server `is_local`, its
    name is not checked, because that certificate need not name 127.0.0.1.
    """
    own = own_files(Server.WEB, environment)
    if not own and not data_dir.host():
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # This lets a certificate be trusted although it is no root, like the operator's own.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.check_hostname = not is_local
    if data_dir.ca_file.exists():
        context.load_verify_locations(data_dir.ca_file)
    if own:
        context.load_verify_locations(own[0])
    return context


def libpq_options(data_dir: DataDir, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the options with which libpq verifies the cluster's SQL servers, or {} on a single machine.

    If the operator has set a certificate, its root is unknown here, so libpq cannot verify it. SCRAM's channel binding
    then proves that the server at the other end of the TLS connection knows the password.
    """
    if not data_dir.host():
        return {}
    if own_files(Server.SQL, environment):
        return {"sslmode": "require", "channel_binding": "require"}
    return {"sslmode": "verify-full", "sslrootcert": str(data_dir.ca_file)}


def _load(certificate: Path | str, key: Path | str, protocol: str) -> TlsConfig:
    from cryptography import x509  # this import is slow, and servers without TLS do not need it
    from cryptography.hazmat.primitives.serialization import Encoding

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols([protocol])
    context.load_cert_chain(certificate, key, password="")
    loaded = x509.load_pem_x509_certificate(Path(certificate).read_bytes())
    if (algorithm := loaded.signature_hash_algorithm) is None:
        return TlsConfig(context, b"")
    # RFC 5929 replaces these two weak hashes with SHA-256.
    name = "sha256" if algorithm.name in ("md5", "sha1") else algorithm.name
    return TlsConfig(context, hashlib.new(name, loaded.public_bytes(Encoding.DER)).digest())
