"""Reads credentials (docs/how-to/certificates.md).

A credential is a PEM bundle: a private key, its certificate, and the certificates of the authorities that it trusts.
The certificate's subject names the role in an organizational unit (OU). A file is checked at each use, so a renewal
takes effect without a restart.

*Invariants*: only the authorities in the bundle are trusted, and not those above them. If a file becomes unusable, its
previous contents stay in force. No error quotes a credential.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

from txstore.errors import AuthenticationFailed
from txstore.protocol.applications import user_of
from txstore.protocol.tls import CURVE, fork_lock

NODE = "node"
CLIENT = "client"
OPERATOR = "operator"
APPLICATION = "application"
ROLES = (NODE, CLIENT, OPERATOR, APPLICATION)
# The clients' file was once the only one, and has kept its name.
FILES = {NODE: "node-secret", CLIENT: "cluster-secret", OPERATOR: "operator-secret"}
PEM_BEGIN = b"-----BEGIN "

_KEY = re.compile(rb"-----BEGIN (?:EC |RSA )?PRIVATE KEY-----[^-]+-----END [A-Z ]+-----")
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Certificate:
    """Describes the verified certificate of the other end. `expires_at` is in seconds since 1970."""

    role: str
    name: str = ""
    serial: str = ""  # in hexadecimal
    expires_at: float = 0.0
    issuer: object = None
    user: int = 0  # of an application
    rights: frozenset[str] = frozenset()  # likewise

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> Certificate:
        """Takes the result of `getpeercert`. Raises AuthenticationFailed unless it names exactly one role."""
        subject = [pair for part in fields["subject"] for pair in part]
        units = {value for key, value in subject if key == "organizationalUnitName"}
        roles = units.intersection(ROLES)
        if len(roles) != 1:
            raise AuthenticationFailed(f"the certificate must name one of these roles as its OU: {', '.join(ROLES)}")
        role = roles.pop()
        name = dict(subject).get("commonName", "")
        return cls(
            role=role,
            name=name,
            serial=fields["serialNumber"].lower().lstrip("0"),
            expires_at=ssl.cert_time_to_seconds(fields["notAfter"]),
            issuer=fields["issuer"],
            user=user_of(name) if role == APPLICATION else 0,
            rights=frozenset(units - {role}),
        )


class Bundle:
    """Holds one version of a credential as TLS contexts. The constructor raises ValueError if it is unusable."""

    def __init__(self, text: bytes) -> None:
        keys = _KEY.findall(text)
        certificates = _CERTIFICATE.findall(text)
        if len(keys) != 1 or len(certificates) < 2:
            raise ValueError(
                "a credential is a PEM file, or its text, with an unencrypted key, its certificate and the authority's "
                "certificate"
            )
        self._own = keys[0] + b"\n" + certificates[0]
        self._trusted = b"\n".join(certificates[1:]).decode("ascii")
        try:
            self.dialling = self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            self.accepting = self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ssl.SSLError as error:
            raise ValueError(f"the credential is damaged, or its key does not fit its certificate: {error}") from error
        self.accepting.num_tickets = 0  # a resumed session would skip the check of the certificate
        self.authorities: list[object] = [each["subject"] for each in self.dialling.get_ca_certs()]

    def _context(self, context: ssl.SSLContext) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_ecdh_curve(CURVE)
        context.check_hostname = False  # the role identifies a node, at any address
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        with fork_lock, _as_file(self._own) as path:
            context.load_verify_locations(cadata=self._trusted)
            context.load_cert_chain(path)
        return context


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """`ssl` reads a key only from a file. On Linux, this one is never on a disk."""
    in_memory = hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd")
    with open(os.memfd_create("credential"), "wb") if in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}" if in_memory else file.name


class Reloading(Generic[T]):
    """Calls `load` again when one of the files has changed. The constructor raises its ValueError or OSError."""

    def __init__(self, load: Callable[[], T], *paths: Path | str) -> None:
        self._load = load
        self._paths = [os.path.abspath(path) for path in paths]
        self._latest = (self._stat(), load())

    def read(self) -> T:
        """Returns the latest usable version."""
        try:
            if (stat := self._stat()) != self._latest[0]:
                with fork_lock:  # one thread loads for all
                    if stat != self._latest[0]:
                        self._latest = (stat, self._load())
        except (OSError, ValueError):  # it is being replaced, perhaps by hand
            pass
        return self._latest[1]

    def _stat(self) -> list[tuple[int, int, int]]:
        return [(found.st_ino, found.st_mtime_ns, found.st_size) for found in map(os.stat, self._paths)]


Credential = Callable[[], Bundle]
"""Returns the current version of a credential."""


def load_credential(secret: bytes | str | Path) -> Credential:
    """Takes a bundle, or the path of a file that is reread when it changes. Raises ValueError or OSError."""
    if isinstance(secret, Path) or (isinstance(secret, str) and os.path.isfile(secret)):
        path = Path(secret).absolute()
        try:
            return Reloading(lambda: Bundle(path.read_bytes()), path).read
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from error
    if isinstance(secret, str) and "-----" not in secret and ("." in secret or os.sep in secret):
        raise ValueError("the credential looks like a path, but there is no such file")
    bundle = Bundle(secret.encode() if isinstance(secret, str) else secret)
    return lambda: bundle
