"""Revoke all credentials of an application, or one certificate. The nodes close their connections within seconds. This
cannot be undone. Example: `revoke-credential shop`."""

from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.operations import credentials
from txstore.protocol.credentials import CredentialRole


def add_arguments(parser: ArgumentParser) -> None:
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("name", nargs="?", help="the application's name")
    which.add_argument("--serial", help="one certificate, as list-credentials shows it")
    which.add_argument("--file", type=Path, help="the certificate in this PEM file, even if it is not listed")


def run(console: Console, name: str | None, serial: str | None, file: Path | None, **_: Any) -> None:
    with store.operator_client() as cluster:
        if file:
            records = [_read(file)]
        elif serial:
            records = [
                record for record in credentials.listed(cluster) if serial in (record.serial, record.serial[:12])
            ]
        else:
            records = [
                record
                for record in credentials.listed(cluster)
                if (record.role, record.name) == (CredentialRole.APPLICATION, name)
            ]
        if not records:
            raise CommandError(
                f"There is no credential {name or serial}, so nothing was revoked: see list-credentials."
            )
        if set(records) & set(credentials.of_this_host()):
            raise CommandError("This host uses that certificate: run `renew-certificates --revoke-former` instead.")
        credentials.revoke(cluster, records)
    for record in records:
        console.print(f"Revoked the certificate {record.serial[:12]} of {record.name}.", soft_wrap=True, markup=False)


def _read(file: Path) -> credentials.Record:
    try:
        return credentials.Record.of(file.read_text())
    except (OSError, ValueError) as error:
        raise CommandError(f"{file} cannot be used, so nothing was revoked: {error}") from error
