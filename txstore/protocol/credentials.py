"""Reads the credentials with which nodes and clients prove who they are in mutual TLS (docs/how-to/access.md).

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
from enum import StrEnum
from pathlib import Path
from typing import Any

from txstore.errors import AuthenticationFailed
from txstore.protocol.applications import user_of
from txstore.protocol.tls import CURVE, fork_lock


class CredentialRole(StrEnum):
    """The role of a credential's holder in the cluster. Its certificate has the value as its OU."""

    NODE = "node"
    CLIENT = "client"
    OPERATOR = "operator"
    APPLICATION = "application"

    __repr__ = str.__repr__  # users see a plain string


ROLES = tuple(CredentialRole)


# These are the names of the files with the cluster's own credentials. The clients' file was once the only one, and has
# kept its name.
FILES = {
    CredentialRole.NODE: "node-secret",
    CredentialRole.CLIENT: "cluster-secret",
    CredentialRole.OPERATOR: "operator-secret",
}

_KEY = re.compile(rb"-----BEGIN (?:EC |RSA )?PRIVATE KEY-----[^-]+-----END [A-Z ]+-----")
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


@dataclass(frozen=True, slots=True)
class Certificate:
    """Describes the verified certificate of the other end. `expires_at` is in seconds since 1970."""

    role: str
    name: str = ""
    serial: str = ""  # in hexadecimal
    expires_at: float = 0.0
    issuer: object = None
    # Only an application has these two (applications.py).
    user: int = 0
    rights: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> Certificate:
        """Builds it from the result of `getpeercert`.

        Raises AuthenticationFailed unless that names exactly one role.
        """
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
            user=user_of(name) if role == CredentialRole.APPLICATION else 0,
            rights=frozenset(units - {role}),
        )


class Bundle:
    """Holds one version of a credential as TLS contexts. The constructor raises ValueError if it is unusable.

    `dialling` is for the connections that this end makes, and `accepting` for those that it takes. `authorities` has
    the subjects of the certificates that it trusts.
    """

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
        self.authorities: list[object] = [authority["subject"] for authority in self.dialling.get_ca_certs()]

    def _context(self, context: ssl.SSLContext) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_ecdh_curve(CURVE)
        context.check_hostname = False  # the role identifies a node, at any address
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a trusted authority need not be a root
        with fork_lock, _as_file(self._own) as path:
            context.load_verify_locations(cadata=self._trusted)
            context.load_cert_chain(path)
        return context


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """Yields the path of a file with this data, because `ssl` reads a key only from a file.

    On Linux, the file is never on a disk.
    """
    in_memory = hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd")
    with open(os.memfd_create("credential"), "wb") if in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}" if in_memory else file.name


class Reloading[T]:
    """Caches what `load` returns, and calls it again when one of the files has changed.

    The constructor raises the ValueError or OSError of the first call.
    """

    def __init__(self, load: Callable[[], T], *paths: Path | str) -> None:
        self._load = load
        self._paths = [os.path.abspath(path) for path in paths]
        self._latest = (self._stat(), load())  # the state of the files, and what was loaded from them

    def read(self) -> T:
        """Returns the latest usable version."""
        try:
            if (stat := self._stat()) != self._latest[0]:
                with fork_lock:  # one thread loads for all
                    if stat != self._latest[0]:
                        self._latest = (stat, self._load())
        except OSError, ValueError:  # a file is being replaced, perhaps by hand
            pass
        return self._latest[1]

    def _stat(self) -> list[tuple[int, int, int]]:
        """Returns the inode, the time of the last change and the size of each file."""
        return [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in map(os.stat, self._paths)]


Credential = Callable[[], Bundle]
"""Returns the current version of a credential."""


def load_credential(secret: bytes | str | Path) -> Credential:
    """Returns the credential in `secret`, which is a bundle, or the path of a file that is reread when it changes.

    Raises ValueError or OSError.
    """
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
