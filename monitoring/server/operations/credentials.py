"""Keeps the list of applications' certificates, and of all revoked ones, in a system table that the nodes follow.

A *credential* is a PEM file with a private key and a certificate, by which a program connects to the nodes.

The table has no private key. All its rows have `part` 0, so they are on one shard and a node's poll is one read.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from cryptography import x509
from cryptography.x509.oid import NameOID
from django.conf import settings
from django.utils import timezone

from monitoring.checks.base import CLUSTER
from monitoring.checks.rules import CertificateFacts
from monitoring.server import store
from monitoring.server.accounts import actors
from txstore.client import Cluster
from txstore.config import tls
from txstore.config.authority import certificates_of
from txstore.errors import NotFound, StoreError
from txstore.protocol import audit
from txstore.protocol.applications import CREDENTIALS_TABLE, READ_CREDENTIALS, SAVE_CREDENTIAL
from txstore.protocol.credentials import FILES, ROLES, CredentialRole
from txstore.protocol.requests import Request, Statement

TIMEOUT_S = 60.0
CHECK_TIMEOUT_S = 3.0
_CREATE = f"""CREATE TABLE IF NOT EXISTS {CREDENTIALS_TABLE} (
    part INT, serial TEXT, role TEXT NOT NULL, name TEXT NOT NULL, rights TEXT NOT NULL, authority TEXT NOT NULL,
    expires TIMESTAMPTZ NOT NULL, is_revoked BOOLEAN NOT NULL, PRIMARY KEY (part, serial)
) SHARD BY (part)"""


class Record(NamedTuple):
    """Describes one certificate, as a row of READ_CREDENTIALS.

    `serial` is in hexadecimal, `rights` is a list with commas, and `authority` is the name of its issuer.
    """

    serial: str
    role: str
    name: str
    rights: str
    authority: str
    expires: datetime
    is_revoked: bool = False

    @classmethod
    def of(cls, bundle: str) -> Record:
        """Describes the first certificate of a PEM text. Raises ValueError if that is not one of a credential."""
        certificate = certificates_of(bundle)[0]
        # The subject's organizational units are the role and the rights.
        units = _values(certificate, NameOID.ORGANIZATIONAL_UNIT_NAME)
        role = next((unit for unit in units if unit in ROLES), "")
        if not role:
            raise ValueError("its first certificate has no role")
        return cls(
            serial=f"{certificate.serial_number:x}",
            role=role,
            name="".join(_values(certificate, NameOID.COMMON_NAME)),
            rights=",".join(unit for unit in units if unit != role),
            authority=certificate.issuer.rfc4514_string(),
            expires=certificate.not_valid_after_utc,
        )


def _values(certificate: x509.Certificate, attribute: x509.ObjectIdentifier) -> list[str]:
    return [str(entry.value) for entry in certificate.subject.get_attributes_for_oid(attribute)]


def listed(cluster: Cluster, timeout: float = TIMEOUT_S) -> list[Record]:
    """Returns the recorded certificates, sorted by role, name and expiry.

    It leaves out those of a former authority, and those that came with another cluster's backup.
    """
    if not _has_table(cluster, timeout):
        return []
    # The first certificate of a credential is its own, and the others are those of the authorities.
    trusted = {
        certificate.subject.rfc4514_string() for certificate in certificates_of(settings.DATA_DIR.cluster_secret())[1:]
    }
    rows = cluster.query(READ_CREDENTIALS, timeout=timeout)
    records = [record for record in map(Record._make, rows) if record.authority in trusted]
    return sorted(records, key=lambda record: (record.role, record.name, record.expires))


def save(cluster: Cluster, records: Sequence[Record], verb: str = "") -> None:
    """Adds the records to the table, which it creates if necessary. A revoked certificate stays revoked.

    With a `verb`, the same transaction tells the audit log that this was done to each.
    """
    if not _has_table(cluster, TIMEOUT_S):
        cluster.execute(_CREATE, timeout=TIMEOUT_S)
    statements = [Statement(SAVE_CREDENTIAL, list(record)) for record in records]
    if verb:
        cluster.execute(audit.CREATE_TABLE, timeout=TIMEOUT_S)
        statements.append(actors.current().log([_describe(verb, record) for record in records]))
    cluster.submit(Request(statements, round(TIMEOUT_S * 1000), key=str(uuid4())))


def revoke(cluster: Cluster, records: Sequence[Record]) -> None:
    """Marks the certificates as revoked, and adds those that are not listed yet."""
    save(cluster, [record._replace(is_revoked=True) for record in records], "revoke")


def _describe(verb: str, record: Record) -> audit.AccessChange:
    details = f"certificate {record.serial[:12]}; {record.role}; rights {record.rights or 'of its role'}"
    return audit.AccessChange(f"{verb} credential {record.name}", details)


def _has_table(cluster: Cluster, timeout: float) -> bool:
    with suppress(NotFound):
        return bool(cluster.table(CREDENTIALS_TABLE, timeout=timeout))
    return False


def of_this_host() -> list[Record]:
    """Describes the credentials in this host's data directory."""
    return [Record.of(file.read_text()) for file in map(settings.DATA_DIR.credential_file, FILES) if file.exists()]


def certificate_facts() -> list[CertificateFacts]:
    """Returns the facts of the health check `certificates`."""
    return [_host_facts(), _application_facts()]


def _host_facts() -> CertificateFacts:
    """Returns the remaining days of every certificate in this host's files."""
    data_dir = settings.DATA_DIR
    days = {}
    subject = f"n{host.node}" if (host := data_dir.host()) else CLUSTER
    # These are the certificates that the operator has set for the web server and the SQL server, without their keys.
    operators_files = [Path(own[0]) for server in tls.VARIABLES if (own := tls.own_files(server, os.environ))]
    files = [
        data_dir.ca_file,
        *map(data_dir.credential_file, FILES),
        data_dir.server_certificate_file,
        *operators_files,
    ]
    for file in filter(Path.exists, files):
        try:
            for certificate in certificates_of(file.read_text()):
                days[f"{certificate.subject.rfc4514_string()} in {file.name}"] = _days_until(
                    certificate.not_valid_after_utc
                )
        except OSError, ValueError:
            return CertificateFacts(subject, {}, f"{file} is damaged or unreadable", is_damaged=True)
    return CertificateFacts(subject, days)


def _application_facts() -> CertificateFacts:
    try:
        records = listed(store.cluster(), CHECK_TIMEOUT_S)
    except (StoreError, OSError, ValueError) as error:
        return CertificateFacts("applications", {}, str(error))
    valid = [record for record in records if record.role == CredentialRole.APPLICATION and not record.is_revoked]
    days = {f"{record.serial[:12]} of the application {record.name}": _days_until(record.expires) for record in valid}
    return CertificateFacts("applications", days)


def _days_until(time: datetime) -> float:
    return float((time - timezone.now()).total_seconds() / 86_400)
