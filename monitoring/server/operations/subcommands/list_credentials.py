"""List the credentials of applications, and all revoked certificates."""

from typing import Any

from django.utils import timezone
from rich.console import Console

from monitoring.server import store
from monitoring.server.operations import credentials
from txstore.protocol.applications import user_of
from txstore.protocol.credentials import CredentialRole


def run(console: Console, **_: Any) -> None:
    with store.operator_client() as cluster:
        rows = [("name", "serial", "state", "expires", "user", "rights"), *map(_row, credentials.listed(cluster))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        console.print("  ".join(map(str.ljust, row, widths, strict=False)).rstrip(), soft_wrap=True, markup=False)


def _row(record: credentials.Record) -> tuple[str, ...]:
    if record.is_revoked:
        state = "revoked"
    elif record.expires < timezone.now():
        state = "expired"
    else:
        state = "valid"
    # These are the columns "user" and "rights". The cluster's own programs show their role instead of rights.
    holder = (
        (str(user_of(record.name)), record.rights) if record.role == CredentialRole.APPLICATION else ("0", record.role)
    )
    return record.name, record.serial[:12], state, f"{record.expires:%Y-%m-%d}", *holder
