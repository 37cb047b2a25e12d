"""Keeps the list of applications' certificates, and of all revoked ones, in a system table that the nodes follow.

The table has no key of any credential. All its rows are on one shard, so that a node's poll is one read.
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
from txstore.client import Cluster
from txstore.errors import NotFound, StoreError
from txstore.protocol.applications import CREDENTIALS_TABLE
from txstore.protocol.credentials import APPLICATION, FILES, ROLES
from txstore.server import store
from txstore.server.config import tls
from txstore.server.config.authority import certificates_of

TIMEOUT_S = 60.0
CHECK_TIMEOUT_S = 3.0
_CREATE = f"""CREATE TABLE IF NOT EXISTS {CREDENTIALS_TABLE} (
    part INT, serial TEXT, role TEXT NOT NULL, name TEXT NOT NULL, rights TEXT NOT NULL, authority TEXT NOT NULL,
    expires TIMESTAMPTZ NOT NULL, is_revoked BOOLEAN NOT NULL, PRIMARY KEY (part, serial)
) SHARD BY (part)"""
_UPSERT = f"""INSERT INTO {CREDENTIALS_TABLE} AS c VALUES (0, $1, $2, $3, $4, $5, $6, $7)
    ON CONFLICT (part, serial) DO UPDATE SET is_revoked = c.is_revoked OR excluded.is_revoked"""


class Record(NamedTuple):
    """Describes one certificate. `serial` is in hexadecimal."""

    serial: str
    role: str
    name: str
    rights: str
    authority: str
    expires: datetime
    is_revoked: bool = False

    @classmethod
    def of(cls, bundle: str) -> "Record":
        """Describes the first certificate of a PEM text. Raises ValueError if that is not one of a credential."""
        certificate = certificates_of(bundle)[0]
        units = _values(certificate, NameOID.ORGANIZATIONAL_UNIT_NAME)
        role = next((each for each in units if each in ROLES), "")
        if not role:
            raise ValueError("its first certificate has no role")
        return cls(
            serial=f"{certificate.serial_number:x}",
            role=role,
            name="".join(_values(certificate, NameOID.COMMON_NAME)),
            rights=",".join(each for each in units if each != role),
            authority=certificate.issuer.rfc4514_string(),
            expires=certificate.not_valid_after_utc,
        )


def _values(certificate: x509.Certificate, attribute: x509.ObjectIdentifier) -> list[str]:
    return [str(each.value) for each in certificate.subject.get_attributes_for_oid(attribute)]


def listed(cluster: Cluster, timeout: float = TIMEOUT_S) -> list[Record]:
    """Leaves out the certificates of a former authority, and those that came with another cluster's backup."""
    if not _has_table(cluster, timeout):
        return []
    trusted = {each.subject.rfc4514_string() for each in certificates_of(settings.DATA_DIR.cluster_secret())[1:]}
    rows = cluster.query(f"SELECT {', '.join(Record._fields)} FROM {CREDENTIALS_TABLE} WHERE part = 0", timeout=timeout)
    records = [each for each in map(Record._make, rows) if each.authority in trusted]
    return sorted(records, key=lambda each: (each.role, each.name, each.expires))


def save(cluster: Cluster, records: Sequence[Record]) -> None:
    if not _has_table(cluster, TIMEOUT_S):
        cluster.execute(_CREATE, timeout=TIMEOUT_S)
    cluster.execute_many([(_UPSERT, list(each)) for each in records], timeout=TIMEOUT_S, idempotency_key=uuid4())


def revoke(cluster: Cluster, records: Sequence[Record]) -> None:
    save(cluster, [each._replace(is_revoked=True) for each in records])


def _has_table(cluster: Cluster, timeout: float) -> bool:
    with suppress(NotFound):
        return bool(cluster.table(CREDENTIALS_TABLE, timeout=timeout))
    return False


def of_this_host() -> list[Record]:
    return [Record.of(file.read_text()) for file in map(settings.DATA_DIR.credential_file, FILES) if file.exists()]


def certificate_facts() -> list[CertificateFacts]:
    """Returns the facts of the health check `certificates`."""
    return [_host_facts(), _application_facts()]


def _host_facts() -> CertificateFacts:
    data_dir = settings.DATA_DIR
    days = {}
    subject = f"n{host.node}" if (host := data_dir.host()) else CLUSTER
    own = [Path(files[0]) for server in tls.VARIABLES if (files := tls.own_files(server, os.environ))]
    files = [data_dir.ca_file, *map(data_dir.credential_file, FILES), data_dir.server_certificate_file, *own]
    for file in filter(Path.exists, files):
        try:
            for each in certificates_of(file.read_text()):
                days[f"{each.subject.rfc4514_string()} in {file.name}"] = _days_until(each.not_valid_after_utc)
        except (OSError, ValueError):
            return CertificateFacts(subject, {}, f"{file} is damaged or unreadable", is_damaged=True)
    return CertificateFacts(subject, days)


def _application_facts() -> CertificateFacts:
    try:
        records = listed(store.cluster(), CHECK_TIMEOUT_S)
    except (StoreError, OSError, ValueError) as error:
        return CertificateFacts("applications", {}, str(error))
    valid = [each for each in records if each.role == APPLICATION and not each.is_revoked]
    days = {f"{each.serial[:12]} of the application {each.name}": _days_until(each.expires) for each in valid}
    return CertificateFacts("applications", days)


def _days_until(time: datetime) -> float:
    return float((time - timezone.now()).total_seconds() / 86_400)
