"""Implements the cluster's certificate authority (docs/how-to/access.md). It uses PEM texts, and no files.

An authority's text has its key and its certificate. The certificates above it may follow, and those of other
authorities that are trusted during a replacement. A *bundle* is the text that a holder gets: its key, its certificate,
and then certificates of authorities.

*Invariant*: credentials trust no authority above the cluster's own. Such an authority, like a company's root, also
signs for strangers, whose certificates the nodes would then accept.
"""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from txstore.protocol.credentials import CredentialRole

SERVER = "server"  # the role of the web server and the SQL server towards their clients; nodes do not accept it
AUTHORITY_LIFETIME = timedelta(days=3650)
LIFETIME = timedelta(days=365)
RENEW_BEFORE = timedelta(days=120)
BACKDATING = timedelta(days=2)  # for hosts whose clocks are behind

_SERVES = ExtendedKeyUsageOID.SERVER_AUTH
_DIALS = ExtendedKeyUsageOID.CLIENT_AUTH
_USAGES = {CredentialRole.NODE: [_SERVES, _DIALS], SERVER: [_SERVES]}  # the other roles only dial


@dataclass(frozen=True)
class Subject:
    """Describes the holder of a certificate. `hosts` are the names and addresses of a server."""

    role: str
    name: str = "localhost"
    hosts: Sequence[str] = ()
    rights: Sequence[str] = ()  # of an application

    def distinguished_name(self) -> x509.Name:
        """Returns the certificate's subject. The role and the rights are its organizational units."""
        units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit) for unit in (self.role, *self.rights)]
        # X.509 limits a common name to 64 characters.
        return x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, self.name[:64])])

    def alternative_names(self) -> list[x509.GeneralName]:
        return list(map(_general_name, dict.fromkeys(self.hosts)))


class Authority:
    """A certificate authority, which issues and renews bundles.

    `certificate` is its own, and `certificates` has all those of its text. The constructor raises ValueError if the
    text lacks a usable key, or a certificate for that key that may sign others.
    """

    def __init__(self, text: str) -> None:
        self._key = _key_of(text)
        self.certificates = list(dict.fromkeys(certificates_of(text)))
        own = [certificate for certificate in self.certificates if certificate.public_key() == self._key.public_key()]
        if not own:
            raise ValueError("no certificate in it belongs to its key")
        self.certificate = own[0]
        if not getattr(_extension(self.certificate, x509.BasicConstraints), "ca", False):
            raise ValueError("its certificate may not sign others: it needs basicConstraints CA:TRUE")

    @classmethod
    def generate(cls, lifetime: timedelta = AUTHORITY_LIFETIME) -> Authority:
        """Returns a new authority with a self-signed certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"txstore authority {secrets.token_hex(6)}")])
        certificate = _builder(name, key, lifetime, is_authority=True).issuer_name(name).sign(key, hashes.SHA256())
        return cls(_key_text(key) + to_text([certificate]))

    @property
    def text(self) -> str:
        return _key_text(self._key) + to_text(self.certificates)

    @property
    def key_text(self) -> str:
        return _key_text(self._key)

    def chain(self) -> list[x509.Certificate]:
        """Returns the authority's certificate and those above it."""
        chain = [self.certificate]
        while above := [
            issuer for issuer in self.certificates if issuer not in chain and is_issued_by(chain[-1], issuer)
        ]:
            chain.append(above[0])
        return chain

    def trusted(self) -> list[x509.Certificate]:
        """Returns the authorities that credentials trust: this one, and each that has signed no other in the text.

        The latter are the old or new authority during a replacement. One that has signed another is above it, and is
        left out.
        """
        return [
            candidate
            for candidate in self.certificates
            if candidate == self.certificate
            or not any(other != candidate and is_issued_by(other, candidate) for other in self.certificates)
        ]

    def trusting(self, others: Iterable[x509.Certificate]) -> Authority:
        """Returns this authority with exactly these certificates besides its chain."""
        return Authority(_key_text(self._key) + to_text([*self.chain(), *others]))

    def issue(self, subject: Subject, lifetime: timedelta = LIFETIME) -> str:
        """Returns a bundle with a new key and a new certificate for the subject."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(subject.distinguished_name(), key, lifetime, is_authority=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(_USAGES.get(subject.role, [_DIALS])), critical=False)
        if identifier := _extension(self.certificate, x509.SubjectKeyIdentifier):
            builder = builder.add_extension(x509.AuthorityKeyIdentifier(identifier.digest, None, None), critical=False)
        if subject.hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(subject.alternative_names()), critical=False)
        certificate = builder.issuer_name(self.certificate.subject).sign(self._key, hashes.SHA256())
        return self._bundle(subject, key, certificate)

    def refresh(self, subject: Subject, bundle: str) -> str:
        """Returns the bundle with the current certificates of authorities.

        It gets a new key and certificate if it has none, or if its certificate is not valid yet, expires within
        RENEW_BEFORE, is for another subject or comes from another authority.
        """
        try:
            key = _key_of(bundle)
            certificate = certificates_of(bundle)[0]
        except ValueError:
            return self.issue(subject)
        is_current = (
            is_issued_by(certificate, self.certificate)
            and certificate.not_valid_before_utc <= datetime.now(UTC) < certificate.not_valid_after_utc - RENEW_BEFORE
            and certificate.subject == subject.distinguished_name()
            and set(_extension(certificate, x509.SubjectAlternativeName) or ()) == set(subject.alternative_names())
        )
        return self._bundle(subject, key, certificate) if is_current else self.issue(subject)

    def _bundle(self, subject: Subject, key: Any, certificate: x509.Certificate) -> str:
        """Returns the text of a bundle.

        A server's has the chain that its clients verify. Any other has the authorities that its holder trusts.
        """
        return _key_text(key) + to_text([certificate, *(self.chain() if subject.role == SERVER else self.trusted())])


def certificates_of(text: str) -> list[x509.Certificate]:
    """Returns the certificates in a PEM text. Raises ValueError if it has none."""
    return x509.load_pem_x509_certificates(text.encode())


def to_text(certificates: Iterable[x509.Certificate]) -> str:
    return "".join(certificate.public_bytes(serialization.Encoding.PEM).decode() for certificate in certificates)


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _builder(name: x509.Name, key: Any, lifetime: timedelta, is_authority: bool) -> x509.CertificateBuilder:
    """Returns an unsigned certificate for the key, with the fields that authorities and other holders share."""
    now = datetime.now(UTC)
    unused = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement")
    usage = dict.fromkeys((*unused, "encipher_only", "decipher_only"), False)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATING)
        .not_valid_after(now + lifetime)
        # With a path length of 0, an authority may sign holders, but no further authorities.
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(x509.KeyUsage(True, key_cert_sign=is_authority, crl_sign=is_authority, **usage), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _extension(certificate: x509.Certificate, kind: type) -> Any:
    """Returns the value of the certificate's extension of this class, or None."""
    return next((extension.value for extension in certificate.extensions if isinstance(extension.value, kind)), None)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_of(text: str) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    try:
        key = serialization.load_pem_private_key(text.encode(), None)
    except TypeError, ValueError:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError("it needs an unencrypted ECDSA or RSA key in PEM format")
    return key


def _key_text(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    encoding = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(encoding, form, serialization.NoEncryption()).decode()
