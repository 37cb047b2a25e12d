"""Provides credentials for tests that have no data directory."""

from __future__ import annotations

from functools import cache

from txstore.config.authority import Authority, Subject, to_text
from txstore.protocol.credentials import FILES, Bundle, CredentialRole

AUTHORITY = Authority.generate()
OTHER_AUTHORITY = Authority.generate()
SECRETS = {role: AUTHORITY.issue(Subject(role)).encode() for role in FILES}
SECRET = SECRETS[CredentialRole.CLIENT]
FOREIGN_SECRET = OTHER_AUTHORITY.issue(Subject(CredentialRole.CLIENT)).encode()

bundle = cache(Bundle)


def forged(role: str, trusting: Authority = AUTHORITY) -> bytes:
    """Returns a credential that trusts the cluster, but comes from another authority."""
    return (OTHER_AUTHORITY.issue(Subject(role)) + to_text([trusting.certificate])).encode()
